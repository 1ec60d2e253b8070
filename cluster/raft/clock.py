"""Cluster time: one clock for leases, delays and timestamps that no single machine's wall clock can bend.

A replica that follows takes over the leader's stamps and counts on with its own monotonic clock, and a new leader
begins no earlier than a majority has come to, so that it goes on where the old one stopped. Wall clocks matter only
when nobody in a majority has heard a stamp since its start (all replicas were down): the leader begins at their median.
Later the median is approached slowly, so that a wall clock set wrong on one machine changes nothing, and one set wrong
on most of them ends a lease early by 1 % at worst.

After a power cut most wall clocks may be wrong, until somebody puts them right a minute later: some begin where they
stopped, some in another time zone, some years ahead. Too late is mended by a step forward, too early never by one back,
for whatever was leased or delayed meanwhile would last as much longer. So:

* A start that is more than `LEAP_MS` after the last entry is not believed at once: the time goes on where it stopped.
* A median that has stood far away (`FAR_MS`) for `STAND_S` is believed. The time leaps forward to it, which ends the
  leases of that moment early; or it goes at half its pace until the median has caught up. But a leap of more than
  `LEAP_MS` is only made soon after a start: on clocks that are set wrong later no retention depends.

A clock that falls behind does harm as well: when all start anew it is put right by a step, and leases given out before
end early by as much. So stamps that were long on their way do not hold a follower's clock back.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from math import inf

import structlog

_log = structlog.get_logger()

SLEW = 0.01
"""Share by which cluster time may run faster or slower while it approaches the median."""

LEAP_MS = 72 * 3_600_000
"""Longer than a weekend on which nothing ran, shorter than the shortest usual retention: the four days of SQS."""
FAR_MS = 3_600_000
"""A median that is nearer than this is reached within four days by `SLEW` alone, and no lease ends early."""
STAND_S = 180.0
"""Time that wall clocks must run steadily before they are believed: longer than NTP takes after a start."""
STEADY_MS = 10_000
"""Wall clocks that move by more than this against the monotonic one have been set."""
SLICE_S = 3600.0
"""Age up to which a replica counts as just started."""
BRAKE = 0.5
"""Share by which cluster time slows down when it is far ahead."""
LATE_MS = 10_000
"""No stamp is on its way for so long: connections that are silent are given up before."""

YIELD = 0.02
"""Speed, in seconds per second, at which a follower's clock gives way to earlier stamps. It is faster than the leader
slews, so that the follower keeps up, and so slow that a stamp that was seconds on its way changes next to nothing."""


class ClusterClock:
    """Milliseconds since the epoch, as the cluster counts them. Never runs back while it is led by its stamps."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._base_ms = 0.0
        self._born_s = self._base_s = self._steered_s = monotonic()
        self._offsets_ms: dict[str, float] = {}
        self._stands = (inf, 0.0)
        """Time since which the median has been far away, and by how much it is ahead of the monotonic clock."""
        self.anchored = False

    def now_ms(self) -> int:
        """The cluster time."""
        return int(self._exact_ms())

    def stamp_ms(self) -> int:
        """The cluster time to tell others: 0 when it is not known here."""
        return self.now_ms() if self.anchored else 0

    def observe(self, stamp_ms: int) -> None:
        """Follow the leader's clock, which showed `stamp_ms` when it spoke; 0 says nothing."""
        if not stamp_ms:
            return
        now_s, own_ms = self._monotonic(), 0.0
        if self.anchored:
            # Who is ahead of a leader that brakes stands still.
            pace = 1.0 if self._exact_ms() - stamp_ms > LATE_MS else YIELD
            own_ms = self._exact_ms() - (now_s - self._base_s) * 1000 * pace
        self._base_ms, self._base_s = max(float(stamp_ms), own_ms), now_s
        self._stands = (inf, 0.0)
        # Whoever follows has nothing to catch up on when it leads: the time until now was the leader's to steer.
        self._steered_s = now_s
        self.anchored = True

    def catch_up(self, stamp_ms: int) -> None:
        """Go forward to `stamp_ms`, which another replica has reached. For a leader that has stamped nothing yet."""
        if stamp_ms > self.stamp_ms():
            self._base_ms = float(stamp_ms)
            self._base_s = self._steered_s = self._monotonic()  # as in `observe`
            self.anchored = True

    def hear(self, node: str, wall_ms: int) -> None:
        """Note that the wall clock of `node` shows `wall_ms` now."""
        self._offsets_ms[node] = wall_ms - self._monotonic() * 1000

    def silent(self, node: str) -> None:
        """Leave out the wall clock of `node`, which is not heard any more."""
        self._offsets_ms.pop(node, None)

    def steer(self, majority: int, floor_ms: int) -> None:
        """Begin at the median of the wall clocks, or move towards it. A leader does this every now and then.

        Nothing happens before `majority` clocks have been heard. `floor_ms` is the time of the last applied entry.
        """
        if len(self._offsets_ms) < majority:
            return
        now_s, offset_ms = self._monotonic(), statistics.median_low(self._offsets_ms.values())
        median_ms = now_s * 1000 + offset_ms
        if not self.anchored:
            is_likely = not floor_ms or median_ms - floor_ms <= LEAP_MS
            if not is_likely:
                days = round((median_ms - floor_ms) / 86_400_000)
                _log.warning("the wall clocks say that days have passed: not believed yet", days=days, wait_s=STAND_S)
            self._base_ms, self._base_s = max(median_ms if is_likely else 0.0, float(floor_ms)), now_s
            self.anchored = True
        else:
            passed_ms, ahead_ms = (now_s - self._steered_s) * 1000, median_ms - self._exact_ms()
            forward_ms = back_ms = passed_ms * SLEW
            if self._is_believed(ahead_ms, offset_ms, now_s):
                forward_ms, back_ms = max(ahead_ms, 0.0), passed_ms * BRAKE
                if ahead_ms > 0:
                    _log.warning("the cluster's time leaps forward to the wall clocks", seconds=round(ahead_ms / 1000))
            self._base_ms += min(max(ahead_ms, -back_ms), forward_ms)
        self._steered_s = now_s

    def _is_believed(self, ahead_ms: float, offset_ms: float, now_s: float) -> bool:
        """Whether the median is far away, and has been for so long that it must be right."""
        if abs(ahead_ms) <= FAR_MS:
            self._stands = (inf, 0.0)
            return False
        since_s, stood_ms = self._stands
        if since_s == inf or abs(offset_ms - stood_ms) > STEADY_MS:
            self._stands = since_s, _ = now_s, offset_ms
        is_young = now_s - self._born_s < SLICE_S
        return now_s - since_s >= STAND_S and (ahead_ms <= LEAP_MS or is_young)

    def _exact_ms(self) -> float:
        return self._base_ms + (self._monotonic() - self._base_s) * 1000
