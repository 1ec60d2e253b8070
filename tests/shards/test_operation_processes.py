"""An operator's routine on real nodes with two data shards: scrapes, a rolling restart, an outage and a resync."""

import asyncio
import json
import os
import signal
from collections import Counter
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.processes.test_resync import QUICK_SCRUB, command, local_queues, make_three_states
from tests.shards.cluster import ShardedCluster
from tests.storage.harness import tick
from tests.waiting import eventually
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.replica.identity import read, store_name
from trimaran.cluster.replica.shards.layout import directory_of, read_layout
from trimaran.storage import machine
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

pytestmark = [pytest.mark.processes, pytest.mark.extended]

QUEUES = ("billing", "mail")
"""One in each data shard."""


@pytest.fixture
async def cluster(tmp_path):
    async with ShardedCluster(tmp_path, extra=QUICK_SCRUB) as running:
        for queue in QUEUES:
            await running.ok("n1", "PUT", f"/v1/queues/{queue}", {})
        await running.change("enable")
        await running.change("split", shard=1, patterns=["mail*"])
        yield running


async def scrape(cluster, name, metric, label):
    async with cluster.http.get(f"{cluster.nodes[name].url}/metrics") as response:
        assert response.status == 200
        families = text_string_to_metric_families(await response.text())
    return {each.labels[label]: each.value for family in families for each in family.samples if each.name == metric}


async def wait_for_status(cluster, name, path, status):
    async def has_status():
        return (await cluster.call(name, "GET", path))[0] == status

    await eventually(has_status, f"{path} of {name} is {status}")


async def test_rolling_restart_hands_over_data_shards_and_fails_no_request(cluster):
    serving, sent, failures, is_done = list(cluster.nodes), Counter(), [], False

    async def send(queue):
        while not is_done:
            status, found = await cluster.call(serving[0], "POST", f"/v1/queues/{queue}/messages", {"body": "x"})
            sent[queue] += status == 201
            failures.extend([] if status == 201 else [(status, found)])

    async def spread_leaders():
        leaders = [each["leader"] for each in (await cluster.ok("n1", "GET", "/v1/cluster"))["shards"]]
        return leaders if set(leaders) == set(cluster.nodes) else None

    # Once they are spread, leaders stay until a node stops. The first to stop leads a data shard.
    leaders = await eventually(spread_leaders, "each node leads one shard")
    senders = [asyncio.create_task(send(queue)) for queue in QUEUES]
    for name in reversed(leaders):
        node = cluster.nodes[name]
        serving.remove(name)
        code, output = await command(cluster.nodes[serving[0]], "cluster", "may-stop", name, "--wait", "1m")
        assert code == 0, output
        node.process.terminate()
        assert await asyncio.to_thread(node.process.wait) == 0
        node.start()
        await wait_for_status(cluster, name, "/readyz?for=rollout", 200)
        serving.append(name)
    is_done = True
    await asyncio.gather(*senders)
    assert not failures
    assert {queue: (await cluster.counts("n1", queue))["ready"] for queue in QUEUES} == sent
    records = [json.loads(line) for node in cluster.nodes.values() for line in node.log.read_text().splitlines()]
    handed_over = {each["process"] for each in records if each["event"] == "handing over" and "stop" in each["cause"]}
    assert handed_over >= {"shard-0", "shard-2"}
    assert not [each for each in records if "killing it" in each["event"]]

    async def exported_once():
        found = [await scrape(cluster, name, "trimaran_queue_bytes", "queue") for name in cluster.nodes]
        return sorted(queue for each in found for queue in each) == list(QUEUES)

    await eventually(exported_once, "each queue is exported by one node")


async def test_stalled_shard_is_reported_and_fails_neither_scrapes_nor_plain_readiness(cluster):
    for name in ("n1", "n2"):
        await wait_for_status(cluster, name, "/readyz?for=startup", 200)
        for pid in cluster.nodes[name].children():
            if f'"replica":"{name}.2.' in Path(f"/proc/{pid}/cmdline").read_text():
                os.kill(pid, signal.SIGSTOP)

    async def is_reported():
        return await scrape(cluster, "n1", "trimaran_has_leader", "shard") == {"0": 1, "1": 1, "2": 0}

    await eventually(is_reported, "shard 2 has no leader")
    assert await scrape(cluster, "n1", "trimaran_replica_up", "shard") == {"0": 1, "1": 1, "2": 0}
    for purpose, status in (("all", 200), ("startup", 200), ("rollout", 503)):
        await wait_for_status(cluster, "n1", f"/readyz?for={purpose}", status)
    for arguments, said in (
        (["doctor"], "Shard 2 has no leader"),
        (["cluster", "may-stop", "n3"], "shard 2: no leader is known"),
        (["scrub"], "shard 2 was not verified"),
    ):
        code, output = await command(cluster.nodes["n1"], *arguments)
        assert (code, said in output) == (1, True), output


def diverge(node, shard, queue):
    """Create a queue in one stopped replica's state only."""
    layout = read_layout(node.directory)
    (name,) = [each for each in layout.replicas_on(node.name) if shard_of(each) == shard]
    store = DiskStore(
        directory_of(node.directory, name),
        bytes_max=128 << 20,
        identity=store_name(shard, name, read(node.directory).cluster),
    )
    with tick(store):
        machine.apply(store, store.applied[0], encode_entry(0, [encode_item(0, 0, PutQueue(queue, QueueSettings()))]))
        store.request_checkpoint()
    store.close()


async def test_resync_resolves_the_different_states_of_one_data_shard(cluster):
    n1 = cluster.nodes["n1"]
    states = await make_three_states(cluster, lambda node, queue: diverge(node, 2, queue), prefix="mail")
    await cluster.ok("n1", "POST", "/v1/cluster/scrub")

    async def commands():
        problems = (await cluster.ok("n1", "GET", "/v1/problems"))["problems"]
        return {problem["command"] for problem in problems if problem["code"] == "states-differ"}

    assert await eventually(commands, "the difference is reported") == {"trimaran cluster resync --shard 2"}
    code, output = await command(n1, "cluster", "resync", "--shard", "2", "--from", "n2", "--yes", "--timeout-s", "120")
    assert code == 0, output
    for name in cluster.nodes:
        assert await local_queues(cluster, name) == states["n2"]
        assert [each["shard"] for each in (await cluster.ok(name, "GET", "/v1/cluster/digest"))["shards"]] == [0, 1, 2]
