"""Keeps a replica's cluster clock (`cluster.raft.clock`) in step with the wall clocks and with the log."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from trimaran.cluster.raft.clock import IDLE_ENTRY_MS, ClusterClock
from trimaran.cluster.raft.engine import Engine
from trimaran.storage.base.protocols import Store
from trimaran.storage.operations.entry import encode_entry
from trimaran.storage.queries.summary import clock_ms
from trimaran.storage.work.backup import is_cluster_paused


class Timekeeper:
    """Gives the clock its readings, and on a leader steers it. Use it only within a tick."""

    def __init__(
        self, name: str, clock: ClusterClock, engine: Engine, store: Store, wall_ms: Callable[[], int]
    ) -> None:
        self._name, self._clock, self._engine, self._store, self._wall_ms = name, clock, engine, store, wall_ms
        self._last_entry_ms = 0
        """On a leader: the cluster time of the last operation in the log, as of the last poll."""

    def poll(self) -> None:
        """Read this machine's wall clock, and on a leader compare it with the others."""
        self._clock.record_own_wall_clock(self._name, self._wall_ms())
        if self._engine.is_leader:
            self._steer()

    def check(self) -> None:
        """Notice a step of the wall clocks before the next entry is timestamped, instead of at the next poll."""
        clock = self._clock
        clock.record_own_wall_clock(self._name, self._wall_ms())
        if clock.has_news or not (clock.anchored and clock.is_compared):
            self._steer()

    def on_follower_clocks(self, node: str, wall_ms: int, cluster_ms: int) -> None:
        """Record the clocks that a follower reported."""
        if node in self._engine.membership.voters:  # the copy of a split may share its machine with a voter
            self._clock.record_wall_clock(node, wall_ms)
        if self._engine.confirmed_since() == -inf or not self._clock.anchored:
            # Entries get timestamps only after a majority has responded, so the clock first catches up with theirs.
            self._clock.catch_up(cluster_ms)

    def log_time_if_idle(self) -> None:
        """Log an empty entry if the last one is old. A paused cluster does not, so a restart undoes a wrong clock."""
        now_ms = self._clock.now_ms()
        if 0 < self._last_entry_ms <= now_ms - IDLE_ENTRY_MS and not is_cluster_paused(self._store):
            self._last_entry_ms = now_ms
            self._engine.propose(encode_entry(now_ms, []))

    def _steer(self) -> None:
        engine, clock = self._engine, self._clock
        self._last_entry_ms = engine.last_clock_ms() or clock_ms(self._store)
        # Until the log is applied, the state may show a pause that has ended.
        is_restored = not clock.anchored and engine.has_applied_own_term and is_cluster_paused(self._store)
        clock.steer(len(engine.membership.voters) // 2 + 1, self._last_entry_ms, is_restored=is_restored)
