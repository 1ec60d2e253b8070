"""Rule 20: requests on a stream, its heartbeat, and the outcomes when it ends."""

import asyncio
from typing import Any

import msgspec
import pytest

from tests.client.rules.cluster import FROZEN, LOST, NOT_DONE, OK, UNKNOWN, Cluster, Reply, problem, throttled
from tests.client.rules.consumers import Consumer
from trimaran import AsyncQueue
from trimaran.client.errors import APIError


def connected(cluster: Cluster, nodes: str = "abc", **options: Any) -> AsyncQueue:
    """Return a queue whose client has an open stream to a."""
    client = cluster.client(nodes, stream=True, **options)
    cluster.run(client.nodes.stream())
    return client.queue("q")


@pytest.fixture
def queue(cluster: Cluster) -> AsyncQueue:
    return connected(cluster)


def test_heartbeat_keeps_a_quiet_stream_and_detects_a_frozen_node(cluster: Cluster) -> None:
    Consumer(cluster, cluster.client(stream=True))
    cluster.advance(130)
    cluster.put()
    cluster.advance()
    cluster.faults["a"] = FROZEN
    cluster.advance(29)
    assert cluster.route("subscribe") == "a@0"
    cluster.advance(4)  # aiohttp rounds its two timers up to whole seconds
    assert ([each.node for each in cluster.streams], cluster.credit) == (["b"], {"q": 1})


@pytest.mark.parametrize(
    ("reply", "route", "outcome"),
    [
        (LOST, "a@0 a@0", "unknown"),
        (FROZEN, "a@0 b@15", "unknown"),
        (UNKNOWN, "a@0 b@0", "unknown"),
        (NOT_DONE, "a@0 b@0", "not_done"),
        (throttled(2), "a@0 a@2", "not_done"),
        (problem(429), "a@0", "not_done"),
    ],
)
def test_stream_request_is_retried_under_its_key_and_keeps_its_outcome(
    cluster: Cluster, queue: AsyncQueue, reply: Reply, route: str, outcome: str
) -> None:
    cluster.script("send", reply, problem(403))
    with pytest.raises(APIError) as raised:
        cluster.run(queue.send("x"))
    first, last = cluster.calls("send")[0], cluster.calls("send")[-1]
    assert (first.via, first.key, first.body) == ("stream", last.key, last.body)
    assert (cluster.route("send"), raised.value.outcome) == (route, outcome)


def test_stream_request_times_out_only_after_silence(cluster: Cluster) -> None:
    queue = connected(cluster, "a")
    cluster.script("send", FROZEN)
    cluster.loop.call_later(0.5, cluster.streams[0].push, ("future-frame", 0, {}))
    cluster.run(queue.send("x"))
    assert [(call.at_s, call.via) for call in cluster.calls("send")] == [(0, "stream"), (15.55, "http")]
    assert not cluster.streams


def test_stream_deadline_restarts_with_each_piece_of_a_message(cluster: Cluster, queue: AsyncQueue) -> None:
    data = msgspec.msgpack.encode([("ok", 1, {"messages": [{"message_id": 7}]})])
    cluster.script("send", Reply(pieces=(bytes([0x82, len(data)]), data[:9], data[9:]), after_s=14))
    assert (cluster.run(queue.send("x")), cluster.route("send")) == (7, "a@0")


def test_stream_requests_have_their_own_deadlines(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.faults["a"] = FROZEN
    request = queue.client.nodes.request
    cluster.gather(*[request("POST", "/v1/queues/q/complete", {}, response_timeout_s=each) for each in (9, 2, 5)])
    assert cluster.route("complete") == "a@0 a@0 a@0 b@2 b@5 b@9"


def test_stream_upload_may_outlast_the_deadline(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.upload_bytes_per_s = 20_000
    assert cluster.gather(*[queue.send_batch(["x" * 100_000]) for _ in range(8)]) == [[each] for each in range(1, 9)]
    assert [call.via for call in cluster.calls("send")] == ["stream"] * 8
    assert cluster.now_s > 40


def test_stream_responses_may_come_in_any_order_or_too_late(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.script("send", Reply(after_s=2), Reply(after_s=3), OK)
    cluster.loop.call_later(1, cluster.start(queue.send_batch(["x"])).cancel)
    cluster.loop.call_later(1, cluster.streams[0].push, ("future-frame", 2, {}))
    assert cluster.gather(queue.send_batch(["y"]), queue.send_batch(["z"])) == [[2], [3]]
    cluster.advance(20)
    assert (cluster.route("send"), len(cluster.streams)) == ("a@0 a@0 a@0", 1)


def test_stream_ignores_a_second_response(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.always["complete"] = FROZEN
    cluster.loop.call_later(1, cluster.streams[0].push, ("ok", 1, "first"), ("ok", 1, "again"), ("ok", 2, "second"))
    responses = cluster.gather(queue.post("complete", {}), queue.post("complete", {}))
    assert [each.document for each in responses] == ["first", "second"]


def test_stream_of_a_draining_node_closes_after_its_last_response(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.script("send", Reply(after_s=2))
    slow = cluster.start(queue.send("x"))
    cluster.advance(1)
    cluster.streams[0].push(("draining", 0, {}))
    cluster.advance()
    cluster.run(queue.send("y"))
    cluster.advance(1)
    assert (slow.result(), cluster.route("send"), [each.node for each in cluster.streams]) == (1, "a@0 b@1", ["b"])


def test_stream_follows_the_preferred_node(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.script("send", NOT_DONE)
    cluster.run(queue.send("x"))
    cluster.advance()
    assert [each.node for each in cluster.streams] == ["b"]


def test_stream_is_closed_when_idle_and_reopened_on_demand(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.advance(59)
    cluster.run(queue.send("x"))
    cluster.advance(60.9)
    assert cluster.streams
    cluster.advance(0.1)
    assert (cluster.streams, asyncio.all_tasks(cluster.loop)) == ([], set())
    cluster.run(queue.send("x"))
    cluster.advance()
    assert cluster.route("stream") == "a@0 a@120"


def test_stream_to_a_frozen_node_closes_within_a_second(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.fail_all(FROZEN)
    cluster.run(queue.client.close())
    assert cluster.now_s <= 1
    assert not cluster.streams


def test_stream_carries_only_the_routes_that_have_a_frame(cluster: Cluster) -> None:
    client = connected(cluster).client
    for method, path, body, expected in [
        ("POST", "topics/a%2Fb/messages", {}, ("publish", "a/b", {})),
        ("POST", "queues/q/nack", {"receipts": []}, ("nack", "q", {"receipts": []})),
        ("GET", "queues/a%2Fb/messages/7/input", None, ("input", "a/b", {"message_id": 7, "check_only": False})),
        (
            "GET",
            "queues/q/messages/7/input?check_only=true",
            None,
            ("input", "q", {"message_id": 7, "check_only": True}),
        ),
        ("GET", "queues/q/messages/7/input?start=1", None, None),
        ("POST", "queues/q/messages/7/input", {}, None),
        ("PUT", "queues/q/messages", {}, None),
        ("POST", "queues/q/messages", None, None),
        ("POST", "queues/q/purge", {}, None),
        ("POST", "queues/q/complete", {}, ("complete", "q", {})),
    ]:
        cluster.fail_all(Reply(body={}))
        cluster.run(client.request(method, f"/v1/{path}", body))
        call = cluster.calls()[-1]
        assert ((call.kind, call.queue, call.body) if call.via == "stream" else None) == expected


@pytest.mark.parametrize(("node_limit", "limit"), [(2005, 1000), (2**20, 2**18)])
def test_stream_leaves_large_requests_to_http(cluster: Cluster, node_limit: int, limit: int) -> None:
    cluster.hello["limits"]["message_bytes_max"] = node_limit
    queue = connected(cluster)
    cluster.run(queue.send("x" * limit))
    call = cluster.calls()[-1]
    overhead = len(call.data) - limit + len(call.line.removeprefix("POST ")) + len(call.key)
    for size in (limit - overhead, limit - overhead - 1):
        cluster.run(queue.send("x" * size))
    assert [call.via for call in cluster.calls("send")] == ["http", "http", "stream"]


FRAME_BYTES = 98
"""The size of a frame that sends 20 characters to q."""


@pytest.mark.parametrize(
    ("limits", "lengths"),
    [
        ({}, [7]),
        ({"frames_max": 3}, [3, 3, 1]),
        ({"message_bytes_max": 3 * FRAME_BYTES + 5}, [3, 3, 1]),
        ({"message_bytes_max": 3 * FRAME_BYTES + 4}, [2, 2, 2, 1]),
    ],
)
def test_stream_packs_frames_within_the_limits_of_the_node(cluster: Cluster, limits: dict, lengths: list) -> None:
    cluster.hello["limits"] |= limits
    queue = connected(cluster)
    assert cluster.gather(*[queue.send_batch(["x" * 20]) for _ in range(7)]) == [[each] for each in range(1, 8)]
    assert [len(batch) for batch in cluster.streams[0].batches] == lengths


def test_stream_that_has_ended_does_not_make_later_outcomes_unknown(cluster: Cluster) -> None:
    queue = connected(cluster, "a")
    cluster.streams[0].close()
    cluster.advance()
    cluster.script("send", problem(403))
    assert cluster.gather(queue.send("x"))[0].outcome == "not_done"
