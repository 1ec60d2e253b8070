"""Cluster time: the clock for leases, delays and lifetimes. It counts elapsed time, whatever the wall clocks do.

Its one invariant is that it never gains on real time, apart from `SLEW`. It may lose time, which only makes things end
late. Dates come from the calendar, which is cluster time plus a replicated offset (`cluster.leader.wall_clocks`).

  * A follower adopts every timestamp of its leader, and counts on with its boot clock. A timestamp is old when it
    arrives, so no follower is ahead of the leader, and a new leader simply continues with its own clock.
  * A replica stores how its machine's clocks relate to cluster time (`ClockReference`). After a restart, that gives it
    an estimate which includes the downtime, but neither an earlier step of the wall clock nor its correction.
  * A leader that has no cluster time resumes at the highest estimate that a majority has reached. One wrong clock
    therefore cannot advance it. An estimate from before the latest `Resumption` does not count.

`tests/clocks` enumerates the sequences of events against these rules.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

SLEW = 0.001
"""Fraction by which cluster time may run fast or slow to make up for drift. NTP adjusts clocks by half as much."""
STABLE_S = 180.0
"""How long NTP may take to correct a wall clock after a boot or a wrong step."""
DOWNTIME_MS_MAX = 72 * 3_600_000
"""Longest downtime that counts on the word of an unconfirmed wall clock. It is longer than a weekend, and shorter than
the shortest common retention period, the four days of SQS.
"""
SET_BACK_MS = 60_000
"""A wall clock that falls back by more than this was set back. A hardware clock may lose less during a reboot."""
TOLERANCE_MS = 100
"""How far a stored `ClockReference` may be off before it is written again, which costs a checkpoint."""
UNKNOWN_MS = 1 << 60


class Resumption(msgspec.Struct, array_like=True, frozen=True, order=True):
    """The latest start of cluster time from estimates, which may have lost any amount of time."""

    term: int = 0
    downtime_ms: int = 0
    """The sum of the downtimes that this and all earlier resumptions have counted."""


class ClockOffsets(msgspec.Struct, array_like=True, frozen=True):
    """How far one machine's wall clock and boot clock are ahead of cluster time."""

    wall_offset_ms: int
    boot_offset_ms: int = 0
    boot_id: str = ""
    """The boot that `boot_offset_ms` applies to; empty if unknown."""


class ClockReference(ClockOffsets, frozen=True):
    """The offsets, and the evidence on them. It is not replicated, and release 0.4.0 reads only the offsets."""

    resumption: Resumption = Resumption()
    behind_ms: int = 0
    """How far the wall clock may be behind. So much of an apparent downtime may be its correction."""
    has_time_service: bool = False
    """Whether the wall clock has ever been synchronized."""

    def step_ms(self, earlier: ClockReference) -> int:
        """Return how far the wall clock has stepped forward since an earlier reference of the same boot."""
        return self.wall_offset_ms - self.boot_offset_ms - (earlier.wall_offset_ms - earlier.boot_offset_ms)

    def after(self, earlier: ClockReference, *, is_rebooted: bool, is_synchronized: bool) -> ClockReference:
        """Return this reference with the evidence on the wall clock that follows from the one before."""
        if is_synchronized:
            behind_ms = 0
        elif not is_rebooted:
            step_ms = self.step_ms(earlier)
            behind_ms = max(0, earlier.behind_ms - step_ms) if abs(step_ms) > TOLERANCE_MS else earlier.behind_ms
        elif earlier.has_time_service or self.wall_offset_ms < earlier.wall_offset_ms - SET_BACK_MS:
            behind_ms = UNKNOWN_MS  # the clock may also have missed the downtime, whose length is unknown
        else:
            behind_ms = earlier.behind_ms
        has_time_service = is_synchronized or earlier.has_time_service
        return msgspec.structs.replace(self, behind_ms=behind_ms, has_time_service=has_time_service)


class ClusterClock:
    """Cluster time in milliseconds. It starts at the Unix time of the cluster's founding."""

    def __init__(
        self, uptime_s: Callable[[], float], *, boot_id: str = "", is_synchronized: Callable[[], bool] = lambda: False
    ) -> None:
        """`uptime_s` is the boot clock, which keeps counting while the machine is suspended."""
        self.uptime_s = uptime_s
        self._boot_id = boot_id
        self.is_synchronized = is_synchronized
        self.boot_offset_ms = 0.0
        self.anchored = False
        """Whether cluster time is known here."""
        self.resumption = Resumption()

    def now_ms(self) -> int:
        """Return the cluster time, or 0 if it is not known here."""
        return int(self.uptime_s() * 1000 - self.boot_offset_ms) if self.anchored else 0

    def set(self, now_ms: int) -> None:
        """Adopt a timestamp. 0 means unknown and is ignored."""
        if now_ms:
            self.boot_offset_ms = self.uptime_s() * 1000 - now_ms
            self.anchored = True

    def slew(self, ahead_ms: float, passed_s: float) -> None:
        """Move towards a time that is `ahead_ms` away, as far as `SLEW` allows in `passed_s`."""
        limit_ms = passed_s * 1000 * SLEW
        self.boot_offset_ms -= min(max(ahead_ms, -limit_ms), limit_ms)

    def reference(self, wall_ms: int) -> ClockReference:
        """Return the present relation of this machine's clocks to cluster time, which must be known."""
        return ClockReference(wall_ms - self.now_ms(), round(self.boot_offset_ms), self._boot_id, self.resumption)

    def is_same_boot(self, reference: ClockReference) -> bool:
        """Return whether the machine has certainly not rebooted since `reference`."""
        return bool(self._boot_id) and reference.boot_id == self._boot_id

    def estimate_ms(
        self, reference: ClockReference, wall_ms: int, last_entry_ms: int, *, is_restored: bool
    ) -> int | None:
        """Estimate cluster time after a restart, or return None if the wall clock cannot show the downtime.

        After a power cut, a wall clock may be years ahead until NTP corrects it. Following it would expire every
        message. In a restored cluster nothing expires before the operator has checked the clocks.
        """
        estimate_ms = wall_ms - reference.wall_offset_ms
        if self.is_same_boot(reference):
            # The machine has not rebooted, so the boot clock shows the downtime. The wall clock still bounds the
            # estimate, because a container may get a boot clock with another origin.
            return max(min(estimate_ms, int(self.uptime_s() * 1000) - reference.boot_offset_ms), last_entry_ms, 1)
        is_long = 0 < last_entry_ms < estimate_ms - DOWNTIME_MS_MAX
        if is_long and not (is_restored or self.uptime_s() >= STABLE_S or self.is_synchronized()):
            return None
        estimate_ms -= reference.behind_ms
        return None if estimate_ms < last_entry_ms - SET_BACK_MS else max(estimate_ms, last_entry_ms, 1)
