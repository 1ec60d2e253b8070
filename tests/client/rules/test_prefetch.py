"""Rule 7 for `receive`: a consumer asks only for the messages that it can start."""

import pytest

from tests.client.rules.cluster import Cluster, Reply, results
from tests.client.rules.consumers import Consumer


def warmed_up(cluster: Cluster, prefetch: int = 1) -> Consumer:
    """Return an idle consumer on a stream, whose work on 20 messages was short."""
    cluster.put(20)
    consumer = Consumer(cluster, cluster.client(stream=True), prefetch=prefetch)
    cluster.advance(2)
    assert (len(consumer.finished), cluster.credit) == (20, {"q": prefetch})
    return consumer


@pytest.mark.parametrize(
    ("prefetch", "fields"),
    [(1, {"max": 1}), (2, {"max": 2, "bytes_max": 2**19}), (1001, {"max": 1000, "bytes_max": 2**19})],
)
def test_prefetch_limits_a_poll(cluster: Cluster, prefetch: int, fields: dict) -> None:
    Consumer(cluster, prefetch=prefetch)
    assert cluster.bodies("receive")[0] == {"lease_ms": 30_000, "wait_ms": 0, "one_per_group": False} | fields


def test_prefetch_must_be_positive(cluster: Cluster) -> None:
    assert "at least 1" in str(Consumer(cluster, prefetch=0).task.exception())


def test_prefetch_with_long_work_asks_only_after_all_acks(cluster: Cluster, stream: bool) -> None:
    cluster.put(2)
    cluster.script("ack", Reply(after_s=3))
    consumer = Consumer(cluster, cluster.client(stream=stream), prefetch=3, work_s=1)
    assert not any(cluster.credit.values())
    cluster.put()
    cluster.advance(6)
    assert (consumer.started, cluster.credit, cluster.released) == ({1: 0, 2: 1, 3: 4}, {"q": 3}, [])


@pytest.mark.parametrize(("work_s", "early"), [(0.049, 3), (0.051, 0)])
def test_prefetch_asks_with_the_ack_after_sixteen_short_works(cluster: Cluster, work_s: float, early: int) -> None:
    cluster.put(19)
    cluster.always["ack"] = Reply(after_s=0.1)
    Consumer(cluster, cluster.client(stream=True), work_s=work_s)
    cluster.advance(4)
    acks, grants = cluster.calls("ack"), cluster.calls("credit")
    assert [round(credit.at_s - ack.at_s, 2) for ack, credit in zip(acks, grants, strict=True)] == [0.1] * (
        19 - early
    ) + [0] * early
    assert cluster.streams[0].batches.count(["ack", "credit"]) == early


def test_prefetch_stops_asking_with_the_ack_after_one_long_work(cluster: Cluster) -> None:
    consumer = warmed_up(cluster)
    batches = cluster.streams[0].batches
    batches.clear()
    consumer.work_s = 0.1
    cluster.put(18)
    cluster.advance()
    consumer.work_s = 0
    cluster.advance(1)
    assert batches == [["ack"], ["credit"]] * 17 + [["ack", "credit"]]


def test_prefetch_refills_a_buffer_that_is_less_than_half_full(cluster: Cluster) -> None:
    consumer = warmed_up(cluster, 6)
    before = len(cluster.calls("credit"))
    consumer.work_s = 0.01
    cluster.put(6)
    cluster.advance(1)
    assert [(call.at_s, call.body[1]) for call in cluster.calls("credit")[before:]] == [(2.04, 4), (2.06, 2)]


def test_prefetch_limits_the_acks_in_flight(cluster: Cluster) -> None:
    consumer = warmed_up(cluster, 4)
    consumer.work_s = 0.01
    cluster.always["ack"] = Reply(after_s=5)
    cluster.put(20)
    cluster.advance(4)
    assert len(consumer.finished) == 24


def test_prefetch_is_withdrawn_when_the_work_becomes_long(cluster: Cluster) -> None:
    consumer = warmed_up(cluster, 4)
    consumer.work_s = 5
    cluster.put(2)
    cluster.advance(0.9)
    assert cluster.credit == {"q": 2}
    cluster.advance(0.1)
    assert (cluster.credit, cluster.released) == ({"q": 0}, [])


def test_prefetch_of_one_is_released_when_the_consumer_stays_away(cluster: Cluster, stream: bool) -> None:
    cluster.put(19)
    messages = cluster.blocking_client(stream=stream).queue("q").receive()
    for _ in range(17):
        next(messages).ack()
    cluster.advance(2)
    assert (cluster.released, cluster.route("nack")) == (["r18"], "a@0.5")
    assert next(messages).id == 19
    messages.close()


def test_prefetch_that_a_poll_delivers_late_is_released(cluster: Cluster) -> None:
    cluster.put(17)
    messages = cluster.blocking_client().queue("q").receive()
    for _ in range(17):
        next(messages).ack()
    cluster.advance(2)
    cluster.put(2)
    cluster.advance(2)
    assert (cluster.released, cluster.route("nack")) == (["r18"], "a@2.5")
    messages.close()


def test_prefetched_message_is_skipped_once_its_lease_is_lost(cluster: Cluster) -> None:
    cluster.put(3)
    cluster.script("extend", results("extended", "stale", "extended"))
    consumer = Consumer(cluster, prefetch=3, lease=6, work_s=3)
    cluster.advance(3)
    assert consumer.started == {1: 0, 3: 3}


def test_prefetched_messages_do_not_overtake_a_failed_one_of_their_group(cluster: Cluster) -> None:
    for group, body in [("g", "bad"), ("", "bad"), ("g", "1"), ("h", "1"), ("", "1")]:
        cluster.put(group=group, body=body)
    consumer = Consumer(cluster, prefetch=5, finish=lambda message: int(message.body))
    assert (consumer.finished, cluster.released) == ([4, 5], ["r3"])


def test_prefetched_messages_do_not_overtake_a_lost_one_of_their_group(cluster: Cluster) -> None:
    cluster.put(4, group="g")
    cluster.script("extend", results("extended", "extended", "stale", "extended"))
    consumer = Consumer(cluster, prefetch=4, lease=6, work_s=3)
    cluster.advance(7)
    assert (list(consumer.started), cluster.released) == ([1, 2], ["r4"])


def test_prefetch_credit_is_withdrawn_from_an_absent_consumer_which_then_starts_slowly(cluster: Cluster) -> None:
    cluster.put(17)
    messages = cluster.blocking_client(stream=True).queue("q").receive()
    for _ in range(17):
        next(messages).ack()
    assert cluster.credit == {"q": 1}
    cluster.advance(0.5)
    assert cluster.credit == {"q": 0}
    cluster.put()
    next(messages).ack()
    assert cluster.credit == {"q": 0}
    messages.close()


@pytest.mark.parametrize(("earlier", "credit"), [(15, 0), (16, 2)])
def test_prefetch_keeps_its_unused_credit_after_sixteen_short_works(
    cluster: Cluster, earlier: int, credit: int
) -> None:
    cluster.put(earlier)
    consumer = Consumer(cluster, cluster.client(stream=True), prefetch=3)
    consumer.work_s = 1
    cluster.put()
    cluster.advance()
    assert cluster.credit == {"q": credit}
