"""Transactions: sends and settlements that are applied atomically."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import TRANSACTION_MESSAGES_MAX, TRANSACTION_STEPS_MAX
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Settled, SettleOperation
from trimaran.storage.operations.tags import operation_tag, outcome_tag

Step = Send | SettleOperation


def count_messages(step: Step) -> int:
    """Count the messages that a step sends or settles."""
    return step.count if isinstance(step, Send) else sum(claim.count for claim in step.claims)


class Transaction(Command["Committed"], frozen=True, tag=operation_tag):
    """Apply all steps or none. If a step is refused, its refusal is the outcome.

    A stale claim refuses the whole transaction, and `Refused.stale` lists its messages.
    """

    steps: list[Step]
    block_bytes: list[int] = []
    """The size of each send's block. The item's block is their concatenation."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return (
            0 < len(self.steps) <= TRANSACTION_STEPS_MAX
            and all(step.is_valid for step in self.steps)
            and sum(map(count_messages, self.steps)) <= TRANSACTION_MESSAGES_MAX
        )


class Committed(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The transaction was committed."""

    outcomes: list[Sent | Settled]
    """The outcomes of its steps, in order."""
