"""A target's circuit breaker: decides when to send, and whether a failure uses up an attempt of its message.

An *outage* begins after `FAILURES_MIN` consecutive failures. Failures that the message may have caused count once for
each message, so one bad message never slows the others. During an outage, one *probe* is in flight at a time.

Two rules keep bad messages, which can look like an outage, from blocking the good ones:

- A probe whose result is `Kind.FAILED` uses up an attempt, so bad messages are eventually dead-lettered.
- If the endpoint fails a message that it has failed before, the next probe follows at once.

The breaker reads no clock: times are monotonic seconds.
"""

from __future__ import annotations

from trimaran.api.push.responses import Kind, Result
from trimaran.storage.limits import PUSH_PAUSE_MS_MAX
from trimaran.storage.records.push import Health, TargetState

FAILURES_MIN = 5
PROBE_INTERVAL_S = (0.5, 60.0)
"""The first and the longest time between probes. It doubles after each."""


class Breaker:
    """The health of one target."""

    def __init__(self, health: Health, now_s: float, now_ms: int) -> None:
        """Continue from the stored health. `now_ms` is the Unix time at `now_s`."""
        self.reason = health.reason
        self._is_gone = health.state == "disabled"
        self._failures = FAILURES_MIN if health.state in ("failing", "probing") else 0
        self._suspects: set[object] = set()
        self._outage_began_s = now_s if health.state == "probing" else None
        self._probe_s = now_s
        self._interval_s = PROBE_INTERVAL_S[0]
        self._next_charge_s = now_s
        self.paused_until_s = now_s + min(max(0, health.resume_ms - now_ms), PUSH_PAUSE_MS_MAX) / 1000

    @property
    def is_in_outage(self) -> bool:
        """Whether only probes may be sent."""
        return self._outage_began_s is not None

    @property
    def next_request_s(self) -> float | None:
        """The earliest time for the next request, or None if the endpoint is gone."""
        if self._is_gone:
            return None
        return max(self.paused_until_s, self._probe_s) if self.is_in_outage else self.paused_until_s

    def state(self, now_s: float) -> TargetState:
        """Return the state to report."""
        if self._is_gone:
            return "disabled"
        if self.is_in_outage:
            return "probing"
        if self._failures >= FAILURES_MIN:
            return "failing"
        return "throttled" if now_s < self.paused_until_s else "active"

    def set_aside_ms(self, now_s: float) -> int:
        """Return the least delay for a message that has failed in an outage, so that later probes try other ones."""
        return (
            0 if self._outage_began_s is None else min(round(500 * (now_s - self._outage_began_s)), PUSH_PAUSE_MS_MAX)
        )

    def record(self, result: Result, message_id: int, now_s: float, *, is_probe: bool, is_retry: bool = False) -> bool:
        """Record the result of a request, and return whether it counts as an attempt of its message."""
        kind = result.kind
        if self._is_gone:
            return kind is Kind.DELIVERED
        self.reason = "" if kind is Kind.DELIVERED else result.reason
        if result.pause_ms:
            # Requests that were in flight together count as one failure: only the response that begins a pause is
            # counted.
            self._failures += now_s >= self.paused_until_s
            self.paused_until_s = max(self.paused_until_s, now_s + result.pause_ms / 1000)
            return False
        self._failures = 0 if kind is Kind.DELIVERED else self._failures + 1
        if kind is Kind.GONE:
            self._is_gone = True
            return False
        if kind in (Kind.DELIVERED, Kind.REJECTED):
            self._suspects.clear()
            self._outage_began_s = None
            self._interval_s = PROBE_INTERVAL_S[0]
            return True
        if self._outage_began_s is not None:
            has_failed_before = is_retry or message_id in self._suspects
            self._suspects.add(message_id)
            if is_probe and has_failed_before and kind in (Kind.FAILED, Kind.UNAVAILABLE):
                return kind is Kind.FAILED and self._charge_retry(now_s, now_s - self._outage_began_s)
            if is_probe:
                self._interval_s = min(2 * self._interval_s, PROBE_INTERVAL_S[1])
                self._probe_s = now_s + self._interval_s
            return is_probe and kind is Kind.FAILED
        # Failures of the same message count as one suspect. That includes 502, which a proxy also sends when a single
        # message crashes the application.
        self._suspects.add(message_id if kind is Kind.FAILED or result.status == 502 else object())
        if kind is Kind.BLOCKED or len(self._suspects) >= FAILURES_MIN:
            self._outage_began_s = now_s
            self._probe_s = now_s + self._interval_s
        return kind is not Kind.BLOCKED

    def _charge_retry(self, now_s: float, outage_s: float) -> bool:
        """Let the repeated probes together use attempts no faster than the other probes do."""
        if now_s < self._next_charge_s:
            return False
        self._next_charge_s = now_s + min(outage_s, PROBE_INTERVAL_S[1])
        return True
