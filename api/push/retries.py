"""Keeps failing retries from taking the slots and the rate that new messages need.

A queue delivers its older messages first, and those are the retries. So the pusher gives retries a budget, and
*postpones* the ones beyond it: it returns them to the queue with a delay, without using an attempt.
"""

from __future__ import annotations

import time

from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.target import Target

SLOT_SHARE = 0.5
"""The fraction of a target's slots that failing retries may take while new messages succeed."""
NEW_MESSAGES_S = 60.0
"""How long after a successful first attempt `SLOT_SHARE` applies. Without new messages, retries may take all slots."""
RATE_SHARE_MIN = 0.2
"""The fraction of a limited rate that retries may take if all of them fail."""
RATE_SHARE_MAX = 0.9
"""The fraction of a limited rate that retries may take if many succeed. The rest is left for new messages."""
BURST_S = 0.1
"""A retry may start this long before its turn, so that a short wait does not cost a nack and another receive."""
DELAY_S_MAX = 30.0
"""The longest time for which a retry is postponed at once. The budget may have grown by then."""
SUCCESS_WEIGHT = 1 / 8
"""The weight of the latest retry in the moving average of the retries' success."""
THROTTLED_MAX = 20_000
"""The number of messages for which a Retry-After is remembered. It bounds the memory."""


class RetryBudget:
    """Decides when the retries of one queue may start."""

    def __init__(self) -> None:
        self._throttled_ids: set[int] = set()
        self.success_share = 0.5
        """The moving average of the share of retries that succeed."""
        self._failure_duration_s = 0.0
        """How long the latest failed request took; 0 after a successful retry."""
        self._next_start_s = 0.0
        self._last_turn_s = 0.0
        """When the most recently postponed retry will return."""

    def was_throttled(self, message_id: int) -> bool:
        """Whether the message's last request got a Retry-After. That uses no attempt, so the queue does not show it."""
        return message_id in self._throttled_ids

    def record(self, message_id: int, result: Result, duration_s: float, *, is_retry: bool) -> None:
        """Record the result of a request, whether it was a retry or a first attempt."""
        if len(self._throttled_ids) >= THROTTLED_MAX:
            self._throttled_ids.pop()
        if result.pause_ms:
            self._throttled_ids.add(message_id)
        else:
            self._throttled_ids.discard(message_id)

        has_succeeded = result.kind is Kind.DELIVERED
        if is_retry:
            success = 1.0 if has_succeeded else 0.0
            self.success_share += SUCCESS_WEIGHT * (success - self.success_share)
        if not has_succeeded:
            self._failure_duration_s = duration_s
        elif is_retry:
            self._failure_duration_s = 0.0

    def take_turn(self, target: Target, slots_used: int) -> int:
        """Give a retry the next free turn. Return the milliseconds until that turn; 0 if the retry may start now."""
        now_s = time.monotonic()
        interval_s = self._interval_s(target, slots_used, now_s)
        if not interval_s or self._next_start_s <= now_s + BURST_S:
            self._next_start_s = max(self._next_start_s, now_s) + min(interval_s, DELAY_S_MAX)
            return 0
        turn_s = max(self._last_turn_s + interval_s, self._next_start_s)
        self._last_turn_s = min(turn_s, now_s + DELAY_S_MAX)
        return round(1000 * (self._last_turn_s - now_s))

    def _interval_s(self, target: Target, slots_used: int, now_s: float) -> float:
        """Return the time between two retries that keeps them within their shares of the rate and of the slots."""
        rate_share = min(RATE_SHARE_MIN + 2 * self.success_share, RATE_SHARE_MAX)
        interval_s = 1 / (rate_share * target.flow.limiter.rate_per_s)
        retry_slots = SLOT_SHARE * target.record.settings.concurrency
        has_new_messages = now_s < target.flow.first_attempt_succeeded_s + NEW_MESSAGES_S
        if has_new_messages and slots_used >= int(retry_slots):
            return max(interval_s, self._failure_duration_s / retry_slots)
        return interval_s
