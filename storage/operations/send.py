"""Sending messages, and the outcome."""

from __future__ import annotations

from typing import Self

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.levels import LEVEL_MIN, SQS_DEDUP_LEVEL
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.traits import CommandTraits, QueueLayout, Scope
from trimaran.storage.options import Run
from trimaran.storage.rights import Right
from trimaran.storage.settings import DAY_MS


def _cost_of_send(send: Send, layout: QueueLayout) -> int:
    if send.count > 1 and layout.has_per_message_cost(send.queue):
        return send.count
    return max(1, sum([run.count if run.options.key or run.options.dedup_id else 1 for run in send.runs]))


class Send(Command["Sent"], frozen=True, tag=4):
    """Add messages to a queue atomically. Their bodies are in the item's block."""

    traits = CommandTraits(
        LEVEL_MIN,
        Right.SEND,
        Scope.QUEUE,
        adds_data=True,
        runs_while_paused=False,
        only_moves_messages=True,
        cost=_cost_of_send,
        message_count=lambda send: send.count,
    )

    queue: str
    count: int
    runs: list[Run] = []
    """The options of the messages, in order; empty if no message has any."""
    counted: list[int] = []
    """The size that each message counts towards the queue's `body_bytes_max`. If empty, the body sizes count."""
    dedup_window_ms: int = 0
    """How long the dedup ids are remembered if the queue has no window of its own. In SQS, every FIFO queue has one."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.dedup_window_ms <= DAY_MS and (not self.runs or all(run.is_valid for run in self.runs))

    @property
    def level_required_by_values(self) -> int:
        """See `Returns`."""
        return SQS_DEDUP_LEVEL if self.dedup_window_ms else LEVEL_MIN

    def without_optional_values(self) -> Self:
        """See `Returns`."""
        return msgspec.structs.replace(self, dedup_window_ms=0) if self.dedup_window_ms else self


class SentRun(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive messages of a send."""

    message_id: int
    """The id of the first message. The others have consecutive ids."""
    count: int
    duplicate: bool
    """Whether they are duplicates. If so, the ids are those of the originals."""
    sent_ms: Instant = 0
    """When they were sent. For duplicates, this is derived from the queue's current deduplication window."""


class Sent(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The messages were sent."""

    message_id: int
    """The id of the first new message. The others have consecutive ids."""
    count: int
    at_ms: Instant
    """When they were sent, by cluster time."""
    runs: list[SentRun] = []
    """The result for each message, in order. Empty unless some were duplicates."""
