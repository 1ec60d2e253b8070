"""Forced recovery of single shards: how the map follows, and the whole procedure with real nodes."""

import json

import pytest
from msgspec.structs import replace

from tests.shards.cluster import ShardedCluster
from tests.waiting import eventually
from trimaran.cli.main import run
from trimaran.cluster.replica.shards.layout import read_layout
from trimaran.cluster.shards.recovered import map_after_recovery
from trimaran.cluster.shards.tasks import nodes_of
from trimaran.storage.records.shards import Change, DataShard, ShardMap, Task

REPLICAS = {"n1.1.1": 1, "n2.1.1": 2, "n3.1.1": 3}
MAP = ShardMap(5, (), {1: DataShard(REPLICAS)}, 2)
MOVE = Task("move", 1, nodes=("n3",), leaving="n1")


def test_map_is_unchanged_by_a_healthy_shard_and_by_the_end_of_a_move():
    assert map_after_recovery(MAP, 1, REPLICAS) is None
    moving = replace(MAP, change=Change(2, MOVE, {"n3.1.1": 3}, "decided"))
    assert map_after_recovery(moving, 1, ["n2.1.1", "n3.1.1"]) is None


@pytest.mark.parametrize("change", [None, Change(2, MOVE, {"n3.1.1": 3}, "decided")], ids=["idle", "moving away"])
def test_map_keeps_only_the_survivor(change):
    after = map_after_recovery(replace(MAP, change=change, planned=(MOVE,)), 1, ["n1.1.1"])
    assert after.shards[1].replicas == {"n1.1.1": 1}
    assert (after.change.number, after.change.phase, after.planned) == (3, "cancelled", ())


def test_undecided_change_is_cancelled_before_the_map_drops_replicas():
    after = map_after_recovery(replace(MAP, change=Change(2, Task("split", 1, 2), {})), 1, ["n1.1.1"])
    assert (after.shards, after.change.number, after.change.phase) == (MAP.shards, 2, "cancelled")
    assert map_after_recovery(after, 1, ["n1.1.1"]) is None


async def split(cluster: ShardedCluster, first: list[str], second: list[str]) -> None:
    """Give the queue a to shard 1 and the queue b to shard 2, with one message each."""
    await cluster.change("enable", nodes=first)
    await cluster.change("split", patterns=["b"], nodes=second)
    for queue in "ab":
        await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {})
        await cluster.ok("n1", "POST", f"/v1/queues/{queue}/messages", {"body": "before"})


def recover(cluster: ShardedCluster, node: str, capsys, *flags: str) -> None:
    cluster.nodes[node].kill()
    command = ["recover", "--data", str(cluster.nodes[node].directory)]
    capsys.readouterr()
    assert run([*command, "--json"]) == 0
    name = json.loads(capsys.readouterr().out)["shards"][0]["cluster"]
    assert run([*command, "--force", "--confirm", name, *flags]) == 0
    cluster.nodes[node].start()


async def has_placement(cluster: ShardedCluster, expected: dict[int, list[str]]) -> None:
    async def is_reached() -> bool:
        shard_map = read_layout(cluster.nodes[cluster.via].directory).shard_map
        return {shard: nodes_of(shard_map, shard) for shard in shard_map.shards} == expected

    await eventually(is_reached, f"the shards are at {expected}")
    await cluster.settled()


async def has_messages(cluster: ShardedCluster, node: str, queue: str, count: int) -> None:
    async def responds() -> dict | None:
        status, found = await cluster.call(node, "GET", f"/v1/queues/{queue}")
        return found if status == 200 else None

    assert (await eventually(responds, f"{node} serves {queue}"))["ready"] == count


@pytest.mark.processes
@pytest.mark.extended
async def test_data_shard_is_recovered_and_its_lost_replica_is_set_aside_when_it_returns(tmp_path, capsys):
    async with ShardedCluster(tmp_path, extra=("--store-bytes-max", str(256 * 2**20))) as cluster:
        await split(cluster, ["n1", "n2", "n3"], ["n2", "n3"])
        identity = (await cluster.ok("n1", "GET", "/v1/cluster"))["cluster"]
        cluster.nodes["n3"].kill()
        recover(cluster, "n2", capsys, "--shard", "2")
        await has_placement(cluster, {1: ["n1", "n2", "n3"], 2: ["n2"]})
        await has_messages(cluster, "n1", "b", 1)
        await cluster.ok("n1", "POST", "/v1/queues/b/messages", {"body": "after"})

        cluster.nodes["n3"].start()

        async def is_set_aside() -> bool:
            return (cluster.nodes["n3"].directory / "damaged" / "shard-2.2").exists()

        await eventually(is_set_aside, "the lost replica is set aside")
        await cluster.ready("n3")
        await cluster.change("balance")
        assert await cluster.placement() == {1: ["n1", "n2", "n3"], 2: ["n1", "n2", "n3"]}
        cluster.nodes["n2"].kill()
        await has_messages(cluster, "n3", "b", 2)
        assert (await cluster.ok("n3", "GET", "/v1/cluster"))["cluster"] == identity


@pytest.mark.processes
@pytest.mark.extended
async def test_shard_0_is_recovered_and_an_intact_shard_on_other_nodes_is_kept(tmp_path, capsys):
    async with ShardedCluster(tmp_path, 4, extra=("--store-bytes-max", str(256 * 2**20))) as cluster:
        await split(cluster, ["n1", "n3", "n4"], ["n2"])
        await cluster.same_digest()

        async def has_message() -> bool:
            status, found = await cluster.call("n1", "GET", "/v1/queues/a/messages?consistency=local")
            return status == 200 and bool(found["messages"])

        await eventually(has_message, "n1 has the message")
        for name in ("n3", "n4", "n2"):
            cluster.nodes[name].kill()
        recover(cluster, "n1", capsys, "--lost", "n3,n4")
        cluster.nodes["n2"].start()
        await has_placement(cluster, {1: ["n1"], 2: ["n2"]})
        for node, queue in (("n2", "a"), ("n1", "b")):
            await has_messages(cluster, node, queue, 1)
        await cluster.change("balance", shards=2)
        assert await cluster.placement() == {1: ["n1", "n2"], 2: ["n1", "n2"]}

        cluster.nodes["n3"].start()

        async def is_refused() -> bool:
            return "was removed from th" in cluster.nodes["n3"].log.read_text()

        await eventually(is_refused, "n3 learns that it was removed")
        assert (await cluster.call("n3", "POST", "/v1/queues/a/messages", {"body": "stale"}))[0] in (0, 503)


@pytest.mark.processes
@pytest.mark.extended
async def test_survivor_that_missed_a_split_prevails_over_a_returning_majority(tmp_path, capsys):
    async with ShardedCluster(tmp_path, extra=("--store-bytes-max", str(256 * 2**20))) as cluster:
        for queue in "ab":
            await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {})
        await cluster.change("enable")
        cluster.nodes["n3"].kill()
        await has_messages(cluster, "n1", "a", 0)
        await cluster.change("split", patterns=["b"], nodes=["n1", "n2"])
        for queue in "ab":
            await cluster.ok("n1", "POST", f"/v1/queues/{queue}/messages", {"body": "n3 lacks this"})
        for name in ("n1", "n2"):
            cluster.nodes[name].kill()
        recover(cluster, "n3", capsys, "--shard", "1")
        for name in ("n1", "n2"):
            cluster.nodes[name].start()
        await has_placement(cluster, {1: ["n3"], 2: ["n1", "n2"]})
        await has_messages(cluster, "n1", "a", 0)
        await has_messages(cluster, "n3", "b", 1)
        assert [each["queue"] for each in (await cluster.ok("n2", "GET", "/v1/queues"))["queues"]] == ["a", "b"]

        async def are_kept() -> bool:
            problems = (await cluster.ok("n3", "GET", "/v1/problems"))["problems"]
            return sum(each["code"] == "replica-set-aside" for each in problems) == 2

        await eventually(are_kept, "n1 and n2 report the replicas that have the lost write")


@pytest.mark.processes
@pytest.mark.extended
async def test_replacements_that_start_together_reach_the_data_shards_once_they_are_added(tmp_path):
    async with ShardedCluster(tmp_path, 1, extra=("--store-bytes-max", str(256 * 2**20))) as cluster:
        await cluster.change("enable")
        await cluster.ok("n1", "PUT", "/v1/queues/a", {})
        first, second = cluster.new_node("n2"), cluster.new_node("n3")
        first.argv[-1] = second.argv[-1]  # with the same peers, empty nodes accept each other's gateways
        first.start()
        second.start()

        async def have_met() -> bool:
            status, found = await cluster.call("n3", "GET", "/v1/cluster")
            return status == 200 and any(each["name"] == "n2" and each["reachable"] for each in found["nodes"])

        await eventually(have_met, "the gateway of n3 is connected to n2")
        for node in (first, second):

            async def is_added(node=node) -> bool:
                path = f"/v1/cluster/members/{node.name}"
                return (await cluster.call("n1", "PUT", path, {"address": node.raft}))[0] == 200

            await eventually(is_added, f"{node.name} is added")
            await cluster.ready(node.name)
            await has_messages(cluster, node.name, "a", 0)
