"""Decides when a push target's next request may start, and whether a failure counts as an attempt of the message.

A request starts only when all three of these mechanisms allow it:

- The circuit breaker (`circuit_breaker.py`), which handles an endpoint that is down.
- The rate limiter (`rate_limiter.py`), which handles an endpoint that is overloaded.
- The pause that the endpoint has asked for with a Retry-After header.

These mechanisms do not count the requests in flight, so a long request does not delay other requests. The number of
requests in flight is limited by the target's `concurrency` setting, which `jobs.py` enforces.

This module reads no clock. Its callers pass the time, in monotonic seconds.
"""

import math
from collections.abc import MutableSet

from trimaran.api.push.circuit_breaker import CircuitBreaker, Event, State
from trimaran.api.push.outage_detector import SHORT_STREAK, OutageDetector
from trimaran.api.push.rate_limiter import RateLimiter
from trimaran.api.push.rate_samples import Request
from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.stored_targets import SLOWED
from trimaran.storage.limits import RETRY_AFTER_MS_MAX
from trimaran.storage.records.push import Health, TargetState

ATTEMPT_INTERVAL_S_MIN = 0.5
"""During an outage of the endpoint, at most one failure in this time counts as an attempt of its message.

Without this limit, an outage would quickly use up the attempts of all messages in the queue.
"""
ATTEMPT_INTERVAL_S_MAX = 60.0
"""During an outage, the interval between the failures that count as an attempt grows up to this maximum.

A queue that has only bad messages looks like an endless outage. Because some failures keep counting, those messages
eventually run out of attempts and become dead letters.
"""
IGNORE_RETRIES_S = 3.0
"""How long the rate limiter ignores the results of retries, after any message was delivered at its first attempt.

Retries are ignored only while most of them fail. Messages that always fail are retried in waves, and the rate limiter
would mistake such a wave of failures for overload.
"""
SLOWED_IDLE_S = 60.0
"""A rate-limited target is reported as slowed down until it has sent no request for this long."""

_INITIAL_STATES: dict[TargetState, State] = {"probing": State.HALF_OPEN, "disabled": State.DISABLED}
"""Maps a target's stored state to the initial state of its circuit breaker. In other cases, a breaker starts closed."""


class FlowControl:
    """Decides when one target's requests may start, by combining a circuit breaker and a rate limiter."""

    def __init__(self, health: Health, now_s: float, now_ms: int, outages: MutableSet[CircuitBreaker]) -> None:
        """Initialize the state from `health`, which is the target's health as the cluster has stored it.

        `now_s` is the current monotonic time, and `now_ms` is the current Unix time. `outages` is the node's shared set
        of the circuit breakers that are in an outage.
        """
        self.breaker = CircuitBreaker(_INITIAL_STATES.get(health.state, State.CLOSED), now_s, outages)
        self.limiter = RateLimiter()
        self._detector = OutageDetector()
        self.reason = "" if health.reason == SLOWED else health.reason
        """The cause of the last failure; empty after a success."""
        pause_ms = min(max(0, health.resume_ms - now_ms), RETRY_AFTER_MS_MAX)
        self.paused_until_s = now_s + pause_ms / 1000
        self.first_attempt_succeeded_s = -math.inf
        """The most recent time at which a message was delivered at its first attempt."""
        self._consecutive_failures = SHORT_STREAK if health.state in ("failing", "probing") else 0
        """The number of failures since the last success. It only decides whether the reported state is `failing`.

        Unlike the counts in `OutageDetector`, this count includes messages that the endpoint rejected, as with a 400.
        """
        self._next_attempt_s = now_s + ATTEMPT_INTERVAL_S_MIN
        """During an outage, the earliest time at which another failure counts as an attempt of its message."""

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
        """Whether the endpoint has asked the pusher to stop sending, with a Retry-After header or the status 410."""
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
        """Whether the rate is limited because of overload, and the target has recently sent a request."""
        return self.limiter.has_found_overload and now_s < self.limiter.next_start_s + SLOWED_IDLE_S

    # --- requests -----------------------------------------------------------------------------------------------------

    def record_start(self, now_s: float, *, is_likely_to_fail: bool = False) -> Request:
        """Record the start of a request. Pass the returned object to `limiter.record_end`.

        `is_likely_to_fail` means that the request is a retry, and that at least half of the recent retries failed.
        """
        self.breaker.record_start(now_s)
        # A tripped breaker lets only a few requests through, so they do not show what rate the endpoint can accept.
        if self.breaker.is_tripped:
            self.limiter.discard_sample()
        has_first_attempts = now_s <= self.first_attempt_succeeded_s + IGNORE_RETRIES_S
        return self.limiter.record_start(now_s, is_sampled=not (is_likely_to_fail and has_first_attempts))

    def record_result(self, result: Result, message_id: int, now_s: float, *, is_retry: bool) -> bool:
        """Record the result of a request, and return whether the request counts as one of the message's attempts."""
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
            # A rejection, such as a 400, is neither a failure nor a success for the breaker. An endpoint may reject
            # invalid messages correctly even while it cannot process valid messages.
            return True
        return self._record_failure(result, message_id, now_s, is_retry=is_retry)

    def _record_success(self, now_s: float, *, is_retry: bool) -> None:
        self.reason = ""
        self._consecutive_failures = 0
        if not is_retry:
            self.first_attempt_succeeded_s = now_s
        if not self._detector.has_succeeded:
            # This is the first success. Until now, every Retry-After paused the whole target, although the endpoint may
            # have meant to delay only one message. The success shows that the endpoint works, so end the pause.
            self.paused_until_s = min(self.paused_until_s, now_s)
        self._detector.record_success(is_retry=is_retry)
        self.breaker.record_result(Event.SUCCESS, now_s)

    def _record_retry_after(self, pause_s: float, now_s: float, *, is_retry: bool) -> None:
        if not self._detector.record_retry_after(pause_s, now_s, is_retry=is_retry):
            return
        # If the target is already paused, this request was in flight when the pause began. Do not count it as a further
        # failure.
        if now_s >= self.paused_until_s:
            self._consecutive_failures += 1
        self.paused_until_s = max(self.paused_until_s, now_s + pause_s)
        self.limiter.discard_sample()

    def _record_failure(self, result: Result, message_id: int, now_s: float, *, is_retry: bool) -> bool:
        is_reachable = result.kind.has_reached_endpoint
        # The message cannot have caused the failure if the request never reached the endpoint. So treat such a request
        # as a first attempt, whose failure counts against the endpoint.
        is_retry = is_retry and is_reachable
        was_in_outage = self.breaker.is_in_outage
        outage_s = self.breaker.outage_s(now_s)
        event = self._detector.record_failure(result, message_id, now_s, outage_s=outage_s, is_retry=is_retry)
        self.breaker.record_result(event, now_s, is_retry=is_retry, is_reachable=is_reachable)

        if not was_in_outage:
            self._next_attempt_s = now_s + ATTEMPT_INTERVAL_S_MIN
            return result.kind is not Kind.BLOCKED
        # During an outage, a failure counts as an attempt only if the message may have caused it (`Kind.FAILED`). Even
        # these failures count only occasionally: the interval between two counted failures doubles each time.
        if result.kind is not Kind.FAILED or now_s < self._next_attempt_s:
            return False
        self._next_attempt_s = now_s + min(max(outage_s, ATTEMPT_INTERVAL_S_MIN), ATTEMPT_INTERVAL_S_MAX)
        return True
