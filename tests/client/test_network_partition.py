"""A partitioned node never responds. These tests step the client's clock through its timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from tests.api.fake_client import Gateway
from tests.processes.nodes import eventually
from trimaran import AsyncClient
from trimaran.client.transport.attempts import RESPONSE_TIMEOUT_S

Step = Callable[[float], None]


class Link:
    """A TCP proxy to a node. Once it is cut, requests still arrive but responses are dropped, which is the worst
    case.
    """

    def __init__(self, port: int) -> None:
        self._port, self.is_cut, self.has_lost = port, False, asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._pump(reader, requests, False), self._pump(answers, writer, True))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, may_lose: bool) -> None:
        while data := await reader.read(65536):
            if may_lose and self.is_cut:
                self.has_lost.set()
            else:
                writer.write(data)
        writer.close()


@pytest.fixture
def link(node: Gateway) -> Link:
    return Link(node.port)


@pytest.fixture
async def client(node: Gateway, link: Link) -> AsyncIterator[AsyncClient]:
    """A client that tries the proxy first, and has the node's direct address as a fallback."""
    async with await asyncio.start_server(link.serve, "127.0.0.1", 0) as server:
        ports = (server.sockets[0].getsockname()[1], node.port)
        async with AsyncClient(",".join(f"http://127.0.0.1:{port}" for port in ports)) as client:
            yield client


@pytest.fixture
async def step(monkeypatch: pytest.MonkeyPatch) -> Step:
    loop, steps = asyncio.get_running_loop(), list[float]()
    real = loop.time
    monkeypatch.setattr(loop, "time", lambda: real() + sum(steps))
    for module in ("leases", "messages"):
        monkeypatch.setattr(f"trimaran.client.{module}.now_s", lambda: sum(steps))
    return steps.append


@pytest.mark.parametrize("cut_before", ["send", "receive", "ack"])
async def test_partition_during_send_receive_or_ack_takes_effect_once(
    client: AsyncClient, link: Link, step: Step, cut_before: str
) -> None:
    queue = await client.queue("q", str).create()

    async def work() -> None:
        link.is_cut |= cut_before == "send"
        await queue.send("x")
        link.is_cut |= cut_before == "receive"
        (message,) = await queue.receive_batch(wait=0)
        link.is_cut |= cut_before == "ack"
        await message.ack()

    working = asyncio.create_task(work())
    await asyncio.wait_for(link.has_lost.wait(), 60)
    step(RESPONSE_TIMEOUT_S + 1)
    await working
    counts = (await queue.info())["counts"]
    assert (counts["sent"], counts["delivered"], counts["acked"]) == (1, 1, 1)


async def test_lease_extension_fails_over_before_the_lease_expires(client: AsyncClient, link: Link, step: Step) -> None:
    queue = await client.queue("q", str).create()
    await queue.send("x")
    (message,) = await queue.receive_batch(lease=18)
    link.is_cut = True
    step(6.1)
    await asyncio.wait_for(link.has_lost.wait(), 60)
    step(7)

    async def is_extended() -> bool:
        return message.lease_deadline_s > 18

    await eventually(is_extended, "the lease is extended")
    await message.ack()
