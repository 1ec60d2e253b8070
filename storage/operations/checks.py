"""The check that the leader makes before logging an operation: whether its messages are intact."""

from __future__ import annotations

from itertools import accumulate, pairwise

from trimaran.storage import block
from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.workflows.commands import CompleteStep, UploadWorkflow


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
        case _ if not messages:
            return True
        case UploadWorkflow():
            return not block.is_damaged(messages, len(operation.steps))
        case CompleteStep():
            return not block.is_damaged(messages, 1)
        case _:
            return True
