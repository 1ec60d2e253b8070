"""Empty bodies that outlive their batches stay whole through the migration from store format 2."""

import shutil
import signal

import pytest

from tests.golden.directory import SOCKETS
from tests.processes.nodes import Cluster
from tests.releases.checkout import checkout
from tests.releases.data import upgrade
from tests.releases.data.session import Session, bodies
from tests.waiting import eventually
from trimaran.cluster.replica.lifecycle import OBSOLETE_CAUSE
from trimaran.cluster.replica.side_files import DamageRecord, write_damage_record

pytestmark = [pytest.mark.processes, pytest.mark.extended]

LARGE = "x" * 5000
BATCHES = [[LARGE, ""], [LARGE, "", LARGE], [LARGE, "", "y", ""], [""] * 3]
EMPTY = [body for batch in BATCHES for body in batch if not body]


async def store_empty_bodies(api):
    await api("PUT /v1/queues/q", {})
    for batch in BATCHES:
        await api.send("q", *batch)
    received = await api.receive("q")
    await api.settle("ack", "q", *(message for message in received if message["body"]))
    await api.settle("nack", "q", *(message for message in received if not message["body"]), delay_ms=0)
    leader = await api.cluster.leader()
    await api.cluster.same_digest()
    # A handover would leave the states unequal. 0.2.0 then discards two of them, and never finds those damaged.
    await upgrade.stop(api.cluster, signal.SIGKILL, *sorted(api.cluster.nodes, key=lambda name: name == leader))


async def scrub(api):
    """Run a scrub pass, and return each node's results."""
    asked_ms = (await api("POST /v1/cluster/scrub"))["asked_ms"]

    async def results():
        found = [node["scrub"] for node in (await api("GET /v1/cluster"))["nodes"]]
        passes = {each["began_ms"] if each else 0 for each in found}
        if min(passes) >= asked_ms:
            return found
        if max(passes) >= asked_ms:  # a node that was still busy with an earlier pass may have missed this one
            await api("POST /v1/cluster/scrub")
            await api.cluster.same_digest()
        return None

    return await eventually(results, "every node has finished a scrub", poll_s=0.2)


@pytest.mark.parametrize("count", [3, 1])
async def test_store_that_0_2_0_migrated_and_took_for_damaged_serves_again(tmp_path, count):
    cluster = Cluster(tmp_path, count)
    checkout("4dba0a8").install(*cluster.nodes.values())
    async with cluster:
        api = Session(cluster, "n1")
        await store_empty_bodies(api)
        upgrade.start(cluster, checkout("f8d3623c"))

        async def all_report_damage():
            await api.attempt("POST /v1/cluster/scrub")
            return all("the store is damaged" in node.log.read_text() for node in cluster.nodes.values())

        await eventually(all_report_damage, "every node of 0.2.0 takes its store for damaged", poll_s=0.2)
        await upgrade.stop(cluster, signal.SIGKILL, *cluster.nodes)
        for name, node in cluster.nodes.items():
            shutil.copytree(node.directory, tmp_path / "copies" / name, ignore=SOCKETS)
        await check_recovery(api)

        await upgrade.stop(cluster, signal.SIGKILL, *cluster.nodes)
        for name, node in cluster.nodes.items():  # the same stores, after a failed compaction
            node.wipe()
            (tmp_path / "copies" / name).rename(node.directory)
            write_damage_record(node.directory / "shard-0", DamageRecord(OBSOLETE_CAUSE))
        await check_recovery(api)


async def check_recovery(api):
    nodes = api.cluster.nodes.values()
    for node in nodes:
        node.log.write_text("")
    await upgrade.start_working_tree(api.cluster)
    assert [(each["damages"], each["ailing"]) for each in await scrub(api)] == [(0, {})] * len(nodes)
    assert bodies(await api.receive("q")) == EMPTY
    await upgrade.check_replicas(api.cluster)
    assert not [path for node in nodes for path in node.directory.rglob("ailing.json")]


async def test_empty_bodies_that_the_working_tree_migrates_stay_whole(tmp_path):
    cluster = Cluster(tmp_path)
    checkout("4dba0a8").install(*cluster.nodes.values())
    async with cluster:
        api = Session(cluster, "n1")
        await store_empty_bodies(api)
        await check_recovery(api)
