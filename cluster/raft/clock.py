"""Cluster time: the clock for leases, delays and timestamps, which no single machine's wall clock can distort.

A follower adopts the leader's timestamps and extrapolates them with its own monotonic clock. A new leader starts no
earlier than the time that a majority has reached, so it continues where the old leader stopped. Wall clocks set the
time only if no replica in a majority has received a timestamp since it started, that is, after all replicas were down.
The leader then starts at the median of the wall clocks. From then on it slews slowly towards the median. A wrong wall
clock on one machine has no effect, and wrong clocks on most machines end a lease at most 1 % early.

After a power failure most wall clocks may be wrong until they are corrected a minute later: some resume where they
stopped, some are in another time zone, some are years ahead. Following them would expire retained messages, and cannot
be undone, because cluster time never steps back. Serving on the old time is no better if they are right: the later jump
would cut short every retention, delay and lease that started meanwhile. So while a jump is possible, the leader
*waits*, and refuses the operations that depend on time (`cluster.leader.clock_wait`):

  * At startup it waits if the median is more than `LEAP_MS` after the last entry or more than `FAR_MS` before it, or if
    one more clock could move the median by `FAR_MS`. It sends no timestamps meanwhile, so a new leader also waits.
  * Later it waits while the median is more than `FAR_MS` ahead. A median that is as far behind needs no jump: once it
    is stable, cluster time runs at half speed until they meet.
  * The wait ends when the clocks are corrected, or when the median has been stable for `STABLE_S`. It ends at once if
    the leader's own clock agrees with the median, and is synchronized. At startup it is also enough that the leader's
    machine booted `STABLE_S` ago, or that an operator has just restored the cluster, in which nothing expires yet.
  * A running cluster waits `LEAP_WAITS` times as long for a jump of more than `LEAP_MS`, and ignores a median that is
    more than `IMPLAUSIBLE_MS` ahead, so that clocks set wrong by mistake do not expire retained messages.

A clock that falls behind is harmful too. After a restart of all replicas it is corrected by a step, and existing leases
end early by that amount. For this reason, timestamps that were delayed in transit do not hold a follower's clock back.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from math import ceil, inf

import msgspec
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
LEAP_WAITS = 5
"""Multiple of `STABLE_S` that a running cluster waits for a jump beyond `LEAP_MS`, so that an operator can react."""
IMPLAUSIBLE_MS = 180 * 24 * 3_600_000
"""Largest jump that a running cluster makes, and that evidence can hasten. It is less than a mistyped year."""
IDLE_ENTRY_MS = 3_600_000
"""Interval at which an idle leader logs an empty entry, so that a restart can tell idleness from downtime."""
STEADY_MS = 10_000
"""A wall clock that shifts by more than this against the monotonic clock is assumed to have been set."""
STARTUP_S = 3600.0
"""How long after cluster time was taken from the wall clocks those may still be corrected by any amount."""
BRAKE = 0.5
"""Fraction by which cluster time slows down while it is far ahead of the median."""
LATE_MS = 10_000
"""Upper bound on a timestamp's time in transit, unless the receiver is paused. Silent connections close sooner."""
JITTER_MS = 1000
"""Usual upper bound on the difference between the times in transit of two consecutive timestamps."""

FOLLOWER_SLEW = 0.02
"""Rate, in seconds per second, at which a follower's clock falls back towards earlier timestamps. It exceeds `SLEW`, so
that the follower tracks the leader, but is so low that a timestamp delayed by seconds has almost no effect.
"""


class ClockMismatch(msgspec.Struct, array_like=True, frozen=True):
    """The wall clocks are far from cluster time. Leaders report this to the gateways."""

    ahead_s: int
    """How far the wall clocks are ahead; negative if they are behind."""
    wait_s: int | None = None
    """Time left until they are accepted, if the leader is waiting for that. None if it serves in spite of them."""

    @property
    def is_waiting(self) -> bool:
        """Whether cluster time may be about to jump."""
        return self.wait_s is not None

    def describe(self) -> str:
        """Return a clause that says how far off the wall clocks are."""
        hours = abs(self.ahead_s) / 3600
        distance = f"{hours:.1f} hours" if hours < 48 else f"{hours / 24:.1f} days"
        return f"the nodes' clocks are {distance} {'ahead of' if self.ahead_s > 0 else 'behind'} cluster time"


class ClusterClock:
    """Cluster time in milliseconds since the epoch. It never runs backwards while it follows a leader's timestamps."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        *,
        uptime_s: Callable[[], float] = lambda: 0.0,
        is_synchronized: Callable[[], bool] = lambda: False,
    ) -> None:
        """`monotonic` should keep counting while the machine is suspended. The others describe this machine."""
        self._monotonic, self._uptime_s, self._is_synchronized = monotonic, uptime_s, is_synchronized
        self._base_ms = 0.0
        self._base_s = self._steered_s = monotonic()
        self._resumed_s = -inf
        """When this replica took cluster time from the wall clocks."""
        self._last_stamp_ms = 0.0
        """The leader's time at `_steered_s`, when this replica last received a timestamp or was the leader."""
        self._offsets_ms: dict[str, float] = {}
        self._own_offset_ms: float | None = None
        self._was_set = False
        """Whether this machine's wall clock was seen to step."""
        self._far_since = (inf, 0.0)
        """Time since which the median has been far away, and its offset from the monotonic clock at that time."""
        self.anchored = False
        self.is_compared = False
        """Whether this leader has compared a majority's wall clocks since it was elected, and since its own was set."""
        self.has_news = False
        """Whether a wall clock has appeared, disappeared or stepped since the last comparison."""
        self.mismatch: ClockMismatch | None = None
        """The result of the last comparison; None if the wall clocks were close, or this replica is following."""

    @property
    def is_waiting(self) -> bool:
        """Whether cluster time may be about to jump, so that no promise about time may be made."""
        return self.mismatch is not None and self.mismatch.is_waiting

    def now_ms(self) -> int:
        """Return the cluster time. During a wait at startup, it stands still at the last entry."""
        return int(self._exact_ms() if self.anchored else self._base_ms)

    def stamp_ms(self) -> int:
        """Return the cluster time to send to peers, or 0 if it is not known here."""
        return self.now_ms() if self.anchored else 0

    def observe(self, stamp_ms: int) -> None:
        """Synchronize with a timestamp from the leader. 0 means unknown and is ignored."""
        if not stamp_ms:
            return
        now_s, own_ms = self._monotonic(), 0.0
        if self.anchored:
            passed_ms = (now_s - self._steered_s) * 1000
            pace = 1.0 if self._is_leader_braking(stamp_ms, passed_ms) else FOLLOWER_SLEW  # 1.0 stands still
            own_ms = self._exact_ms() - passed_ms * pace
        self._base_ms, self._base_s = max(float(stamp_ms), own_ms), now_s
        self._far_since, self.mismatch, self.is_compared = (inf, 0.0), None, False
        self._offsets_ms.clear()
        # The leader did the slewing until now, so a follower that becomes leader has none to make up.
        self._steered_s, self._last_stamp_ms = now_s, stamp_ms
        self.anchored = True

    def _is_leader_braking(self, stamp_ms: int, passed_ms: float) -> bool:
        """Return whether a timestamp is far behind because cluster time runs at half speed.

        If it seems to run even slower, the timestamp has waited in a socket while this process was paused.
        """
        is_fresh = stamp_ms - self._last_stamp_ms >= (passed_ms - JITTER_MS) * (1 - BRAKE)
        return is_fresh and self._exact_ms() - stamp_ms > LATE_MS

    def catch_up(self, stamp_ms: int) -> None:
        """Advance to `stamp_ms`, which another replica has reached. Only for a leader that has issued no timestamp
        yet.
        """
        if stamp_ms > self.stamp_ms():
            self._base_ms = self._last_stamp_ms = float(stamp_ms)
            self._base_s = self._steered_s = self._monotonic()  # as in `observe`
            self.anchored = self.has_news = True

    def record_wall_clock(self, node: str, wall_ms: int) -> None:
        """Record the current wall clock of `node`."""
        offset_ms = wall_ms - self._monotonic() * 1000
        if abs(offset_ms - self._offsets_ms.get(node, inf)) > STEADY_MS:
            self.has_news = True
        self._offsets_ms[node] = offset_ms

    def record_own_wall_clock(self, node: str, wall_ms: int) -> None:
        """Record this machine's wall clock. If it has stepped, the others may have too, and must report again."""
        self.record_wall_clock(node, wall_ms)
        before_ms, offset_ms = self._own_offset_ms, self._offsets_ms[node]
        self._own_offset_ms = offset_ms
        if before_ms is not None and abs(offset_ms - before_ms) > STEADY_MS:
            self._offsets_ms, self._was_set, self.is_compared = {node: offset_ms}, True, False

    def forget_wall_clock(self, node: str) -> None:
        """Exclude the wall clock of a disconnected node from the median."""
        self._offsets_ms.pop(node, None)
        self.has_news = True

    def steer(self, majority: int, floor_ms: int, *, is_restored: bool = False) -> None:
        """Start at the median of the wall clocks, slew towards it, or wait for it. The leader calls this periodically.

        Does nothing until `majority` clocks have been reported. `floor_ms` is the time of the last entry.
        `is_restored`: whether the cluster is paused after a restore.
        """
        if len(self._offsets_ms) < majority:
            return
        now_s, offset_ms = self._monotonic(), statistics.median_low(self._offsets_ms.values())
        was_waiting = self.is_waiting
        if self.anchored:
            self.mismatch = self._approach(offset_ms, now_s)
        else:
            self.mismatch = self._resume(offset_ms, now_s, floor_ms, is_restored)
        self._steered_s, self._last_stamp_ms = now_s, self.stamp_ms()
        self.is_compared, self.has_news = True, False
        if self.mismatch is not None and self.is_waiting and not was_waiting:
            _log.warning(
                "refusing sends and receives until the wall clocks are stable",
                cause=self.mismatch.describe(),
                wait_s=self.mismatch.wait_s,
            )

    def _resume(self, offset_ms: float, now_s: float, floor_ms: int, is_restored: bool) -> ClockMismatch | None:
        """Take cluster time from the wall clocks after all replicas were down, or return the reason to wait."""
        median_ms = now_s * 1000 + offset_ms
        start_ms, ahead_ms = max(median_ms, float(floor_ms)), median_ms - floor_ms
        is_plausible = -FAR_MS <= ahead_ms <= LEAP_MS
        higher_ms = now_s * 1000 + statistics.median_high(self._offsets_ms.values())
        if is_plausible and higher_ms - start_ms > FAR_MS:  # the clock of a node that starts later breaks the tie
            is_plausible, ahead_ms = False, higher_ms - floor_ms
        if floor_ms and not is_plausible:
            left_s = STABLE_S - self._stable_s(offset_ms, now_s)
            if self._may_vouch(offset_ms, ahead_ms):
                if is_restored or self._is_synchronized():
                    left_s = 0.0
                elif not self._was_set:
                    left_s = min(left_s, STABLE_S - self._uptime_s())
            if left_s > 0:
                self._base_ms = float(floor_ms)
                return ClockMismatch(round(ahead_ms / 1000), ceil(left_s))
        self._base_ms, self._base_s, self._resumed_s = start_ms, now_s, now_s
        self.anchored = True
        return None

    def _approach(self, offset_ms: float, now_s: float) -> ClockMismatch | None:
        """Move a running cluster time towards the median, and return the mismatch if that stays far away."""
        passed_ms, ahead_ms = (now_s - self._steered_s) * 1000, now_s * 1000 + offset_ms - self._exact_ms()
        forward_ms = back_ms = passed_ms * SLEW
        mismatch = None
        if abs(ahead_ms) <= FAR_MS:
            self._far_since = (inf, 0.0)
        else:
            stable_s, ahead_s = self._stable_s(offset_ms, now_s), round(ahead_ms / 1000)
            is_starting = now_s - stable_s - self._resumed_s < STARTUP_S
            left_s = STABLE_S * (1 if is_starting or ahead_ms <= LEAP_MS else LEAP_WAITS) - stable_s
            if ahead_ms < 0:
                if left_s <= 0:
                    back_ms, mismatch = passed_ms * BRAKE, ClockMismatch(ahead_s)
            elif ahead_ms > IMPLAUSIBLE_MS and not is_starting:
                mismatch = ClockMismatch(ahead_s)
            elif left_s <= 0 or (self._may_vouch(offset_ms, ahead_ms) and self._is_synchronized()):
                forward_ms = ahead_ms
                _log.warning("cluster time jumps forward to match the wall clocks", seconds=ahead_s)
            else:
                mismatch = ClockMismatch(ahead_s, ceil(left_s))
        self._base_ms += min(max(ahead_ms, -back_ms), forward_ms)
        return mismatch

    def _stable_s(self, offset_ms: float, now_s: float) -> float:
        """Return for how long a distant median has not stepped."""
        since_s, first_offset_ms = self._far_since
        if since_s == inf or abs(offset_ms - first_offset_ms) > STEADY_MS:
            self._far_since = since_s, _ = now_s, offset_ms
        return now_s - since_s

    def _may_vouch(self, offset_ms: float, ahead_ms: float) -> bool:
        """Return whether evidence for this machine's wall clock is also evidence for the median."""
        own_ms = self._own_offset_ms
        return own_ms is not None and abs(own_ms - offset_ms) <= FAR_MS and ahead_ms <= IMPLAUSIBLE_MS

    def _exact_ms(self) -> float:
        return self._base_ms + (self._monotonic() - self._base_s) * 1000
