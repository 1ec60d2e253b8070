"""Checks that the leader makes before logging an operation: whether its messages are intact, and what it will cost."""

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
"""The cost of each span that scattered claims touch. Its chunk may have 256 segments, and is rewritten in full."""

SPANS_MAX = ENTRY_COST_MAX // SPAN_COST
"""Maximum spans that a gateway puts into one ack or extend."""


def is_intact(operation: Operation, messages: memoryview) -> bool:
    """Whether all messages of an operation match their checksums. A corrupted message could never be delivered.

    A malformed block passes this check, because the rules refuse it.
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
    """Return the *spans* in which the claims begin. A span is an aligned range of ids the size of a full chunk."""
    return {claim.message_id // CHUNK_MESSAGES_MAX for claim in claims}


def cost_of(
    operation: Operation, has_per_message_cost: Callable[[str], bool], spread: Callable[[str, Claim], int]
) -> int:
    """Estimate how many messages, or runs of messages, an operation updates individually. Each takes about 50 µs.

    `has_per_message_cost` returns whether a queue does work for each message sent to it. `spread` returns how many
    records a claim spans. Receives are limited when they are applied instead, because the layout of their messages is
    not known in advance.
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
