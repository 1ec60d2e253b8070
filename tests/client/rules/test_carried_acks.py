"""Where a proxy refuses streams, a fast consumer's acks travel in its polls."""

from typing import Any

import pytest

from tests.client.rules.cluster import NOT_DONE, STALE, UNKNOWN, Cluster, Reply, problem
from tests.client.rules.consumers import Consumer, Worker


def warmed_up(cluster: Cluster, status: int = 426, **options: Any) -> Consumer:
    """Return a consumer in a long poll, whose next ack will ask for another message."""
    cluster.always["stream"] = problem(status)
    cluster.put(16)
    consumer = Consumer(cluster, cluster.client("a", stream=True, retry_timeout=0.1), **options)
    assert len(cluster.calls("ack")) == 16
    return consumer


def acks(cluster: Cluster) -> list[str]:
    """Return the kinds of the requests that tried to ack messages after the first 16."""
    return [call.kind for call in cluster.calls("ack", "receive") if call.kind == "ack" or "ack" in call.body][16:]


@pytest.mark.parametrize("status", [403, 404, 426])
def test_carried_acks_travel_in_polls_that_do_not_wait(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, status: int
) -> None:
    warmed_up(cluster, status)
    cluster.put(2)
    cluster.advance()
    assert (acks(cluster), cluster.credit, caplog.messages) == (["receive"] * 2, {"q": 1}, [])
    assert not any(body["wait_ms"] for body in cluster.bodies("receive") if "ack" in body)


def test_carried_acks_have_no_notes(cluster: Cluster) -> None:
    warmed_up(cluster, finish=lambda message: setattr(message, "result", "done" if message.id == 17 else None))
    cluster.put()
    cluster.advance()
    assert acks(cluster) == ["ack"]


STALE_ACK = Reply(body={"messages": [], "ack_results": [{"status": "stale"}]})


@pytest.mark.parametrize(
    ("replies", "kinds", "warnings"),
    [
        ([problem(403)], ["receive", "ack"], 0),
        ([NOT_DONE] * 2, ["receive"] * 3, 2),
        ([STALE_ACK], ["receive"] * 2, 1),
        ([UNKNOWN, STALE_ACK], ["receive"] * 3, 0),
    ],
    ids=["denied", "outage", "stale", "stale-after-retry"],
)
def test_carried_ack_gets_a_result_whatever_happens_to_the_poll(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, replies: list, kinds: list, warnings: int
) -> None:
    cluster.random_share = 0.5
    warmed_up(cluster)
    cluster.script("receive", *replies)
    cluster.script("ack", STALE)
    cluster.script("17", problem(404))
    cluster.put(2)
    cluster.advance(1)
    assert (acks(cluster), len(caplog.messages)) == (kinds, warnings)


def test_carried_acks_pause_when_the_stream_is_due_to_be_tried_again(cluster: Cluster) -> None:
    warmed_up(cluster)
    cluster.advance(10)
    cluster.put()
    cluster.advance(55)
    cluster.put()
    cluster.advance()
    assert (acks(cluster), cluster.route("stream")) == (["receive", "ack"], "a@0 a@65")


def test_carried_acks_are_not_used_before_a_stream_was_tried_or_while_one_is_open(cluster: Cluster) -> None:
    client = cluster.client(stream=True)
    cluster.run(client.queue("q").info())
    assert not client.nodes.is_without_stream()
    cluster.run(client.nodes.stream())
    assert not client.nodes.is_without_stream()


def test_carried_ack_does_not_wait_for_a_poll_that_is_already_open(cluster: Cluster) -> None:
    cluster.always["stream"] = problem(426)
    cluster.put()
    worker = Worker(cluster, 2)
    worker.take("r1")
    worker.limit(2)
    cluster.advance(21)
    worker.limit(9)
    worker.ack("r1")
    assert cluster.route("ack") == "a@21"
