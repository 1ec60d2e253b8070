"""Rule 9: a consumer keeps polling through outages, and ends only with an error."""

import pytest

from tests.client.rules.cluster import NOT_DONE, UNREACHABLE, Cluster, Reply, problem
from tests.client.rules.consumers import Consumer
from trimaran.client.errors import APIError, Unencodable


def test_polls_wait_except_for_the_first(cluster: Cluster) -> None:
    Consumer(cluster, lease=9, consumer="me", where={})
    cluster.advance(40)
    assert cluster.route() == "a@0 a@0 a@20 a@40"
    assert cluster.bodies("receive") == [
        {"lease_ms": 9000, "consumer": "me", "filter": {}, "one_per_group": False, "max": 1, "wait_ms": wait_ms}
        for wait_ms in (0, 20_000, 20_000, 20_000)
    ]


@pytest.mark.parametrize(("of_queue", "given", "used_ms"), [(6000, None, 6000), (6000, 9, 9000), (0, None, 30_000)])
def test_lease_is_that_of_the_queue_unless_one_is_given(cluster: Cluster, stream: bool, of_queue, given, used_ms):
    cluster.always["q"] = Reply(body={"settings": {"lease_ms": of_queue}})
    cluster.put(2)
    held = cluster.run(cluster.client().queue("q").receive_batch(lease=given))
    Consumer(cluster, cluster.client(stream=stream), work_s=60, lease=given)
    cluster.advance(11)
    assert set(cluster.receipts("extend")) == {held[0].receipt, "r2"}
    assert {call.body["lease_ms"] for call in cluster.calls("receive", "subscribe", "extend")} == {used_ms}


def test_consumer_outlasts_an_outage_and_reports_it(
    cluster: Cluster, stream: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.fail_all(UNREACHABLE)
    consumer = Consumer(cluster, cluster.client(stream=stream, retry_timeout=0))
    cluster.advance(17)
    assert [line.partition(":")[0] for line in caplog.messages] == ["receiving from q failed, retrying"] * 2
    cluster.faults.clear()
    cluster.put()
    cluster.advance(2)
    assert consumer.finished == [1]


@pytest.mark.parametrize("status", [400, 401, 403, 404])
def test_consumer_ends_with_a_permanent_error(cluster: Cluster, stream: bool, status: int) -> None:
    cluster.always = dict.fromkeys(["receive", "subscribe"], problem(status))
    with pytest.raises(APIError) as raised:
        next(cluster.blocking_client(stream=stream).queue("q").receive())
    assert (raised.value.status, cluster.route("receive")) == (status, "a@0")


def test_consumer_ends_if_its_filter_cannot_be_encoded(cluster: Cluster, stream: bool) -> None:
    consumer = Consumer(cluster, cluster.client(stream=stream), where={"a": object()})
    assert isinstance(consumer.task.exception(), Unencodable)


def test_consumer_ends_on_a_malformed_delivery_and_leaves_the_stream_open(cluster: Cluster) -> None:
    consumer = Consumer(cluster, cluster.client(stream=True))
    cluster.streams[0].push(("messages", 1, {"messages": [{}]}))
    cluster.advance()
    assert isinstance(consumer.task.exception(), KeyError)
    assert len(cluster.streams) == 1


def test_consumer_goes_on_after_its_client_was_closed(cluster: Cluster, stream: bool) -> None:
    consumer = Consumer(cluster, cluster.client(stream=stream))
    cluster.run(consumer.client.close())
    cluster.put()
    cluster.advance()
    assert (consumer.finished, cluster.credit) == ([1], {"q": 1})
    assert {call.node for call in cluster.calls()} == {"a"}


@pytest.mark.parametrize(("status", "node"), [(503, "b"), (429, "a")])
@pytest.mark.parametrize("kind", ["error", "unsubscribed"])
def test_subscription_that_a_node_ends_is_renewed_after_polling(
    cluster: Cluster, kind: str, status: int, node: str
) -> None:
    Consumer(cluster, cluster.client(stream=True))
    cluster.streams[0].push((kind, 1, {"status": status}))
    cluster.advance(21)
    assert cluster.values("receive", "wait_ms") == ([0] if status == 503 else [0, 0])
    assert (cluster.route("subscribe"), cluster.credit) == (f"a@0 {node}@0", {"q": 1})
    assert [each.node for each in cluster.streams] == [node]


def test_subscription_that_is_refused_is_tried_after_each_long_poll(cluster: Cluster) -> None:
    cluster.always["subscribe"] = problem(429)
    Consumer(cluster, cluster.client(stream=True))
    cluster.advance(41)
    assert cluster.route("subscribe") == "a@0 a@0 a@20 a@40"


def test_consumer_pauses_after_a_round_in_which_all_nodes_failed(cluster: Cluster) -> None:
    cluster.script("receive", *[NOT_DONE] * 3)
    consumer = Consumer(cluster, cluster.client(retry_timeout=0))
    assert cluster.route() == "a@0 b@0 c@0"
    cluster.put()
    cluster.advance(1)
    assert 0.5 <= consumer.started[1] <= 1
