"""Sending messages, and the outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.options import Run


class Send(Command["Sent"], frozen=True, tag=operation_tag):
    """Add messages to a queue atomically. Their bodies are in the item's block."""

    queue: str
    count: int
    runs: list[Run] = []
    """The options of the messages, in order; empty if no message has any."""
    counted: list[int] = []
    """The size that each message counts towards the queue's `body_bytes_max`. If empty, the body sizes count."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return not self.runs or all(run.is_valid for run in self.runs)


class SentRun(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive messages of a send."""

    message_id: int
    """The id of the first message. The others have consecutive ids."""
    count: int
    duplicate: bool
    """Whether they are duplicates. If so, the ids are those of the originals."""
    sent_ms: int = 0
    """When they were sent. For duplicates, this is derived from the queue's current deduplication window."""


class Sent(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The messages were sent."""

    message_id: int
    """The id of the first new message. The others have consecutive ids."""
    count: int
    at_ms: int
    """When they were sent, by cluster time."""
    runs: list[SentRun] = []
    """The result for each message, in order. Empty unless some were duplicates."""
