"""Keeps a replica's cluster time (`cluster.raft.clock`) across restarts, and on a leader the calendar up to date."""

from __future__ import annotations

from collections.abc import Callable, Container
from math import inf
from operator import attrgetter
from typing import NamedTuple

import msgspec
import structlog

from trimaran.cluster.leader.wall_clocks import WallClocks, reached_by_majority
from trimaran.cluster.raft.clock import SET_BACK_MS, STABLE_S, TOLERANCE_MS, ClockEpoch, ClockReference, ClusterClock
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
"""Meta key of the stored `ClockReference`."""
ESTIMATES_S = 1.0
"""How long a new leader that must start cluster time waits for further estimates, once it has those of a majority."""
NO_EPOCH = ClockEpoch(-1)
"""The epoch of a replica that has stored no `ClockReference`. It is earlier than every real epoch."""
IDLE_ENTRY_MS = 3_600_000
"""Interval at which an idle leader logs an empty entry, so that a restart does not mistake idle days for downtime."""

_RELIABILITY_FIELDS = attrgetter("epoch", "behind_ms", "has_time_service")
_log = structlog.get_logger()


class _Estimate(NamedTuple):
    """A voter's cluster time, or its estimate of that time."""

    ahead_ms: float
    """How far the time is ahead of the leader's boot clock. In this form, estimates of different ages compare."""
    is_running: bool
    """Whether the voter has kept running, and so knows the cluster time instead of estimating it."""
    epoch: ClockEpoch | None
    """The latest epoch that the voter knows, or None if its release does not report one."""


class Timekeeper:
    """Stores the replica's clock reference, and on a leader starts cluster time and logs the steps of the calendar.

    While a cluster is paused after a restore, nothing about its clocks is stored. The operator can then undo the effect
    of a wrong clock by correcting it and restarting the node.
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
        clock.epoch = self._reference.epoch if self._reference else NO_EPOCH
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
        self._estimates_until_s = self._clock.uptime_s() + ESTIMATES_S
        self._step_ms = 0
        """The step of the calendar that is due to be proposed, or 0."""
        self._step_index = 0
        """Index of the entry with the last proposed step."""
        self._last_entry_ms = 0

    @property
    def may_be_behind(self) -> bool:
        """Whether the wall clock may be so far behind that part of the downtime of a reboot would not be counted."""
        return self._reference is not None and self._reference.behind_ms > SET_BACK_MS

    def follow(self, clock_ms: int, epoch: ClockEpoch | None) -> None:
        """Adopt the leader's cluster time, if it has one."""
        clock = self._clock
        clock.set(clock_ms)
        epoch = epoch or max(clock.epoch, ClockEpoch())  # a leader of release 0.4.0 or older sends no epoch
        if clock_ms and epoch != clock.epoch:
            clock.epoch = epoch
            self._boot_offset_ms_max = -inf  # so that `before_commit` stores the new epoch

    def on_response(self, node: str, response: AppendResponse) -> None:
        """Record the clocks that a follower reported."""
        if not self._clock.is_known:
            # Followers of releases up to 0.3.0 send no estimate, so their wall clock serves as one.
            estimate_ms = response.clock_ms or response.estimate_ms or response.wall_ms
            ahead_ms = estimate_ms - 1000 * self._clock.uptime_s()
            self._estimates[node] = _Estimate(ahead_ms, bool(response.clock_ms), response.epoch)
        elif response.clock_ms:
            self.wall_clocks.record(node, response.wall_ms, response.clock_ms)

    def estimate_ms(self) -> int:
        """Return this replica's own estimate of cluster time. Use it only within a tick."""
        store = self._store
        is_restored = is_cluster_paused(store)
        reference = self._reference
        if reference is None or is_restored:
            # Without a reference of its own, this machine assumes that its wall clock agrees with the calendar.
            reference = ClockReference(read_calendar(store).offset_ms)
        last_ms = self._last_logged_ms()
        wall_ms = self._wall_ms()
        estimate_ms = self._clock.estimate_ms(reference, wall_ms, last_ms, is_restored=is_restored)
        if estimate_ms is None and not self._has_warned:
            self._has_warned = True
            cause = "the machine has rebooted, and its clock is not synchronized, or may have been behind before"
            _warn_of_lost_time(wall_ms - reference.wall_offset_ms - last_ms, cause)
        return estimate_ms or last_ms

    def resume(self, connected: Container[str] = ()) -> None:
        """On a leader that does not know the cluster time: start a new epoch, once enough voters have estimated it."""
        clock = self._clock
        voters = self._engine.memberships.latest.voters
        now_s = clock.uptime_s()
        uptime_ms = 1000 * now_s
        self._estimates[self._name] = _Estimate(self.estimate_ms() - uptime_ms, False, clock.epoch)
        estimates = [each for node, each in self._estimates.items() if node in voters]
        running_ms = [each.ahead_ms for each in estimates if each.is_running]

        if len(estimates) <= len(voters) // 2:
            return
        is_incomplete = any(node in connected and node not in self._estimates for node in voters)
        if is_incomplete and not running_ms and now_s < self._estimates_until_s:
            return

        latest_epoch = max(each.epoch or NO_EPOCH for each in estimates)
        last_entry_ms = self._last_logged_ms()
        agreed_ms = self._agree(estimates, latest_epoch, last_entry_ms, uptime_ms)
        # A voter that has kept running did not depend on its wall clock, so cluster time is not later than its time.
        ahead_ms = min([agreed_ms, *running_ms])
        now_ms = int(max(uptime_ms + ahead_ms, last_entry_ms))
        downtime_ms = now_ms - last_entry_ms if last_entry_ms else 0
        self.follow(now_ms, ClockEpoch(self._engine.core.current_term, latest_epoch.downtime_ms + downtime_ms))
        self.poll()

    def _agree(self, estimates: list[_Estimate], latest: ClockEpoch, last_entry_ms: int, uptime_ms: float) -> float:
        """Return the highest `ahead_ms` that a majority of the voters has reached, or -inf if there is none.

        An estimate from before the `latest` epoch does not count. It includes the time that cluster time lost at the
        start of that epoch, so following it would end later leases early. In a new cluster, all estimates count.
        """
        clock = self._clock
        current_ms = [each.ahead_ms for each in estimates if each.epoch in (None, latest) or not last_entry_ms]
        agreed_ms = reached_by_majority(current_ms, len(self._engine.memberships.latest.voters))
        if agreed_ms > -inf:
            return agreed_ms
        if clock.epoch == latest and self._reference is not None and clock.is_same_boot(self._reference):
            return min(current_ms)  # this machine has not rebooted, so its boot clock proves the downtime
        cause = "too few of the running nodes took part in the cluster's previous start"
        _warn_of_lost_time(int(uptime_ms + max(current_ms)) - last_entry_ms, cause)
        return -inf

    def poll(self) -> None:
        """Read this machine's clocks, and on a leader compare the wall clocks. Use it only within a tick."""
        engine = self._engine
        clock = self._clock
        if not clock.is_known:
            return
        before_ms = clock.now_ms()
        wall_ms = self._wall_ms()
        reference = clock.reference(wall_ms)
        # If the process was descheduled between the readings, they would show a step that never happened.
        if clock.now_ms() - before_ms < TOLERANCE_MS // 2:
            self._store_reference(reference)
        calendar = read_calendar(self._store)
        if not engine.core.is_leader:
            # A follower times a step forward too, so that the wait does not begin again if it becomes the leader.
            self.wall_clocks.track_step(wall_ms - before_ms - calendar.offset_ms)
            return
        self._last_entry_ms = self._last_logged_ms()
        self.wall_clocks.record(self._name, wall_ms, before_ms)
        step_ms = self.wall_clocks.compare(calendar, engine.memberships.latest.voters)
        # The step was computed from the applied calendar. It is dropped if the log may hold a step that is not applied
        # yet, because the calendar would then move twice.
        self._step_ms = step_ms if engine.has_applied_own_term and engine.log.applied_index >= self._step_index else 0

    def before_commit(self) -> None:
        """Update the stored reference in this transaction, if a restart would otherwise overestimate cluster time."""
        if self._clock.boot_offset_ms > self._boot_offset_ms_max:
            self.poll()

    def propose(self) -> None:
        """Propose a step of the calendar if one is due, or an empty entry if the leader has been idle for long."""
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
        """Replace the stored reference with a new reading, if the stored one is outdated.

        It is replaced at once after a reboot, after a step of the wall clock, and if it would make a restart
        overestimate cluster time. One that would make a restart underestimate it is harmless, and is replaced at most
        every `STABLE_S`. Otherwise a slow disk would delay the leader's timestamps, each of which would cause another
        write.
        """
        stored = self._reference
        now_s = self._clock.uptime_s()
        # Without a boot id, every start of the process has to count as a reboot.
        is_first_without_boot_id = not reference.boot_id and self._stored_s == -inf
        is_rebooted = stored is None or stored.boot_id != reference.boot_id or is_first_without_boot_id
        stored = stored or reference
        reference = reference.after(stored, is_rebooted=is_rebooted, is_synchronized=self._clock.is_synchronized())
        overestimate_ms = reference.boot_offset_ms - stored.boot_offset_ms
        is_due = (
            is_rebooted
            or abs(reference.step_ms(stored)) > TOLERANCE_MS
            or overestimate_ms > TOLERANCE_MS
            or (-overestimate_ms > TOLERANCE_MS and now_s >= self._stored_s + STABLE_S)
            or _RELIABILITY_FIELDS(reference) != _RELIABILITY_FIELDS(stored)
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
