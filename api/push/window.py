"""A target's window: decides how often requests may start, and whether a failure uses an attempt of its message.

The window is *open* while the endpoint works: only the target's concurrency limits it. Otherwise it is a rate, kept as
the gap between two starts. It does not count requests in flight, so a long request delays no other.

An *outage* begins when `FAILURES_MIN` messages have failed in a row, and ends with the first success. A run of bad
messages looks the same, so an endpoint that responds keeps getting other messages, several a second at first.

The window reads no clock: times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import MutableSet

from msgspec.structs import replace

from trimaran.api.push.responses import OVERLOAD_STATUSES, Kind, Result
from trimaran.storage.limits import PUSH_CONCURRENCY_MAX, PUSH_PAUSE_MS_MAX
from trimaran.storage.records.push import Health, TargetState
from trimaran.storage.settings import SECOND_MS

FAILURES_MIN = 5
OUTAGE_GAP_S = (0.1, 4.0)
"""The shortest and the longest gap after a failure in an outage."""
RESPONDING_GROWTH = 1 / 1000
"""The gap as a share of the outage's age, if the endpoint responds. Without a connection, the gap is that age."""
PROBES_PER_S_MAX = 100
"""The gaps are at least so long that all targets of a node that are in an outage stay below this rate."""
CHARGE_INTERVAL_S = (0.5, 60.0)
"""In an outage, one failure uses an attempt in each interval. The interval is the outage's age, within these limits."""
PACE_S = (0.001, 0.5)
"""The shortest and the longest gap that overload causes."""
PACE_GROWTH = 1.5
PACE_RECOVERY = 1.09
"""Overload multiplies that gap, and each start divides it. It settles where a fifth of the requests are refused."""
PAUSING_MESSAGES_MAX = 1000
"""The number of messages for which a window remembers a response with Retry-After."""
BURST_S = 0.02
"""Starts that were not used within this time may be made up for together, so that a receive can take several."""


class Window:
    """The health of one target."""

    def __init__(self, health: Health, now_s: float, now_ms: int, outages: MutableSet[Window]) -> None:
        """Continue from the stored health. `now_ms` is the Unix time at `now_s`. All windows share `outages`."""
        self.reason = health.reason
        self.paused_until_s = now_s + min(max(0, health.resume_ms - now_ms), PUSH_PAUSE_MS_MAX) / 1000
        self._is_gone = health.state == "disabled"
        self._failures = FAILURES_MIN if health.state in ("failing", "probing") else 0
        self._suspects: set[object] = set()
        self._successes = 0
        self._pausing: dict[int, int] = {}
        """The messages whose responses have asked for a pause, each with the number of successes before the first."""
        self._outages = outages
        self._outage_began_s: float | None = None
        self._outage_gap_s = self._pace_s = 0.0
        self._after_start_s = self._after_failure_s = self._next_charge_s = now_s
        if health.state == "probing":
            self._begin_outage(now_s)

    @property
    def is_in_outage(self) -> bool:
        """Whether all requests fail."""
        return self._outage_began_s is not None

    @property
    def gap_s(self) -> float:
        """The time between two starts; 0 if the window is open."""
        return self._outage_gap_s or self._pace_s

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

    def start(self, now_s: float) -> None:
        """Record the start of a request. Each start widens the window, so that a long request need not end for that."""
        if self.gap_s:
            self._after_start_s = max(self._after_start_s, now_s - BURST_S) + self.gap_s
        if self.is_in_outage:
            self._outage_gap_s = max(self._outage_gap_s / 2, OUTAGE_GAP_S[0])
        elif self._pace_s:
            self._pace_s = 0.0 if self._pace_s <= PACE_S[0] else self._pace_s / PACE_RECOVERY

    def scope_retry_after(self, result: Result, message_id: int) -> Result:
        """Return the result to record. A message that keeps getting Retry-After while others succeed waits alone."""
        if not result.pause_ms:
            self._pausing.pop(message_id, None)
            return result
        if len(self._pausing) >= PAUSING_MESSAGES_MAX:
            self._pausing.clear()
        if message_id not in self._pausing:
            self._pausing[message_id] = self._successes
            return result
        if self._successes > self._pausing[message_id]:
            return replace(result, pause_ms=0, delay_ms=result.pause_ms)
        return replace(result, delay_ms=result.pause_ms + SECOND_MS)  # so that other messages come first

    def record(self, result: Result, message_id: int, now_s: float, *, is_repeat: bool) -> bool:
        """Record the result of a request, and return whether it uses an attempt of its message.

        `is_repeat` means that the message has failed before, so a response says nothing new about the endpoint.
        """
        kind = result.kind
        if self._is_gone:
            return kind is Kind.DELIVERED
        self.reason = "" if kind is Kind.DELIVERED else result.reason
        if result.pause_ms:
            # Requests that were in flight together count as one failure: only the one that begins a pause is counted.
            self._failures += now_s >= self.paused_until_s
            self.paused_until_s = max(self.paused_until_s, now_s + result.pause_ms / 1000)
            return False
        self._failures = 0 if kind is Kind.DELIVERED else self._failures + 1
        if kind is Kind.GONE:
            self._is_gone = True
            return False
        if kind is Kind.DELIVERED:
            self._widen(now_s)
        if kind in (Kind.DELIVERED, Kind.REJECTED):  # an endpoint can reject bad messages while it fails all others
            return True
        if self._outage_began_s is not None:
            return self._record_in_outage(kind, now_s - self._outage_began_s, now_s, is_repeat=is_repeat)
        if result.status in OVERLOAD_STATUSES and is_repeat:  # only undo the effect of its start
            self._pace_s = min(PACE_RECOVERY * self._pace_s, PACE_S[1])
        elif result.status in OVERLOAD_STATUSES:
            self._pace_s = _within(PACE_GROWTH * max(self._pace_s, PACE_S[0]), PACE_S)
        # Failures that the message may have caused count once for each message. That includes 502, which a proxy also
        # sends when a single message crashes the application.
        self._suspects.add(message_id if kind is Kind.FAILED or result.status == 502 else object())
        if kind is Kind.BLOCKED or len(self._suspects) >= FAILURES_MIN:
            self._begin_outage(now_s)
            self._after_failure_s = now_s + self._outage_gap_s
        return kind is not Kind.BLOCKED

    def _widen(self, now_s: float) -> None:
        self._suspects.clear()
        self._successes += 1
        if self.is_in_outage:
            self._outages.discard(self)
            self._outage_began_s = None
            self._outage_gap_s = 0.0
            self._after_failure_s = now_s
            self._after_start_s = now_s + self._pace_s

    def _begin_outage(self, now_s: float) -> None:
        self._outages.add(self)
        self._outage_began_s = now_s
        self._outage_gap_s = OUTAGE_GAP_S[0]
        self._next_charge_s = now_s + CHARGE_INTERVAL_S[0]

    def _record_in_outage(self, kind: Kind, age_s: float, now_s: float, *, is_repeat: bool) -> bool:
        gap_s = _within(age_s * RESPONDING_GROWTH if kind.has_reached_endpoint else age_s, OUTAGE_GAP_S)
        self._outage_gap_s = max(gap_s, len(self._outages) / PROBES_PER_S_MAX)
        if is_repeat and kind.has_reached_endpoint:
            self._after_start_s = now_s  # its own delay limits how often the message is repeated
        else:
            self._after_failure_s = now_s + self._outage_gap_s
        if kind is not Kind.FAILED or now_s < self._next_charge_s:
            return False
        self._next_charge_s = now_s + _within(age_s, CHARGE_INTERVAL_S)
        return True


def _within(value: float, limits: tuple[float, float]) -> float:
    return min(max(value, limits[0]), limits[1])
