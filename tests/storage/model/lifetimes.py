"""Message expiry in the naive model, following the table in docs/use/message-lifetime.md."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.storage.model.naive import Naive
    from tests.storage.model.state import Message, Queue

RETENTION_MS_MIN = 60_000


@dataclass
class Lifetimes:
    """Each method is an event in a message's life. A nack, an extension and the end of a lease change nothing here."""

    model: Naive
    first_dues_ms: set[int] = field(default_factory=set)
    """Every time from which the age of a message may count. Below level 12, that includes retries."""

    def is_over(self, queue: Queue, message: Message) -> bool:
        """Whether a ready or dead message has expired."""
        return self.end_ms(queue, message) <= self.model.now_ms

    def end_ms(self, queue: Queue, message: Message) -> float:
        retention_ms = queue.settings.retention_ms or math.inf
        if self.model.level < 8:
            return message.expires_ms or message.sent_ms + retention_ms
        start_ms = max(message.sent_ms, message.start_ms)
        if message.state == "dead":
            start_ms = max(start_ms, message.dead.at_ms if message.dead else 0)
        elif message.expires_ms and self.own_ttl_ms(queue, message):
            return message.expires_ms
        return max(message.expires_ms, start_ms + retention_ms)

    def own_ttl_ms(self, queue: Queue, message: Message) -> int:
        """An expiry that was set at level 7 counts as a time to live only if it cannot have been a retention."""
        if message.ttl_ms or not message.expires_ms:
            return message.ttl_ms
        length_ms = message.expires_ms - message.sent_ms
        if not message.attempts and message.state == "ready" and not message.ready_ms:
            return length_ms
        if not message.attempts and message.state == "delayed" and message.due_ms < message.expires_ms:
            length_ms = message.expires_ms - message.due_ms
        has_same_settings = queue.changed_ms < message.sent_ms
        return length_ms if length_ms < (queue.settings.retention_ms if has_same_settings else RETENTION_MS_MIN) else 0

    def sent(self, queue: Queue, message: Message) -> None:
        ttl_ms, start_ms = message.options.ttl_ms, message.due_ms or self.model.now_ms
        if self.model.level >= 8:
            message.ttl_ms = ttl_ms
        if ttl_ms:
            message.expires_ms = start_ms + ttl_ms
        elif message.due_ms and self.model.level < 8:
            message.expires_ms = start_ms + queue.settings.retention_ms

    def restart(self, message: Message, at_ms: int) -> None:
        """A delay has ended, or a redrive was undone: the retention counts from here."""
        if self.model.level >= 8:
            message.start_ms = at_ms
        if self.model.level < 12:
            self.first_dues_ms.add(at_ms)
        is_rescheduled = not message.receipt and message.due_ms - message.ready_ms > 60_000
        if message.state != "delayed" or not message.ready_ms or is_rescheduled:
            self.restart_age(message, at_ms)

    def restart_age(self, message: Message, at_ms: int) -> None:
        if self.model.level >= 12:
            message.first_due_ms = at_ms
        self.first_dues_ms.add(at_ms)

    def changed(self, queue: Queue, message: Message, old_ttl_ms: int, new_ttl_ms: int) -> None:
        """A PATCH has set the due time, or the time to live (else `new_ttl_ms` is -1)."""
        start_ms = max(message.due_ms, self.model.now_ms)
        if self.model.level < 8:
            if new_ttl_ms >= 0 or message.due_ms:
                message.expires_ms = start_ms + (new_ttl_ms if new_ttl_ms > 0 else queue.settings.retention_ms)
            return
        message.start_ms = self.model.now_ms
        if self.model.level < 12:
            self.first_dues_ms.add(self.model.now_ms)
        message.ttl_ms = old_ttl_ms if new_ttl_ms < 0 else new_ttl_ms
        if new_ttl_ms == 0:
            message.expires_ms = 0
        elif new_ttl_ms > 0 or (message.expires_ms and message.ttl_ms):
            message.expires_ms = start_ms + message.ttl_ms

    def moved(self, queue: Queue, message: Message, moved: Message) -> None:
        """In another queue the retention counts from the arrival, and the time to live is suspended."""
        if self.model.level >= 8:
            moved.ttl_ms = self.own_ttl_ms(queue, message)

    def redriven(self, queue: Queue, message: Message) -> None:
        """The lifetime starts again."""
        self.restart_age(message, self.model.now_ms)
        if self.model.level >= 8:
            message.start_ms = self.model.now_ms
            if ttl_ms := self.own_ttl_ms(queue, message):
                message.ttl_ms, message.expires_ms = ttl_ms, max(self.model.now_ms, message.due_ms) + ttl_ms
