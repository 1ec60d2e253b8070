"""Checks of a leader before it logs an operation: whether its messages are intact, and what it will cost."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import accumulate, pairwise

from trimaran.storage import block
from trimaran.storage.limits import CHUNK_MESSAGES_MAX, ENTRY_COST_MAX
from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack
from trimaran.storage.operations.transactions import Transaction

SPAN_COST = 4
"""The cost of each span that scattered claims touch: its chunk may have 256 segments, and is rewritten whole."""

SPANS_MAX = ENTRY_COST_MAX // SPAN_COST
"""Spans that a gateway puts into one ack or extend."""


def is_intact(operation: Operation, messages: memoryview) -> bool:
    """Whether the messages that are sent are what their checksums say: one that is not could never be delivered.

    Of what is no block at all the rules take care.
    """
    match operation:
        case Send():
            return not block.is_damaged(messages, operation.count)
        case Publish():
            return not block.is_damaged(messages, operation.count * (1 + operation.enveloped))
        case Transaction():
            sends = [step for step in operation.steps if isinstance(step, Send)]
            ends = list(accumulate(operation.block_bytes, initial=0))
            return len(sends) != len(operation.block_bytes) or all(
                is_intact(send, messages[begin:end]) for send, (begin, end) in zip(sends, pairwise(ends), strict=True)
            )
        case Keyed():
            return is_intact(operation.operation, messages)
        case _:
            return True


def spans_of(claims: Iterable[Claim]) -> set[int]:
    """Number the *spans* in which claims begin: ranges of as many ids as a full chunk has."""
    return {claim.message_id // CHUNK_MESSAGES_MAX for claim in claims}


def cost_of(
    operation: Operation, has_per_message_cost: Callable[[str], bool], spread: Callable[[str, Claim], int]
) -> int:
    """Estimate how many messages, or runs of them, an operation changes one by one: each takes some 50 µs.

    `has_per_message_cost` says whether a queue has work with each message that is sent to it, `spread` over how many
    records the messages of a claim lie. What receives take is bounded when they are applied, for nobody knows before
    how it lies.
    """
    match operation:
        case Send():
            if operation.count > 1 and has_per_message_cost(operation.queue):
                return operation.count
            alone = [run.count if run.options.key or run.options.dedup_id else 1 for run in operation.runs]
            return max(1, sum(alone))
        case Publish():
            return max(1, len(operation.runs)) * max(1, sum(len(target.wanted) for target in operation.targets or ()))
        case Ack() | Extend():
            records = [1 if claim.count == 1 else spread(operation.queue, claim) for claim in operation.claims]
            spans = len(spans_of(operation.claims)) if len(records) > 1 else 0
            return max(sum(records), SPAN_COST * spans) + len(operation.notes)
        case Nack():  # each may change a dead-letter queue as well
            return 2 * sum(claim.count for claim in operation.claims)
        case Transaction():
            return sum(cost_of(step, has_per_message_cost, spread) for step in operation.steps)
        case Keyed():
            return cost_of(operation.operation, has_per_message_cost, spread)
        case _:
            return 1
