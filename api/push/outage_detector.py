"""Decides whether consecutive failures come from the endpoint or from bad messages.

A *streak* is the sequence of failures since the last success. A retry in a streak says little about the endpoint,
because its message has failed before. The detector therefore relies on first attempts.

The detector reads no clock. Its callers pass the time, in monotonic seconds.
"""

from __future__ import annotations

import math

from trimaran.api.push.circuit_breaker import Event
from trimaran.api.push.responses import Kind, Result

SHORT_STREAK = 5
"""The number of consecutive failures that begins an outage. It keeps chance failures from beginning one."""
LONG_STREAK = 100
"""The number of consecutive failed first attempts that shows that the endpoint is at fault.

Shorter runs of bad messages, such as the events of one broken customer, must not slow the other messages.
"""
STREAK_S_MAX = 60.0
"""The duration after which a short streak counts as a long one. A quiet queue may never reach `LONG_STREAK`."""
FAULT_MEMORY_S = 60.0
"""How long the endpoint is still taken to be at fault after a long streak.

An endpoint that keeps failing between a few successes would otherwise get `LONG_STREAK` requests each time.
"""


class OutageDetector:
    """Counts the current streak of one target."""

    def __init__(self) -> None:
        self._streak_began_s = math.inf
        self._failed_first_attempts = 0
        self._failed_message_ids: set[int] = set()
        """The messages of the streak that may have caused their own failures. Each counts once towards an outage."""
        self._unavailable_count = 0
        """The streak's failures that say that the endpoint is unavailable. Each counts towards an outage."""
        self.has_succeeded = False
        """Whether any request has succeeded since the detector was created."""
        self._was_last_success_retry = False
        self._at_fault_until_s = -math.inf

    def record_success(self, *, is_retry: bool) -> None:
        """End the streak."""
        self._streak_began_s = math.inf
        self._failed_first_attempts = 0
        self._failed_message_ids.clear()
        self._unavailable_count = 0
        self.has_succeeded = True
        self._was_last_success_retry = is_retry

    def record_failure(
        self, result: Result, message_id: int, now_s: float, *, outage_s: float, is_retry: bool
    ) -> Event:
        """Record a failure, and return the circuit breaker's event. `outage_s` is the duration of its outage so far."""
        if result.kind is Kind.BLOCKED:
            return Event.ENDPOINT_DOWN
        self._extend_streak(now_s, pause_s=0.0, is_retry=is_retry)
        # A proxy also responds with 502 when a single message crashes the application behind it.
        if result.kind is not Kind.FAILED and result.status != 502:
            self._unavailable_count += 1
        elif len(self._failed_message_ids) < SHORT_STREAK:
            self._failed_message_ids.add(message_id)

        if self._unavailable_count + len(self._failed_message_ids) < SHORT_STREAK:
            return Event.FAILURE
        if result.kind is Kind.UNREACHABLE or outage_s > STREAK_S_MAX:
            return Event.ENDPOINT_DOWN
        if self._is_endpoint_at_fault(now_s) and not is_retry:
            return Event.ENDPOINT_DOWN
        return Event.FAILURE_STREAK

    def record_retry_after(self, pause_s: float, now_s: float, *, is_retry: bool) -> bool:
        """Record a refusal with a Retry-After. Return whether the pause applies to all messages of the target."""
        self._extend_streak(now_s, pause_s=pause_s, is_retry=is_retry)
        if self._is_endpoint_at_fault(now_s):
            return True
        # A small backlog never makes a long streak. Pause it too if a whole Retry-After has passed without a success,
        # unless the streak may consist of a few bad messages and their retries.
        has_waited = now_s - self._streak_began_s >= pause_s
        has_good_messages = self._failed_first_attempts >= SHORT_STREAK or self._was_last_success_retry
        return has_waited and has_good_messages

    def _extend_streak(self, now_s: float, *, pause_s: float, is_retry: bool) -> None:
        self._streak_began_s = min(self._streak_began_s, now_s)
        if not is_retry:
            self._failed_first_attempts += 1
        is_old = now_s - self._streak_began_s > STREAK_S_MAX
        if self._failed_first_attempts >= (SHORT_STREAK if is_old else LONG_STREAK):
            self._at_fault_until_s = now_s + pause_s + FAULT_MEMORY_S

    def _is_endpoint_at_fault(self, now_s: float) -> bool:
        return not self.has_succeeded or now_s < self._at_fault_until_s
