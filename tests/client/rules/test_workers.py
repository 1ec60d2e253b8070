"""Rules 7, 9, 17 and 18 for workers, whose handlers run concurrently."""

import pytest

from tests.client.rules.cluster import FROZEN, OK, STALE, Cluster, Reply, problem
from tests.client.rules.consumers import Worker
from trimaran.client.errors import NotFound


def test_worker_takes_one_message_of_a_group(cluster: Cluster) -> None:
    Worker(cluster, 1, lease=9)
    common = {"consumer": "w", "lease_ms": 9000, "one_per_group": True}
    assert cluster.bodies("receive") == [common | {"max": 1, "wait_ms": 0}]
    (subscription,) = cluster.bodies("subscribe")
    assert subscription.items() > (common | {"return_after_ms": 3000, "silence_ms": 75_000}).items()


@pytest.mark.parametrize(("prefetch", "credit"), [(1, 1), (7, 7), (0, 100), (501, 500)])
def test_worker_asks_for_its_capacity(cluster: Cluster, stream: bool, prefetch: int, credit: int) -> None:
    Worker(cluster, prefetch, stream=stream)
    assert cluster.credit == {"q": credit}


def test_worker_counts_running_handlers_and_refills_a_half_empty_buffer(cluster: Cluster, stream: bool) -> None:
    cluster.put(10)
    worker = Worker(cluster, 5, stream=stream)
    worker.take("r1")
    for receipt, buffered in [("r2", "r3 r4 r5"), ("r3", "r4 r5"), ("r4", "r5 r6 r7 r8")]:
        worker.take(receipt)
        worker.ack(receipt)
        assert list(worker.fetched) == buffered.split()
    assert (worker.notices, cluster.released) == ([None, None], [])


def test_worker_ignores_small_changes_of_its_limit(cluster: Cluster) -> None:
    worker = Worker(cluster, 10)
    for limit, credit in [(8, 10), (20, 10), (21, 21), (16, 16), (None, 16)]:
        worker.limit(limit)
        assert cluster.credit == {"q": credit}


def test_worker_releases_the_newest_messages_above_a_lowered_limit(cluster: Cluster) -> None:
    cluster.put(4)
    worker = Worker(cluster, 6)
    for limit, released in [(4, []), (3, ["r4"]), (1, ["r4", "r2", "r3"])]:
        worker.limit(limit)
        cluster.run(worker.release_surplus())
        assert (cluster.released, len(worker.fetched), cluster.credit) == (released, limit, {"q": 0})


def test_worker_takes_the_oldest_message_that_is_still_leased(cluster: Cluster) -> None:
    cluster.put(3)
    worker = Worker(cluster, 9)
    worker.fetched["r1"].mark_lost("it expired")
    assert worker.take_next().receipt == "r2"
    assert (list(worker.fetched), list(worker.unsettled)) == (["r3"], ["r2"])
    worker.fetched["r3"].mark_lost("it expired")
    assert worker.take_next() is None


@pytest.mark.parametrize(("completions", "growth_max", "limit"), [(1, None, 2), (5, None, 6), (5, 3, 5), (5, 0, 2)])
def test_worker_raises_its_limit_only_while_tasks_are_short(
    cluster: Cluster, completions: int, growth_max: int | None, limit: int
) -> None:
    worker = Worker(cluster, 2, growth_max=growth_max)
    for _ in range(completions):
        worker.record_completion()
    cluster.run(worker.adapt_limit(2, window_s=1))
    assert worker.prefetch == limit
    cluster.advance(2)
    cluster.run(worker.adapt_limit(2, window_s=1))
    assert worker.prefetch == 2


def test_worker_serves_its_queues_in_turn(cluster: Cluster) -> None:
    cluster.put(3, "p")
    cluster.put(3, "q")
    worker = Worker(cluster, 1, "pq")
    for receipt in ("r4", "r1", "r5", "r2"):
        assert list(worker.fetched) == [receipt]
        worker.take(receipt)
        worker.ack(receipt)
    assert not cluster.released


def test_worker_waits_for_one_message_of_each_empty_queue_and_releases_a_surplus(cluster: Cluster) -> None:
    worker = Worker(cluster, 4)
    cluster.run(worker.add_queue(worker.client.queue("p"), lease=90))
    cluster.advance()
    assert cluster.credit == {"p": 1, "q": 1}
    assert cluster.values("subscribe", "lease_ms") == [30_000, 90_000]
    assert cluster.values("subscribe", "silence_ms") == [75_000, 90_000]
    cluster.put(5)
    cluster.advance()
    assert (len(worker.fetched), cluster.credit) == (4, {"p": 1, "q": 0})
    assert [(call.queue, call.body["max"]) for call in cluster.calls("receive")] == [("q", 4), ("p", 4), ("q", 3)]
    cluster.put(1, "p")
    cluster.advance()
    assert cluster.released == ["r6"]


def test_worker_stays_subscribed_to_a_removed_queue_until_its_handlers_end(cluster: Cluster) -> None:
    cluster.put(2)
    worker = Worker(cluster, 9, "pq")
    worker.take("r1")
    cluster.put(1, "p")
    cluster.advance()
    cluster.run(worker.remove_queue(worker.client.queue("q")))
    cluster.advance()
    assert (cluster.released, list(worker.fetched), cluster.credit) == (["r2"], ["r3"], {"p": 7, "q": 0})
    worker.ack("r1")
    assert cluster.credit == {"p": 7}


def test_worker_keeps_a_queue_until_it_was_removed_as_often_as_added(cluster: Cluster) -> None:
    worker = Worker(cluster, 2, "qq")
    for credit in ({"q": 2}, {}):
        cluster.run(worker.remove_queue(worker.queues[0]))
        assert cluster.credit == credit
    assert len(cluster.calls("subscribe")) == 1


@pytest.mark.parametrize("earlier", [[], [OK]])
def test_worker_reports_an_error_and_can_resume(cluster: Cluster, earlier: list) -> None:
    cluster.script("receive", *earlier, problem(404))
    worker = Worker(cluster, 2, stream=False)
    assert ([type(each) for each in worker.notices], cluster.credit) == ([NotFound], {})
    worker.limit(None)
    assert (len(worker.notices), cluster.credit) == (1, {"q": 2})


@pytest.mark.parametrize(("reply", "levels"), [(OK, []), (STALE, ["WARNING"]), (problem(403), ["ERROR"])])
def test_worker_settles_a_message_once_and_logs_a_failure(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, reply: Reply, levels: list
) -> None:
    worker = Worker(cluster, 1, "", lease=9)
    queue = worker.client.queue("q")
    assert cluster.run(worker.get(queue, 5)) is None
    cluster.put(2)
    assert cluster.run(worker.get(queue)).id == 1
    assert cluster.bodies("receive") == [
        {"max": 1, "wait_ms": 0, "consumer": "w", "lease_ms": ms, "one_per_group": True} for ms in (5000, 9000)
    ]
    cluster.script("ack", reply)
    worker.ack("r1")
    worker.ack("r1")
    assert (cluster.receipts("ack"), [record.levelname for record in caplog.records]) == (["r1"], levels)


def test_worker_that_stops_extends_running_handlers_and_releases_the_rest(cluster: Cluster, stream: bool) -> None:
    cluster.put(2)
    worker = Worker(cluster, 9, stream=stream, lease=6)
    worker.take("r1")
    cluster.run(worker.stop_fetching())
    assert cluster.released == ["r2"]
    worker.limit(None)
    cluster.put()
    cluster.advance(7)
    assert (cluster.receipts("extend"), worker.fetched) == (["r1"] * 3, {})
    assert cluster.credit == ({"q": 0} if stream else {})
    cluster.run(worker.close())
    assert cluster.released == (["r2", "r1"] if stream else ["r2", "r3", "r1"])
    assert (worker.unsettled, cluster.credit) == ({}, {})


def test_worker_that_closes_releases_everything(cluster: Cluster) -> None:
    cluster.put(1, "p")
    cluster.put(1, "q")
    worker = Worker(cluster, 9, "pq")
    worker.take("r1")
    cluster.run(worker.remove_queue(worker.client.queue("p")))
    cluster.run(worker.close())
    worker.limit(None)
    assert (sorted(cluster.released), cluster.credit) == (["r1", "r2"], {})


def test_worker_lowers_the_credit_of_its_first_queue_before_it_polls_a_second(cluster: Cluster) -> None:
    worker = Worker(cluster, 4)
    cluster.script("receive", FROZEN)
    cluster.run(worker.add_queue(worker.client.queue("p")))
    cluster.advance()
    assert cluster.credit == {"p": 0, "q": 1}
