"""After a stop of all nodes, the stores of an outdated release reach the served level, whatever interrupts them."""

import asyncio
import signal

import pytest

from tests.golden.directory import OPTIONS
from tests.golden.sharded import WITH_SHARDS
from tests.processes.nodes import Cluster
from tests.releases.checkout import OUTDATED, RELEASES, WORKING_TREE, checkout, sample
from tests.releases.data import upgrade
from tests.releases.data.session import Session, bodies
from tests.releases.rolling import BALLAST, force_snapshot
from tests.shards.cluster import ShardedCluster
from tests.waiting import WAIT_TIMEOUT_S, eventually
from trimaran.storage.levels import LEVEL_SERVED

pytestmark = [pytest.mark.processes, pytest.mark.extended]

KILL_AT_RAISE = """
import contextlib, os, signal
from trimaran.storage import machine
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.levels import LEVEL_SERVED, read_level
from trimaran.storage.placement import read_placement

usual = {target}

def then_die(owner, *arguments):
    state = getattr(owner, "state", owner)
    shard, level = read_placement(state).shard, read_level(state)
    result = usual(owner, *arguments)
    if (shard, getattr(result, "level", level)) == ({shard}, LEVEL_SERVED):
        with contextlib.suppress(FileExistsError):
            os.mkdir({marker!r})
            os.killpg(0, signal.SIGKILL)
    return result

{target} = then_die
"""
"""A patch that kills its node after a step of a shard's raise, unless another node has created the marker before."""
STEPS = {"applied": "machine.raise_level", "checkpointed": "LmdbState.write_checkpoint"}
KILLS = [
    (OUTDATED[-1], 1, "all", "applied"),
    (OUTDATED[-1], 1, "first", "checkpointed"),
    (OUTDATED[-1], 0, "first", "applied"),
    (OUTDATED[-1], 0, "all", "checkpointed"),
    (OUTDATED[0], 0, "all", "applied"),
    (OUTDATED[0], 0, "all", "checkpointed"),
]

HOLD_CHANGE = """
import asyncio, pathlib
from trimaran.cluster.shards.change import ChangeRunner

usual = ChangeRunner.{method}

async def hold(*arguments):
    if not pathlib.Path({armed!r}).exists():
        return await usual(*arguments)
    pathlib.Path({armed!r} + ".held").touch()
    await asyncio.Event().wait()

ChangeRunner.{method} = hold
"""
"""A patch that stops a change of the shards at a step, while a file exists."""
SPLIT_STEPS = {"copying": "_are_learners_current", "fenced": "_await_fence", "decided": "_end_split"}
HELD_METHODS = {
    "enable": SPLIT_STEPS,
    "split": SPLIT_STEPS,
    "move": {"copying": "_add_learners", "decided": "_end_move"},
}
CHANGES = [
    *((OUTDATED[-1], kind, step) for kind, steps in HELD_METHODS.items() for step in steps),
    *((WITH_SHARDS[0], "split", step) for step in SPLIT_STEPS),
]


def cluster_of(release, directory, count=3, patch=""):
    cluster = ShardedCluster(directory, count, OPTIONS) if release in WITH_SHARDS else Cluster(directory, count)
    checkout(release).install(*cluster.nodes.values(), patch=patch)
    return cluster


@pytest.mark.parametrize("release", sample(OUTDATED, -1))
async def test_raise_needs_only_a_majority_and_an_old_node_is_refused_until_its_upgrade(release, tmp_path):
    async with cluster_of(release, tmp_path) as cluster:
        api = Session(cluster, "n1")
        if release in WITH_SHARDS:
            await cluster.change("enable")
            await cluster.healthy()
        await upgrade.stop(cluster, signal.SIGKILL, "n3")
        acknowledged = await upgrade.stop_under_load(api, signal.SIGKILL, "n1", "n2")
        upgrade.start(cluster, WORKING_TREE, "n1", "n2")
        await upgrade.check_load(api, acknowledged)
        await api.until("GET /v1/cluster", lambda status: status["level"] == LEVEL_SERVED)
        if RELEASES[release].level:  # a migrated state that was not adopted is replaced only once n3 is back
            await cluster.ready("n1", "n2")

        upgrade.start(cluster, checkout(release), "n3")
        # The oldest release has no TLS here, so it cannot read a refusal.
        refusal = "install the release of the other nodes on n3" if RELEASES[release].level else "connections refused"

        async def is_refused():
            status, _ = await cluster.call("n3", "GET", "/readyz")
            assert status in (0, 503)
            return status and refusal in cluster.nodes["n3"].log.read_text()

        await eventually(is_refused, "n3 is refused")
        await api.send("load.fifo", {"body": "without n3", "group": "g"})
        await upgrade.stop(cluster, signal.SIGTERM, "n3")
        upgrade.start(cluster, WORKING_TREE, "n3")
        await cluster.connected()
        await upgrade.check_load(Session(cluster, "n3"), acknowledged)
        await upgrade.check_raises(api)


@pytest.mark.parametrize("release", sample([OUTDATED[1], OUTDATED[-1]], 0))
async def test_old_store_that_missed_the_raise_catches_up_from_a_snapshot(release, tmp_path):
    cluster = Cluster(tmp_path)
    checkout(release).install(*cluster.nodes.values())
    async with cluster:
        api = Session(cluster, "n1")
        acknowledged = await upgrade.stop_under_load(api, signal.SIGKILL, *cluster.nodes)
        upgrade.start(cluster, WORKING_TREE, "n1", "n2")
        await cluster.ready("n1", "n2")
        await force_snapshot(cluster, "n1", "ballast")
        upgrade.start(cluster, WORKING_TREE, "n3")
        await cluster.connected()
        assert "snapshot installed" in cluster.nodes["n3"].log.read_text()
        assert (await cluster.counts("n3", "ballast"))["ready"] == BALLAST
        await upgrade.check_load(api, acknowledged)
        await upgrade.check_raises(api)


@pytest.mark.parametrize("release", sample(OUTDATED[1:], -1))
async def test_single_node_raises_itself_and_the_old_release_then_leaves_its_store_unchanged(release, tmp_path):
    """The oldest release does not see a migrated store, and creates an empty one beside it."""
    async with cluster_of(release, tmp_path, count=1) as cluster:
        api, node = Session(cluster, "n1"), cluster.nodes["n1"]
        acknowledged = await upgrade.stop_under_load(api, signal.SIGKILL, "n1")
        await upgrade.start_working_tree(cluster)
        await upgrade.check_stored_levels(cluster, LEVEL_SERVED)
        before = upgrade.stored_bytes(node.directory)
        upgrade.start(cluster, checkout(release))
        assert await asyncio.to_thread(node.process.wait, WAIT_TIMEOUT_S) != 0
        assert upgrade.stored_bytes(node.directory) == before
        await upgrade.start_working_tree(cluster)
        await upgrade.check_load(api, acknowledged)


@pytest.mark.parametrize(("release", "shard", "victims", "step"), sample(KILLS, 0))
async def test_kill_during_the_raise_loses_nothing(release, shard, victims, step, tmp_path):
    """The first node that applies the raise is the shard's leader."""
    async with cluster_of(release, tmp_path) as cluster:
        if shard:
            await cluster.change("enable")
            await cluster.healthy()
        acknowledged = await upgrade.stop_under_load(Session(cluster, "n1"), signal.SIGKILL, *cluster.nodes)
        for name in cluster.nodes:
            marker = tmp_path / f"killed-{name if victims == 'all' else 'first'}"
            patch = KILL_AT_RAISE.format(shard=shard, target=STEPS[step], marker=str(marker))
            upgrade.start(cluster, WORKING_TREE, name, patch=patch)

        # The last node may have no majority. After a migration, the other two may both need the leader's state.
        dying = 2 if victims == "all" and RELEASES[release].level else 1

        async def killed():
            dead = [name for name, node in cluster.nodes.items() if node.process.poll() == -signal.SIGKILL]
            return len(dead) >= dying and dead

        dead = await eventually(killed, "the nodes are killed at the raise")
        if victims == "all":
            dead = list(cluster.nodes)
        else:
            for survivor in cluster.nodes.keys() - dead:
                await upgrade.check_load(Session(cluster, survivor), acknowledged)
        for name in dead:
            cluster.nodes[name].kill()
        upgrade.start(cluster, WORKING_TREE, *dead)
        await cluster.connected()
        await upgrade.check_load(api := Session(cluster, dead[0]), acknowledged)
        await upgrade.check_raises(api)


@pytest.mark.parametrize(("release", "kind", "step"), sample(CHANGES, 4))
async def test_unfinished_change_of_the_shards_is_completed_after_the_upgrade(release, kind, step, tmp_path):
    armed = tmp_path / "armed"
    patch = HOLD_CHANGE.format(method=HELD_METHODS[kind][step], armed=str(armed))
    async with cluster_of(release, tmp_path, 4 if kind == "move" else 3, patch) as cluster:
        api, holders = Session(cluster, "n1"), ["n1", "n2", "n3"]
        for queue in ("moves", "stays"):
            await api(f"PUT /v1/queues/{queue}", {})
            await api.send(queue, "first", "second")
        leased = await api.receive("moves", 1)
        if kind != "enable":
            await cluster.change("enable", nodes=holders)
            await cluster.healthy()
        fields, placement = {
            "enable": ({}, {1: holders}),
            "split": ({"patterns": ["moves"]}, {1: holders, 2: holders}),
            "move": ({"shard": 1, "leaving": "n3", "nodes": ["n4"]}, {1: ["n1", "n2", "n4"]}),
        }[kind]
        armed.touch()
        await cluster.begin(await cluster.plan(kind, **fields))

        async def is_held():
            return (tmp_path / "armed.held").exists()

        await eventually(is_held, f"the change is {step}")
        await upgrade.stop(cluster, signal.SIGKILL, *cluster.nodes)

        await upgrade.start_working_tree(cluster)
        assert await cluster.settled() is None
        await cluster.healthy()
        assert await cluster.placement() == placement
        for name in cluster.nodes:
            await cluster.has_replicas(name, sum(name in nodes for nodes in placement.values()))
        assert await api.settle("ack", "moves", *leased) == ["acked"]
        for queue, waiting in (("moves", ["second"]), ("stays", ["first", "second"])):
            await api.send(queue, "third")
            assert bodies(await api.receive(queue)) == [*waiting, "third"]
        await upgrade.check_raises(api)
