"""Rules 12, 13 and 15: counting a lease down, extending it, and stopping the work when it is lost."""

import asyncio

import pytest

from tests.client.rules.cluster import FROZEN, LOST, NOT_DONE, OK, STALE, Cluster, Reply, problem, results
from tests.client.rules.consumers import Consumer, hold, process


def test_lease_is_extended_after_each_third_until_the_message_is_settled(cluster: Cluster) -> None:
    client = cluster.client()
    (first,) = hold(cluster, 1, client)
    cluster.advance(7)
    cluster.run(first.ack())
    cluster.advance(3)
    assert not asyncio.all_tasks(cluster.loop), "an idle client must not wake up"
    (second,) = hold(cluster, 1, client)
    cluster.advance(2)
    assert cluster.route("extend") == "a@2 a@4 a@6 a@12"
    assert cluster.bodies("extend")[-1] == {"receipts": [second.receipt], "lease_ms": 6000}


@pytest.mark.parametrize(
    ("remaining_ms", "reply", "route"),
    [
        (5000, OK, "a@1"),
        (5001, OK, "a@1.25"),
        (5500, LOST, "b@1.5"),
        (500, LOST, "b@0"),
        (None, LOST, "b@0"),
        (None, NOT_DONE, ""),
        (0, OK, ""),
    ],
)
def test_lease_countdown_starts_at_the_remaining_time(
    cluster: Cluster, remaining_ms: int | None, reply: Reply, route: str
) -> None:
    cluster.delivery_fields = {} if remaining_ms is None else {"lease_remaining_ms": remaining_ms}
    cluster.script("receive", reply)
    (message,) = hold(cluster)
    cluster.advance(1.9)
    assert (cluster.route("extend"), message.is_lost) == (route, remaining_ms == 0)


@pytest.mark.parametrize(("fields", "route"), [({}, "a@12"), ({"lease_remaining_ms": 5000}, "a@11")])
def test_lease_countdown_excludes_the_wait_for_the_message(
    cluster: Cluster, stream: bool, fields: dict, route: str
) -> None:
    cluster.delivery_fields = fields
    Consumer(cluster, cluster.client(stream=stream), lease=6, work_s=5)
    cluster.advance(10)
    cluster.put()
    cluster.advance(2.5)
    assert cluster.route("extend") == route


def test_lease_countdown_restarts_when_the_extension_is_sent(cluster: Cluster) -> None:
    (message,) = hold(cluster)
    cluster.script("extend", Reply(after_s=1.6))
    cluster.always["extend"] = FROZEN
    cluster.advance(7.9)
    assert (cluster.route("extend"), message.is_lost) == ("a@2 a@4 b@6", False)
    cluster.advance(0.1)
    assert message.is_lost
    cluster.advance(1)
    assert not asyncio.all_tasks(cluster.loop), "the retries must end with the lease"


def test_lease_countdown_includes_a_suspension_of_the_machine(cluster: Cluster) -> None:
    (message,) = hold(cluster)
    cluster.loop.suspended_s += 6
    cluster.advance(0.25)
    assert (message.is_lost, cluster.route("extend")) == (True, "")


@pytest.mark.parametrize(
    ("nodes", "lease_s", "route"),
    [("ab", 6, "a@2 b@4"), ("abc", 60, "a@20 b@35"), ("a", 6, "a@2"), ("a", 30, "a@10 a@25.05")],
)
def test_lease_extension_leaves_time_for_another_node(cluster: Cluster, nodes: str, lease_s: int, route: str) -> None:
    (message,) = hold(cluster, 1, cluster.client(nodes), lease_s)
    cluster.script("extend", FROZEN)
    cluster.advance(lease_s)
    assert cluster.route("extend").split()[:2] == route.split()
    assert message.is_lost == (route == "a@2")


@pytest.mark.parametrize("reply", [problem(500), problem(403), NOT_DONE])
def test_lease_extension_that_fails_is_repeated_at_the_next_tick(cluster: Cluster, reply: Reply) -> None:
    (message,) = hold(cluster, 1, cluster.client("a", retry_timeout=0))
    cluster.script("extend", reply)
    cluster.advance(4)
    assert (cluster.route("extend"), message.is_lost) == ("a@2 a@2.25", False)


def test_lease_extensions_are_grouped_by_queue_and_duration(cluster: Cluster) -> None:
    client = cluster.client()
    cluster.delivery_fields = {"lease_remaining_ms": 4100}
    cluster.put(1, "p")
    held = [
        *cluster.run(client.queue("p").receive_batch(lease=6)),
        *hold(cluster, 1001, client),
        *hold(cluster, 1, client, 6.1),
    ]
    cluster.advance(0.25)
    found = [(call.queue, call.body["lease_ms"], len(call.body["receipts"])) for call in cluster.calls("extend")]
    assert sorted(found) == [("p", 6000, 1), ("q", 6000, 1), ("q", 6000, 1000), ("q", 6100, 1)]
    cluster.run(client.close())
    assert sorted(map(len, cluster.values("nack", "receipts"))) == [1, 2, 1000]
    assert set(cluster.released) == {message.receipt for message in held}


def test_lease_of_a_dropped_message_is_not_extended(cluster: Cluster) -> None:
    hold(cluster)
    cluster.advance(3)
    assert not cluster.calls("extend")


def test_stale_extension_loses_only_its_own_unsettled_message(cluster: Cluster) -> None:
    held = hold(cluster, 3)
    cluster.script("extend", results("stale", "stale", "extended", after_s=1))
    cluster.advance(2.5)
    cluster.run(held[0].ack())
    cluster.advance(2)
    assert [message.is_lost for message in held] == [False, True, False]
    assert cluster.values("extend", "receipts") == [["r1", "r2", "r3"], ["r3"]]


@pytest.mark.parametrize(
    ("reply", "lost_s", "cause"),
    [(STALE, 2, "was cancelled"), (problem(404), 2, "was cancelled"), (FROZEN, 6, "no node was reachable")],
)
def test_lost_lease_interrupts_the_work_and_the_consumer_goes_on(
    cluster: Cluster, stream: bool, caplog: pytest.LogCaptureFixture, reply: Reply, lost_s: int, cause: str
) -> None:
    cluster.put(2)
    cluster.always["extend"] = reply
    consumer = Consumer(cluster, cluster.client(stream=stream), lease=6, work_s=7)
    consumer.work_s = 1
    cluster.advance(8)
    assert (consumer.started, consumer.finished) == ({1: 0, 2: lost_s}, [2])
    assert (cluster.receipts("ack"), cluster.receipts("nack")) == (["r2"], [])
    assert cause in caplog.text
    assert not consumer.task.cancelling()


@pytest.mark.parametrize("error", [None, ValueError()])
def test_lost_lease_before_a_short_block_leaves_no_cancellation_behind(
    cluster: Cluster, error: Exception | None
) -> None:
    (message,) = hold(cluster)
    cluster.script("extend", STALE)
    cluster.advance(2)

    async def work() -> None:
        await process(message, error)
        await cluster.loop.timer(1)
        async with message:
            await cluster.loop.timer(1)

    cluster.run(work())
    assert (cluster.now_s, cluster.calls("ack", "nack")) == (3, [])


@pytest.mark.parametrize("is_waiting", [False, True])
def test_lost_lease_does_not_swallow_another_cancellation(cluster: Cluster, is_waiting: bool) -> None:
    (message,) = hold(cluster)
    cluster.script("extend", STALE)
    cluster.advance(2)

    async def work() -> None:
        async with message:
            asyncio.current_task().cancel()
            if is_waiting:
                await cluster.loop.timer(1)

    with pytest.raises(asyncio.CancelledError):
        cluster.run(work())


def test_lost_lease_of_a_blocking_consumer_is_visible_and_not_acked(cluster: Cluster) -> None:
    cluster.put()
    cluster.script("extend", STALE)
    (message,) = cluster.blocking_client().queue("q").receive_batch(lease=6)
    with message:
        was_lost = message.is_lost
        cluster.advance(2)
    assert (was_lost, message.is_lost, cluster.calls("ack", "nack")) == (False, True, [])
    with pytest.raises(KeyboardInterrupt), message:
        raise KeyboardInterrupt


@pytest.mark.parametrize(("blocked_s", "lost_s"), [(0, 6), (1, 6), (10, 13)])
def test_shared_lease_gets_half_its_duration_after_the_loop_was_blocked(
    cluster: Cluster, blocked_s: float, lost_s: float
) -> None:
    (message,) = hold(cluster)
    message.queue.client.leases.is_shared = True
    cluster.always["extend"] = FROZEN
    cluster.loop.elapsed_s += blocked_s
    cluster.advance(lost_s - blocked_s - 0.1)
    assert not message.is_lost
    cluster.advance(0.1)
    assert message.is_lost


def test_lease_extension_is_given_up_with_its_earliest_lease(cluster: Cluster) -> None:
    client = cluster.client("a")
    cluster.delivery_fields = {"lease_remaining_ms": 4100}
    held = hold(cluster, 1, client)
    cluster.delivery_fields = {"lease_remaining_ms": 900}
    held += hold(cluster, 1, client)
    cluster.script("extend", FROZEN)
    cluster.advance(2)
    assert (cluster.route("extend"), [message.is_lost for message in held]) == ("a@0.25 a@1", [False, True])


def test_lease_that_is_rechecked_is_extended_again(cluster: Cluster) -> None:
    (message,) = hold(cluster)
    leases = message.queue.client.leases
    leases.untrack(message)
    cluster.loop.call_later(10, leases.recheck, message)
    cluster.advance(11)
    assert cluster.route("extend") == "a@10"
