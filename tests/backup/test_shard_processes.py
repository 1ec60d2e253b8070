"""Backup and restore of a cluster with shards, with real nodes and the real command."""

import asyncio
import json
import signal
from collections import Counter

import pytest

from tests.backup.test_processes import config_of, start, trimaran
from tests.processes.nodes import Cluster
from tests.shards.cluster import ShardedCluster
from tests.waiting import eventually
from trimaran.cluster.backup.catalog import catalogs_in
from trimaran.cluster.backup.destination import Directory
from trimaran.cluster.backup.objects import Codec
from trimaran.cluster.replica.shards.layout import read_layout

pytestmark = [pytest.mark.processes, pytest.mark.extended]

SMALL = ("--store-bytes-max", str(256 * 2**20))
JOBS = [f"job {number}" for number in range(20)]


async def relay(cluster: Cluster, source: str, target: str) -> None:
    """Pass jobs on for ever, as a worker does: first send, then ack."""
    while True:
        status, found = await cluster.call("n1", "POST", f"/v1/queues/{source}/receive", {"wait_ms": 200})
        for message in found["messages"] if status == 200 else ():
            if (await cluster.call("n1", "POST", f"/v1/queues/{target}/messages", {"body": message["body"]}))[0] < 300:
                await cluster.call("n1", "POST", f"/v1/queues/{source}/ack", {"receipts": [message["receipt"]]})


async def all_jobs(cluster: Cluster, node: str) -> Counter[str]:
    """Receive every job, also those that were leased at the restore point."""
    jobs = Counter[str]()

    async def is_drained() -> bool:
        for queue in ("ping", "pong"):
            messages = (await cluster.ok(node, "POST", f"/v1/queues/{queue}/receive", {"max": 100}))["messages"]
            jobs.update(message["body"] for message in messages)
            if messages:
                receipts = [message["receipt"] for message in messages]
                await cluster.ok(node, "POST", f"/v1/queues/{queue}/ack", {"receipts": receipts})
        return not any([sum((await cluster.counts(node, queue)).values()) for queue in ("ping", "pong")])

    await eventually(is_drained, "the queues are empty")
    return jobs


async def test_continuous_backup_spans_enable_split_and_move_and_restores_onto_other_nodes(tmp_path):
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    destination = tmp_path / "backups"
    async with ShardedCluster(tmp_path / "old", extra=SMALL) as cluster:
        for queue in ("ping", "pong"):
            await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {"lease_ms": 5000})
        for job in JOBS:
            await cluster.ok("n1", "POST", "/v1/queues/ping/messages", {"body": job})
        config = config_of(cluster, cluster.nodes["n3"])
        backup = await start("backup", "run", destination, "--plain", "--config", config, "--every", "1h", "--follow")
        workers = [asyncio.create_task(relay(cluster, *pair)) for pair in (("ping", "pong"), ("pong", "ping"))]

        async def next_point(shards: list[int], *, is_log: bool = False) -> None:
            """Wait for a point that is written after this call."""
            before = sum(map(len, catalogs_in(Directory(destination), Codec(None)).values()))

            async def is_written() -> bool:
                assert backup.returncode is None, await backup.stderr.read()
                for catalog, numbers in catalogs_in(Directory(destination), Codec(None)).items():
                    point = catalog.point(numbers[-1])
                    if len(numbers) > before and point.shard_numbers == shards:
                        return point.base < point.number or not is_log
                return False

            await eventually(is_written, f"a point of the shards {shards}")

        try:
            await next_point([0])
            await cluster.change("enable")
            await cluster.change("split", patterns=["pong"], nodes=["n1", "n2"])
            await next_point([0, 1, 2])
            await cluster.change("move", shard=2, leaving="n1", nodes=["n3"])
            await next_point([0, 1, 2], is_log=True)
        finally:
            for worker in workers:
                worker.cancel()
            backup.send_signal(signal.SIGTERM)
            await backup.communicate()
        assert backup.returncode == 0
    assert "has the right digest" in await trimaran("backup", "verify", destination, "--plain", "--deep")

    restored = ShardedCluster(tmp_path / "new", 4, extra=SMALL)
    offers = {name: node.environment["TRIMARAN_SHARD_PORTS"] for name, node in restored.nodes.items()}
    flags = [f"--shard-ports={name}={ports}" for name, ports in offers.items()]
    for name, node in restored.nodes.items():
        config = config_of(restored, node)
        config.write_text(f'{config.read_text()}shard_ports = "{offers[name]}"\n')
        shown = await trimaran("backup", "restore", destination, "--plain", "--config", config, "--json", *flags)
        flags = [*flags[: len(offers)], "--restore-id", json.loads(shown)["restore_id"]]
    assert len({str(read_layout(node.directory)) for node in restored.nodes.values()}) == 1
    async with restored:
        assert await restored.placement() == {1: ["n1", "n2", "n3"], 2: ["n1", "n2", "n4"]}
        for queue in ("ping", "pong"):
            await eventually(lambda queue=queue: is_paused(restored, queue), f"{queue} is paused")
        await trimaran("cluster", "resume", "--yes", "--url", restored.nodes["n4"].url)
        assert sorted(await all_jobs(restored, "n3")) == sorted(JOBS)
        await restored.change("move", shard=2, leaving="n1", nodes=["n3"])
        assert (await restored.placement())[2] == ["n2", "n3", "n4"]


async def is_paused(cluster: Cluster, queue: str) -> bool:
    status, problem = await cluster.call("n1", "POST", f"/v1/queues/{queue}/messages", {"body": "too early"})
    assert status == 503
    return "paused" in json.dumps(problem)
