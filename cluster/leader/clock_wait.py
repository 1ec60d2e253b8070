"""The operations that a leader accepts while cluster time may be about to jump, and its refusal of all others.

`cluster.raft.clock` decides when that is the case. A jump would cut short every retention, delay, lease and window that
started on the old time, so only operations that start none are logged.
"""

from __future__ import annotations

from trimaran.cluster.raft.clock import ClockMismatch
from trimaran.storage.operations.access_keys import AccessKeyOperation
from trimaran.storage.operations.backup import BackupOperation
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.quotas import QuotaOperation
from trimaran.storage.operations.refusals import DAMAGED, Refused
from trimaran.storage.operations.settle import Ack
from trimaran.storage.operations.shards.operations import ShardOperation


def depends_on_time(operation: Operation) -> bool:
    """Return whether an operation may start a period that a jump of cluster time would cut short.

    `operation` has no idempotency-key wrapper: a jump extends idempotency records (`storage.rules.idempotency`).
    """
    if type(operation) is Ack:
        return bool(operation.notes)  # notes are kept for a limited time
    if type(operation) is PutQueue:  # an operator must be able to raise the retention before the jump
        unused_ms, before = operation.settings.delete_unused_after_ms, operation.instead_of
        before_ms = None if before is None else before.delete_unused_after_ms
        return bool(unused_ms and not (before_ms and before_ms <= unused_ms))  # only a new or shorter period does harm
    return not isinstance(operation, AccessKeyOperation | QuotaOperation | BackupOperation | ShardOperation)


def clock_refusal(mismatch: ClockMismatch) -> Refused:
    """Return the refusal of an operation that depends on time.

    Gateways of older releases fail on a code that they do not know. All of them treat `DAMAGED` as unlogged and
    retryable, so the refusal has that code, and `is_clock_refusal` recognizes it by its detail.
    """
    wait = f"requests that depend on time are refused for up to {mismatch.wait_s} s"
    return Refused(DAMAGED, detail=f"{wait}, because {mismatch.describe()}: see trimaran doctor")


def is_clock_refusal(refusal: Refused) -> bool:
    """Return whether a refusal comes from `clock_refusal`."""
    return refusal.code == DAMAGED and bool(refusal.detail)
