"""Tracks the messages of one queue whose requests failed during an outage of the endpoint.

During an outage, most failures do not count as an attempt of the message. The message's backoff depends on its number
of attempts, so the backoff does not grow. The same few messages at the head of the queue would be retried again and
again. To prevent this, a failed message is *deferred*: a message that has been failing for five minutes, for example,
is delayed for another five minutes.

To notice that the endpoint has recovered, the pusher *brings forward* one deferred message at a time, which means that
the pusher ends the message's delay early. The new request may succeed, or may run much longer than the message's failed
request did. Either result suggests that the endpoint caused the failures and has recovered. The pusher then brings
forward all deferred messages. Each message still waits for the end of its ordinary backoff.

The list of deferred messages is kept only in memory. After a restart or a change of leader, each message therefore
waits for its full delay.
"""

import msgspec

from trimaran.storage.limits import RETRY_AFTER_MS_MAX
from trimaran.storage.settings import MINUTE_MS

SETTLED_S = 0.5
"""The time within which the cluster normally applies a nack.

The nack begins the delay of a failed message, so the pusher waits this long before it tries to end that delay early.
"""
FORWARD_MAX = 1000
"""The maximum number of messages whose delays are ended early in one step.

The task that ends the delays also extends the leases of the requests in flight, so each step must be short.
"""
OVERDUE_S = 60.0
"""How long the pusher remembers a deferred message after the message's delay has ended.

If the pusher has not received the message again by then, another consumer may have taken the message.
"""


class _Entry(msgspec.Struct):
    failing_since_s: float
    failed_after_s: float
    backoff_end_s: float
    due_s: float
    is_cleared: bool = False
    """Whether the endpoint seems to have recovered since this message failed, which allows an early retry."""


class DeferredMessages:
    """The messages that are delayed because their requests failed during an outage of the endpoint.

    The messages are ordered by the time of their latest failure. All times are in monotonic seconds.
    """

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, message_id: int) -> bool:
        return message_id in self._entries

    def add(self, message_id: int, started_s: float, now_s: float, backoff_ms: int, *, has_group: bool) -> int:
        """Record that a message's request has failed, and return the message's delay in milliseconds.

        The maximum delay is shorter for a message with a group, because the message may block the rest of its group.
        """
        known = self._entries.pop(message_id, None)
        since_s = started_s if known is None else known.failing_since_s
        failing_ms = round(1000 * (now_s - since_s))
        deferral_ms_max = MINUTE_MS if has_group else RETRY_AFTER_MS_MAX
        delay_ms = max(backoff_ms, min(failing_ms, deferral_ms_max))
        backoff_end_s = now_s + max(backoff_ms / 1000, SETTLED_S)
        self._entries[message_id] = _Entry(since_s, now_s - started_s, backoff_end_s, now_s + delay_ms / 1000)
        return delay_ms

    def remove(self, message_id: int, *, has_succeeded: bool) -> None:
        """Stop tracking a message.

        If the message was deferred and has now been delivered, the endpoint has recovered. All other deferred messages
        may then be retried early.
        """
        if self._entries.pop(message_id, None) is not None and has_succeeded:
            self.allow_early_retries()

    def note_running(self, message_id: int, running_s: float) -> None:
        """Record that the retry of a deferred message has been running for `running_s`.

        If the retry has run much longer than the message's failed request did, the endpoint is probably working again.
        The retry is then treated as a success.
        """
        if running_s > 2 * self._entries[message_id].failed_after_s + 1:
            self.remove(message_id, has_succeeded=True)

    def allow_early_retries(self) -> None:
        """Allow the delays of all deferred messages to be ended early, because the endpoint seems to have recovered."""
        if self._entries and not next(reversed(self._entries.values())).is_cleared:
            for entry in self._entries.values():
                entry.is_cleared = True

    def to_bring_forward(self, now_s: float, *, may_try: bool) -> list[int]:
        """Return the ids of the messages whose delays should be ended early now.

        After the endpoint has recovered, the result has up to `FORWARD_MAX` messages. Before that, the result has one
        message to test the endpoint with if `may_try` is true, and is empty if `may_try` is false.
        """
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
        """Forget the messages whose delays ended more than `OVERDUE_S` ago.

        If more than `count_max` messages remain, keep only the `count_max` messages that failed most recently.
        """
        kept = [each for each in self._entries.items() if now_s < each[1].due_s + OVERDUE_S]
        self._entries = dict(kept[-count_max:])
