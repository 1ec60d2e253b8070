"""The messages of one queue that an endpoint has failed during an outage.

A failure in an outage rarely uses an attempt, so the message's backoff does not grow. The same messages would be
retried again and again at the head of the queue. Each one is therefore *deferred*: it is delayed for as long as it has
already been failing.

To notice a recovery, the pusher *brings forward* one deferred message at a time, which means that it ends the delay
early. If that request succeeds, or runs much longer than the failed one did, the endpoint was at fault. All deferred
messages are then brought forward, but none before its own backoff has ended.

The list is only in memory. After a restart or a change of leader, the messages wait until their delays end.
"""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import PUSH_PAUSE_MS_MAX
from trimaran.storage.settings import MINUTE_MS

SETTLED_S = 0.5
"""The time within which a nack has normally been applied. A message cannot be brought forward before that."""
FORWARD_MAX = 1000
"""The most messages that are brought forward at once. No lease is extended meanwhile, so the step must be short."""
OVERDUE_S = 60.0
"""A message that has not returned this long after its delay is forgotten. Another consumer may have taken it."""


class _Entry(msgspec.Struct):
    failing_since_s: float
    failed_after_s: float
    backoff_end_s: float
    due_s: float
    is_cleared: bool = False
    """Whether there is evidence that the endpoint has caused the message's failure."""


class DeferredMessages:
    """The deferred messages by id, in the order of their latest failures. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, message_id: int) -> bool:
        return message_id in self._entries

    def add(self, message_id: int, started_s: float, now_s: float, backoff_ms: int, *, has_group: bool) -> int:
        """Record a failure, and return the message's delay. A message that may block its group waits less."""
        known = self._entries.pop(message_id, None)
        since_s = started_s if known is None else known.failing_since_s
        failing_ms = round(1000 * (now_s - since_s))
        deferral_ms_max = MINUTE_MS if has_group else PUSH_PAUSE_MS_MAX
        delay_ms = max(backoff_ms, min(failing_ms, deferral_ms_max))
        backoff_end_s = now_s + max(backoff_ms / 1000, SETTLED_S)
        self._entries[message_id] = _Entry(since_s, now_s - started_s, backoff_end_s, now_s + delay_ms / 1000)
        return delay_ms

    def remove(self, message_id: int, *, has_succeeded: bool) -> None:
        """Forget a message whose request has ended outside an outage."""
        if self._entries.pop(message_id, None) is not None and has_succeeded:
            self.allow_early_retries()

    def note_running(self, message_id: int, running_s: float) -> None:
        """Record that a deferred message is in flight. Running much longer than its failure counts as a success."""
        if running_s > 2 * self._entries[message_id].failed_after_s + 1:
            self.remove(message_id, has_succeeded=True)

    def allow_early_retries(self) -> None:
        """Let all messages be brought forward."""
        if self._entries and not next(reversed(self._entries.values())).is_cleared:
            for entry in self._entries.values():
                entry.is_cleared = True

    def to_bring_forward(self, now_s: float, *, may_try: bool) -> list[int]:
        """Return the messages whose delays should end now: all after a recovery, and otherwise one if `may_try`."""
        waiting = [each for each, entry in self._entries.items() if entry.backoff_end_s <= now_s < entry.due_s]
        cleared = [each for each in waiting if self._entries[each].is_cleared]
        if cleared:
            return cleared[:FORWARD_MAX]
        return waiting[:1] if may_try else []

    def brought_forward(self, message_ids: list[int], now_s: float) -> None:
        """Record that the delays of these messages have ended. Skip a message that has failed again meanwhile."""
        for entry in filter(None, map(self._entries.get, message_ids)):
            if entry.backoff_end_s <= now_s:
                entry.due_s = now_s

    def prune(self, now_s: float, count_max: int) -> None:
        """Forget the overdue messages, and the oldest beyond `count_max`."""
        kept = [each for each in self._entries.items() if now_s < each[1].due_s + OVERDUE_S]
        self._entries = dict(kept[-count_max:])
