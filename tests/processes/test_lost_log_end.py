"""Real nodes whose disks have lost acknowledged sends."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys

import pytest

from tests.processes.nodes import LONG_TIMEOUTS, Cluster, Node, free_ports
from tests.processes.test_resync import command
from tests.waiting import eventually
from trimaran.storage.log.format import PAGE_BYTES

pytestmark = [pytest.mark.extended, pytest.mark.processes]

BODIES = [f"acknowledged send {number}" for number in range(5)]


async def send_and_roll_back(cluster, leader, node, folder):
    """Send `BODIES`, kill all nodes, and return a folder of `node` to its contents before the sends."""
    path, older = node.directory / "shard-0" / folder, node.directory.parent / "older"
    node.signal(signal.SIGSTOP)
    shutil.copytree(path, older, ignore=shutil.ignore_patterns("*.spare"))
    node.signal(signal.SIGCONT)
    for body in BODIES:
        await cluster.ok(leader, "POST", "/v1/queues/q/messages", {"body": body})
    for each in cluster.nodes.values():
        each.kill()
    shutil.rmtree(path)
    older.rename(path)


async def send_and_cut(cluster, leader, node):
    """Cut the sends off the log, as after a power cut that came before the next checkpoint."""
    await send_and_roll_back(cluster, leader, node, "store/state")
    (node.directory / "shard-0/store/last-frame").unlink(missing_ok=True)
    log = max(node.directory.glob("shard-0/store/log/*.log"))
    os.truncate(log, log.read_bytes().index(BODIES[0].encode()) // PAGE_BYTES * PAGE_BYTES)


async def stop_one_follower(cluster):
    """Create the queue, and return the leader, the running follower and the stopped one."""
    leader = cluster.nodes[await cluster.leader()]
    await cluster.ok(leader.name, "PUT", "/v1/queues/q", {})
    await cluster.same_digest()
    running, stopped = (node for node in cluster.nodes.values() if node is not leader)
    stopped.kill()
    return leader, running, stopped


async def bodies(cluster, name):
    return [each["body"] for each in (await cluster.ok(name, "GET", "/v1/queues/q/messages"))["messages"]]


async def logs(node, text):
    await eventually(lambda: asyncio.to_thread(lambda: text in node.log.read_text()), f"{node.name} logs {text}", 30)


def recover(directory, cluster_id, *flags):
    argv = ["recover", "--data", str(directory), "--force", "--confirm", cluster_id, *flags]
    subprocess.run([sys.executable, "-m", "trimaran.cli.main", *argv], check=True)


async def test_cut_log_loses_no_send_while_another_node_is_behind(tmp_path):
    async with Cluster(tmp_path, extra=LONG_TIMEOUTS) as cluster:
        leader, damaged, behind = await stop_one_follower(cluster)
        await send_and_cut(cluster, leader.name, damaged)
        damaged.start()
        behind.start()

        async def explains_the_outage():
            return f"{damaged.name} has no usable data" in (await command(behind, "doctor"))[1]

        await logs(damaged, "was cut short")
        await eventually(explains_the_outage, "doctor names the damaged node")
        leader.start()
        await cluster.connected()
        assert await bodies(cluster, behind.name) == BODIES
        await cluster.same_digest()


async def test_cut_log_of_a_single_node_is_reported_until_the_operator_accepts_it(tmp_path):
    async with Cluster(tmp_path, count=1) as cluster:
        node = cluster.nodes["n1"]
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        cluster_id = (await cluster.ok("n1", "GET", "/v1/cluster"))["cluster"]
        await send_and_cut(cluster, "n1", node)
        node.start()
        await logs(node, "the log has lost entries")
        assert await asyncio.to_thread(node.process.wait, 30)
        recover(node.directory, cluster_id)
        node.start()
        await cluster.ready("n1")

        async def doctor_reports(is_expected):
            return ("was cut short" in (await command(node, "doctor"))[1]) == is_expected

        await eventually(lambda: doctor_reports(True), "doctor reports the loss")
        (node.directory / "shard-0/lost-writes.txt").unlink()
        await eventually(lambda: doctor_reports(False), "the warning ends")


@pytest.mark.parametrize("is_put_back", [True, False])
async def test_data_shard_of_a_single_node_does_not_serve_without_its_newest_log_file(tmp_path, is_put_back):
    async with Cluster(tmp_path, count=1) as cluster:
        node = cluster.nodes["n1"]
        cluster_id = (await cluster.ok("n1", "GET", "/v1/cluster"))["cluster"]
        assert (await command(node, "shards", "enable", "--yes"))[0] == 0
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        await cluster.ok("n1", "POST", "/v1/queues/q/messages", {"body": "kept"})

        async def stop():
            node.process.terminate()
            await asyncio.to_thread(node.process.wait, 30)

        await stop()
        # This start begins a log file. No message is sent, so the state does not reveal that the file is gone.
        node.start()
        await cluster.ready("n1")
        await cluster.ok("n1", "PUT", "/v1/queues/later", {})
        await stop()
        newest = max(node.directory.glob("shard-1*/store/log/*.log"))
        moved = newest.rename(tmp_path / newest.name)
        node.start()

        def refusals():
            return node.log.read_text().count('"event": "the log has lost entries"')

        async def doctor_reports(text):
            return text in (await command(node, "doctor"))[1]

        await eventually(lambda: refusals() >= 2, "the shard also refuses its second start", 30)
        await eventually(lambda: doctor_reports("Shard 1 has no leader"), "doctor reports the shard")
        await stop()
        if is_put_back:
            moved.rename(newest)
        else:
            recover(node.directory, cluster_id, "--shard", "1")
        node.start()
        await cluster.ready("n1")
        assert await bodies(cluster, "n1") == ["kept"]
        expected = "No problems found" if is_put_back else "lost-writes.txt"
        await eventually(lambda: doctor_reports(expected), f"doctor says {expected}")


async def test_conflicting_histories_keep_the_sends_in_a_copy_of_the_node(tmp_path):
    async with Cluster(tmp_path, extra=LONG_TIMEOUTS) as cluster:
        leader, rolled_back, behind = await stop_one_follower(cluster)
        cluster_id = (await cluster.ok(leader.name, "GET", "/v1/cluster"))["cluster"]
        await send_and_roll_back(cluster, leader.name, rolled_back, "store")
        rolled_back.start()
        behind.start()
        await cluster.ready(rolled_back.name, behind.name)
        leader.start()
        await logs(leader, "Acknowledged messages are at stake")
        leader.kill()

        http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
        copy = shutil.copytree(leader.directory, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
        recover(copy, cluster_id, "--address", raft)
        cluster.nodes["copy"] = Node(leader.name, copy, tmp_path / "copy.log", http, raft, extra=cluster.extra)
        cluster.nodes["copy"].start()
        await cluster.ready("copy")
        for body in await bodies(cluster, "copy"):
            await cluster.ok(behind.name, "POST", "/v1/queues/q/messages", {"body": body})
        leader.directory.rename(tmp_path / "kept")
        leader.start()
        await cluster.ready(leader.name)
        assert await bodies(cluster, leader.name) == BODIES
