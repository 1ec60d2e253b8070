"""Keeps a replica's cluster time (`cluster.raft.clock`) across restarts, and on a leader the calendar up to date."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec
import structlog

from trimaran.cluster.leader.wall_clocks import WallClocks, reached_by_majority
from trimaran.cluster.raft.clock import STABLE_S, ClockReference, ClusterClock
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.messages import AppendResponse
from trimaran.storage.base.protocols import Store
from trimaran.storage.dates import read_calendar
from trimaran.storage.levels import CALENDAR_LEVEL, read_level
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.timers import SetCalendar
from trimaran.storage.queries.summary import clock_ms
from trimaran.storage.work.backup import is_cluster_paused

REFERENCE_META = "clock"
TOLERANCE_MS = 100
"""How far the stored `ClockReference` may be off before it is written again, which costs a checkpoint."""
IDLE_ENTRY_MS = 3_600_000
"""Interval at which an idle leader logs an empty entry, so that a restart can tell idleness from downtime."""

_log = structlog.get_logger()


class Timekeeper:
    """Does the work that `cluster.raft.clock` and `cluster.leader.wall_clocks` need the store and the log for.

    A cluster that is paused after a restore stores nothing about its clocks, so that a restart undoes a wrong one.
    """

    def __init__(
        self, name: str, clock: ClusterClock, engine: Engine, store: Store, wall_ms: Callable[[], int]
    ) -> None:
        self._name = name
        self._clock = clock
        self._engine = engine
        self._store = store
        self._wall_ms = wall_ms
        stored = store.meta(REFERENCE_META)
        self._reference = None if stored is None else msgspec.msgpack.decode(stored, type=ClockReference)
        self._stored_s = -inf
        self.boot_offset_ms_max = -inf
        """If cluster time falls further behind the boot clock, `poll` must run before the tick is committed."""
        self._has_warned = False
        self.start_term()

    def start_term(self) -> None:
        """Forget what the followers of an earlier term have reported."""
        self.wall_clocks = WallClocks(self._name, self._clock)
        self._estimates_ms: dict[str, float] = {}
        """While cluster time is not known here: how far each voter's estimate is ahead of the boot clock."""
        self._step_ms = self._step_index = self._last_entry_ms = 0

    def on_response(self, node: str, response: AppendResponse) -> None:
        """Record the clocks that a follower reported. Releases up to 0.3.0 have no estimate but their wall clock."""
        if not self._clock.anchored:
            estimate_ms = response.clock_ms or response.estimate_ms or response.wall_ms
            self._estimates_ms[node] = estimate_ms - 1000 * self._clock.uptime_s()
        elif response.clock_ms:
            self.wall_clocks.record(node, response.wall_ms, response.clock_ms)

    def estimate_ms(self) -> int:
        """Return this replica's own estimate of cluster time. Use it only within a tick."""
        store = self._store
        is_restored = is_cluster_paused(store)
        reference = (not is_restored and self._reference) or ClockReference(read_calendar(store).offset_ms)
        last_ms = self._last_logged_ms()
        wall_ms = self._wall_ms()
        estimate_ms = self._clock.estimate_ms(reference, wall_ms, last_ms, is_restored=is_restored)
        if estimate_ms is None and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "downtime is not counted",
                seconds=(wall_ms - reference.wall_offset_ms - last_ms) // 1000,
                cause="the machine has just booted, and its clock is not synchronized",
                effect="if most nodes report this, leases, delays and lifetimes end that much later",
            )
        return estimate_ms or last_ms

    def resume(self) -> None:
        """On a leader without cluster time: start it, once a majority has given its estimate."""
        voters = self._engine.membership.voters
        uptime_ms = 1000 * self._clock.uptime_s()
        estimates_ms = [uptime_ms + each for node, each in self._estimates_ms.items() if node in voters]
        if (agreed_ms := reached_by_majority([*estimates_ms, self.estimate_ms()], len(voters))) > -inf:
            self._clock.set(max(int(agreed_ms), self._last_logged_ms()))
            self.poll()

    def poll(self) -> None:
        """Read this machine's clocks, and on a leader compare the wall clocks. Use it only within a tick."""
        engine = self._engine
        clock = self._clock
        if not clock.anchored:
            return
        before_ms = clock.now_ms()
        wall_ms = self._wall_ms()
        reference = clock.reference(wall_ms)
        # If the process was descheduled between the readings, they would show a step that never happened.
        if clock.now_ms() - before_ms < TOLERANCE_MS // 2:
            self._store_reference(reference)
        if engine.is_leader:
            self._last_entry_ms = self._last_logged_ms()
            self.wall_clocks.record(self._name, wall_ms, before_ms)
            step_ms = self.wall_clocks.compare(read_calendar(self._store).offset_ms, engine.membership.voters)
            # The step is relative to the applied calendar, which must therefore be the latest.
            self._step_ms = step_ms if engine.has_applied_own_term and engine.applied_index >= self._step_index else 0

    def propose(self) -> None:
        """Log a step of the calendar if one is due, or an empty entry if the last one is old."""
        now_ms = self._clock.now_ms()
        store = self._store
        step_ms = self._step_ms
        is_idle = 0 < self._last_entry_ms <= now_ms - IDLE_ENTRY_MS
        if not (step_ms or is_idle) or is_cluster_paused(store):
            return
        self._step_ms = 0
        self._last_entry_ms = now_ms
        if step_ms and read_level(store) >= CALENDAR_LEVEL:
            _log.warning("the calendar follows the wall clocks", seconds=round(step_ms / 1000))
            step = SetCalendar(read_calendar(store).offset_ms + step_ms)
            self._step_index = self._engine.propose(encode_entry(now_ms, [encode_item(0, 0, step)]))
        elif is_idle:
            self._engine.propose(encode_entry(now_ms, []))

    def _store_reference(self, reference: ClockReference) -> None:
        """Store the reference at once after a step of the wall clock, or if the stored one overestimates cluster time.

        One that underestimates it is replaced only rarely. Timestamps that were delayed by a slow disk would otherwise
        cause ever more syncs.
        """
        stored = self._reference
        now_s = self._clock.uptime_s()
        is_due = stored is None or stored.boot_id != reference.boot_id
        if stored is not None and not is_due:
            lost_ms = reference.boot_offset_ms - stored.boot_offset_ms
            step_ms = reference.wall_offset_ms - stored.wall_offset_ms - lost_ms
            gained_ms = -lost_ms if now_s >= self._stored_s + STABLE_S else 0
            is_due = max(abs(step_ms), lost_ms, gained_ms) > TOLERANCE_MS
        if is_due and not is_cluster_paused(self._store):
            self._reference = reference
            self._stored_s = now_s
            self._store.set_meta(REFERENCE_META, msgspec.msgpack.encode(reference))
        self.boot_offset_ms_max = (reference if is_due else stored or reference).boot_offset_ms + TOLERANCE_MS

    def _last_logged_ms(self) -> int:
        return self._engine.last_clock_ms() or clock_ms(self._store)
