"""Rule 15 for a worker whose stream breaks: the cluster passes its messages on after a grace period."""

import pytest

from tests.client.rules.cluster import NOT_DONE, Cluster, problem
from tests.client.rules.consumers import Worker


def disconnect(cluster: Cluster) -> None:
    """Break the stream, and refuse new ones. HTTP still works."""
    cluster.always["stream"] = problem(404)
    cluster.streams[0].close()


def test_grace_period_ends_the_work_that_can_be_stopped(cluster: Cluster) -> None:
    cluster.put(3)
    worker = Worker(cluster, 3, can_stop=lambda message: message.id == 1)
    running = [worker.take("r1"), worker.take("r2")]
    disconnect(cluster)
    cluster.advance(2.9)
    assert (cluster.released, cluster.route("nack")) == (["r3", "r1"], "b@2.7")
    assert ([message.is_lost for message in running], worker.fetched, cluster.credit) == ([True, False], {}, {"q": 1})


def test_grace_period_is_cancelled_by_a_new_subscription_and_the_leases_are_verified(cluster: Cluster) -> None:
    cluster.put()
    worker = Worker(cluster, 1)
    cluster.put(1, "p")
    (unrelated,) = cluster.run(worker.client.queue("p").receive_batch())
    disconnect(cluster)
    cluster.advance(0.25)
    cluster.always.clear()
    cluster.advance(3)
    assert cluster.route("stream") == "a@0 b@0.1 b@0.2 b@0.3"
    assert (cluster.route("extend"), cluster.receipts("extend"), cluster.released) == ("b@0.5", ["r1"], [])
    disconnect(cluster)
    cluster.advance(3)
    assert (cluster.released, unrelated.is_lost) == (["r1"], False)


def test_absent_worker_tries_to_subscribe_often_for_two_grace_periods(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "1.025")
    Worker(cluster, 1)
    disconnect(cluster)
    cluster.advance(5)
    assert cluster.values("receive", "wait_ms") == [0, 0] + [100] * 21 + [20_000]
    assert cluster.values("receive", "consumer") == ["w"] + ["w-polling"] * 23


def test_present_worker_polls_under_its_own_name_again(cluster: Cluster) -> None:
    Worker(cluster, 4, "pq")
    cluster.streams[0].close()
    cluster.advance(1)
    cluster.put(2)
    cluster.advance()
    assert cluster.values("receive", "consumer")[-1] == "w"


def test_busy_worker_subscribes_without_credit(cluster: Cluster) -> None:
    cluster.put()
    cluster.script("stream", NOT_DONE)
    Worker(cluster, 1)
    cluster.advance(6)
    assert (cluster.route("subscribe"), cluster.credit, len(cluster.calls("receive"))) == ("b@5", {"q": 0}, 1)


@pytest.mark.parametrize("cause", ["never", "unsubscribed", "closed"])
def test_grace_period_does_not_apply(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "never" if cause == "never" else "1")
    worker = Worker(cluster, 1, can_stop=lambda message: True)
    cluster.put()
    cluster.advance()
    running = worker.take("r1")
    if cause == "unsubscribed":
        cluster.streams[0].push(("draining", 0, {}))
        cluster.always["stream"] = problem(404)
    else:
        disconnect(cluster)
    cluster.advance(0.2)
    if cause == "closed":
        cluster.run(worker.close())
    cluster.advance(0.8)
    assert not running.is_lost
    assert ("return_after_ms" in cluster.bodies("subscribe")[0]) == (cause != "never")


def test_grace_period_leaves_a_settled_message_alone(cluster: Cluster) -> None:
    cluster.put()
    message = Worker(cluster, 1, can_stop=lambda message: True).take("r1")
    cluster.run(message.ack())
    disconnect(cluster)
    cluster.advance(3)
    assert (message.is_lost, cluster.released) == (False, [])
