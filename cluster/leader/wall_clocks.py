"""Compares the voters' wall clocks with the cluster's calendar (`storage.dates`), and decides when it must step.

The calendar moves only as far as a majority of the wall clocks is off in the same direction. One wrong clock therefore
has no effect, even while only two of three nodes run. A step back is taken at once, because it delivers nothing early.

A step forward delivers messages and fires schedules, which cannot be undone. The leader therefore waits until the
clocks have been ahead for as long as the step is large, but at most for `STABLE_S`. It does not wait if its own clock
is synchronized and confirms the step, or if the step mostly undoes an earlier step back.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf

import msgspec

from trimaran.cluster.raft.clock import STABLE_S, ClusterClock
from trimaran.storage.dates import Calendar

STEP_MS = 1000
"""The smallest difference for which the calendar steps. Smaller ones are slewed away."""
LASTING_S = 10.0
"""How long a wall clock must differ from the calendar by more than `STEP_MS` before that is reported."""


def reached_by_majority(values: Collection[float], voters: int) -> float:
    """Return the highest value that a majority of the voters has reached, or -inf if there are too few values."""
    return sorted(values, reverse=True)[voters // 2] if len(values) > voters // 2 else -inf


class _Offset(msgspec.Struct, frozen=True):
    """Bounds on how far a wall clock is ahead of cluster time. They differ by the delay of the clock's reading."""

    least_ms: int
    most_ms: int

    def ahead_of(self, calendar: Calendar) -> int:
        """Return how far the wall clock is certainly ahead of the calendar. Negative means certainly behind."""
        offset_ms = calendar.offset_ms
        if self.least_ms > offset_ms:
            return self.least_ms - offset_ms
        if self.most_ms < offset_ms:
            return self.most_ms - offset_ms
        return 0


class WallClocks:
    """What the replica `name` knows about the voters' wall clocks.

    A leader compares all of them with the calendar. A follower only passes its own clock's lead to `track_step`.
    """

    def __init__(self, name: str, clock: ClusterClock) -> None:
        self._name = name
        self._clock = clock
        self._pending_step_ms = 0
        """The size of the step forward that the clocks call for, or 0 if they call for none."""
        self._pending_since_s = inf
        """The uptime since which they have called for that step. It is kept across terms, so that an election does not
        restart the wait.
        """
        self.start_term()

    def start_term(self) -> None:
        """Forget the wall clocks that were recorded in an earlier term."""
        self._offsets: dict[str, _Offset] = {}
        self._compared_s = self._clock.uptime_s()
        self._differing_since_s: dict[str, float] = {}
        self.skews_s: dict[str, int] = {}
        """For each node whose wall clock persistently differs from the calendar: how far that clock is ahead."""

    def record(self, node: str, wall_ms: int, cluster_ms: int) -> None:
        """Record that `node` read `wall_ms` at a cluster time between `cluster_ms` and now.

        Keeping both bounds means that a slow network or disk is never taken for a wrong clock.
        """
        least_ms = wall_ms - self._clock.now_ms()
        most_ms = max(least_ms, wall_ms - cluster_ms)
        self._offsets[node] = _Offset(least_ms, most_ms)

    def forget(self, node: str) -> None:
        """Forget the wall clock of a disconnected node."""
        self._offsets.pop(node, None)

    def compare(self, calendar: Calendar, voters: Collection[str]) -> int:
        """Slew cluster time, and return the step that the calendar must take now, or 0. Call this periodically."""
        now_s = self._clock.uptime_s()
        # Only voters count: the copy of a split may share its machine, and so its clock, with a voter.
        ahead_ms = {node: offset.ahead_of(calendar) for node, offset in self._offsets.items() if node in voters}
        step_ms = _majority_step_ms(ahead_ms.values(), len(voters))
        self._update_skews(ahead_ms, step_ms, now_s)
        self._clock.slew(step_ms, min(now_s - self._compared_s, LASTING_S))
        self._compared_s = now_s
        if len(ahead_ms) <= len(voters) // 2:
            return 0  # too few clocks are known, as just after an election, so a pending step stays pending
        self.track_step(step_ms)
        if abs(step_ms) <= STEP_MS:
            return 0
        if step_ms < 0:
            return step_ms
        may_step_forward = (
            self._has_lasted(step_ms, now_s)
            or _undoes_step_back(calendar, step_ms)
            or self._is_confirmed_by_own_clock(step_ms, ahead_ms)
        )
        return step_ms if may_step_forward else 0

    def track_step(self, step_ms: int) -> None:
        """Record the step that the clocks call for now. If it is a new step forward, start the wait for that step."""
        if step_ms <= STEP_MS:
            self._pending_step_ms = 0
            self._pending_since_s = inf
        elif abs(step_ms - self._pending_step_ms) > STEP_MS:
            self._pending_step_ms = step_ms
            self._pending_since_s = self._clock.uptime_s()

    def _has_lasted(self, step_ms: int, now_s: float) -> bool:
        """Whether the clocks have called for this step forward for so long that the calendar may take it."""
        required_s = min(step_ms / 1000, STABLE_S)
        return now_s - self._pending_since_s >= required_s

    def _is_confirmed_by_own_clock(self, step_ms: int, ahead_ms: dict[str, int]) -> bool:
        """Whether this replica's wall clock calls for the same step, and is synchronized by a time service."""
        own_ms = ahead_ms.get(self._name)
        agrees = own_ms is not None and abs(own_ms - step_ms) <= STEP_MS
        return agrees and self._clock.is_synchronized()

    def _update_skews(self, ahead_ms: dict[str, int], step_ms: int, now_s: float) -> None:
        """Update `skews_s`, but leave out the differences that even correct wall clocks can show."""
        # If the followers' responses are delayed, the calendar can lag behind correct clocks by the longest delay.
        delay_ms = max((offset.most_ms - offset.least_ms for offset in self._offsets.values()), default=0)
        differing = [node for node, each_ms in ahead_ms.items() if abs(each_ms) > STEP_MS + delay_ms]
        self._differing_since_s = {node: self._differing_since_s.get(node, now_s) for node in differing}
        lasting_s = LASTING_S
        if STEP_MS < step_ms <= 1000 * STABLE_S:
            # After a short pause of all machines, correct clocks are ahead of the calendar until the wait for the step
            # forward has ended. That wait is as long as the step is large.
            lasting_s += step_ms / 1000
        self.skews_s = {
            node: round(ahead_ms[node] / 1000)
            for node, since_s in self._differing_since_s.items()
            if now_s - since_s >= lasting_s
        }


def _majority_step_ms(ahead_ms: Collection[int], voters: int) -> int:
    """Return how far a majority of the voters' clocks is ahead of the calendar (positive) or behind it (negative)."""
    forward_ms = reached_by_majority(ahead_ms, voters)
    if forward_ms > 0:
        return int(forward_ms)
    back_ms = reached_by_majority([-each for each in ahead_ms], voters)
    if back_ms > 0:
        return -int(back_ms)
    return 0


def _undoes_step_back(calendar: Calendar, step_ms: int) -> bool:
    """Whether more than half of a step forward only returns the calendar to an offset that it has had before."""
    distances_ms = [earlier_ms - calendar.offset_ms for earlier_ms in calendar.offsets_ms]
    return any(step_ms / 2 < distance_ms <= step_ms + STEP_MS for distance_ms in distances_ms)
