"""Every kind of request that the client makes, on the empty cluster at TRIMARAN_URL. Prints which client it was."""

import asyncio

import trimaran
from trimaran import Client, Full, NotFound, RetryLater
from trimaran.tasks import App, Worker

app = App()


@app.task(cron="@yearly")
def double(number: int = 0) -> int:
    return 2 * number


def messages(client: Client) -> None:
    orders, mails = client.queue("orders", list[int]).create(), client.queue("mails", bytes).create()
    assert orders.create(attempts_max=5).info()["settings"]["attempts_max"] == 5
    first = orders.send([1], delay=3600, ttl=3600, key="k", group="g", attributes={"a": 1}, idempotency_key="first")
    assert orders.send([2], key="k", unique=True) == first == orders.find("k")[0]["message_id"]
    assert orders.why(first)[0]["code"] == "delayed"
    orders.reschedule(first, delay=0, priority=9)
    with orders.receive_batch(where={"a": [1]}, consumer="me")[0]:
        raise RetryLater
    (message,) = orders.receive_batch()
    assert (message.body, message.attempt, message.priority, message.key, message.group) == ([1], 1, 9, "k", "g")
    message.note("half way")
    message.nack("no wind", delay=0)
    orders.receive_batch()[0].dead_letter("no oars")
    assert orders.history(first)[-1]["event"] == "dead"
    assert orders.dead_letter_counts() == {"no oars": 1}
    assert orders.redrive(reason="no", per_second=100) == 1
    (message,) = orders.receive_batch()
    with message.transaction() as transaction:
        transaction.send(mails, b"\xff")
        message.result = "paid"
    assert orders.wait_for(key="k", timeout=60)["note"] == "paid"
    assert mails.receive_batch()[0].body == b"\xff"
    orders.cancel(orders.send_batch([[3], [4]])[0])
    assert len(orders.peek()) == orders.purge() == 1
    orders.delete()


def topics_and_schedules(client: Client) -> None:
    topic, queue = client.topic("news").create(), client.queue("readers").create()
    topic.subscribe(queue, pattern="a.*", where_body={"oars": [2]})
    assert topic.publish({"oars": 2}, routing_key="a.b") == ["readers"]
    assert queue.receive_batch()[0].body == {"oars": 2}
    topic.unsubscribe("readers")
    schedule = client.schedule("s").create(topic, "tick", every=3600)
    schedule.pause()
    assert schedule.info()["paused"]
    schedule.delete()
    topic.delete()


def refusals(client: Client) -> None:
    kinds = []
    for queue in (client.queue("nowhere"), client.queue("small").create(messages_max=1)):
        try:
            queue.send_batch(["a", "b"])
        except (NotFound, Full) as refused:
            kinds.append(refused.remedy and refused.error_type)
    assert kinds == ["queue-not-found", "queue-full"]


async def tasks() -> None:
    worker = Worker(app)
    working = asyncio.create_task(worker.run())
    assert await (await double.aenqueue(21)).result(timeout=60) == 42
    worker.stop()
    await working


if __name__ == "__main__":
    with Client() as client:
        messages(client)
        topics_and_schedules(client)
        refusals(client)
    asyncio.run(tasks())
    print(trimaran.__file__)  # noqa: T201
