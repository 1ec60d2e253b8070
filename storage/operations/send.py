"""Sending messages, and the outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.options import Run


class Send(Command["Sent"], frozen=True, tag=operation_tag):
    """Add messages to a queue, all or none. → `Sent`. Their bodies are the item's block."""

    queue: str
    count: int
    runs: list[Run] = []
    """Options of the messages, from the first one on; none: no message has any."""
    counted: list[int] = []
    """Bytes that each message counts towards the queue's `body_bytes_max`; none: those of its body."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return not self.runs or all(run.is_valid for run in self.runs)


class SentRun(msgspec.Struct, array_like=True, frozen=True):
    """Messages of a send, one after another."""

    message_id: int
    """The first one's id. Those that follow have the next ones."""
    count: int
    duplicate: bool
    """They were sent before, and these are the originals' ids."""
    sent_ms: int = 0
    """When they were sent; of duplicates, as the queue's present dedup window tells it."""


class Sent(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The messages were sent."""

    message_id: int
    """The first one's id. Those that follow have the next ones."""
    count: int
    at_ms: int
    """When they were sent, by cluster time."""
    runs: list[SentRun] = []
    """If some of them were duplicates: what became of each, in order."""
