"""A burst of concurrent calls shares a few connections, and its queueing causes no failure."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web

from tests.client.test_nodes import other_server
from tests.tcp_proxy import Link
from tests.waiting import eventually
from trimaran import AsyncClient, Unavailable
from trimaran.client import nodes
from trimaran.client.transport import stream

BURST = 200
CONNECTIONS_MAX = 64
SENT = {"messages": [{"message_id": 1}]}


class CountingLink(Link):
    connections = 0

    async def serve(self, *streams):
        self.connections += 1
        await super().serve(*streams)


def burst(queue, **options):
    return asyncio.gather(*(queue.send("x", idempotency_key=str(number)) for number in range(BURST)), **options)


@asynccontextmanager
async def held_node():
    """A node without streams. It answers each send when the test puts a status into `statuses`, and no long poll."""
    state = SimpleNamespace(statuses=asyncio.Queue(), paths=[], peers=set())
    has_ended = asyncio.Event()

    async def respond(request):
        action = request.path.rpartition("/")[2]
        if action == "stream":
            return web.Response(status=404)
        state.paths.append(action)
        state.peers.add(request.transport.get_extra_info("peername"))
        if action == "receive":
            await has_ended.wait()
        status = await state.statuses.get() if action == "messages" else 200
        return web.json_response(SENT if status == 200 else {"outcome": "not_done"}, status=status)

    def answer(status, count):
        for _ in range(count):
            state.statuses.put_nowait(status)

    state.answer = answer
    async with other_server(respond) as state.url:
        try:
            yield state
        finally:
            has_ended.set()
            answer(200, BURST)


@pytest.fixture
def clock(monkeypatch):
    stepped = SimpleNamespace(now_s=1000.0, monotonic=lambda: stepped.now_s)
    monkeypatch.setattr(nodes, "time", stepped)
    return stepped


@pytest.mark.parametrize("is_idle", [False, True])
async def test_burst_of_a_new_or_idle_client_moves_to_the_stream(node, client, monkeypatch, is_idle):
    await client.queue("q").create()
    async with CountingLink(node.port) as link, AsyncClient(link.url) as bursting:
        if is_idle:
            with monkeypatch.context() as patch:
                patch.setattr(stream, "IDLE_S", 0)
                idle = await bursting.nodes.stream()
                await eventually(lambda: idle is None or not idle.is_open, "the stream is closed")
        assert sorted(await burst(bursting.queue("q"))) == list(range(1, BURST + 1))
        assert link.connections <= 12


async def test_burst_on_a_failing_stream_moves_to_another_node_once(node, client):
    await client.queue("q").create()
    async with (
        CountingLink(node.port) as first,
        CountingLink(node.port) as second,
        AsyncClient(f"{first.url},{second.url}") as bursting,
    ):
        await bursting.nodes.stream()
        first.is_cut = True
        sending = burst(bursting.queue("q"))
        await first.has_lost.wait()
        first.is_down = True
        first.disconnect()
        assert sorted(await sending) == list(range(1, BURST + 1))
        assert first.connections <= CONNECTIONS_MAX + 1
        assert second.connections <= CONNECTIONS_MAX + 1


async def test_burst_without_a_stream_delays_no_lease_extension_and_waits_for_no_long_poll():
    async with held_node() as held, AsyncClient(held.url) as client:
        polls = [client.request("POST", "/v1/queues/q/receive", {"wait_ms": 20_000}) for _ in range(CONNECTIONS_MAX)]
        polling = asyncio.gather(*polls)
        sending = burst(client.queue("q"))
        await eventually(lambda: held.paths.count("receive") == CONNECTIONS_MAX, "all polls have arrived")
        for action in ("extend", "ack"):
            await client.request("POST", f"/v1/queues/q/{action}", {"receipts": []})
        held.answer(200, BURST)
        assert await sending == [1] * BURST
        assert len(held.peers) <= 2 * CONNECTIONS_MAX + 1
        polling.cancel()
        await asyncio.wait([polling])
        polling.exception()


async def test_burst_does_not_spend_its_retry_timeout_on_waiting_for_a_connection(clock, monkeypatch):
    monkeypatch.setattr(nodes, "BACKOFF_S", 0)  # the failed send waits in line before the next one arrives
    async with held_node() as held, AsyncClient(held.url, stream=False, retry_timeout=5) as client:
        sending = burst(client.queue("q"))
        await eventually(lambda: len(held.paths) == CONNECTIONS_MAX, "the connections are busy")
        held.answer(503, 1)
        await eventually(lambda: len(held.paths) == CONNECTIONS_MAX + 1, "the next send has its turn")
        clock.now_s += 100
        held.answer(200, BURST - 1)
        held.answer(503, 1)
        held.answer(200, 1)
        assert await sending == [1] * BURST


async def test_burst_fails_together_in_an_outage_and_a_cancelled_one_frees_its_connections(clock):
    async with held_node() as held, AsyncClient(held.url, stream=False, retry_timeout=0) as client:
        sending = burst(client.queue("q"), return_exceptions=True)
        held.answer(503, 1)
        await eventually(lambda: len(held.paths) == CONNECTIONS_MAX + 1, "the next send has its turn")
        clock.now_s += 100
        held.answer(503, CONNECTIONS_MAX)
        failures = await sending
        assert {type(each) for each in failures} == {Unavailable}
        assert {each.outcome for each in failures[CONNECTIONS_MAX + 1 :]} == {"not_done"}
        assert len(held.paths) == CONNECTIONS_MAX + 1

        cancelled = burst(client.queue("q"), return_exceptions=True)
        await eventually(lambda: len(held.paths) == 2 * CONNECTIONS_MAX + 1, "the connections are busy")
        cancelled.cancel()
        await asyncio.wait([cancelled])
        cancelled.exception()
        sending = burst(client.queue("q"))
        await eventually(lambda: len(held.paths) == 3 * CONNECTIONS_MAX + 1, "the connections are busy again")
        held.answer(200, 2 * BURST)
        assert await sending == [1] * BURST
