"""Readiness: whether a replica is fit to serve, and whether the cluster can count on it while another node stops."""

from __future__ import annotations

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.replica.staleness import Staleness

BEHIND_ENTRIES_MAX = 1000
"""The number of committed entries that a ready replica may have left to apply."""


def not_ready_reason(engine: Engine, damage: str | None, staleness: Staleness, *, is_migrating: bool) -> str | None:
    """Return one sentence that says why the replica is not ready, or None if it is. Reads nothing from the store."""
    if engine.is_removed:
        return f"{engine.name} was removed from the cluster: stop it"
    if damage is not None:
        return f"this replica is damaged, and waits for the others to repair it: {damage}"
    if engine.leader is not None and engine.snapshot_error is not None:
        return engine.snapshot_error
    if engine.is_lost:
        return "this replica was damaged, and gets everything anew from the others"
    if engine.leader is None and not engine.is_trusted and engine.initialized_peers:
        return (
            f"{engine.name} "
            f"is empty, and waits for a leader of the cluster of {', '.join(engine.initialized_peers)}: start "
            "more of its nodes, or, if its data are of an earlier life, stop all and empty its data directory"
        )
    if engine.leader is None:
        return "no leader is known"
    if not engine.is_trusted:  # stopping another node now would leave the cluster without a majority
        return "this replica began empty, and its word does not count before the leader welcomes it"
    if engine.needs_snapshot:
        return "this replica is catching up from a snapshot"
    if not staleness.has_caught_up or staleness.commit_index - engine.applied_index > BEHIND_ENTRIES_MAX:
        return "this replica is catching up"
    if is_migrating:
        return "the store was migrated, and the replicas have not agreed on one state yet"
    return None
