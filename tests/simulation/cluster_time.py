"""Oracle checks of cluster time: it follows the median wall clock, and is continuous across leaders."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from trimaran.cluster.raft.clock import FAR_MS, SLEW
from trimaran.storage.operations.entry import ENTRY_HEADER, ENTRY_KIND, decode_entry
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Extend, Nack

if TYPE_CHECKING:
    from trimaran.cluster.replica.replica import Replica

EPOCH_MS = 1_800_000_000_000
"""True time at the start of a run."""
SLACK_MS = 20
"""Tolerance for rounding, and for the drift of the machines' clocks while no leader corrects it."""
ARREARS_MS = 50
"""Tolerance for slewing that a leader postponed while it had no majority."""
STEP_MS = 5
"""Smaller changes of a leader's offset are not recorded."""
RIGHT_MS = 1000
"""A wall clock with at most this error counts as right."""
LAG_MS = 3000
"""How far cluster time may lag true time while all wall clocks are right. Delayed timestamps cause that lag. The delay
of the first timestamp that a restarted replica receives is allowed in addition.
"""
READING_MS = 1000
"""How long after a wall clock is corrected a leader may still use an earlier reading of it."""


class ClusterTime:
    """Compares the leaders' timestamps with true time. A *lead* is the amount by which a timestamp was ahead."""

    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self._violate = violate
        self.true_ms: Callable[[], float] = lambda: 0.0
        self.skews_ms: Callable[[], list[float]] = list
        """How far each machine's clock is ahead of true time."""
        self.behind_ms_max = 0
        self._were_clocks_right = True
        self._corrections: list[tuple[float, list[float]]] = []
        """For each correction of a wall clock since the last timestamp: its time, and the skews before it."""
        self._lag_ms_max: float = LAG_MS
        self._leads: list[tuple[float, float]] = [(EPOCH_MS, 0.0)]
        """The history of the leaders' lead, as (since when, by how much) in milliseconds."""
        self._median_ms_max = self._lead_ms_max = float("-inf")
        self._known: dict[Replica, tuple[float, float]] = {}
        """For each replica that has received or issued a timestamp: when that was, and its lead."""
        self._led_in: dict[Replica, int] = {}
        """The last term in which each replica was the leader."""

    def began(self, replica: Replica) -> None:
        """Record that a replica has started, and has no cluster time yet."""
        self._known = {other: known for other, known in self._known.items() if other.name != replica.name}
        self._led_in = {other: term for other, term in self._led_in.items() if other.name != replica.name}

    def told(self, replica: Replica, stamp_ms: int) -> None:
        """Record that a replica received a leader's timestamp, unless that is 0."""
        if not stamp_ms:
            return
        lead_ms = stamp_ms - self.true_ms()
        if not replica.clock.anchored:  # it has no time to compare with, so it must adopt the delay of this timestamp
            self._lag_ms_max = max(self._lag_ms_max, LAG_MS + self._leads[-1][1] - lead_ms)
        self._note(replica, lead_ms)

    def before_correction(self, true_s: float) -> None:
        """Record the skews before a wall clock is corrected, because readings of them may be in flight."""
        self._corrections.append((EPOCH_MS + 1000 * true_s, self.skews_ms()))

    def stamped(self, replica: Replica, clock_ms: int) -> None:
        """Check a leader's `clock_ms`. It may lag true time, but must not exceed the highest possible median. A new
        leader must continue from the time that it knew.
        """
        true_ms, voters = self.true_ms(), len(replica.engine.membership.voters)
        lead_ms, where = clock_ms - true_ms, f"at {replica.name}"
        skews_ms = self.skews_ms()
        self._were_clocks_right &= all(abs(skew_ms) <= RIGHT_MS for skew_ms in skews_ms)
        for each in [skews_ms, *(earlier for at_ms, earlier in self._corrections if true_ms - at_ms < READING_MS)]:
            self._median_ms_max = max(self._median_ms_max, highest_median(each, voters // 2 + 1))
        self._corrections.clear()
        if lead_ms > self._median_ms_max + SLACK_MS:
            self._violate(
                "cluster time is the median",
                f"{where} it is {lead_ms:.0f} ms ahead of true time, and the median at most {self._median_ms_max:.0f}",
            )
        if self._led_in.get(replica) != replica.engine.current_term and replica in self._known:
            at_ms, known_ms = self._known[replica]
            slack_ms = ARREARS_MS + SLEW * (true_ms - at_ms)
            if not known_ms - slack_ms <= lead_ms <= max(known_ms, self._lead_ms_max) + slack_ms:
                self._violate(
                    "cluster time is continuous",
                    f"{where} it is {lead_ms:.0f} ms ahead of true time, and was {known_ms:.0f} ms when it was last "
                    f"known, {true_ms - at_ms:.0f} ms ago",
                )
        self._led_in[replica] = replica.engine.current_term
        self._note(replica, lead_ms)
        if abs(lead_ms - self._leads[-1][1]) > STEP_MS:
            self._leads.append((true_ms, lead_ms))
            self.behind_ms_max = max(self.behind_ms_max, int(-lead_ms))

    def proposed(self, entry: bytes) -> None:
        """Check that no retention, lease or delay starts in the past, which would make it end early in true time.

        `stamped` checks the other half: no timer runs on a time that is ahead.
        """
        if entry[0] != ENTRY_KIND or not self._were_clocks_right:
            return
        behind_ms = self.true_ms() - ENTRY_HEADER.unpack_from(entry)[1]
        for item in decode_entry(entry)[1] if behind_ms > self._lag_ms_max else ():
            if isinstance(getattr(item.operation, "operation", item.operation), Send | Receive | Extend | Nack):
                self._violate("nothing ends early", f"{item.operation} is stamped {behind_ms:.0f} ms in the past")

    def _note(self, replica: Replica, lead_ms: float) -> None:
        self._known[replica] = (self.true_ms(), lead_ms)
        self._lead_ms_max = max(self._lead_ms_max, lead_ms)

    @property
    def began_far_behind(self) -> bool:
        """Whether a wrong wall clock has left cluster time so far behind that the leader waits before it jumps.

        That is possible only in a cluster without a logged timestamp, if one of the first two clocks is slow.
        """
        return not self._were_clocks_right and self._leads[-1][1] < RIGHT_MS - FAR_MS

    def leapt_s(self, since_s: float) -> float:
        """Return how much cluster time has gained on true time since the given time."""
        least_ms = last_ms = self._leads[-1][1]
        for at_ms, lead_ms in reversed(self._leads):
            least_ms = min(least_ms, lead_ms)
            if at_ms < EPOCH_MS + since_s * 1000:
                break
        return (last_ms - least_ms) / 1000


def highest_median(clocks: list[float], majority: int) -> float:
    """Return the highest lower median of any subset of the clocks with at least the given size."""
    highest = sorted(clocks)[-majority:]
    return highest[(len(highest) - 1) // 2]
