"""A pause of the gateway, such as a live migration, ends no connection whose client was on time."""

import asyncio
import socket

import pytest

from tests.api.fake_client import gateway
from tests.api.test_https import Place, serial, served
from tests.api.test_server import HEAD, connected
from tests.api.validated_requests import ask, send
from tests.stream.peer import connect, streams_of
from tests.waiting import eventually
from trimaran.api.stream import streams

HEALTH = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


class PausingLoop(asyncio.SelectorEventLoop):
    """After a pause, it runs the overdue timers before it reads, as uvloop does."""

    paused_s = 0.0

    def time(self):
        return super().time() + self.paused_s

    def pause(self, seconds):
        self.paused_s += seconds
        for timer in sorted(self._scheduled):
            if timer.when() <= self.time() and not timer.cancelled():
                timer._run()
                timer.cancel()


def run(test):
    with asyncio.Runner(loop_factory=PausingLoop) as runner:
        runner.run(test(runner.get_loop().pause))


@pytest.mark.parametrize(
    ("before", "during"),
    [
        (b"", HEALTH),
        (HEALTH[:20], HEALTH[20:]),
        (HEAD + b'{"bo', b'dy":"x"}'),
    ],
    ids=["first head", "rest of a head", "rest of a body"],
)
def test_pause_does_not_time_out_a_request_that_has_arrived(before, during):
    async def test(pause):
        async with gateway() as node:
            await ask(node, "PUT", "/v1/queues/jobs", {})
            async with connected(node.port) as (reader, writer):
                writer.write(before)
                for _ in range(3):  # the gateway reads the first part meanwhile
                    await ask(node, "GET", "/healthz")
                writer.write(during)
                pause(60)
                assert (await reader.readline()).startswith(b"HTTP/1.1 20")

    run(test)


def test_pause_does_not_close_a_connection_as_idle_if_a_request_has_arrived():
    async def test(pause):
        async with gateway() as node, connected(node.port) as (reader, writer):
            writer.write(HEALTH)
            await reader.readuntil(b"}")
            await ask(node, "GET", "/healthz")
            writer.write(HEALTH)
            pause(100)
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")

    run(test)


def test_pause_does_not_time_out_a_handshake(tmp_path):
    place = Place(tmp_path / "ca")

    async def test(pause):
        async with served(place) as port:
            with socket.create_connection(("127.0.0.1", port)) as client:
                await serial(port, place.tls_context())  # the gateway accepts connections in order
                pause(60)
                reader, writer = await asyncio.open_connection(
                    sock=client, ssl=place.tls_context(), server_hostname="localhost"
                )
                writer.write(HEALTH)
                assert (await reader.readline()).startswith(b"HTTP/1.1 200")
                writer.transport.abort()

    run(test)


def test_pause_does_not_drop_a_client_that_has_read_its_response():
    async def test(pause):
        async with gateway() as node:
            await ask(node, "PUT", "/v1/queues/jobs", {})
            await send(node, "jobs", "x" * 1_000_000)
            with socket.create_connection(("127.0.0.1", node.port)) as client:
                client.sendall(b"GET /v1/queues/jobs/messages HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
                await eventually(node.busy_connections)
                received = client.recv(1_000_000)
                pause(60)
                reader, writer = await asyncio.open_connection(sock=client)
                assert len(received + await reader.read()) > 1_000_000
                writer.close()

    run(test)


def test_pause_does_not_close_a_stream_whose_pong_has_arrived(monkeypatch):
    monkeypatch.setattr(streams, "SILENCE_CHECK_ROUNDS", 1)
    monkeypatch.setattr(streams, "CHECK_S", 30.0)

    async def test(pause):
        async with gateway() as node, connect(node) as peer:
            [stream] = streams_of(node).open
            stream.heard_s -= 100
            stream._pinged_s = stream.heard_s + 1
            await peer.socket.pong()
            pause(60)
            await eventually(lambda: stream.heard_s > stream._pinged_s or not stream.is_open)
            assert stream.is_open

    run(test)
