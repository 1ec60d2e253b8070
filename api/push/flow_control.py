"""Decides when a target's next request may start, and whether a failure uses an attempt of its message.

A request starts only when all three of these allow it:

- The circuit breaker (`circuit_breaker.py`), which handles an endpoint that is down.
- The rate limiter (`rate_limiter.py`), which handles an endpoint that is overloaded.
- The pause that the endpoint has asked for with a Retry-After.

None of them counts the requests in flight, so a long request delays no other. `jobs.py` enforces the target's fixed
`concurrency`. Nothing here reads a clock: callers pass the time, in monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import MutableSet

from trimaran.api.push.circuit_breaker import CircuitBreaker, Event, State
from trimaran.api.push.outage_detector import SHORT_STREAK, OutageDetector
from trimaran.api.push.rate_limiter import RateLimiter
from trimaran.api.push.rate_samples import Request
from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.stored_targets import SLOWED
from trimaran.storage.limits import PUSH_PAUSE_MS_MAX
from trimaran.storage.records.push import Health, TargetState

ATTEMPT_INTERVAL_S_MIN = 0.5
"""The shortest time between two failures that use an attempt in an outage. It protects the backlog's attempts."""
ATTEMPT_INTERVAL_S_MAX = 60.0
"""The longest time between two failures that use an attempt in an outage.

It ensures that bad messages become dead letters even if the queue has no good ones.
"""
IGNORE_RETRIES_S = 3.0
"""How long after a successful first attempt the rate limiter ignores retries, if most retries fail.

The retries of bad messages come in waves, which would look like overload.
"""
SLOWED_IDLE_S = 60.0
"""How long a target with a limited rate is still reported as slowed after its last request."""

_INITIAL_STATES: dict[TargetState, State] = {"probing": State.HALF_OPEN, "disabled": State.DISABLED}
"""The state in which a breaker starts, by the target's stored state. Any other target starts closed."""


class FlowControl:
    """Passes the results of one target's requests to its breaker and its limiter, and combines their decisions."""

    def __init__(self, health: Health, now_s: float, now_ms: int, outages: MutableSet[CircuitBreaker]) -> None:
        """Continue from the stored health. `now_ms` is the Unix time at `now_s`. A node has one set of `outages`."""
        self.breaker = CircuitBreaker(_INITIAL_STATES.get(health.state, State.CLOSED), now_s, outages)
        self.limiter = RateLimiter()
        self._detector = OutageDetector()
        self.reason = "" if health.reason == SLOWED else health.reason
        """The cause of the last failure; empty after a success."""
        pause_ms = min(max(0, health.resume_ms - now_ms), PUSH_PAUSE_MS_MAX)
        self.paused_until_s = now_s + pause_ms / 1000
        self.first_attempt_succeeded_s = -math.inf
        """When a first attempt last succeeded."""
        self._consecutive_failures = SHORT_STREAK if health.state in ("failing", "probing") else 0
        """Used only to report the state `failing`. Unlike the detector's counts, it includes rejected messages."""
        self._next_attempt_s = now_s + ATTEMPT_INTERVAL_S_MIN
        """In an outage, the earliest time at which a failure uses an attempt."""

    # --- admission ----------------------------------------------------------------------------------------------------

    @property
    def interval_s(self) -> float:
        """The time between the starts of two requests; 0 if only the target's concurrency limits them."""
        return max(self.breaker.interval_s, self.limiter.interval_s)

    @property
    def next_start_s(self) -> float:
        """The earliest time at which a request may start; inf if the target is disabled."""
        return max(self.breaker.next_start_s, self.limiter.next_start_s, self.paused_until_s)

    def allowed(self, now_s: float) -> int:
        """Return the number of requests that may start now."""
        if now_s < self.next_start_s:
            return 0
        return 1 if self.breaker.is_tripped else self.limiter.allowed(now_s)

    def is_suspended(self, now_s: float) -> bool:
        """Whether the endpoint has asked for no requests, with a Retry-After or with 410."""
        return self.breaker.state is State.DISABLED or now_s < self.paused_until_s

    # --- health -------------------------------------------------------------------------------------------------------

    def state(self, now_s: float) -> TargetState:
        """Return the state that the API shows."""
        if self.breaker.state is State.DISABLED:
            return "disabled"
        if self.breaker.is_in_outage:
            return "probing"
        if self._consecutive_failures >= SHORT_STREAK:
            return "failing"
        return "throttled" if now_s < self.paused_until_s else "active"

    def is_slowed(self, now_s: float) -> bool:
        """Whether the rate limiter has found overload, and has limited a recent request."""
        return self.limiter.has_found_overload and now_s < self.limiter.next_start_s + SLOWED_IDLE_S

    # --- requests -----------------------------------------------------------------------------------------------------

    def record_start(self, now_s: float, *, is_likely_to_fail: bool = False) -> Request:
        """Record the start of a request. Pass the returned object to `limiter.record_end`.

        `is_likely_to_fail` means that the request is a retry, and that most recent retries have failed.
        """
        self.breaker.record_start(now_s)
        if self.breaker.is_tripped:  # the rate of the breaker's probes says nothing about the endpoint's limit
            self.limiter.discard_sample()
        has_first_attempts = now_s <= self.first_attempt_succeeded_s + IGNORE_RETRIES_S
        return self.limiter.record_start(now_s, is_sampled=not (is_likely_to_fail and has_first_attempts))

    def record_result(self, result: Result, message_id: int, now_s: float, *, is_retry: bool) -> bool:
        """Record the result of a request, and return whether it uses an attempt of its message."""
        if self.breaker.state is State.DISABLED:
            return result.kind is Kind.DELIVERED
        if result.kind is Kind.DELIVERED:
            self._record_success(now_s, is_retry=is_retry)
            return True
        self.reason = result.reason
        if result.kind is Kind.GONE:
            self.breaker.record_result(Event.GONE, now_s)
            return False
        if result.pause_ms:
            self._record_retry_after(result.pause_ms / 1000, now_s, is_retry=is_retry)
            return False
        self._consecutive_failures += 1
        if result.kind is Kind.REJECTED:
            # The breaker ignores a rejection, because an endpoint can still validate messages while it is down.
            return True
        return self._record_failure(result, message_id, now_s, is_retry=is_retry)

    def _record_success(self, now_s: float, *, is_retry: bool) -> None:
        self.reason = ""
        self._consecutive_failures = 0
        if not is_retry:
            self.first_attempt_succeeded_s = now_s
        if not self._detector.has_succeeded:
            # Before the first success, any Retry-After pauses the target, even if it was meant for a single message.
            self.paused_until_s = min(self.paused_until_s, now_s)
        self._detector.record_success(is_retry=is_retry)
        self.breaker.record_result(Event.SUCCESS, now_s)

    def _record_retry_after(self, pause_s: float, now_s: float, *, is_retry: bool) -> None:
        if not self._detector.record_retry_after(pause_s, now_s, is_retry=is_retry):
            return
        if now_s >= self.paused_until_s:  # requests that were in flight together count as one failure
            self._consecutive_failures += 1
        self.paused_until_s = max(self.paused_until_s, now_s + pause_s)
        self.limiter.discard_sample()

    def _record_failure(self, result: Result, message_id: int, now_s: float, *, is_retry: bool) -> bool:
        is_reachable = result.kind.has_reached_endpoint
        # A request that did not reach the endpoint says as much about the endpoint as a first attempt does.
        is_retry = is_retry and is_reachable
        was_in_outage = self.breaker.is_in_outage
        outage_s = self.breaker.outage_s(now_s)
        event = self._detector.record_failure(result, message_id, now_s, outage_s=outage_s, is_retry=is_retry)
        self.breaker.record_result(event, now_s, is_retry=is_retry, is_reachable=is_reachable)

        if not was_in_outage:
            self._next_attempt_s = now_s + ATTEMPT_INTERVAL_S_MIN
            return result.kind is not Kind.BLOCKED
        # In an outage, only a failure that the message may have caused uses an attempt, at doubling intervals.
        if result.kind is not Kind.FAILED or now_s < self._next_attempt_s:
            return False
        self._next_attempt_s = now_s + min(max(outage_s, ATTEMPT_INTERVAL_S_MIN), ATTEMPT_INTERVAL_S_MAX)
        return True
