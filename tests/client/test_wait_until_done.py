"""`wait_until_done`: when a queue is done, and how its work has ended."""

import asyncio

import pytest

from tests.api.fake_client import Gateway
from tests.storage.harness import at_level
from tests.tcp_proxy import Link
from trimaran import AccessDenied, AsyncClient, Client, Conflict, Unavailable
from trimaran.client import queue_watch
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.tasks import PREVIOUS, App
from trimaran.testing import InMemoryCluster


async def fail(queue, *bodies):
    await queue.send_batch(bodies)
    for message in await queue.receive_batch(len(bodies)):
        await message.dead_letter("bad row")


async def ack(queue):
    for message in await queue.receive_batch(100, wait=0):
        await message.ack()


async def assert_unfinished(queue, cause=""):
    with pytest.raises(TimeoutError, match=cause or None):
        await queue.wait_until_done(0)


async def begin_wait(queue):
    """Return a task that waits, once it has read the queue."""
    has_read = asyncio.Event()
    waiting = asyncio.create_task(queue.wait_until_done(30, on_progress=lambda _: has_read.set()))
    await has_read.wait()
    return waiting


async def test_wait_covers_ready_leased_and_delayed_messages(node: Gateway, client: AsyncClient, monkeypatch):
    monkeypatch.setattr(queue_watch, "IDLE_S", 0)
    queue = await client.queue("q").create()
    await queue.send("a")
    await assert_unfinished(queue, "no consumer")
    await queue.pause()
    await assert_unfinished(queue, "paused")
    await queue.resume()
    (message,) = await queue.receive_batch()
    await assert_unfinished(queue, "1 leased")
    await message.nack(delay=60)
    await assert_unfinished(queue, "due at 2023-11-14T22:14:20")
    waiting = await begin_wait(queue)
    node.client.pass_time(60_000)
    await ack(queue)
    assert (await waiting).succeeded


async def test_wait_estimates_the_time_left_from_the_rate(client: AsyncClient, monkeypatch):
    queue = await client.queue("q").create()
    await queue.send_batch(list("abcd"))
    monkeypatch.setattr(queue_watch, "now_s", lambda: -10)
    watch = queue_watch.QueueWatch(client.nodes, "q", None)
    assert (await watch.poll()).seconds_left is None
    monkeypatch.setattr(queue_watch, "now_s", lambda: 0)
    assert "no consumer" in (await watch.poll()).waiting_for
    await (await queue.receive_batch())[0].ack()
    monkeypatch.setattr(queue_watch, "now_s", lambda: 10)
    progress = await watch.poll()
    assert (progress.unfinished, progress.acked, progress.seconds_left) == (3, 1, 30)


async def test_wait_counts_only_the_queues_own_dead_letters_wherever_they_are(client: AsyncClient):
    queue = await client.queue("q").create(dead_letter_queue="dead")
    await fail(queue, "kept in the queue")
    dead = await client.queue("dead").create()
    await fail(await client.queue("other").create(dead_letter_queue="dead"), "foreign")
    await fail(queue, "a", "b")
    outcome = await queue.wait_until_done()
    assert (outcome.succeeded, outcome.dead, outcome.dead_in) == (False, 3, {"q": 1, "dead": 2})
    await queue.retry(1)
    await dead.retry(2)
    await dead.retry(3)
    await ack(queue)
    assert (await queue.wait_until_done()).succeeded


@pytest.mark.parametrize("is_own", [True, False])
async def test_wait_covers_a_running_redrive(node: Gateway, client: AsyncClient, is_own):
    await client.queue("dead").create()
    source = await client.queue("source").create(dead_letter_queue="dead")
    queue = source if is_own else await client.queue("q").create()
    await fail(source, "a", "b")
    rate = {"messages": 1, "per_ms": 60_000, "burst": 1}
    await client.request("POST", "/v1/queues/dead/redrive", {"rate": rate, "to": None if is_own else "q"})
    for _ in range(2):
        await ack(queue)
        await assert_unfinished(queue, "redrive 1 of dead")
        assert (await (await client.queue("unrelated").create()).wait_until_done(0)).succeeded
        node.client.pass_time(1000)
    node.client.pass_time(120_000)
    await ack(queue)
    assert (await queue.wait_until_done(0)).succeeded


async def test_wait_finds_a_redrive_among_many_queues(node: Gateway, client: AsyncClient):
    for number in range(20):
        await client.queue(f"q{number:02}").create()
    for name in ("q03", "q18", "q19"):
        await fail(client.queue(name), "a", "b")
    rate = {"messages": 1, "per_ms": 60_000, "burst": 1}
    for name, to in (("q03", "q02"), ("q18", "q01")):
        await client.request("POST", f"/v1/queues/{name}/redrive", {"rate": rate, "to": to})
    await ack(client.queue("q01"))
    for query, expected in (("", ["q03", "q18"]), ("&limit=1", ["q03"]), ("&after=q03", ["q18"])):
        listed = await client.request("GET", f"/v1/queues?with_background_work=true{query}")
        assert [each["queue"] for each in listed["queues"]] == expected
    await assert_unfinished(client.queue("q01"), "of q18 is running")
    assert (await client.queue("q00").wait_until_done(0)).succeeded


async def test_wait_makes_no_request_for_an_unrelated_queue(node: Gateway, client: AsyncClient):
    async def count_requests():
        async with Link(node.port) as link, AsyncClient(link.url) as counted:
            assert (await counted.queue("q").wait_until_done(0)).succeeded
            return len(link.requests)

    await client.queue("q").create()
    alone = await count_requests()
    for number in range(5):
        await (await client.queue(f"other-{number}").create()).send("x")
    assert await count_requests() == alone


async def test_wait_notices_a_retry_between_its_requests(client: AsyncClient, monkeypatch):
    dead = await client.queue("dead").create()
    queue = await client.queue("q").create(dead_letter_queue="dead")
    await fail(queue, "a")
    request = client.nodes.request

    async def retry_first(method, path, *rest, **options):
        if path == "/v1/queues/dead":
            await dead.retry(1)
        return await request(method, path, *rest, **options)

    monkeypatch.setattr(client.nodes, "request", retry_first)
    await assert_unfinished(queue, "1 ready")


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("loss", ["expired", "dropped", "purged", "cancelled"])
async def test_wait_reports_the_losses_of_the_latest_batch_only(node: Gateway, client: AsyncClient, loss, is_early):
    queue = await client.queue("q").create(messages_max=1, overflow="drop_oldest")
    await queue.send("a", ttl=60)
    waiting = await begin_wait(queue) if is_early else queue.wait_until_done(0)
    if loss == "expired":
        node.client.pass_time(61_000)
    elif loss == "dropped":
        await queue.send("b")
        await ack(queue)
    else:
        await (queue.purge() if loss == "purged" else queue.cancel(1))
    outcome = await waiting
    assert (outcome.succeeded, outcome.dead, getattr(outcome, loss)) == (False, 0, 1)
    assert await queue.wait_until_done() == outcome
    await queue.send("the next batch")
    await ack(queue)
    assert (await queue.wait_until_done()).succeeded


async def test_wait_ignores_the_losses_from_before_an_upgrade(node: Gateway, client: AsyncClient):
    node.client.store = at_level(type(node.client.store)(), 13)
    queue = await client.queue("q").create()
    await queue.send("a")
    waiting = await begin_wait(queue)
    await queue.purge()
    assert (await waiting).purged == 1
    assert (await queue.wait_until_done()).succeeded
    await node.client.submit(RaiseLevel(14), timeout_ms=1000)
    assert (await queue.wait_until_done()).succeeded


@pytest.mark.parametrize("holder", ["q", "dead"])
@pytest.mark.parametrize("is_corrected", [True, False])
async def test_wait_accepts_a_deleted_dead_letter_only_after_a_later_batch(client: AsyncClient, holder, is_corrected):
    await client.queue("dead").create()
    queue = await client.queue("q").create(dead_letter_queue=None if holder == "q" else holder)
    await fail(queue, "wrong")
    if is_corrected:
        await queue.send("right")
    await client.queue(holder).cancel(1)
    await ack(queue)
    assert (await queue.wait_until_done()).succeeded == is_corrected


@pytest.mark.parametrize("arrival", ["retry", "transaction", "duplicate"])
async def test_wait_remembers_a_loss_when_no_new_work_enters_the_queue(client: AsyncClient, arrival):
    dead = await client.queue("dead").create()
    queue = await client.queue("q").create(dead_letter_queue="dead")
    await queue.send("lost")
    await queue.send("b", dedup_id="b")
    await queue.cancel(1)
    (message,) = await queue.receive_batch()
    if arrival == "retry":
        await message.dead_letter()
        await dead.retry(1)
    elif arrival == "transaction":
        steps = {"acks": [{"queue": "q", "receipts": [message.receipt]}]}
        await client.request(
            "POST", "/v1/transactions", steps | {"sends": [{"queue": "q", "messages": [{"body": ""}]}]}
        )
    else:
        await message.ack()
        await queue.send("b", dedup_id="b")
    await ack(queue)
    assert (await queue.wait_until_done()).cancelled == 1


@pytest.mark.parametrize("is_purged", [True, False])
async def test_wait_is_no_success_if_new_dead_letters_vanish(client: AsyncClient, is_purged):
    dead = await client.queue("dead").create()
    queue = await client.queue("q").create(dead_letter_queue="dead")
    await queue.send("a")
    watch = queue_watch.QueueWatch(client.nodes, "q", None)
    await watch.poll()
    await (await queue.receive_batch())[0].dead_letter()
    await (dead.purge() if is_purged else dead.retry(1))
    await ack(queue)
    outcome = await watch.poll()
    assert (outcome.succeeded, outcome.dead, outcome.dead_removed) == (not is_purged, 0, int(is_purged))
    assert await queue.wait_until_done() == outcome


async def test_wait_fails_if_the_queue_is_replaced(node: Gateway, client: AsyncClient):
    queue = await client.queue("q").create()
    await queue.send("a")
    watch = queue_watch.QueueWatch(client.nodes, "q", None)
    await watch.poll()
    await queue.delete()
    node.client.pass_time(1)
    await queue.create()
    with pytest.raises(Conflict, match="deleted"):
        await watch.poll()


async def test_wait_survives_an_outage_but_not_an_endless_one(client: AsyncClient, monkeypatch):
    queue = await client.queue("q").create()
    await queue.send("a")
    watch = queue_watch.QueueWatch(client.nodes, "q", None)
    await watch.poll()

    async def refuse(*_):
        raise Unavailable("down", "not_done")

    with monkeypatch.context() as outage:
        outage.setattr(client.nodes, "request", refuse)
        assert "not responding" in (await watch.poll()).waiting_for
        outage.setattr(queue_watch, "OUTAGE_S", 0)
        with pytest.raises(Unavailable):
            await watch.poll()
    await ack(queue)
    assert (await watch.poll()).succeeded


@pytest.mark.parametrize("more", [[], ["monitor:dead"], ["viewer:dead"]])
def test_wait_never_guesses_about_a_dead_letter_queue_that_it_may_not_read(more):
    with (
        InMemoryCluster(grants=["monitor:q", *more]) as admin,
        Client(admin.url, key=admin.application_key) as limited,
    ):
        admin.queue("dead").create()
        queue = admin.queue("q").create(dead_letter_queue="dead")
        queue.send("a", delay=60)
        with pytest.raises(TimeoutError):
            limited.queue("q").wait_until_done(0)
        admin.advance_time(60)
        assert limited.queue("q").wait_until_done(30, on_progress=lambda _: queue.receive_batch()[0].ack()).succeeded
        queue.send("b")
        queue.receive_batch()[0].dead_letter()
        if more == ["viewer:dead"]:
            assert limited.queue("q").wait_until_done().dead == 1
        else:
            with pytest.raises(AccessDenied, match="viewer on dead"):
                limited.queue("q").wait_until_done()


def test_wait_covers_the_workflow_steps_that_are_to_come():
    app = App()

    @app.task(queue="first")
    def fetch() -> int:
        return 1

    @app.task(queue="second")
    def store(value: int) -> int:
        return value

    with InMemoryCluster(app, worker=False) as client:
        app.chain(fetch.bind(), store.bind(PREVIOUS)).enqueue()
        with pytest.raises(TimeoutError, match="workflow"):
            client.queue("second").wait_until_done(0)
        client.run_until_idle()
        assert client.queue("second").wait_until_done(0).succeeded


async def test_copies_that_a_queue_missed_count_as_its_dead_letters_while_a_subscription_names_their_queue(client):
    queue = await client.queue("q").create(messages_max=1)
    await client.queue("missed").create()
    topic = await client.topic("t").create()
    await client.request("PUT", "/v1/topics/t/subscriptions/s", {"queue": "q", "dead_letter_queue": "missed"})
    for body in "abc":
        await topic.publish(body)
    await ack(queue)
    outcome = await queue.wait_until_done(30)
    assert (outcome.dead_in, outcome.dead_removed) == ({"missed": 2}, 0)
    problems = (await client.request("GET", "/v1/problems"))["problems"]
    assert [each["queue"] for each in problems if each["code"] == "dead-letters"] == ["missed"]
    await client.request("PUT", "/v1/topics/t/subscriptions/s", {"queue": "q"})
    assert "dead_letter_queues" not in await queue.info()
