"""Timeouts measure progress: a transfer may take any time while data flows. The event loop's clock is stepped."""

import asyncio
import socket
from collections import Counter
from math import inf

import pytest

from tests.api.fake_client import Gateway
from tests.api.validated_requests import send
from tests.tcp_proxy import Link
from tests.waiting import eventually
from trimaran import AsyncClient, Unavailable
from trimaran.client.subscription import POLL_BYTES_MAX

STEP_BYTES, STEP_S = 512 * 1024, 6.0
"""This much data takes this long. A step must exceed the buffers of both kernels, and stay well below all timeouts."""
BODY, COUNT = "x" * 250_000, 20


@pytest.fixture
async def clock(monkeypatch):
    """A list whose one item is added to the event loop's time."""
    loop, offset_s = asyncio.get_running_loop(), [0.0]
    real = loop.time
    monkeypatch.setattr(loop, "time", lambda: real() + offset_s[0])
    return offset_s


class SlowLink(Link):
    """Advances the clock as data passes. After `stops_after` bytes in one direction, only time passes."""

    def __init__(self, node: Gateway, clock, *, stops_after=inf):
        buffers = [(socket.SOL_SOCKET, option, 32_768) for option in (socket.SO_RCVBUF, socket.SO_SNDBUF)]
        super().__init__(node.port, client_side=buffers, server_side=buffers)
        self._clock = clock
        self._stops_after = stops_after
        self._passed_bytes = Counter()

    async def forward(self, direction, outlet, data):
        self._passed_bytes[outlet] += len(data)
        if self._passed_bytes[outlet] > self._stops_after:
            while not outlet.writer.is_closing():
                self._clock[0] += 0.05
                await asyncio.sleep(0)
            return
        self._clock[0] += STEP_S * len(data) / STEP_BYTES
        outlet.writer.write(data)
        await outlet.writer.drain()
        await asyncio.sleep(0)


@pytest.mark.extended
@pytest.mark.parametrize("direction", ["up", "down"])
async def test_http_transfer_may_outlast_the_timeouts_of_client_and_node(node, client, clock, direction):
    await client.queue("jobs").create()
    if direction == "down":
        await send(node, "jobs", *[BODY] * COUNT)
    async with SlowLink(node, clock) as link, AsyncClient(link.url, retry_timeout=0, stream=False) as slow:
        queue = slow.queue("jobs")
        done = await (queue.send_batch([BODY] * COUNT) if direction == "up" else queue.receive_batch(COUNT, wait=0))
        assert (len(done), clock[0] > 50) == (COUNT, True)
        if direction == "down":
            await asyncio.gather(*(message.ack() for message in done))


@pytest.mark.extended
@pytest.mark.parametrize("direction", ["up", "down"])
async def test_http_transfer_that_stops_times_out(node, client, clock, direction):
    await client.queue("jobs").create()
    await send(node, "jobs", *[BODY] * COUNT)
    async with SlowLink(node, clock, stops_after=10**6) as link, AsyncClient(link.url, retry_timeout=0) as slow:
        queue = slow.queue("jobs")
        with pytest.raises(Unavailable, match="timed out"):
            await (queue.send_batch([BODY] * COUNT) if direction == "up" else queue.receive_batch(COUNT, wait=0))


@pytest.mark.extended
async def test_polling_consumer_leases_only_a_piece_at_a_time(node, client):
    await client.queue("jobs").create()
    await send(node, "jobs", *[BODY] * COUNT)
    async with AsyncClient(f"http://127.0.0.1:{node.port}", stream=False) as polling:
        messages = polling.queue("jobs").receive(prefetch=COUNT)
        await anext(messages)
        assert (await client.queue("jobs").info())["leased"] == POLL_BYTES_MAX // len(BODY)
        await messages.aclose()


async def test_request_on_a_stream_does_not_time_out_while_deliveries_arrive(node, client, clock, monkeypatch):
    queue = await client.queue("jobs").create()
    stream, submit, proceed = await client.nodes.stream(), node.client.submit, asyncio.Event()

    async def slow_submit(*arguments, **options):
        await proceed.wait()
        return await submit(*arguments, **options)

    monkeypatch.setattr(node.client, "submit", slow_submit)
    request = asyncio.create_task(stream.request("send", queue.name, {"body": "a"}))
    await eventually(lambda: stream._requests)
    [served] = node._server._streams.open
    for _ in range(5):
        clock[0] += STEP_S
        heard_s = stream._heard_s
        served.write("messages", 0, {"messages": []})
        await eventually(lambda: stream._heard_s > heard_s)  # noqa: B023
    proceed.set()
    assert (await request)["messages"]
