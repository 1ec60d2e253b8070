"""Compares the voters' wall clocks with the cluster's calendar (`storage.dates`), and decides when it must step.

The calendar moves only as far as a majority of the wall clocks is off in the same direction. One wrong clock therefore
has no effect, even while only two of three nodes run. A step back is taken at once, because it delivers nothing early.
A step forward delivers messages and fires schedules, so it first has to last, unless a time service vouches for it
or it undoes a step back.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf

from trimaran.cluster.raft.clock import STABLE_S, ClusterClock
from trimaran.storage.dates import Calendar

STEP_MS = 1000
"""The smallest difference for which the calendar steps. Smaller ones are slewed away."""
LASTING_S = 10.0
"""How long a wall clock must differ from the calendar by more than `STEP_MS` before that is reported."""


def reached_by_majority(values: Collection[float], voters: int) -> float:
    """Return the highest value that a majority of the voters has reached, or -inf if there are too few values."""
    return sorted(values, reverse=True)[voters // 2] if len(values) > voters // 2 else -inf


class WallClocks:
    """The wall clocks as the replica `name` knows them. A follower knows only its own."""

    def __init__(self, name: str, clock: ClusterClock) -> None:
        self._name = name
        self._clock = clock
        self._pending = (inf, 0.0)
        """The time since which a step forward has been due, and its size. An election does not restart that wait."""
        self.start_term()

    def start_term(self) -> None:
        """Forget the clocks of an earlier term."""
        self._offsets_ms: dict[str, tuple[int, int]] = {}
        """The least and the most by which each wall clock is ahead of cluster time."""
        self._compared_s = self._clock.uptime_s()
        self._differing_since_s: dict[str, float] = {}
        self.skews_s: dict[str, int] = {}
        """How far each wall clock that persistently differs is ahead of the calendar."""

    def record(self, node: str, wall_ms: int, cluster_ms: int) -> None:
        """Record that `node` read `wall_ms` at a cluster time between `cluster_ms` and now.

        Keeping both bounds means that a slow network or disk is never taken for a wrong clock.
        """
        least_ms = wall_ms - self._clock.now_ms()
        self._offsets_ms[node] = (least_ms, max(least_ms, wall_ms - cluster_ms))

    def forget(self, node: str) -> None:
        """Forget the wall clock of a disconnected node."""
        self._offsets_ms.pop(node, None)

    def compare(self, calendar: Calendar, voters: Collection[str]) -> int:
        """Slew cluster time, and return the step that the calendar must take now, or 0. Call this periodically."""
        now_s = self._clock.uptime_s()
        offset_ms = calendar.offset_ms
        ahead_ms = {
            node: max(least_ms - offset_ms, min(most_ms - offset_ms, 0))
            for node, (least_ms, most_ms) in self._offsets_ms.items()
            # Only voters count: the copy of a split may share its machine, and so its clock, with a voter.
            if node in voters
        }
        forward_ms = reached_by_majority(ahead_ms.values(), len(voters))
        back_ms = reached_by_majority([-each for each in ahead_ms.values()], len(voters))
        step_ms = int(max(forward_ms, 0) - max(back_ms, 0))
        self._note_differences(ahead_ms, step_ms, now_s)
        self._clock.slew(step_ms, min(now_s - self._compared_s, LASTING_S))
        self._compared_s = now_s
        if forward_ms == -inf:
            return 0
        if self.has_lasted(step_ms) or step_ms < -STEP_MS:
            return step_ms
        if step_ms <= STEP_MS:
            return 0
        is_own = abs(ahead_ms.get(self._name, inf) - step_ms) <= STEP_MS
        is_return = any(step_ms / 2 < each - offset_ms <= step_ms + STEP_MS for each in calendar.offsets_ms)
        return step_ms if is_return or (is_own and self._clock.is_synchronized()) else 0

    def has_lasted(self, step_ms: int) -> bool:
        """Record the step that is due now, and return whether it is a step forward that has lasted long enough."""
        now_s = self._clock.uptime_s()
        if step_ms <= STEP_MS:
            self._pending = (inf, 0.0)
        elif abs(step_ms - self._pending[1]) > STEP_MS:
            self._pending = (now_s, step_ms)
        return now_s - self._pending[0] >= min(step_ms / 1000, STABLE_S)

    def _note_differences(self, ahead_ms: dict[str, int], step_ms: int, now_s: float) -> None:
        before = self._differing_since_s
        # While the responses are slow, the calendar may lag behind correct clocks by as much.
        limit_ms = STEP_MS + max((most_ms - least_ms for least_ms, most_ms in self._offsets_ms.values()), default=0)
        since_s = {node: before.get(node, now_s) for node, each in ahead_ms.items() if abs(each) > limit_ms}
        self._differing_since_s = since_s
        # A pause of the nodes leaves the calendar behind correct clocks, until the step forward has lasted.
        lasting_s = LASTING_S + (step_ms / 1000 if STEP_MS < step_ms <= 1000 * STABLE_S else 0)
        self.skews_s = {node: round(ahead_ms[node] / 1000) for node in since_s if now_s - since_s[node] >= lasting_s}
