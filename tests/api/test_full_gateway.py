"""Liveness probes and refusals on a gateway that is at one of its limits."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.api.fake_client import FakeClient
from tests.api.test_https import Place
from tests.api.test_server import until_closed
from tests.waiting import eventually
from trimaran.api.app import HttpServer
from trimaran.api.http import excess, https
from trimaran.api.http.server import SPARE_MIN
from trimaran.api.http.settings import HttpSettings

HEAD = b"%b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
PROBE = HEAD % b"GET /healthz"


@pytest.fixture(params=["http", "https"])
def full(request, tmp_path, monkeypatch):
    """Start a gateway that has one client. Yield its server, and a function that opens another connection."""
    place = Place(tmp_path / "ca") if request.param == "https" else None
    monkeypatch.setattr(excess, "WAIT_S", 600.0)

    @asynccontextmanager
    async def start(sockets_max=1000, **settings):
        options = HttpSettings(header_timeout_ms=600_000, **settings)
        server = HttpServer(FakeClient(), options, place and place.certificate, sockets_max=lambda: sockets_max)
        port = await server.start("127.0.0.1", 0)
        tls = place and place.tls_context()
        async with AsyncExitStack() as stack:
            stack.push_async_callback(server.close)

            async def connect(data=b"", ssl=tls):
                reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=ssl)
                stack.callback(lambda: writer.transport.abort())  # keeps the writer, which closes if it is freed
                writer.write(data)
                return reader, writer

            await connect()
            await eventually(lambda: server.meter.connections)
            yield server._runner.server, connect

    return start


def refusals(server):
    return server.meter._refusals.get("too-many-connections", 0)


async def exchange(connect, data):
    reader, _ = await connect(data)
    head, _, body = (await until_closed(reader)).partition(b"\r\n\r\n")
    return int(head[9:12]), body and json.loads(body)


@pytest.mark.parametrize(("limit", "status"), [("connections_max", 503), ("connections_per_address_max", 429)])
async def test_connection_limit_refuses_everything_but_liveness_probes(full, limit, status):
    async with full(public_url="https://example.com/mq", **{limit: 1}) as (server, connect):
        for line in (b"GET /healthz", b"GET /mq/healthz", b"GET /healthz?from=kubelet"):
            assert await exchange(connect, HEAD % line) == (200, {"status": "alive"})
        assert await exchange(connect, HEAD % b"HEAD /healthz") == (200, b"")
        assert refusals(server) == 0
        refused = (b"GET /readyz", b"POST /healthz", b"GET /healthz/x", b"GET /x/healthz", b"GET /" + b"x" * 9000, b"")
        for line in refused:
            found, problem = await exchange(connect, HEAD % line)
            assert (found, problem["type"].endswith("too-many-connections")) == (status, True)
        assert refusals(server) == len(refused)


async def test_idle_connections_beyond_the_limit_make_room_for_a_liveness_probe(full, monkeypatch):
    monkeypatch.setattr(https, "STALL_S", 0.1)
    async with full(sockets_max=1 + 2 * SPARE_MIN) as (_, connect):
        idle = [await connect() for _ in range(3 * SPARE_MIN)]
        for reader, _ in idle[:-SPARE_MIN]:
            assert (await until_closed(reader)).startswith(b"HTTP/1.1 503")
        for _ in range(3 * SPARE_MIN):
            await connect(ssl=None)  # with HTTPS, these stall in their handshakes
        assert await exchange(connect, PROBE) == (200, {"status": "alive"})


async def test_connection_beyond_the_limit_ends_although_its_client_does_nothing(full, monkeypatch):
    monkeypatch.setattr(excess, "WAIT_S", 0.1)
    async with full(connections_max=1) as (server, connect):
        _, writer = await connect()
        writer.transport.pause_reading()
        await eventually(lambda: refusals(server), timeout_s=10)
        await eventually(lambda: not server._excess._open, timeout_s=10)


async def test_exhausted_memory_budget_does_not_fail_a_liveness_probe(full):
    async with full() as (server, connect):
        for pool in (server.budget.small, server.budget.large, server.budget.unread):
            pool.swap("127.0.0.1", 0, pool.limit)
        assert await exchange(connect, PROBE) == (200, {"status": "alive"})
        large = HEAD.replace(b"\r\n\r\n", b"\r\nContent-Length: 20000\r\n\r\n") % b"POST /v1/queues/q/messages"
        assert (await exchange(connect, large + b"x" * 20_000))[0] == 503


async def test_connection_limit_leaves_descriptors_for_the_links_to_replicas(full):
    async with full(sockets_max=2 + 2 * SPARE_MIN) as (server, connect):
        await connect()
        await eventually(lambda: len(server.clients) == 2)
        status, problem = await exchange(connect, HEAD % b"GET /")
        assert (status, problem["limit"]) == (503, 2)
