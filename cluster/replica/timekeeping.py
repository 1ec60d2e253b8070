"""Keeps a replica's cluster time (`cluster.raft.clock`) across restarts, and on a leader the calendar up to date."""

from __future__ import annotations

from collections.abc import Callable, Container
from math import inf
from operator import attrgetter
from typing import NamedTuple

import msgspec
import structlog

from trimaran.cluster.leader.wall_clocks import WallClocks, reached_by_majority
from trimaran.cluster.raft.clock import SET_BACK_MS, STABLE_S, TOLERANCE_MS, ClockReference, ClusterClock, Resumption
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
ESTIMATES_S = 1.0
"""How long a leader without cluster time waits for the estimate of a connected voter that the majority can spare."""
NO_REFERENCE = Resumption(-1)
IDLE_ENTRY_MS = 3_600_000
"""Interval at which an idle leader logs an empty entry, so that a restart can tell idleness from downtime."""

_EVIDENCE = attrgetter("resumption", "behind_ms", "has_time_service")
_log = structlog.get_logger()


class _Estimate(NamedTuple):
    """A voter's cluster time, or its estimate of that, relative to the leader's boot clock."""

    ahead_ms: float
    is_running: bool
    resumption: Resumption | None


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
        clock.resumption = self._reference.resumption if self._reference else NO_REFERENCE
        self._stored_s = -inf
        self._boot_offset_ms_max = -inf
        """How far cluster time may fall behind the boot clock before the stored reference must be replaced."""
        self._has_warned = False
        self.wall_clocks = WallClocks(name, clock)
        self.start_term()

    def start_term(self) -> None:
        """Forget what the followers of an earlier term have reported."""
        self.wall_clocks.start_term()
        self._estimates: dict[str, _Estimate] = {}
        self._resume_s = self._clock.uptime_s() + ESTIMATES_S
        self._step_ms = self._step_index = self._last_entry_ms = 0

    @property
    def may_be_behind(self) -> bool:
        """Whether the wall clock may be so far behind that a reboot would lose a noticeable part of its downtime."""
        return self._reference is not None and self._reference.behind_ms > SET_BACK_MS

    def follow(self, clock_ms: int, resumption: Resumption | None) -> None:
        """Adopt the leader's cluster time, if it has one."""
        clock = self._clock
        clock.set(clock_ms)
        resumption = resumption or max(clock.resumption, Resumption())
        if clock_ms and resumption != clock.resumption:
            clock.resumption = resumption
            self._boot_offset_ms_max = -inf

    def on_response(self, node: str, response: AppendResponse) -> None:
        """Record the clocks that a follower reported. Releases up to 0.3.0 have no estimate but their wall clock."""
        if not self._clock.anchored:
            estimate_ms = response.clock_ms or response.estimate_ms or response.wall_ms
            ahead_ms = estimate_ms - 1000 * self._clock.uptime_s()
            self._estimates[node] = _Estimate(ahead_ms, bool(response.clock_ms), response.resumption)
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
            cause = "the machine has rebooted, and its clock is not synchronized, or may have been behind before"
            _warn_of_lost_time(wall_ms - reference.wall_offset_ms - last_ms, cause)
        return estimate_ms or last_ms

    def resume(self, connected: Container[str] = ()) -> None:
        """On a leader without cluster time: start it, once the voters have given their estimates."""
        clock = self._clock
        voters = self._engine.memberships.latest.voters
        now_s = clock.uptime_s()
        self._estimates[self._name] = _Estimate(self.estimate_ms() - 1000 * now_s, False, clock.resumption)
        estimates = [each for node, each in self._estimates.items() if node in voters]
        # A replica that has kept running needed no wall clock, so cluster time is not later than its time.
        running_ms = [each.ahead_ms for each in estimates if each.is_running]
        is_incomplete = any(node in connected and node not in self._estimates for node in voters)
        if len(estimates) <= len(voters) // 2 or (is_incomplete and not running_ms and now_s < self._resume_s):
            return
        latest = max(each.resumption or NO_REFERENCE for each in estimates)
        last_ms = self._last_logged_ms()
        current_ms = [each.ahead_ms for each in estimates if each.resumption in (None, latest) or not last_ms]
        agreed_ms = reached_by_majority(current_ms, len(voters))
        if agreed_ms == -inf and clock.resumption == latest and self._reference and clock.is_same_boot(self._reference):
            agreed_ms = min(current_ms)  # this machine's boot clock proves the downtime
        elif agreed_ms == -inf:
            cause = "too few of the running nodes took part in the cluster's previous start"
            _warn_of_lost_time(int(1000 * now_s + max(current_ms)) - last_ms, cause)
        now_ms = int(max(1000 * now_s + min([agreed_ms, *running_ms]), last_ms))
        downtime_ms = latest.downtime_ms + (now_ms - last_ms if last_ms else 0)
        self.follow(now_ms, Resumption(self._engine.core.current_term, downtime_ms))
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
        calendar = read_calendar(self._store)
        if not engine.core.is_leader:
            self.wall_clocks.track_step(wall_ms - before_ms - calendar.offset_ms)
            return
        self._last_entry_ms = self._last_logged_ms()
        self.wall_clocks.record(self._name, wall_ms, before_ms)
        step_ms = self.wall_clocks.compare(calendar, engine.memberships.latest.voters)
        # The step is relative to the applied calendar, which must therefore be the latest.
        self._step_ms = step_ms if engine.has_applied_own_term and engine.log.applied_index >= self._step_index else 0

    def before_commit(self) -> None:
        """Update the stored reference in this transaction, if a restart would otherwise overestimate cluster time."""
        if self._clock.boot_offset_ms > self._boot_offset_ms_max:
            self.poll()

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
            self._step_index = self._engine.leader_role.propose(encode_entry(now_ms, [encode_item(0, 0, step)]))
        elif is_idle:
            self._engine.leader_role.propose(encode_entry(now_ms, []))

    def _store_reference(self, reference: ClockReference) -> None:
        """Store the reference at once after a step of the wall clock, or if the stored one overestimates cluster time.

        One that underestimates it is replaced only rarely. Timestamps that were delayed by a slow disk would otherwise
        cause ever more syncs.
        """
        stored = self._reference
        now_s = self._clock.uptime_s()
        is_rebooted = stored is None or stored.boot_id != reference.boot_id
        is_rebooted |= not reference.boot_id and self._stored_s == -inf
        stored = stored or reference
        reference = reference.after(stored, is_rebooted=is_rebooted, is_synchronized=self._clock.is_synchronized())
        lost_ms = reference.boot_offset_ms - stored.boot_offset_ms
        gained_ms = -lost_ms if now_s >= self._stored_s + STABLE_S else 0
        is_due = (
            is_rebooted
            or max(abs(reference.step_ms(stored)), lost_ms, gained_ms) > TOLERANCE_MS
            or _EVIDENCE(reference) != _EVIDENCE(stored)
        )
        if is_due and not is_cluster_paused(self._store):
            self._reference = reference
            self._stored_s = now_s
            self._store.set_meta(REFERENCE_META, msgspec.msgpack.encode(reference))
        self._boot_offset_ms_max = (reference if is_due else stored).boot_offset_ms + TOLERANCE_MS

    def _last_logged_ms(self) -> int:
        return self._engine.journal.clock_ms() or clock_ms(self._store)


def _warn_of_lost_time(lost_ms: int, cause: str) -> None:
    effect = "leases, delays and lifetimes may end that much later"
    _log.warning("downtime is not counted", seconds=max(0, lost_ms // 1000), cause=cause, effect=effect)
