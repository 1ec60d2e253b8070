"""Readiness: whether a replica can serve, and whether the cluster can rely on it while another node is stopped."""

from __future__ import annotations

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.replica.staleness import Staleness

BEHIND_ENTRIES_MAX = 1000
"""Maximum number of committed but unapplied entries on a ready replica."""


def not_ready_reason(engine: Engine, damage: str | None, staleness: Staleness, *, is_migrating: bool) -> str | None:
    """Return a sentence that explains why the replica is not ready, or None if it is. Does not read the store."""
    if engine.is_removed:
        return f"{engine.name} was removed from the cluster: stop it"
    if damage is not None:
        return f"this replica is damaged and is waiting to be repaired from the other nodes: {damage}"
    if engine.leader is not None and engine.snapshot_error is not None:
        return engine.snapshot_error
    if engine.is_lost and shard_of(engine.name):
        return "this replica started empty and is catching up from the other replicas"
    if engine.is_lost:
        return "this replica was reset after damage and is catching up from the other nodes"
    if engine.leader is None and not engine.is_trusted and engine.initialized_peers:
        return (
            f"{engine.name} "
            f"is empty and is waiting for a leader of the cluster of {', '.join(engine.initialized_peers)}: start "
            "more nodes of that cluster, or, if its data is obsolete, stop all nodes and empty their data directories"
        )
    if engine.leader is None:
        return "no leader is known"
    if not engine.is_trusted:  # stopping another node now would leave the cluster without a majority
        return "this replica started empty and cannot vote until it has caught up"
    if engine.needs_snapshot:
        return "this replica is catching up from a snapshot"
    if not staleness.has_caught_up or staleness.commit_index - engine.applied_index > BEHIND_ENTRIES_MAX:
        return "this replica is catching up"
    if is_migrating:
        return "the store was migrated, and the replicas have not agreed on one state yet"
    return None
