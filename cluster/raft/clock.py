"""Cluster time: the clock for leases, delays and timestamps, which no single machine's wall clock can distort.

A follower adopts the leader's timestamps and extrapolates them with its own monotonic clock. A new leader starts no
earlier than the time that a majority has reached, so it continues where the old leader stopped. Wall clocks set the
time only if no replica in a majority has received a timestamp since it started, that is, after all replicas were down.
The leader then starts at the median of the wall clocks. From then on it slews slowly towards the median. A wrong wall
clock on one machine has no effect, and wrong clocks on most machines end a lease at most 1 % early.

After a power failure most wall clocks may be wrong until they are corrected a minute later: some resume where they
stopped, some are in another time zone, some are years ahead. A cluster time that is behind can be fixed by a step
forward. One that is ahead must never step back, because all leases and delays started meanwhile would be extended by
the size of the step. Therefore:

  * At startup, a median more than `LEAP_MS` after the last entry is not accepted immediately. Cluster time resumes
    where it stopped.
  * A median that has stayed more than `FAR_MS` away for `STABLE_S` is accepted. If it is ahead, cluster time jumps to
    it, which ends the current leases early. If it is behind, cluster time runs at half speed until they meet. A jump
    of more than `LEAP_MS` is made only shortly after startup, so that clocks set wrong later cannot expire retained
    messages.

A clock that falls behind is harmful too. After a restart of all replicas it is corrected by a step, and existing leases
end early by that amount. For this reason, timestamps that were delayed in transit do not hold a follower's clock back.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from math import inf

import structlog

_log = structlog.get_logger()

SLEW = 0.01
"""Fraction by which cluster time may run fast or slow while it approaches the median."""

LEAP_MS = 72 * 3_600_000
"""Largest forward jump of the wall clocks that is accepted immediately. It is longer than a weekend of downtime, and
shorter than the shortest common retention period, the four days of SQS.
"""
FAR_MS = 3_600_000
"""Largest offset that is corrected by slewing alone. That takes about four days, and ends no lease abruptly."""
STABLE_S = 180.0
"""How long a distant median must stay stable before it is accepted. Longer than NTP takes to synchronize after boot."""
STEADY_MS = 10_000
"""A wall clock that shifts by more than this against the monotonic clock is assumed to have been set."""
STARTUP_S = 3600.0
"""How long a replica counts as recently started."""
BRAKE = 0.5
"""Fraction by which cluster time slows down while it is far ahead of the median."""
LATE_MS = 10_000
"""Upper bound on a timestamp's time in transit. Silent connections are closed sooner than this."""

FOLLOWER_SLEW = 0.02
"""Rate, in seconds per second, at which a follower's clock falls back towards earlier timestamps. It exceeds `SLEW`, so
that the follower tracks the leader, but is so low that a timestamp delayed by seconds has almost no effect.
"""


class ClusterClock:
    """Cluster time in milliseconds since the epoch. It never runs backwards while it follows a leader's timestamps."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._base_ms = 0.0
        self._started_s = self._base_s = self._steered_s = monotonic()
        self._offsets_ms: dict[str, float] = {}
        self._far_since = (inf, 0.0)
        """Time since which the median has been far away, and its offset from the monotonic clock at that time."""
        self.anchored = False

    def now_ms(self) -> int:
        """Return the cluster time."""
        return int(self._exact_ms())

    def stamp_ms(self) -> int:
        """Return the cluster time to send to peers, or 0 if it is not known here."""
        return self.now_ms() if self.anchored else 0

    def observe(self, stamp_ms: int) -> None:
        """Synchronize with a timestamp from the leader. 0 means unknown and is ignored."""
        if not stamp_ms:
            return
        now_s, own_ms = self._monotonic(), 0.0
        if self.anchored:
            # A follower this far ahead means that the leader is running at half speed: pause until it catches up.
            pace = 1.0 if self._exact_ms() - stamp_ms > LATE_MS else FOLLOWER_SLEW
            own_ms = self._exact_ms() - (now_s - self._base_s) * 1000 * pace
        self._base_ms, self._base_s = max(float(stamp_ms), own_ms), now_s
        self._far_since = (inf, 0.0)
        # The leader did the slewing until now, so a follower that becomes leader has none to make up.
        self._steered_s = now_s
        self.anchored = True

    def catch_up(self, stamp_ms: int) -> None:
        """Advance to `stamp_ms`, which another replica has reached. Only for a leader that has issued no timestamp
        yet.
        """
        if stamp_ms > self.stamp_ms():
            self._base_ms = float(stamp_ms)
            self._base_s = self._steered_s = self._monotonic()  # as in `observe`
            self.anchored = True

    def record_wall_clock(self, node: str, wall_ms: int) -> None:
        """Record the current wall clock of `node`."""
        self._offsets_ms[node] = wall_ms - self._monotonic() * 1000

    def forget_wall_clock(self, node: str) -> None:
        """Exclude the wall clock of a disconnected node from the median."""
        self._offsets_ms.pop(node, None)

    def steer(self, majority: int, floor_ms: int) -> None:
        """Start at the median of the wall clocks, or slew towards it. The leader calls this periodically.

        Does nothing until `majority` clocks have been reported. `floor_ms` is the time of the last entry.
        """
        if len(self._offsets_ms) < majority:
            return
        now_s, offset_ms = self._monotonic(), statistics.median_low(self._offsets_ms.values())
        median_ms = now_s * 1000 + offset_ms
        if not self.anchored:
            is_plausible = not floor_ms or median_ms - floor_ms <= LEAP_MS
            if not is_plausible:
                days = round((median_ms - floor_ms) / 86_400_000)
                _log.warning(
                    "wall clocks are days ahead of the last log entry; waiting for them to stabilize",
                    days=days,
                    wait_s=STABLE_S,
                )
            self._base_ms, self._base_s = max(median_ms if is_plausible else 0.0, float(floor_ms)), now_s
            self.anchored = True
        else:
            passed_ms, ahead_ms = (now_s - self._steered_s) * 1000, median_ms - self._exact_ms()
            forward_ms = back_ms = passed_ms * SLEW
            if self._is_accepted(ahead_ms, offset_ms, now_s):
                forward_ms, back_ms = max(ahead_ms, 0.0), passed_ms * BRAKE
                if ahead_ms > 0:
                    _log.warning("cluster time jumps forward to match the wall clocks", seconds=round(ahead_ms / 1000))
            self._base_ms += min(max(ahead_ms, -back_ms), forward_ms)
        self._steered_s = now_s

    def _is_accepted(self, ahead_ms: float, offset_ms: float, now_s: float) -> bool:
        """Return whether the median is far away, and has been stable for long enough to be accepted."""
        if abs(ahead_ms) <= FAR_MS:
            self._far_since = (inf, 0.0)
            return False
        since_s, first_offset_ms = self._far_since
        if since_s == inf or abs(offset_ms - first_offset_ms) > STEADY_MS:
            self._far_since = since_s, _ = now_s, offset_ms
        is_starting = now_s - self._started_s < STARTUP_S
        return now_s - since_s >= STABLE_S and (ahead_ms <= LEAP_MS or is_starting)

    def _exact_ms(self) -> float:
        return self._base_ms + (self._monotonic() - self._base_s) * 1000
