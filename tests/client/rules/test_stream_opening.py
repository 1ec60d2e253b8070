"""When the client opens a stream, and how it falls back to HTTP."""

import pytest

from tests.client.rules.cluster import DOWN, FROZEN, NOT_DONE, UNREACHABLE, URLS, Cluster, Reply, problem
from tests.client.rules.consumers import Consumer


@pytest.mark.parametrize(("variable", "via"), [("", "stream"), (" Yes ", "stream"), ("off", "http")])
def test_stream_is_opened_by_the_second_request(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, variable: str, via: str
) -> None:
    monkeypatch.setenv("TRIMARAN_STREAM", variable)
    queue = cluster.client(stream=None, key="id:secret").queue("q")
    for _ in range(3):
        cluster.run(queue.send("x"))
        cluster.advance(1)
    assert [call.via for call in cluster.calls("send")] == ["http", "http", via]
    assert all("Authorization" in call.headers for call in cluster.calls("stream"))


def test_stream_variable_is_validated(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRIMARAN_STREAM", "maybe")
    with pytest.raises(ValueError, match="TRIMARAN_STREAM is 'maybe'"):
        cluster.client(stream=None)


@pytest.mark.parametrize(
    ("reply", "pause_s"),
    [
        *[(problem(status), 1) for status in (429, 502, 503, 504)],
        *[(problem(status), 60) for status in (400, 401, 403, 404, 426, 501)],
        (Reply(307, b"", {"Location": URLS["b"] + "/v1/stream"}), 60),
        (Reply(headers={"Sec-WebSocket-Protocol": "other"}), 60),
    ],
)
def test_stream_that_does_not_open_is_tried_again_after_a_pause(cluster: Cluster, reply: Reply, pause_s: int) -> None:
    cluster.script("stream", reply)
    queue = cluster.client("a", stream=True).queue("q")
    for idle_s in (0, pause_s - 0.1, 0.1, 0):
        cluster.run(queue.send("x"))
        cluster.advance(idle_s)
    assert (cluster.route("stream"), len(cluster.streams)) == (f"a@0 a@{pause_s}", 1)


def test_stream_that_needs_a_key_is_not_used(cluster: Cluster) -> None:
    cluster.hello["authenticated"] = False
    Consumer(cluster, cluster.client(stream=True))
    assert (cluster.streams, cluster.route("receive")) == ([], "a@0 a@0")


@pytest.mark.parametrize(
    ("reply", "route"), [(UNREACHABLE, "b@2"), (FROZEN, "b@15"), (Reply(after_s=100), "b@15"), (DOWN, "b@0")]
)
def test_stream_opening_has_a_deadline(cluster: Cluster, reply: Reply, route: str) -> None:
    cluster.faults["a"] = reply
    Consumer(cluster, cluster.client(stream=True))
    cluster.advance(17)
    assert cluster.route("subscribe") == route


def test_stream_without_a_hello_is_a_failure_of_the_node(cluster: Cluster) -> None:
    cluster.script("stream", Reply(after_s=100))
    Consumer(cluster, cluster.client(stream=True))
    cluster.streams[0].push(("ok", 0, {}))
    cluster.advance()
    assert cluster.route("subscribe") == "b@0"


def test_stream_hello_may_share_a_message_with_other_frames(cluster: Cluster) -> None:
    cluster.script("stream", Reply(after_s=100))
    Consumer(cluster, cluster.client(stream=True))
    cluster.streams[0].push(("hello", 0, cluster.hello), ("draining", 0, {}))
    cluster.advance()
    assert cluster.route("subscribe") == "b@0"


def test_stream_opening_delays_a_consumer_only_if_the_previous_one_succeeded(cluster: Cluster) -> None:
    cluster.script("stream", NOT_DONE, Reply(after_s=1), Reply(after_s=1))
    Consumer(cluster, cluster.client("a", stream=True))
    cluster.advance(50)
    cluster.streams[0].close()
    cluster.advance(25)
    assert (cluster.route("stream"), cluster.route("subscribe")) == ("a@0 a@20 a@70", "a@40 a@71")
