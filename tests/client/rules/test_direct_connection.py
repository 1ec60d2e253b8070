"""The connection on which a blocking send makes its first attempt."""

import socket
import ssl

import pytest

from tests.client.rules.cluster import URLS, Cluster, Reply, problem
from tests.client.rules.connections import BlockingSocket, http_response
from trimaran.client.errors import AccessDenied, TooLarge

RESPONSE = http_response(201, {"messages": [{"message_id": 7}]})


def test_direct_connection_is_reused_until_it_is_idle_or_closed(cluster: Cluster) -> None:
    with cluster.blocking_client() as client:
        for idle_s, connections in [(0, 1), (14.9, 1), (14.9, 1), (15.1, 2)]:
            cluster.advance(idle_s)
            client.queue("q").send("x")
            client.topic("t").publish("x")
            assert len(cluster.connections) == connections
        cluster.connections[-1].close()
        client.queue("q").send("x")
        assert [each.is_open for each in cluster.connections] == [False, False, True]
    assert not cluster.connections[-1].is_open
    client.queue("q").send("x")
    assert [(call.node, call.via) for call in cluster.calls()] == [("a", "direct")] * 10


def test_direct_connection_sends_the_path_and_host_of_its_url(cluster: Cluster) -> None:
    cluster.blocking_client(URLS["b"] + "/proxy").queue("a/b").send("x")
    (call,) = cluster.calls()
    assert (call.via, call.line, call.headers["Host"]) == (
        "direct",
        "POST /proxy/v1/queues/a%2Fb/messages",
        "127.0.0.1:2",
    )
    assert cluster.connections[0].options[socket.TCP_NODELAY] == 1


def test_direct_connection_is_closed_if_the_node_says_so(cluster: Cluster) -> None:
    cluster.script("send", Reply(headers={"Connection": "Close"}))
    cluster.blocking_client().queue("q").send("x")
    assert not cluster.connections[0].is_open


@pytest.mark.parametrize(
    "pieces", [tuple(bytes([byte]) for byte in RESPONSE), (RESPONSE + b"\r\n",)], ids=["bytewise", "surplus"]
)
def test_direct_connection_reads_exactly_one_response(cluster: Cluster, pieces: tuple) -> None:
    cluster.script("send", Reply(pieces=pieces))
    assert cluster.blocking_client().queue("q").send("x") == 7


UNSUPPORTED = {
    "chunked": http_response(200, {}, {"Transfer-Encoding": "chunked"}),
    "compressed": http_response(200, {}, {"Content-Encoding": "gzip"}),
    "no-length": b"HTTP/1.1 200 OK\r\n\r\n",
    "no-status": RESPONSE.replace(b"201", b"abc"),
    "old": RESPONSE.replace(b"1.1", b"1.0"),
    "not-http": b"hello",
    "long-head": b"HTTP/1.1 " + b"x" * 65536,
}


@pytest.mark.parametrize("response", UNSUPPORTED.values(), ids=UNSUPPORTED)
def test_direct_connection_leaves_unusual_responses_to_aiohttp(cluster: Cluster, response: bytes) -> None:
    queue = cluster.blocking_client().queue("q")
    cluster.script("send", Reply(pieces=(response,)), problem(403))
    with pytest.raises(AccessDenied) as raised:
        queue.send("x")
    assert raised.value.outcome == "unknown"
    queue.send("x", idempotency_key="next")
    key = cluster.calls()[0].key
    assert [(call.via, call.key) for call in cluster.calls()] == [("direct", key), ("http", key), ("http", "next")]
    assert cluster.route() == "a@0 a@0 a@0"


def test_direct_connection_is_not_used_for_a_url_with_credentials(cluster: Cluster) -> None:
    cluster.blocking_client("http://id:secret@127.0.0.1:1").topic("t").publish("x", idempotency_key="k")
    assert [(call.via, call.key) for call in cluster.calls()] == [("http", "k")]


def test_direct_connection_serves_one_caller_at_a_time(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    client = cluster.blocking_client()
    sendall = BlockingSocket.sendall

    def interrupt(connection: BlockingSocket, data: memoryview) -> None:
        client.queue("q").send("meanwhile")
        client.close()
        sendall(connection, data)

    monkeypatch.setattr(BlockingSocket, "sendall", interrupt)
    assert client.queue("q").send("x") == 2
    assert [call.via for call in cluster.calls()] == ["http", "direct"]


def test_direct_connection_reads_a_rejection_that_interrupts_the_upload(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(connection: BlockingSocket, data: memoryview) -> None:
        connection.deliver(http_response(413, {}))
        raise BrokenPipeError

    monkeypatch.setattr(BlockingSocket, "sendall", reject)
    with pytest.raises(TooLarge):
        cluster.blocking_client().queue("q").send("x")
    assert [each.is_open for each in cluster.connections] == [False]


@pytest.mark.parametrize(("scheme", "port", "verified"), [("http", 80, []), ("https", 443, ["127.0.0.1"])])
def test_direct_connection_follows_the_scheme(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, scheme: str, port: int, verified: list
) -> None:
    addresses, names = [], []

    def connect(address: tuple[str, int], timeout_s: float) -> BlockingSocket:
        addresses.append(address)
        return BlockingSocket(cluster, "a", timeout_s)

    def wrap(context: ssl.SSLContext, connection: BlockingSocket, server_hostname: str) -> BlockingSocket:
        assert context.check_hostname
        names.append(server_hostname)
        return connection

    monkeypatch.setattr(socket, "create_connection", connect)
    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", wrap)
    cluster.blocking_client(f"{scheme}://127.0.0.1").queue("q").send("x")
    assert (addresses, names) == ([("127.0.0.1", port)], verified)
