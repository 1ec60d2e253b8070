"""The messages of one queue that an endpoint has failed during an outage.

They mostly keep their attempts, so their backoff does not grow, and they would be tried again and again at the head of
the queue. Each is therefore *set aside* for as long as it has been failing. One of them at a time is brought
forward. If it succeeds, or runs much longer than it took to fail, the endpoint was at fault, and all are. That never
shortens a message's own backoff.

The list is only in memory. Without it, the messages wait until their delays end.
"""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import PUSH_PAUSE_MS_MAX
from trimaran.storage.settings import MINUTE_MS

SETTLED_S = 0.5
"""The time within which a nack has normally been applied. Only then can its delay be ended."""
FORWARD_MAX = 1000
"""The number of messages that are brought forward at once. Leases are not extended meanwhile."""
OVERDUE_S = 60.0
"""A message that has not returned this long after its delay is forgotten. Another consumer may have taken it."""


class _Entry(msgspec.Struct):
    failing_since_s: float
    failed_after_s: float
    backoff_end_s: float
    due_s: float
    is_cleared: bool = False
    """Whether there is evidence that the endpoint has caused its failure."""


class SetAside:
    """By message id, in the order of their latest failures. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, message_id: int) -> bool:
        return message_id in self._entries

    def add(self, message_id: int, started_s: float, now_s: float, backoff_ms: int, *, has_group: bool) -> int:
        """Record a failure, and return the message's delay. One with a group may block it, and waits less."""
        known = self._entries.pop(message_id, None)
        since_s = started_s if known is None else known.failing_since_s
        delay_ms = max(backoff_ms, min(round(1000 * (now_s - since_s)), MINUTE_MS if has_group else PUSH_PAUSE_MS_MAX))
        backoff_end_s = now_s + max(backoff_ms / 1000, SETTLED_S)
        self._entries[message_id] = _Entry(since_s, now_s - started_s, backoff_end_s, now_s + delay_ms / 1000)
        return delay_ms

    def remove(self, message_id: int, *, has_succeeded: bool) -> None:
        """Forget a message whose request has ended outside an outage."""
        if self._entries.pop(message_id, None) is not None and has_succeeded:
            self.allow_early_retries()

    def note_running(self, message_id: int, running_s: float) -> None:
        """Record that a request for a message of the list is still in flight."""
        if running_s > 2 * self._entries[message_id].failed_after_s + 1:
            self.remove(message_id, has_succeeded=True)

    def allow_early_retries(self) -> None:
        """Let all messages be brought forward."""
        if self._entries and not next(reversed(self._entries.values())).is_cleared:
            for entry in self._entries.values():
                entry.is_cleared = True

    def to_bring_forward(self, now_s: float, *, may_try: bool) -> list[int]:
        """Return the messages whose delays should end now: those that are cleared, or else one if `may_try`."""
        waiting = [each for each, entry in self._entries.items() if entry.backoff_end_s <= now_s < entry.due_s]
        return [each for each in waiting if self._entries[each].is_cleared][:FORWARD_MAX] or waiting[:may_try]

    def brought_forward(self, message_ids: list[int], now_s: float) -> None:
        """Record that these delays have ended, unless the messages have failed again meanwhile."""
        for entry in filter(None, map(self._entries.get, message_ids)):
            if entry.backoff_end_s <= now_s:
                entry.due_s = now_s

    def prune(self, now_s: float, count_max: int) -> None:
        """Forget the overdue messages, and the oldest beyond `count_max`."""
        kept = [each for each in self._entries.items() if now_s < each[1].due_s + OVERDUE_S]
        self._entries = dict(kept[-count_max:])
