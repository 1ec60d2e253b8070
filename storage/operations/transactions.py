"""Transactions and their outcome: sends and settlements that happen together or not at all."""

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
    """Do all steps or nothing. → `Committed`, or the `Refused` of the first step that cannot be done.

    A claim that is stale refuses the whole; `Refused.stale` names the messages.
    """

    steps: list[Step]
    block_bytes: list[int] = []
    """Bytes of each send's block: the item's block is these, one after another."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return (
            0 < len(self.steps) <= TRANSACTION_STEPS_MAX
            and all(step.is_valid for step in self.steps)
            and sum(map(count_messages, self.steps)) <= TRANSACTION_MESSAGES_MAX
        )


class Committed(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The transaction has happened."""

    outcomes: list[Sent | Settled]
    """Of its steps, in order."""
