"""Cluster time: the clock for leases, delays and lifetimes. It counts elapsed time, whatever the wall clocks do.

Its one invariant is that it never runs ahead of real time, apart from `SLEW`. It may lose time, which only makes leases
and lifetimes end late. Dates come from the calendar, which is cluster time plus a replicated offset
(`cluster.leader.wall_clocks`).

Each machine has two clocks. The *wall clock* shows the date. It runs while the machine is off, but may be wrong, and is
sometimes stepped. The *boot clock* shows the time since the boot. It is reliable, but starts again at every boot.

  * A follower adopts every timestamp of its leader, and continues from it with its boot clock. A timestamp is old when
    it arrives, so no follower is ahead of the leader, and a new leader simply continues with its own clock.
  * A replica stores how its machine's clocks relate to cluster time (`ClockReference`). After a restart, it uses that
    to estimate the cluster time. The estimate includes the downtime, but no earlier step of the wall clock.
  * After a restart of all replicas, none knows the cluster time. The first leader then starts a new `ClockEpoch` at the
    highest estimate that a majority has reached, so one wrong clock cannot advance it. It ignores the estimates of
    replicas that missed the start of the previous epoch.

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
"""Longest downtime that is believed if its only evidence is a wall clock that is not synchronized yet. It is longer
than a weekend, and shorter than the shortest common retention period, the four days of SQS.
"""
SET_BACK_MS = 60_000
"""A wall clock that falls back by more than this counts as set back. A smaller loss is normal during a reboot."""
TOLERANCE_MS = 100
"""How far the offsets in a stored `ClockReference` may be off before it is written again, which costs a checkpoint."""
UNKNOWN_MS = 1 << 60
"""The value of `ClockReference.behind_ms` if the wall clock may be behind by any amount."""


class ClockEpoch(msgspec.Struct, array_like=True, frozen=True, order=True):
    """A period in which cluster time ran without a break, because at least one replica always knew it.

    An epoch starts from estimates, so cluster time may fall behind real time by any amount at that moment. Offsets that
    a replica stored in an earlier epoch do not include that loss. Later epochs compare as greater.
    """

    term: int = 0
    """The term of the leader that started this epoch."""
    downtime_ms: int = 0
    """The total downtime that was added to cluster time at the start of this epoch and of all earlier ones."""


class ClockOffsets(msgspec.Struct, array_like=True, frozen=True):
    """How far one machine's wall clock and boot clock are ahead of cluster time."""

    wall_offset_ms: int
    boot_offset_ms: int = 0
    boot_id: str = ""
    """The boot that `boot_offset_ms` applies to; empty if unknown."""


class ClockReference(ClockOffsets, frozen=True):
    """A machine's clock offsets, and what is known about the reliability of its wall clock.

    Each replica stores its own, outside the replicated state. Release 0.4.0 reads only the offsets.
    """

    epoch: ClockEpoch = ClockEpoch()
    """The epoch in which the offsets were measured."""
    behind_ms: int = 0
    """How far the wall clock may be behind the true date. If it is corrected while the machine is off, the correction
    looks like downtime. This amount is therefore subtracted from a downtime that the wall clock shows.
    """
    has_time_service: bool = False
    """Whether the wall clock has ever been synchronized, for example by NTP."""

    def step_ms(self, earlier: ClockReference) -> int:
        """Return how far the wall clock has stepped forward since an earlier reference of the same boot."""
        return self.wall_offset_ms - self.boot_offset_ms - (earlier.wall_offset_ms - earlier.boot_offset_ms)

    def after(self, earlier: ClockReference, *, is_rebooted: bool, is_synchronized: bool) -> ClockReference:
        """Return this reference with `behind_ms` and `has_time_service` updated from the `earlier` one."""
        if is_synchronized:
            behind_ms = 0
        elif not is_rebooted:
            # A step back may have made the clock wrong, and a step forward undoes that.
            step_ms = self.step_ms(earlier)
            behind_ms = max(0, earlier.behind_ms - step_ms) if abs(step_ms) > TOLERANCE_MS else earlier.behind_ms
        elif earlier.has_time_service or self.wall_offset_ms < earlier.wall_offset_ms - SET_BACK_MS:
            # The clock relies on a time service that has not set it yet, or it was set back during the reboot. It may
            # thus have stood still while the machine was off, for an unknown time.
            behind_ms = UNKNOWN_MS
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
        """How far the boot clock is ahead of cluster time."""
        self.is_known = False
        """Whether this replica knows the cluster time. After a start it does not, until it leads or hears a leader."""
        self.epoch = ClockEpoch()

    def now_ms(self) -> int:
        """Return the cluster time, or 0 if it is not known here."""
        return int(self.uptime_s() * 1000 - self.boot_offset_ms) if self.is_known else 0

    def set(self, now_ms: int) -> None:
        """Adopt a timestamp. 0 means unknown and is ignored."""
        if now_ms:
            self.boot_offset_ms = self.uptime_s() * 1000 - now_ms
            self.is_known = True

    def slew(self, ahead_ms: float, passed_s: float) -> None:
        """Correct drift: advance cluster time by `ahead_ms`, but by no more than `SLEW` allows in `passed_s`."""
        limit_ms = passed_s * 1000 * SLEW
        self.boot_offset_ms -= min(max(ahead_ms, -limit_ms), limit_ms)

    def reference(self, wall_ms: int) -> ClockReference:
        """Return the current offsets of this machine's clocks from cluster time. Requires `is_known`."""
        return ClockReference(wall_ms - self.now_ms(), round(self.boot_offset_ms), self._boot_id, self.epoch)

    def is_same_boot(self, reference: ClockReference) -> bool:
        """Return whether the machine has certainly not rebooted since `reference`."""
        return bool(self._boot_id) and reference.boot_id == self._boot_id

    def estimate_ms(
        self, reference: ClockReference, wall_ms: int, last_entry_ms: int, *, is_restored: bool
    ) -> int | None:
        """Estimate cluster time after a restart. Return None if the wall clock is too doubtful for that.

        After a power cut, a wall clock may be years ahead until NTP corrects it. Following it would expire every
        message. A very long downtime is therefore believed only with further evidence, or if the cluster
        `is_restored` from a backup: it is then paused, so nothing expires before the operator has checked the clocks.

        `last_entry_ms` is the cluster time of the last log entry, which is a lower bound for the estimate.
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
        if estimate_ms < last_entry_ms - SET_BACK_MS:
            return None  # the wall clock is, or may be, so far behind that it says nothing about the downtime
        return max(estimate_ms, last_entry_ms, 1)
