"""`trimaran cluster resync` on real nodes whose three states differ."""

import asyncio
import sys

import pytest

from tests.processes.nodes import Cluster
from tests.storage.harness import tick
from tests.waiting import eventually
from trimaran.cluster.replica.recovery import survivor
from trimaran.storage import machine
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

pytestmark = [pytest.mark.extended, pytest.mark.processes]

QUICK_SCRUB = ("--store-bytes-max", str(128 << 20), "--scrub-bytes-per-s", str(1 << 30), "--scrub-interval-ms", "0")


def diverge(node, queue):
    """Create a queue in one stopped node's state only."""
    with survivor(node.directory) as opened, tick(opened.shards[0].store) as store:
        entry = encode_entry(0, [encode_item(0, 0, PutQueue(queue, QueueSettings()))])
        machine.apply(store, store.applied[0], entry)
        store.request_checkpoint()


async def local_queues(cluster, name):
    queues = (await cluster.ok(name, "GET", "/v1/queues?consistency=local"))["queues"]
    return {queue["queue"]: queue["ready"] for queue in queues}


async def make_three_states(cluster, diverge=diverge, prefix="only"):
    """Restart all nodes with different states. A node that starts late gets a snapshot, so this may take retries."""

    async def have_all_shards():
        return {(await cluster.call(name, "GET", "/readyz?for=rollout"))[0] for name in cluster.nodes} == {200}

    for attempt in range(5):
        await cluster.digests()
        for node in cluster.nodes.values():
            node.kill()
        for node in cluster.nodes.values():
            diverge(node, f"{prefix}-{node.name}-{attempt}")
        for node in cluster.nodes.values():
            node.start()
        await eventually(have_all_shards, "every replica is ready")
        states = {name: await local_queues(cluster, name) for name in cluster.nodes}
        if all(f"{prefix}-{name}-{attempt}" in queues for name, queues in states.items()):
            return states
    raise AssertionError("a node got a snapshot in every attempt")


async def command(node, *arguments):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "trimaran.cli.main", *arguments, "--url", node.url),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return process.returncode, output.decode()


async def test_resync_resolves_three_different_states_with_the_command_that_doctor_names(tmp_path):
    async with Cluster(tmp_path, extra=QUICK_SCRUB) as cluster:
        n1 = cluster.nodes["n1"]
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {})
        await cluster.ok("n1", "POST", "/v1/queues/jobs/messages", {"body": "kept"})
        states = await make_three_states(cluster)
        await cluster.ok("n1", "POST", "/v1/cluster/scrub")

        async def commands():
            problems = (await cluster.ok("n1", "GET", "/v1/problems"))["problems"]
            return {problem["command"] for problem in problems if problem["code"] == "states-differ"}

        assert await eventually(commands, "the difference is reported") == {"trimaran cluster resync"}
        source = min(cluster.nodes.keys() - {await cluster.leader()})
        code, output = await command(n1, "cluster", "resync", "--from", source)
        assert (code, "--yes" in output) == (2, True), output
        code, output = await command(n1, "cluster", "resync", "--from", source, "--yes", "--timeout-s", "120")
        assert code == 0, output

        await cluster.same_digest()
        assert not await commands()
        assert await local_queues(cluster, "n1") == states[source]
        assert states[source]["jobs"] == 1
