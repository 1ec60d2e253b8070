"""Consumers that disconnect, go silent or freeze with their node, on real nodes whose queues are in a data shard."""

import asyncio
import signal
from contextlib import AsyncExitStack

import pytest

from tests.processes.nodes import LONG_TIMEOUTS
from tests.shards.cluster import ShardedCluster
from tests.stream.peer import MSGPACK, bodies, connect, receipts
from tests.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.extended]

ATTEMPTS_MAX, LEASE_MS = 4, 6000
"""A message may lose one attempt to the frozen node, and one to the silent stream. Both have credit for many more."""


@pytest.fixture
async def cluster(tmp_path):
    async with ShardedCluster(tmp_path, extra=LONG_TIMEOUTS) as cluster:
        yield cluster


@pytest.fixture
async def open_stream(cluster):
    async with AsyncExitStack() as stack:

        async def open_stream(name, **options):
            url = f"{cluster.nodes[name].url}/v1/stream"
            return await stack.enter_async_context(connect(cluster.http, MSGPACK, url, **options))

        yield open_stream


async def test_leases_return_only_when_the_last_stream_of_their_consumer_has_ended(cluster, open_stream):
    await cluster.ok("n1", "PUT", "/v1/queues/jobs", {"lease_ms": 600_000})
    old, gone, new, other = [await open_stream(name) for name in ("n1", "n1", "n2", "n3")]
    for peer, name in ((old, "reconnects"), (gone, "dies")):
        await peer.subscribe(1, "jobs", consumer=name, return_after_ms=0)
        await peer.call("send", "jobs", {"body": name})
        await peer.messages(1, 1)
    await new.subscribe(1, "jobs", consumer="reconnects", return_after_ms=0, credit=0)
    await cluster.change("enable")
    await cluster.healthy()
    await other.subscribe(1, "jobs", credit=2)
    for peer in (old, gone):
        await peer.socket.close()
    assert bodies(await other.messages(1, 1)) == ["dies"]
    assert (await cluster.ok("n3", "GET", "/v1/queues/jobs/messages/1"))["attempts"] == 1
    await new.socket.close()
    assert [(each["body"], each["attempt"]) for each in await other.messages(1, 1)] == [("reconnects", 2)]


async def test_no_message_is_dead_lettered_unseen_while_a_healthy_consumer_waits(cluster, open_stream):
    await cluster.change("enable")
    await cluster.healthy()
    await cluster.ok("n1", "PUT", "/v1/queues/jobs", {"attempts_max": ATTEMPTS_MAX, "lease_ms": LEASE_MS})

    async def spread_leaders():
        leaders = {await cluster.leader(shard=shard) for shard in (0, 1)}
        return leaders if len(leaders) == 2 else None

    leaders = await eventually(spread_leaders, "balancing has no leader left to move")
    frozen = min(cluster.nodes.keys() - leaders)
    healthy = min(leaders)
    for name in (frozen, healthy):  # the streams on the healthy node are silent, because nothing reads them
        peer = await open_stream(name)
        for number in range(1, 1 + ATTEMPTS_MAX):
            await peer.subscribe(number, "jobs", consumer=f"{name}-{number}", credit=50)
    consumer, handled = await open_stream(healthy), []
    await consumer.subscribe(1, "jobs", credit=50)

    async def handle():
        while True:
            held = await consumer.messages(1, 1)
            await consumer.call("ack", "jobs", receipts(held))
            handled.extend(bodies(held))

    async def is_settled():
        info = await cluster.ok(healthy, "GET", "/v1/queues/jobs")
        return info if len(set(handled)) + info["dead"] == 5 else None

    cluster.nodes[frozen].signal(signal.SIGSTOP)
    handling = asyncio.create_task(handle())
    try:
        await cluster.ok(healthy, "POST", "/v1/queues/jobs/messages", {"messages": [{"body": b} for b in "abcde"]})
        assert (await eventually(is_settled, "all messages are handled or dead"))["dead"] == 0
    finally:
        handling.cancel()
        cluster.nodes[frozen].signal(signal.SIGCONT)
