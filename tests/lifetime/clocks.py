"""Real time at the site, the machines' wall clocks, and the bounds that they put on the cluster's calendar."""

import time
from math import inf

DAY_S = 86_400
FIRST_OFFSET_S, OFFSET_MAX_S = 10 * DAY_S, 300 * DAY_S
"""How far wall clocks are ahead of the host's. OpenSSL reads that one, so certificates are valid only from 0 on."""


class Clocks:
    def __init__(self) -> None:
        self.days = 0
        """The sum of all downtimes."""
        self.steps_back = 0
        self.were_wrong = False
        self.error_s = 0
        """The sum of all steps, by which the wall clocks differ from real time."""
        self.shown_offsets_s = {FIRST_OFFSET_S}
        """The offsets that any wall clock has had since the last downtime."""
        self.settled_s = 0.0
        """The time since which all wall clocks and the calendar agree, or infinity."""
        self._earlier_errors: list[tuple[int, float]] = []
        """Each previous `error_s`, and the time until which the calendar may have had it."""
        self._uncounted: list[tuple[float, float]] = []
        """The start and the length of each downtime that durations may leave out."""

    def now_s(self) -> float:
        """Return real time, by which durations are measured. It includes downtime, and no step."""
        return time.time() + FIRST_OFFSET_S + self.days * DAY_S

    @property
    def offset_s(self) -> int:
        return FIRST_OFFSET_S + self.days * DAY_S + self.error_s

    def wall_s(self) -> float:
        """Return the time that most wall clocks show."""
        return time.time() + self.offset_s

    def pass_days(self, days: int, *, is_counted: bool) -> int:
        """Let as many of these days pass as the certificates allow, and return their number."""
        days = min(days, (OFFSET_MAX_S - self.offset_s) // DAY_S)
        if not is_counted:
            self._uncounted.append((self.now_s(), days * DAY_S))
            self.settled_s = inf
        self.days += days
        self.shown_offsets_s = {self.offset_s}
        return days

    def allows(self, step_s: int) -> bool:
        return 0 <= self.offset_s + step_s <= OFFSET_MAX_S

    def step(self, step_s: int) -> None:
        self._earlier_errors.append((self.error_s, inf))
        self.error_s += step_s
        self.steps_back += step_s < 0
        self.were_wrong |= step_s < 0
        self.settled_s = inf

    def settle(self) -> None:
        """Note that the calendar has followed the wall clocks."""
        self.settled_s = now_s = self.now_s()
        self._earlier_errors = [(error_s, min(until_s, now_s)) for error_s, until_s in self._earlier_errors]

    def calendar_max_s(self, since_s: float) -> float:
        """Return the latest time that the calendar may have shown since a real time."""
        now_s, errors = self.now_s(), [*self._earlier_errors, (self.error_s, inf)]
        return max(min(until_s, now_s) + error_s for error_s, until_s in errors if until_s >= since_s)

    def uncounted_s(self, since_s: float) -> float:
        """Return how late a duration may end that began at a real time."""
        return sum(length_s for start_s, length_s in self._uncounted if start_s >= since_s)
