"""Transactions: sends, settlements and deletions that are applied atomically."""

import msgspec

from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.limits import TRANSACTION_MESSAGES_MAX, TRANSACTION_STEPS_MAX
from trimaran.storage.operations.command import Command, Done, distinct
from trimaran.storage.operations.messages import CancelMessage
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Nack, Settled, SettleOperation
from trimaran.storage.operations.traits import QueueLayout, Scope, send_traits
from trimaran.storage.rights import Need, Right

Step = Send | SettleOperation | CancelMessage


def count_messages(step: Step) -> int:
    """Count the messages that a step sends, settles or deletes."""
    if isinstance(step, CancelMessage):
        return 1
    return step.count if isinstance(step, Send) else sum(claim.count for claim in step.claims)


def _cost_of_steps(transaction: Transaction, layout: QueueLayout) -> int:
    return sum(step.cost(layout) for step in transaction.steps)


class Transaction(Command["Committed"], frozen=True, tag=14):
    """Apply all steps or none. If a step is refused, its refusal is the outcome.

    A stale claim refuses the whole transaction, and `Refused.stale` lists its messages. So does the deletion of a
    leased message. A transaction that deletes is also refused if it sends a duplicate, which would replace nothing.
    """

    traits = send_traits(
        Right.SEND,
        Scope.ONE_SHARD,
        cost=_cost_of_steps,
        message_count=lambda transaction: sum(send.count for send in transaction.sends),
    )

    steps: list[Step]
    block_bytes: list[int] = []
    """The size of each send's block. The item's block is their concatenation."""
    sender: str = ""
    """The sender of all its sends."""

    @property
    def sends(self) -> list[Send]:
        """The steps that have a block."""
        return [step for step in self.steps if isinstance(step, Send)]

    @property
    def deletes(self) -> bool:
        """Whether a step deletes a message."""
        return any(isinstance(step, CancelMessage) for step in self.steps)

    @property
    def is_valid(self) -> bool:
        return (
            0 < len(self.steps) <= TRANSACTION_STEPS_MAX
            and all(step.is_valid for step in self.steps)
            and not any(send.keys for send in self.sends)
            and sum(map(count_messages, self.steps)) <= TRANSACTION_MESSAGES_MAX
        )

    @property
    def level_required_by_values(self) -> int:
        return max((step.level_required_by_values for step in self.steps if type(step) is Nack), default=LEVEL_MIN)

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(*[step.queue for step in self.steps])

    @property
    def adds_data(self) -> bool:
        return any(step.adds_data for step in self.steps)

    def required_rights(self) -> list[Need]:
        """Return the rights of all steps."""
        return [*step.required_rights() for step in self.steps]


class Committed(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """The transaction was committed."""

    outcomes: list[Sent | Settled | Done]
    """The outcomes of its steps, in order."""
