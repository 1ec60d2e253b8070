"""Lets new messages pass retries. A queue delivers the older retries first, so the pusher postpones some of them."""

from __future__ import annotations

import time

from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.target import Target
from trimaran.api.push.window import MEMORY_S

SLOT_SHARE = 0.5
"""The part of a target's slots that failing retries may take."""
RATE_SHARE = (0.2, 0.9)
"""The part of a lowered rate that retries may take if they all fail, and if most succeed."""
AHEAD_S = 0.1
"""Retries may be this far ahead of those shares."""
WAIT_S_MAX = 30.0
THROTTLED_MAX = 20_000


class Retries:
    """Contains the ids of the messages that have got a Retry-After, because their attempts do not show that."""

    def __init__(self) -> None:
        self._throttled: set[int] = set()
        self.success_share = 0.5
        self._failure_s = self._next_start_s = self._last_turn_s = 0.0

    def __contains__(self, message_id: int) -> bool:
        return message_id in self._throttled

    def record(self, message_id: int, result: Result, duration_s: float, *, is_repeat: bool) -> None:
        """Record the result of any request."""
        if len(self._throttled) >= THROTTLED_MAX:
            self._throttled.pop()
        (self._throttled.add if result.pause_ms else self._throttled.discard)(message_id)
        if is_repeat:
            self.success_share += ((result.kind is Kind.DELIVERED) - self.success_share) / 8
        if result.kind is not Kind.DELIVERED:
            self._failure_s = duration_s
        elif is_repeat:
            self._failure_s = 0.0

    def wait_ms(self, target: Target, slots_used: int) -> int:
        """Return the time until a retry's turn; 0 if it may start."""
        now_s = time.monotonic()
        slots = SLOT_SHARE * target.record.settings.concurrency
        competes = slots_used >= int(slots) and now_s < target.window.first_success_s + MEMORY_S
        rate_share = min(RATE_SHARE[0] + 2 * self.success_share, RATE_SHARE[1])
        gap_s = max(target.window.pace.gap_s / rate_share, competes * self._failure_s / slots)
        if not gap_s or self._next_start_s <= now_s + AHEAD_S:
            self._next_start_s = max(self._next_start_s, now_s) + min(gap_s, WAIT_S_MAX)
            return 0
        self._last_turn_s = min(max(self._last_turn_s + gap_s, self._next_start_s), now_s + WAIT_S_MAX)
        return round(1000 * (self._last_turn_s - now_s))
