"""The connection under a stream: the handshake, malformed input, flow control, memory and silence."""

import asyncio
import gc
import socket
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
import uvloop
from aiohttp import ClientSession, TCPConnector, WSMsgType, WSServerHandshakeError

from benchmarks.versus.stream import BINARY, HANDSHAKE, PING, masked
from tests.api.fake_client import FakeClient, Gateway, gateway
from tests.api.test_https import Place, place
from tests.api.validated_requests import ask, send
from tests.stream.peer import JSON, MSGPACK, TIMEOUT_S, bodies, connect, counts, receipts, streams_of
from tests.waiting import eventually
from trimaran.api.app import HttpServer
from trimaran.api.http.settings import HttpSettings
from trimaran.api.stream import channel, pools
from trimaran.api.stream.frames import FRAMES_MAX, MESSAGE_BYTES_MAX, REQUESTS_MAX
from trimaran.api.stream.websocket import CloseCode
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

__all__ = ["place"]
MIB = 1024 * 1024


def packed(*frames: list) -> bytes:
    return masked(BINARY, msgspec.msgpack.encode(frames))


@asynccontextmanager
async def raw(node: Gateway | int, **options: Any) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Open a MessagePack stream to a node or port. It reads only when the test does."""
    port = node if isinstance(node, int) else node.port
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=4096, **options)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)  # or it grows to megabytes
    writer.write(HANDSHAKE)
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


async def close_code(reader: asyncio.StreamReader) -> int:
    """Read up to the close frame."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            first, size = await reader.readexactly(2)
            if size >= 126:
                size = int.from_bytes(await reader.readexactly(2 if size == 126 else 8))
            payload = await reader.readexactly(size)
            if first == 0x88:
                return int.from_bytes(payload[:2])


async def test_handshake_defaults_to_json_and_refuses_other_requests(node: Gateway) -> None:
    async with node.http.ws_connect("/v1/stream", compress=15) as opened:
        assert (opened.compress, (await opened.receive_json())[0][0]) == (0, "hello")
    with pytest.raises(WSServerHandshakeError, match="400"):
        await node.http.ws_connect("/v1/stream", protocols=["mqtt"])
    plain = await node.http.get("/v1/stream")
    assert (plain.status, (await plain.json())["type"]) == (426, "urn:trimaran:upgrade-required")


@pytest.mark.slow
def test_stream_works_over_https_on_the_nodes_event_loop(place: Place) -> None:
    async def run() -> None:
        client, body = FakeClient(), "a" * 200_000
        client._apply(PutQueue("jobs", QueueSettings()))
        server = HttpServer(client, HttpSettings(), place.certificate)
        url = f"https://localhost:{await server.start('127.0.0.1', 0)}"
        async with ClientSession(url, connector=TCPConnector(ssl=place.tls_context())) as http, connect(http) as peer:
            for _ in range(10):
                await peer.call("send", "jobs", {"messages": [{"body": body}] * 4})
            await peer.subscribe(1, "jobs", credit=1)
            await peer.messages(1, 1)
            [stream] = server._streams.open
            peer.socket._conn.transport.pause_reading()
            await peer.write(["credit", 0, 1, 39])
            await eventually(lambda: stream.is_congested and stream._output.size > 0)
            peer.socket._conn.transport.resume_reading()
            assert bodies(await peer.messages(1, 39)) == [body] * 39
            closing = asyncio.create_task(server.close())
            assert (await peer.closed())[0] == 1001
            await closing

    uvloop.run(run())


@pytest.mark.parametrize("closes", [False, True])
def test_unsent_output_over_https_stays_counted_after_a_partial_read(
    place: Place, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    monkeypatch.setattr(channel, "CLOSE_DELAY_S", TIMEOUT_S)

    async def run() -> None:
        server = HttpServer(FakeClient(), HttpSettings(), place.certificate)
        port = await server.start("127.0.0.1", 0)
        async with asyncio.timeout(TIMEOUT_S), raw(port, ssl=place.tls_context(), server_hostname="localhost") as ends:
            reader, [stream] = ends[0], server._streams.open
            stream.write("ok", 1, bytes(6 * MIB))
            await reader.readexactly(MIB)
            assert (stream.is_congested, stream._output.size > 4 * MIB) == (True, True)
            stream.write("ok", 2, "last")
            if closes:
                stream.close(CloseCode.NORMAL)
            await reader.readexactly(5 * MIB)
            await reader.readuntil(b"last")
            await eventually(lambda: not stream.is_congested and stream._output.size == 0)
            assert not closes or await close_code(reader) == 1000
        await server.close()

    uvloop.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"\x82\x01\x90", 1002),  # not masked
        (masked(0xC2, b"\x90"), 1002),  # compressed
        (masked(0x83, b""), 1002),
        (masked(0x80, b"\x90"), 1002),  # a continuation of nothing
        (masked(0x02, b"") + masked(0x82, b"\x90"), 1002),
        (masked(PING, b"p" * 126), 1002),
        (b"GET / HTTP/1.1\r\n\r\n", 1002),
        (masked(0x81, b"[]"), 1003),
        (masked(0x88, b""), 1000),
        (masked(0x88, b"\x03"), 1002),
        *[(masked(0x88, code.to_bytes(2)), 1002) for code in (999, 1004, 1006, 1015, 2999, 5000)],
        *[(masked(0x88, code.to_bytes(2) + "ö".encode()), 1000) for code in (1000, 1003, 1007, 1014, 3000, 4999)],
        (masked(0x88, b"\x03\xe8\xff"), 1007),
        (masked(BINARY, b""), 1007),
        (masked(BINARY, b"\x91" * 100_000), 1007),
        (masked(BINARY, b"\x91\x94\xa4send\1\xa1q" + b"\x91" * 900_000 + b"\0"), 1007),
        (masked(BINARY, msgspec.msgpack.encode(["send", 1, "jobs", {}])), 1007),
        (packed(["receive", 1, "jobs", {}]), 1007),
        (packed(["send", -1, "jobs", {}]), 1007),
        (packed(["send", 1, "jobs", {"body": "a"}, {"idempotencykey": "k"}]), 1007),
        (packed(["send", 1, "jobs", {"body": "a"}], ["credit", 1]), 1007),
        (packed(*[["send", 0, "jobs", {"body": "a"}]] * (FRAMES_MAX + 1)), 1009),
        (b"\x82\xff" + b"\xff" * 12, 1009),
        (masked(0x02, bytes(MESSAGE_BYTES_MAX)) + masked(0x80, b"x"), 1009),
    ],
    ids=lambda value: str(value) if isinstance(value, int) else value[:8].hex(),
)
async def test_malformed_input_closes_only_its_own_stream(node: Gateway, data: bytes, code: int) -> None:
    async with raw(node) as (reader, writer), connect(node) as other:
        writer.write(data)
        assert await close_code(reader) == code
        await other.call("send", "jobs", {"body": "a"})
        assert (await counts(node), node.budget.held) == ((1, 0), 0)


async def test_invalid_utf8_in_a_body_closes_a_json_stream(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.call("send", "jobs", {"body": "ö"})
        await peer.socket.send_frame(b'[["send", 1, "jobs", {"body": "\xf6"}]]', 1)
        assert "UTF-8" in (await peer.take(0, "closing"))[1]["detail"]
        assert (await peer.closed())[0] == 1007


async def test_oversized_message_gets_its_reason_while_the_client_is_still_writing(node: Gateway) -> None:
    async with connect(node) as peer:
        await peer.write(["send", 1, "jobs", {"body": "a" * 4 * MIB}])
        code, problem = await peer.closed()
    assert (code, problem["detail"]) == (1009, "A WebSocket message may have at most 1048576 bytes.")


async def test_connection_is_dropped_if_the_client_ignores_the_close(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "CLOSE_DELAY_S", 0.01)
    async with raw(node) as (_, writer):
        before = node._server.meter.connections
        writer.write(masked(BINARY, b"?"))
        await eventually(lambda: node._server.meter.connections == before - 1, timeout_s=TIMEOUT_S)


async def test_fragmented_message_may_have_a_ping_in_between(node: Gateway) -> None:
    data = msgspec.msgpack.encode([["send", 1, "jobs", {"body": "a"}]])
    async with raw(node) as (reader, writer):
        writer.write(masked(0x02, data[:5]) + masked(PING, b"there?") + masked(0x80, data[5:]))
        await reader.readuntil(b"\x8a\x06there?")
        await reader.readuntil(b"message_id")


async def test_client_that_does_not_read_is_closed_and_others_get_the_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "STALL_S", 0.01)
    async with gateway() as node, raw(node) as (_, writer):
        await ask(node, "PUT", "/v1/queues/jobs", {})
        writer.write(packed(["subscribe", 1, "jobs", {"credit": 10_000}]))
        await node.client.waiting.wait()
        [stream] = streams_of(node).open
        await send(node, "jobs", *["a" * 200_000] * 10)
        await eventually(lambda: stream.is_stalled and not streams_of(node)._tasks, timeout_s=TIMEOUT_S)
        ready, leased = await counts(node)
        assert (0 < node.budget.held < MIB, ready >= 7) == (True, True)
        await send(node, "jobs", *"bcd")
        async with connect(node, MSGPACK) as other:  # the same pool
            await other.subscribe(1, "jobs", credit=100)
            assert bodies(await other.messages(1, ready + 3))[ready:] == ["b", "c", "d"]
            assert stream.subscriptions[1].credit == 10_000 - leased
            assert stream._timer.when() - asyncio.get_running_loop().time() <= 30
            for _ in range(2):  # the kernel may have taken a little more since the stall
                stream._timer._run()
            assert node._server.meter.stream_closes == {1008: 1}
            writer.transport.abort()
            await eventually(lambda: node.budget.held == 0, timeout_s=TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("stalls", [False, True])
async def test_slow_reader_gets_all_messages_in_order(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, stalls: bool
) -> None:
    monkeypatch.setattr(channel, "STALL_S", 0 if stalls else 3600)
    monkeypatch.setattr(pools, "HOLD_S", 3600)
    async with connect(node, MSGPACK) as peer:
        await peer.subscribe(1, "jobs", credit=1000, lease_ms=3_600_000)
        [stream], sent = streams_of(node).open, 0
        while not stream.is_congested:
            sent += 5
            await send(node, "jobs", *["a" * 200_000] * 5)
        await send(node, "jobs", "last")
        held = await peer.messages(1, sent + 1)
        assert [(each["message_id"], each["attempt"]) for each in held] == [(id_, 1) for id_ in range(1, sent + 2)]
        await peer.call("ack", "jobs", receipts(held))
        assert (node.budget.held, stream._timer) == (0, None)
        assert stalls or not node.client.cancelled.is_set(), "a brief congestion cancels no receive"


@pytest.mark.slow
@pytest.mark.parametrize("flood", [masked(PING, b"p" * 125) * 1000, packed(*[["send", 1, "?", {}]] * 500)], ids=len)
async def test_flood_from_a_client_that_does_not_read_stops_being_read(node: Gateway, flood: bytes) -> None:
    async with raw(node) as (_, writer):
        [stream] = streams_of(node).open
        writer.write(flood * 100)
        await eventually(
            lambda: stream.is_congested and not (stream._is_reading or stream.in_flight or stream._deferred)
        )
        # The errors of all requests in flight may be written at once. Those of the whole flood take several times more.
        assert 0 < node.budget.held < 4 * MIB
        async with connect(node) as other:
            await other.call("send", "jobs", {"body": "a"})


@asynccontextmanager
async def stalled(node: Gateway) -> AsyncIterator[None]:
    """Hold back the cluster's responses."""
    submit, proceed = node.client.submit, asyncio.Event()

    async def wait_and_submit(*arguments: object, **options: object) -> object:
        await proceed.wait()
        return await submit(*arguments, **options)

    node.client.submit = wait_and_submit
    try:
        yield
    finally:
        proceed.set()


async def test_flood_of_requests_waits_for_those_in_flight(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "REQUESTS_MAX", REQUESTS_MAX // 16)
    async with raw(node) as (_, writer):
        [stream] = streams_of(node).open
        async with stalled(node):
            writer.write(packed(["send", 0, "jobs", {"body": "a" * 100}]) * 300)
            await eventually(lambda: not stream._is_reading and stream._deferred is None)
            assert stream.in_flight == REQUESTS_MAX // 16
        await eventually(lambda: node._server.meter._requests.get("STREAM send") == {201: 300})
        await eventually(lambda: node.budget.held == 0, timeout_s=TIMEOUT_S)


async def test_memory_budget_slows_a_busy_stream_and_closes_one_that_does_not_fit() -> None:
    async with gateway(in_flight_bytes_max=4 * MIB) as node, connect(node) as busy, connect(node) as late:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        async with stalled(node):
            for number in range(1, 11):
                await busy.write(["send", number, "jobs", {"body": "a" * 100_000}])
            await eventually(lambda: node.budget.large.held >= node.budget.large.share)
            await late.write(["send", 1, "jobs", {"body": "a" * 900_000}])
            code, problem = await late.closed()
            assert (code, problem["type"]) == (1013, "urn:trimaran:busy")
        for number in range(1, 11):
            await busy.take(number, "ok")
        await eventually(lambda: node.budget.held == 0, timeout_s=TIMEOUT_S)


async def test_memory_budget_pauses_a_subscription(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.stream.pools.retry_after_s", lambda _: 0.01)
    await send(node, "jobs", "a")
    node.budget.large.swap("127.0.0.1", 0, node.budget.large.share)
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs")
        await eventually(lambda: "busy" in node._server.meter._refusals)
        assert await counts(node) == (1, 0)
        node.budget.large.swap("127.0.0.1", node.budget.large.share, 0)
        assert bodies(await peer.messages(1, 1)) == ["a"]


async def test_silent_client_is_pinged_and_then_closed(node: Gateway) -> None:
    async with connect(node, JSON, autoping=False) as peer:
        streams = streams_of(node)
        [stream] = streams.open
        for _ in range(2):
            heard_s = stream.heard_s
            await streams.check_silence(heard_s + 74)
            assert (await peer.socket.receive()).type is WSMsgType.PING
            await peer.socket.pong()
            await eventually(lambda: stream.heard_s > heard_s)  # noqa: B023
        await streams.check_silence(time.monotonic() + 76)
        assert (await peer.socket.receive()).type is WSMsgType.PING, "the gateway itself may have stalled"
        await streams.check_silence(time.monotonic() + 79)
        assert (await peer.closed())[0] == 4408


async def test_stream_has_no_http_timeouts_and_counts_as_a_connection() -> None:
    async with gateway(connections_max=1) as node, connect(node):
        [connection] = node._server._runner.server.clients
        assert (connection._keepalive_handle, connection._head_timer) == (None, None)
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        assert b"too-many-connections" in await reader.read()
        writer.close()


async def test_closed_stream_leaves_no_reference_cycle(node: Gateway) -> None:
    await send(node, "jobs", "a")
    gc.disable()
    try:
        async with connect(node) as peer:
            await peer.subscribe(1, "jobs", credit=2)
            await peer.call("ack", "jobs", receipts(await peer.messages(1, 1)))
            await peer.refusal("send", "missing", {"body": "a"})
            await peer.refusal("ack", "missing", {"receipts": ["1000000000000000f1"]})
            [references] = [(weakref.ref(each), weakref.ref(each.shared.caller)) for each in streams_of(node).open]
        await eventually(lambda: not any(reference() for reference in references), timeout_s=TIMEOUT_S)
    finally:
        gc.enable()
