"""Calls for mypy --strict to check.

Each invalid call has an ignore comment with the expected error code. mypy fails if the error does not occur."""

from dataclasses import dataclass
from datetime import timedelta
from typing import assert_type

from trimaran import AsyncClient, AsyncMessage, Client, Message, Outgoing
from trimaran.tasks import PREVIOUS, App, AsyncJob, BoundTask, Job, TaskFailed, Workflow


@dataclass
class Order:
    """A body."""

    item: str


def blocking(client: Client) -> None:
    """Without asyncio."""
    orders = client.queue("orders", Order).create(lease=60)
    orders.create(attempt_max=5)  # type: ignore[call-arg]
    orders.send(Order("sloop"), delay=timedelta(minutes=1), attributes={"size": 7})
    orders.send(7)  # type: ignore[arg-type]
    orders.send(Order("sloop"), delay="soon")  # type: ignore[arg-type]
    orders.send(Order("sloop"), dealy=60)  # type: ignore[call-arg]
    orders.send_batch(["sloop"])  # type: ignore[list-item]
    orders.send_batch([Outgoing(Order("sloop"), group="ann"), Order("raft")], priority=9)
    orders.send_batch([Outgoing("sloop")])  # type: ignore[arg-type]
    outgoing = Outgoing(Order("sloop"))
    _covariant: Outgoing[object] = outgoing
    Outgoing(Order("sloop"), grup="ann")  # type: ignore[call-arg]
    assert_type(orders.wait_until_done(60, on_progress=print).dead, int)
    for message in orders.receive():
        with message.transaction() as transaction:
            assert_type(message, Message[Order])
            assert_type(message.body.item, str)
            str(message.body.oars)  # type: ignore[attr-defined]
            transaction.send(client.queue("mails", str), message.body.item)
            transaction.send(client.queue("mails", str), message.body)  # type: ignore[misc]
    orders.send(Order("sloop"), idempotency_key="order 7")
    assert_type(orders.receive_batch(max_messages=10), list[Message[Order]])
    orders.receive_batch(most=10)  # type: ignore[call-arg]
    orders.look()  # type: ignore[attr-defined]
    orders.reschedule(7, delay=0, priority=9)
    orders.reschedule(7, key="another")  # type: ignore[call-arg]
    client.schedule("daily").create(orders, Order("sloop"), every=timedelta(days=1), priority=9)
    client.schedule("daily").create(orders, "sloop", cron="@daily")  # type: ignore[misc]
    client.schedule("daily").create(orders, Order("sloop"), overlap="never")  # type: ignore[arg-type]
    client.queue("anything").send({"item": "sloop"})
    client.topic("news", Order).publish("sloop")  # type: ignore[arg-type]


async def with_asyncio(client: AsyncClient) -> None:
    """With asyncio."""
    orders = await client.queue("orders", Order).create()
    await orders.send(Order("sloop"))
    await orders.send(7)  # type: ignore[arg-type]
    async for message in orders.receive(prefetch=10):
        async with message as same:
            assert_type(same, AsyncMessage[Order])
            assert_type(same.body.item, str)
    with message:  # type: ignore[attr-defined]
        pass


app = App(queues={"videos": {"attempts_max": 3}})
App(queues={"videos": {"attempt_max": 3}})  # type: ignore[typeddict-unknown-key]


@app.task(queue="videos")
async def render(video: int, width: int = 1080) -> str:
    """Does something."""
    return f"{video} at {width}"


@app.task
def add(one: int, other: int) -> int:
    """Does something."""
    return one + other


async def tasks() -> None:
    """Tasks that are called directly, and enqueued."""
    assert_type(add(1, 2), int)
    assert_type(await render(7), str)
    assert_type(render.enqueue(7, width=720), Job[str])
    assert_type(await render.using(delay=60, unique=True, key="7").aenqueue(7), AsyncJob[str])
    assert_type(add.enqueue(1, 2).result(timeout=timedelta(seconds=1)), int)
    assert_type(await (await add.aenqueue(1, 2)).result(), int)
    assert_type(await render.ajob(7).result(), str)
    assert_type(app.enqueue_batch(add.bind(one, 2) for one in range(3)), list[Job[int]])
    assert_type(app.results([add.enqueue(1, 2)]), list[int])
    assert_type(app.results([add.enqueue(1, 2)], allow_failures=True), list[int | TaskFailed])
    app.chain(add.bind(1, 2), app.group([render, add.bind(PREVIOUS, 1)])).then(add.bind(1, 2))
    add.bind(PREVIOUS, "x")  # type: ignore[arg-type]
    add("x", 2)  # type: ignore[arg-type]
    add.enqueue(1)  # type: ignore[call-arg]
    render.enqueue("x")  # type: ignore[arg-type]
    render.using(dealy=60)  # type: ignore[call-arg]
    await render.using(delay=60).aenqueue(7, height=720)  # type: ignore[call-arg]


approval = app.signal("approval", Order)


@app.task
def count_down(number: int) -> BoundTask[int] | int:
    """A loop."""
    return count_down.bind(number - 1) if number else 0


@app.task(queue="orders")
async def ask() -> BoundTask[Order]:
    """A wait."""
    return approval.wait()


@app.task
def fan_out(size: int) -> Workflow | str:
    """A group."""
    return app.group([add.bind(1, 2)] * size) if size else "nothing"


def pipelines() -> None:
    """A job has the result of the work that its task returns."""
    assert_type(count_down.enqueue(3), Job[int])
    assert_type(ask.enqueue(), Job[Order])
    assert_type(fan_out.using(delay=1).enqueue(3), Job[str])
    assert_type(approval[7].wait(60, default=None), BoundTask[Order | None])
    approval.wait(60, default="raft")  # type: ignore[call-overload]
    job = app.chain(approval.wait()).enqueue(id="order-7")
    job.signal(approval, Order("sloop"))
    job.signal(approval, "sloop")  # type: ignore[misc]
    assert_type(job.counts(add).succeeded, int)
