"""Streams on three real nodes: fairness at the leader, and failover."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.processes.nodes import Cluster
from tests.storage.harness import quick_directory
from tests.stream.peer import MSGPACK, Peer, bodies, connect, receipts
from tests.waiting import eventually

pytestmark = [pytest.mark.extended, pytest.mark.processes]
TIMEOUTS = ("--election-min-ms", "2000", "--election-max-ms", "3000", "--request-timeout-ms", "25000")


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    with quick_directory() as directory:
        async with Cluster(Path(directory), extra=TIMEOUTS) as started:
            await started.ok("n1", "PUT", "/v1/queues/jobs", {"lease_ms": 600_000})
            yield started


async def check_fairness(cluster: Cluster, leader: str, first: Peer, second: Peer) -> None:
    """A pool, a subscription with a name and a long poll are served in the order in which they began to wait."""

    async def are_waiting(count: int) -> bool:
        text = await (await cluster.http.get(f"{cluster.nodes[leader].url}/metrics")).text()
        families = {family.name: family for family in text_string_to_metric_families(text)}
        return families["trimaran_waiting_receives"].samples[0].value == count

    await first.subscribe(1, "jobs", credit=100)
    await eventually(lambda: are_waiting(1), "the pool waits")
    await second.subscribe(1, "jobs", credit=100, consumer="named")
    await eventually(lambda: are_waiting(2), "the named subscription waits")
    poll = asyncio.create_task(cluster.ok(leader, "POST", "/v1/queues/jobs/receive", {"wait_ms": 20_000}))
    await eventually(lambda: are_waiting(3), "the long poll waits")
    for body in "abc":
        await first.call("send", "jobs", {"body": body})
    held = [*await first.messages(1, 1), *await second.messages(1, 1), *(await poll)["messages"]]
    assert bodies(held) == ["a", "b", "c"]
    await second.call("ack", "jobs", receipts(held))
    for peer in (first, second):
        await peer.call("unsubscribe", 1)
    await eventually(lambda: are_waiting(0), "the receives are cancelled")


async def check_failover(cluster: Cluster, leader: str, producer: Peer, consumer: Peer) -> None:
    """The leader dies with sends in flight. Each is confirmed and delivered once, on the same streams."""
    await consumer.subscribe(2, "jobs", credit=1000)
    for number in range(1, 201):
        await producer.write(["send", number, "jobs", {"body": str(number)}])
        if number == 100:
            await producer.take(1, "ok")
            cluster.nodes[leader].kill()
    for number in range(2, 201):
        kind, payload = await producer.take(number, "ok", "error")
        assert kind == "ok", payload
    held = await consumer.messages(2, 200)
    assert sorted(map(int, bodies(held))) == list(range(1, 201))
    assert {each["status"] for each in (await consumer.call("ack", "jobs", receipts(held)))["results"]} == {"acked"}


async def test_streams_share_a_queue_fairly_and_survive_the_leaders_death(cluster: Cluster) -> None:
    leader = await cluster.leader()
    followers = [name for name in cluster.nodes if name != leader]
    async with AsyncExitStack() as stack:
        first, second = [
            await stack.enter_async_context(connect(cluster.http, MSGPACK, f"{cluster.nodes[name].url}/v1/stream"))
            for name in followers
        ]
        await check_fairness(cluster, leader, first, second)
        await check_failover(cluster, leader, first, second)
        assert await cluster.counts(followers[0], "jobs") == {"ready": 0, "leased": 0, "delayed": 0}
        cluster.nodes[followers[0]].kill()
        assert (await second.take(2, "unsubscribed"))[1]["status"] == 503, "the last node has no majority"
