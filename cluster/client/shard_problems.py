"""Derives the problems of the data shards from their replicas' reports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from trimaran.cluster.client.problems import Finding
from trimaran.cluster.client.status import NodeStatus, ShardStatus, Status
from trimaran.cluster.raft.names import node_of
from trimaran.storage.records.shards import ShardMap

COMMAND = "trimaran shards"


def find_shard_problems(
    status: Status, shard_map: ShardMap, replicas: Mapping[int, Mapping[str, NodeStatus]]
) -> Iterator[Finding]:
    """Yield findings for data shards that are unavailable or lack a healthy replica. `replicas` is by shard."""
    running = {node.name for node in status.nodes if node.reachable}
    for shard in status.shards[1:]:
        known = replicas[shard.shard]
        names = _settled_replicas(shard_map, shard.shard)
        if shard.leader is None:
            reachable = {name for name, each in known.items() if each.reachable}
            yield _unavailable(shard, [node_of(name) for name in names if name not in reachable])
            continue
        for name in names:
            if node_of(name) in running:  # a node that is down has its own finding
                yield from _find_unready(shard.shard, node_of(name), known.get(name))
        for disagreement in {each.scrub.disagreement for each in known.values() if each.scrub is not None} - {None}:
            what = f"The replicas of shard {shard.shard} have different states: {disagreement}"
            remedy = "Keep one replica's state, by default the leader's, and have the others replace theirs with it."
            yield Finding("states-differ", "critical", what, remedy, f"trimaran cluster resync --shard {shard.shard}")


def _settled_replicas(shard_map: ShardMap, shard: int) -> list[str]:
    """Return a shard's replicas without one that is being added or removed, which is expected to be unready."""
    change, replicas = shard_map.change, shard_map.shards[shard].replicas
    if change is None or (change.task.shard, change.phase) != (shard, "decided"):
        return list(replicas)
    return [name for name in replicas if node_of(name) != change.task.leaving]


def _unavailable(shard: ShardStatus, unreachable: list[str]) -> Finding:
    what = f"Shard {shard.shard} has no leader: its queues cannot send or receive messages"
    remedy = "An election takes less than a second. If this persists, check the logs of the shard's nodes."
    if unreachable:
        remedy = f"Its replicas on {', '.join(unreachable)} cannot be reached. Start those nodes, and check their logs."
    return Finding(f"shard-{shard.shard}-unavailable", "critical", what, remedy, COMMAND)


def _find_unready(shard: int, node: str, replica: NodeStatus | None) -> Iterator[Finding]:
    if replica is None or not replica.reachable:
        what = f"The replica of shard {shard} on {node} is unreachable"
        remedy = f"Check the log of {node}, and that the other nodes can reach its shard ports."
    elif replica.trouble is not None:
        what = f"The replica of shard {shard} on {node} is not ready: {replica.trouble}"
        remedy = f"If it does not recover within a few minutes, check the log of {node}."
    else:
        return
    remedy += " Do not stop another node of this shard meanwhile."
    yield Finding(f"shard-{shard}-replica", "warning", what, remedy, COMMAND, node)
