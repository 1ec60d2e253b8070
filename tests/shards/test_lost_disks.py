"""Real nodes lose their disks. The obvious signals keep the operator from losing the data too."""

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy.test_systemd import ServiceManager
from tests.shards.cluster import ShardedCluster
from tests.waiting import eventually
from trimaran.cluster.replica.readiness import NO_LEADER

pytestmark = [pytest.mark.processes, pytest.mark.extended]

MESSAGES = 100


@pytest.fixture
async def cluster(tmp_path):
    async with ShardedCluster(tmp_path) as running:
        await running.ok("n1", "PUT", "/v1/queues/orders", {})
        await running.ok("n1", "POST", "/v1/queues/orders/messages", {"messages": [{"body": "x"}] * MESSAGES})
        await running.change("enable")
        await running.healthy()
        yield running


async def advice(cluster: ShardedCluster, name: str, code: str, text: str) -> str:
    """Wait until a node reports the problem `code` with `text` in its remedy. Return why it is not ready."""

    async def found() -> dict | None:
        status, health = await cluster.call(name, "GET", "/readyz?verbose=1")
        problems = health["problems"] if status else []
        return health if any(each["code"] == code and text in each["remedy"] for each in problems) else None

    return " ".join((await eventually(found, f"{name} advises: {text}"))["troubles"])


async def test_replacing_each_disk_after_the_obvious_signal_loses_nothing(cluster: ShardedCluster, tmp_path: Path):
    for name, node in cluster.nodes.items():
        node.kill()
        shutil.rmtree(node.directory)
        if name == "n2":
            with closing(ServiceManager(f"@{tmp_path}")) as manager:
                node.environment["NOTIFY_SOCKET"] = manager.address
                node.start()
                await manager.until("READY=1", node.process.pid)
        else:
            node.start()
            await cluster.ready(name)

        async def own_replica(name: str = name) -> dict | None:
            """Leaders are spread once a node is ready, and a handover hides the replica's state for a moment."""
            shard = (await cluster.ok(name, "GET", "/v1/cluster"))["shards"][1]
            (own,) = [each for each in shard["replicas"] if each["name"] == name]
            return None if own["trouble"] == NO_LEADER else own

        own = await eventually(own_replica, f"{name} knows the leader of shard 1")
        assert (own["reachable"], own["trouble"]) == (True, None)
    await cluster.healthy()
    assert (await cluster.counts("n1", "orders"))["ready"] == MESSAGES


async def test_lost_majority_of_disks_points_to_the_last_copy(cluster: ShardedCluster):
    async def restart_without(pattern: str) -> None:
        lost = [cluster.nodes[name] for name in ("n2", "n3")]
        for node in lost:
            node.kill()
        for node in lost:
            for path in node.directory.parent.glob(node.directory.name + pattern):
                await asyncio.to_thread(shutil.rmtree, path)
            node.start()

    command = "on n1 run trimaran recover --data DIRECTORY --force"
    await restart_without("/shard-1.*")
    await advice(cluster, "n1", "shard-1-unavailable", f"{command} --shard 1")
    await cluster.ready("n1")

    async def names_the_survivor() -> bool:
        return "trimaran recover --shard 1 on n1" in await advice(cluster, "n2", "shard-1-unavailable", command)

    await eventually(names_the_survivor, "n2 is not ready, and says why")
    await restart_without("")
    await advice(cluster, "n1", "no-majority", f"{command} --lost n2,n3")
    assert "trimaran recover on n1" in await advice(cluster, "n2", "no-majority", command)
