"""Hands the leadership over before the process stops, so that a planned stop causes no failover."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog

from trimaran.cluster.network.wire import Report
from trimaran.cluster.raft.engine import Engine

TIMEOUT_S = 1.0
"""How long a stopping leader tries to hand over before it stops anyway, if the disks are fast."""
TIMEOUT_MAX_S = 5.0
"""The same limit for the slowest disks."""
SYNCS_PER_HANDOVER = 16
"""Upper estimate of the syncs that a handover waits for in sequence: of pending entries, votes and the new term."""

_log = structlog.get_logger()


def timeout_s(commit_s: float, allowance_s: float) -> float:
    """Return how long to wait for a handover, given the last commit's duration and the allowance for slow syncs."""
    slow_disk_s = max(SYNCS_PER_HANDOVER * commit_s, 2 * allowance_s)
    return min(TIMEOUT_S + slow_disk_s, TIMEOUT_MAX_S)


class StopHandover:
    """Starts a handover, and waits until the replica reports another leader."""

    def __init__(self, tick_soon: Callable[[], None]) -> None:
        self._tick_soon = tick_soon
        self._has_other_leader = asyncio.Event()

    async def run(self, engine: Engine) -> None:
        """Hand over if this replica is the leader and has other voters. A timeout is only logged."""
        if not engine.core.is_leader or len(engine.memberships.latest.voters) == 1:
            return
        self._has_other_leader.clear()
        engine.leader_role.transfer()
        self._tick_soon()
        limit_s = timeout_s(engine.syncs.last_us / 1e6, engine.leader_role.allowance.seconds)
        try:
            async with asyncio.timeout(limit_s):
                await self._has_other_leader.wait()
        except TimeoutError:
            _log.warning("handover timed out", waited_s=round(limit_s, 1))

    def on_report(self, report: Report) -> None:
        """End the wait in `run` if the replica's report names another leader."""
        if report.leader not in (None, report.node):
            self._has_other_leader.set()
