"""A target's window: decides how often requests may start, and whether a failure uses an attempt of its message.

The window is *open* while the endpoint works: only the target's concurrency limits it. Otherwise it is a rate, kept as
the gap between two starts. It does not count requests in flight, so a long request delays no other.

An *outage* begins when `FAILURES_MIN` messages have failed in a row, and ends with the first success. Messages keep
their attempts meanwhile. A run of bad messages looks the same, so the window narrows, or closes for a Retry-After, only
when the endpoint is *blamed*: after `RUN_MAX` failed first attempts in a row, if nothing has succeeded yet, or if a
run has outlasted its Retry-After.

The window reads no clock: times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import MutableSet

from trimaran.api.push.pace import Pace
from trimaran.api.push.responses import OVERLOAD_STATUSES, Kind, Result
from trimaran.api.push.stored_targets import SLOWED
from trimaran.storage.limits import PUSH_CONCURRENCY_MAX, PUSH_PAUSE_MS_MAX
from trimaran.storage.records.push import Health, TargetState

FAILURES_MIN = 5
RUN_MAX = 100
MEMORY_S = 60.0
"""The endpoint stays blamed for this time after such a run. A run of this age needs only `FAILURES_MIN`."""
HEALTHY_S = 3.0
"""For this time after a successful first attempt, the pace ignores retries that mostly fail."""
OUTAGE_GAP_S = (0.1, 4.0)
"""The shortest and the longest gap after a failure in an outage."""
RESPONDING_GROWTH = 1 / 1000
"""The gap as a share of the outage's age, if the endpoint responds. Without a connection, the gap is that age."""
PROBES_PER_S_MAX = 100
"""The gaps are at least so long that all targets of a node that are in an outage stay below this rate."""
CHARGE_INTERVAL_S = (0.5, 60.0)
"""In an outage, one failure uses an attempt in each interval. The interval is the outage's age, within these limits."""
BRAKE_S = (0.0005, 0.015)
"""The gap for each refusal in a row while the pace has no verdict on them, and its limit."""
BURST_S = 0.02
"""Starts that were not used within this time may be made up for together, so that a receive can take several."""


class Window:
    """The health of one target."""

    def __init__(self, health: Health, now_s: float, now_ms: int, outages: MutableSet[Window]) -> None:
        """Continue from the stored health. `now_ms` is the Unix time at `now_s`. All windows share `outages`."""
        self.reason = "" if health.reason == SLOWED else health.reason
        self.paused_until_s = now_s + min(max(0, health.resume_ms - now_ms), PUSH_PAUSE_MS_MAX) / 1000
        self._is_gone = health.state == "disabled"
        self._failures = FAILURES_MIN if health.state in ("failing", "probing") else 0
        self._suspects: set[object] = set()
        self._run = 0
        self._run_began_s = math.inf
        self._has_succeeded = self._was_last_success_repeat = False
        self._blamed_until_s = self.first_success_s = -math.inf
        """The latter is when a first attempt last succeeded."""
        self.pace = Pace()
        self._outages = outages
        self._outage_began_s: float | None = None
        self._outage_gap_s = self._brake_s = 0.0
        self._after_start_s = self._after_failure_s = self._next_charge_s = now_s
        if health.state == "probing":
            self._begin_outage(now_s)
            self._outage_gap_s = OUTAGE_GAP_S[0]

    @property
    def is_in_outage(self) -> bool:
        """Whether all requests fail."""
        return self._outage_began_s is not None

    @property
    def gap_s(self) -> float:
        """The time between two starts; 0 if the window is open."""
        return self._outage_gap_s or self.pace.gap_s or self._brake_s

    @property
    def next_request_s(self) -> float:
        """The earliest time for the next request; inf if the endpoint is gone."""
        return math.inf if self._is_gone else max(self.paused_until_s, self._after_start_s, self._after_failure_s)

    def is_closed(self, now_s: float) -> bool:
        """Whether the endpoint has asked for no requests."""
        return self._is_gone or now_s < self.paused_until_s

    def allowed(self, now_s: float) -> int:
        """Return the number of requests that may start now."""
        if now_s < self.next_request_s:
            return 0
        if not self.gap_s:
            return PUSH_CONCURRENCY_MAX
        return 1 + int(min(now_s - self.next_request_s, BURST_S) / self.gap_s)

    def state(self, now_s: float) -> TargetState:
        """Return the state to report."""
        if self._is_gone:
            return "disabled"
        if self.is_in_outage:
            return "probing"
        if self._failures >= FAILURES_MIN:
            return "failing"
        return "throttled" if now_s < self.paused_until_s else "active"

    def is_slowed(self, now_s: float) -> bool:
        """Whether overload has recently limited the rate."""
        return self.pace.gap_s > 0 and now_s < self._after_start_s + MEMORY_S

    def start(self, now_s: float, *, is_suspect: bool = False) -> bool:
        """Record a start, and return whether the pace counts it. Retries are suspect if most fail."""
        is_judged = not is_suspect or now_s > self.first_success_s + HEALTHY_S
        self.pace.start(now_s, is_judged=is_judged)
        if self.gap_s:
            self._after_start_s = max(self._after_start_s, now_s - BURST_S) + self.gap_s
        if self._outage_gap_s:  # a long request need not end to widen the window
            self._outage_gap_s = max(self._outage_gap_s / 2, OUTAGE_GAP_S[0])
        return is_judged

    def record(self, result: Result, message_id: int, now_s: float, *, is_repeat: bool) -> bool:
        """Record the result of a request, and return whether it uses an attempt of its message.

        `is_repeat` means that the message has failed before.
        """
        kind = result.kind
        if self._is_gone:
            return kind is Kind.DELIVERED
        self.reason = "" if kind is Kind.DELIVERED else result.reason
        is_unexplained = result.status in OVERLOAD_STATUSES and not is_repeat and self.pace.usual_share == 1
        self._brake_s = _within(self._run * BRAKE_S[0], BRAKE_S) if is_unexplained and self._run >= FAILURES_MIN else 0
        if kind is Kind.DELIVERED:
            self._widen(now_s, is_repeat=is_repeat)
            return True
        if kind is Kind.GONE:
            self._is_gone = True
            return False
        is_repeat &= kind.has_reached_endpoint
        self._failures += not result.pause_ms
        if kind is Kind.REJECTED:  # an endpoint can reject bad messages while it fails all others
            return True
        is_blamed = self._blame(now_s, result.pause_ms / 1000, is_repeat=is_repeat) or not kind.has_reached_endpoint
        if result.pause_ms:
            if is_blamed:
                self._failures += now_s >= self.paused_until_s  # requests that were in flight together count once
                self.paused_until_s = max(self.paused_until_s, now_s + result.pause_ms / 1000)
                self.pace.restart_round()
            return False
        if self._outage_began_s is None:
            # Failures that the message may have caused count once for each message. That includes 502, which a proxy
            # also sends when a single message crashes the application.
            self._suspects.add(message_id if kind is Kind.FAILED or result.status == 502 else object())
            if kind is Kind.BLOCKED or len(self._suspects) >= FAILURES_MIN:
                self._begin_outage(now_s)
                if is_blamed and not is_repeat:
                    self._narrow(kind, 0, now_s, is_repeat=False)
            return kind is not Kind.BLOCKED
        age_s = now_s - self._outage_began_s
        if (is_blamed and not is_repeat) or age_s > MEMORY_S or self._outage_gap_s:
            self._narrow(kind, age_s, now_s, is_repeat=is_repeat)
        if kind is not Kind.FAILED or now_s < self._next_charge_s:
            return False
        self._next_charge_s = now_s + _within(age_s, CHARGE_INTERVAL_S)
        return True

    def _blame(self, now_s: float, pause_s: float, *, is_repeat: bool) -> bool:
        """Count a failure, and return whether the endpoint is taken for its cause."""
        self._run += not is_repeat
        self._run_began_s = min(self._run_began_s, now_s)
        if self._run >= (FAILURES_MIN if now_s > self._run_began_s + MEMORY_S else RUN_MAX):
            self._blamed_until_s = now_s + pause_s + MEMORY_S
        may_be_good = self._run >= FAILURES_MIN or self._was_last_success_repeat
        has_waited = may_be_good and 0 < pause_s <= now_s - self._run_began_s
        return has_waited or not self._has_succeeded or now_s < self._blamed_until_s

    def _widen(self, now_s: float, *, is_repeat: bool) -> None:
        self._suspects.clear()
        self._failures = self._run = 0
        self._run_began_s = math.inf
        self._was_last_success_repeat = is_repeat
        if not is_repeat:
            self.first_success_s = now_s
        if not self._has_succeeded:
            self._has_succeeded = True
            self.paused_until_s = min(self.paused_until_s, now_s)
        if self.is_in_outage:
            self._outages.discard(self)
            self._outage_began_s = None
            self._outage_gap_s = 0.0
            self._after_failure_s = now_s
            self._after_start_s = now_s + self.pace.gap_s

    def _begin_outage(self, now_s: float) -> None:
        self._outages.add(self)
        self._outage_began_s = now_s
        self._next_charge_s = now_s + CHARGE_INTERVAL_S[0]

    def _narrow(self, kind: Kind, age_s: float, now_s: float, *, is_repeat: bool) -> None:
        gap_s = _within(age_s * RESPONDING_GROWTH if kind.has_reached_endpoint else age_s, OUTAGE_GAP_S)
        self._outage_gap_s = max(gap_s, len(self._outages) / PROBES_PER_S_MAX)
        if is_repeat:
            self._after_start_s = now_s  # its own delay limits how often the message is repeated
        else:
            self._after_failure_s = now_s + self._outage_gap_s


def _within(value: float, limits: tuple[float, float]) -> float:
    return min(max(value, limits[0]), limits[1])
