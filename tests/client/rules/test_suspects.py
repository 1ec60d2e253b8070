"""A consumer holds only one of the messages that may have killed a process, and delays no other message."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from tests.client.rules.cluster import FROZEN, Cluster, Reply, problem
from tests.client.rules.consumers import Consumer, Worker
from trimaran import AsyncMessage
from trimaran.client.suspects import POSTPONED

EXPIRED = {"event": "lease_ended"}
FAILED = {"event": "nacked", "reason": "ValueError()"}
WAITED = {"event": "nacked", "reason": POSTPONED}
Start = Callable[[], Callable[[], list[AsyncMessage]]]


def describe(cluster: Cluster, *events: dict, attempts_max: int = 5, forgotten: int = 0, **counts: int) -> None:
    """Give every message these events."""
    settings = {"lease_ms": 30_000, "attempts_max": attempts_max}
    cluster.always["q"] = Reply(body={"settings": settings, "counts": {"lease_ended": 9, "nacked": 99} | counts})
    cluster.always["history"] = Reply(body={"events": events, "forgotten": forgotten})


def postponed(cluster: Cluster) -> dict[str, int]:
    """Return the delay of each message that was postponed without using an attempt."""
    bodies = [body for body in cluster.bodies("nack") if body.get("failed") is False and body.get("delay_ms")]
    return {body["receipts"][0]: body["delay_ms"] for body in bodies}


def ids(messages: list[AsyncMessage]) -> list[int]:
    return [message.id for message in messages]


@pytest.fixture(params=["worker", "receive"])
def start(request: pytest.FixtureRequest, cluster: Cluster) -> Start:
    """Starts a consumer that settles nothing, and returns a function that lists the messages that it has started."""

    def create() -> Callable[[], list[AsyncMessage]]:
        taken: list[AsyncMessage] = []

        async def receive() -> None:
            async for message in cluster.client(stream=True).queue("q").receive(prefetch=400, lease=30):
                taken.append(message)

        worker = Worker(cluster, 400) if request.param == "worker" else None
        if worker is None:
            cluster.start(receive())

        def started() -> list[AsyncMessage]:
            cluster.advance(0.3)
            taken.extend(iter(worker.take_next, None) if worker else ())
            return taken

        return started

    return create


@pytest.mark.parametrize(
    ("attempt", "events", "options"),
    [
        (3, [EXPIRED, EXPIRED], {}),
        (3, [EXPIRED, EXPIRED], {"attempts_max": 0}),
        (2, [EXPIRED], {"attempts_max": 2}),
        (5, [FAILED, EXPIRED, FAILED, FAILED], {}),
        (3, [WAITED], {"forgotten": 70}),
        (3, [], {"forgotten": 70, "nacked": 0}),
    ],
    ids=["twice", "unlimited", "last attempt", "last after failures", "short history", "lost history"],
)
def test_suspects_run_one_at_a_time_beside_other_messages(
    cluster: Cluster, start: Start, attempt: int, events: list[dict], options: dict[str, Any]
) -> None:
    describe(cluster, *events, **options)
    cluster.put(3, attempt=attempt)
    cluster.put()
    started = start()
    assert (ids(started()), postponed(cluster)) == ([1, 4], {"r2": 500, "r3": 1000})
    cluster.put(attempt=attempt)
    assert (ids(started()), "r5" in postponed(cluster)) == ([1, 4], True)
    cluster.run(started()[0].ack())
    cluster.put(attempt=attempt)
    assert ids(started()) == [1, 4, 6]


@pytest.mark.parametrize(
    ("attempt", "events", "options", "lookups"),
    [
        (1, [], {}, 0),
        (2, [EXPIRED], {}, 0),
        (4, [FAILED] * 3, {"lease_ended": 0}, 0),
        (5, [FAILED] * 4, {}, 40),
        (3, [EXPIRED, FAILED], {}, 40),
        (3, [], {"forgotten": 700}, 40),
    ],
    ids=["first", "machine shut down", "no expiry in the queue", "failures", "both", "failures of a large batch"],
)
def test_suspects_are_not_seen_in_healthy_messages(
    cluster: Cluster, start: Start, attempt: int, events: list[dict], options: dict[str, Any], lookups: int
) -> None:
    describe(cluster, *events, **options)
    started = start()
    started()
    before = len(cluster.calls("q"))
    cluster.put(40 if lookups else 400, attempt=attempt)
    assert ids(started()) == list(range(1, 41 if lookups else 401))
    assert (len(cluster.calls("q")) - before, len(cluster.calls("history"))) == (attempt > 1, lookups)


def test_suspect_starts_only_after_the_others_have_been_returned(cluster: Cluster, start: Start) -> None:
    describe(cluster, EXPIRED, EXPIRED)
    cluster.always["nack"] = Reply(after_s=1)
    cluster.put(2, attempt=3)
    started = start()
    assert not started()
    cluster.advance(1)
    assert ids(started()) == [1]


def test_suspects_of_all_consumers_of_a_process_share_the_turn(cluster: Cluster) -> None:
    describe(cluster, EXPIRED, EXPIRED)
    cluster.put(2, attempt=3)
    consumers = [Consumer(cluster, work_s=5), Consumer(cluster, work_s=5)]
    cluster.advance(1)
    assert ([*(each for consumer in consumers for each in consumer.started)], [*postponed(cluster)]) == ([1], ["r2"])


@pytest.mark.parametrize(("attempts_max", "expiries", "turn_s"), [(5, 2, 60), (5, 3, 240), (3, 2, 400)])
def test_suspect_keeps_others_waiting_for_longer_the_more_is_at_stake(
    cluster: Cluster, attempts_max: int, expiries: int, turn_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trimaran.client.suspects.TICK_S", 5)
    monkeypatch.setattr("trimaran.client.suspects.LAST_TURN_S", 400)
    describe(cluster, *[EXPIRED] * expiries, WAITED, attempts_max=attempts_max)
    worker = Worker(cluster, 10, stream=False)
    for pause_s in (turn_s - 1, 2, 1):
        cluster.put(attempt=expiries + 1)
        cluster.advance(pause_s)
    assert ids([*iter(worker.take_next, None)]) == [1, 3]


@pytest.mark.parametrize(("expiries", "delay_ms"), [(3, 5500), (4, 10_500), (50, 160_500)])
def test_suspect_that_died_alone_waits_so_that_others_finish(
    cluster: Cluster, start: Start, expiries: int, delay_ms: int
) -> None:
    describe(cluster, *[EXPIRED] * expiries, attempts_max=0)
    cluster.put(attempt=expiries + 1)
    cluster.put()
    assert (ids(start()()), postponed(cluster)) == ([2], {"r1": delay_ms})


def test_suspect_is_not_overtaken_in_its_group(cluster: Cluster) -> None:
    describe(cluster, EXPIRED, EXPIRED)
    cluster.put(3, attempt=3, group="g")
    cluster.put(group="g")
    consumer = Consumer(cluster, prefetch=10)
    cluster.advance(1)
    assert (consumer.finished, [*postponed(cluster)], cluster.released) == ([1], ["r2"], ["r3", "r4"])


@pytest.mark.parametrize("kind", ["q", "history"])
@pytest.mark.parametrize("reply", [problem(403), FROZEN], ids=["refused", "frozen"])
def test_suspects_run_as_usual_if_the_cluster_does_not_tell(
    cluster: Cluster, start: Start, kind: str, reply: Reply
) -> None:
    describe(cluster, EXPIRED, EXPIRED)
    started = start()
    started()
    cluster.always[kind] = reply
    cluster.put(2, attempt=3)
    cluster.advance(10)
    assert ids(started()) == [1, 2]


def test_suspects_that_are_being_checked_are_released_by_a_stop(cluster: Cluster) -> None:
    describe(cluster, EXPIRED, EXPIRED)
    cluster.always["history"] = FROZEN
    cluster.put(2, attempt=3)
    Consumer(cluster, prefetch=2).stop()
    cluster.put(2, attempt=3)
    cluster.run(asyncio.wait_for(Worker(cluster, 2).close(), 1))
    assert cluster.released == ["r1", "r2", "r3", "r4"]
