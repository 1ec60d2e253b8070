"""The SQS actions that delete messages or change their visibility timeout."""

from collections.abc import Callable, Sequence

from trimaran.api.aws.calls import Call, invalid, missing
from trimaran.api.aws.errors import AwsError, sqs
from trimaran.api.aws.names import is_fifo, queue_of_url
from trimaran.api.aws.shapes import sqs as shapes
from trimaran.api.aws.sqs.batches import check_batch, failed
from trimaran.api.aws.sqs.queue_attributes import check_visibility
from trimaran.api.gateway.receipts import read_receipt, read_receipts, stale_pairs
from trimaran.api.gateway.submitter import Part
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.messages import GetMessage
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack, Settled
from trimaran.storage.rights import Need, Right

_MS = 1000


async def delete_message(call: Call, request: shapes.DeleteMessage) -> None:
    """Delete a message."""
    queue = queue_of_url(request.queue_url)
    call.require(Need(Right.RECEIVE, queue))
    handle = await _check_queue_and_handle(call, queue, request.receipt_handle)
    if await _delete(call, queue, [handle]):
        raise _expired(handle)


def part_of(request: shapes.DeleteMessage) -> Part | None:
    """Return a valid delete as a part. A FIFO queue has none, because a stale handle needs a further query."""
    queue = queue_of_url(request.queue_url)
    known = read_receipt(request.receipt_handle)
    return None if known is None or is_fifo(queue) else Part(queue, Ack(queue, [Claim(known[1], known[0], 1)]))


async def delete_message_batch(call: Call, request: shapes.DeleteMessageBatch) -> shapes.DeletedBatch:
    """Delete up to ten messages."""
    queue = queue_of_url(request.queue_url)
    call.require(Need(Right.RECEIVE, queue))
    check_batch(request.entries, "DeleteMessageBatchRequestEntry")
    valid, failures = _split_valid(request.entries)
    expired = await _delete(call, queue, list(valid.values()))
    failures += [failed(entry_id, _expired(handle)) for entry_id, handle in valid.items() if handle in expired]
    done = [shapes.DoneEntry(id=entry_id) for entry_id, handle in valid.items() if handle not in expired]
    return shapes.DeletedBatch(successful=done or None, failed=failures or None)


async def _delete(call: Call, queue: str, handles: list[str]) -> set[str]:
    """Delete messages, and return the receipt handles that have expired.

    As in SQS, a standard queue accepts any handle. The handle deletes its message until the message is received again,
    and has no effect afterwards. A FIFO queue rejects a handle whose visibility timeout has expired, unless its message
    no longer exists.
    """
    if not handles:
        await call.do(GetQueue(queue))
        return set()
    stale = await _settle(call, handles, lambda claims: Ack(queue, claims, late=not is_fifo(queue)))
    return {handle for handle in stale if await _message_exists(call, queue, handle)} if is_fifo(queue) else set()


async def _message_exists(call: Call, queue: str, handle: str) -> bool:
    """Whether a message still exists, in its queue or in a dead-letter queue."""
    known = read_receipt(handle)
    assert known is not None, "what was settled was read before"
    outcome = (await call.submit(GetMessage(queue, known[0]))).outcome
    if not isinstance(outcome, Refused):
        return True
    final = outcome.final_state
    return final is not None and final.state in ("ready", "leased", "delayed", "dead")


async def change_message_visibility(call: Call, request: shapes.ChangeMessageVisibility) -> None:
    """Restart a message's visibility timeout with a new value. A value of 0 releases the message."""
    queue = queue_of_url(request.queue_url)
    call.require(Need(Right.RECEIVE, queue))
    check_visibility(request.visibility_timeout)
    handle = await _check_queue_and_handle(call, queue, request.receipt_handle)
    if await _settle(call, [handle], _visibility_operation(queue, request.visibility_timeout)):
        raise _not_in_flight(handle)


async def change_message_visibility_batch(
    call: Call, request: shapes.ChangeMessageVisibilityBatch
) -> shapes.ChangedBatch:
    """Change the visibility timeout of up to ten messages."""
    queue = queue_of_url(request.queue_url)
    call.require(Need(Right.RECEIVE, queue))
    check_batch(request.entries, "ChangeMessageVisibilityBatchRequestEntry")
    valid, failures = _split_valid(request.entries)
    by_timeout: dict[int, list[str]] = {}
    for entry in request.entries:
        try:
            if entry.visibility_timeout is None:
                raise missing("VisibilityTimeout")
            check_visibility(entry.visibility_timeout)
        except AwsError as error:
            if valid.pop(entry.id, None) is not None:
                failures.append(failed(entry.id, error))
        else:
            by_timeout.setdefault(entry.visibility_timeout, []).append(entry.id)
    if not valid:
        await call.do(GetQueue(queue))
    done: list[shapes.DoneEntry] = []
    for visibility_s, ids in by_timeout.items():
        handles = {entry_id: valid[entry_id] for entry_id in ids if entry_id in valid}
        operation = _visibility_operation(queue, visibility_s)
        stale = await _settle(call, list(handles.values()), operation) if handles else set()
        for entry_id, handle in handles.items():
            if handle in stale:
                failures.append(failed(entry_id, _not_in_flight(handle)))
            else:
                done.append(shapes.DoneEntry(id=entry_id))
    return shapes.ChangedBatch(successful=done or None, failed=failures or None)


def _visibility_operation(queue: str, visibility_s: int) -> Callable[[list[Claim]], Returns[Settled]]:
    """Return a factory for the operation. It is `late`, because a handle stays valid until the next receive, even after
    a visibility timeout of 0.
    """
    if not visibility_s:
        return lambda claims: Nack(queue, claims, 0, late=True)
    return lambda claims: Extend(queue, claims, visibility_s * _MS, late=True)


async def _check_queue_and_handle(call: Call, queue: str, handle: str) -> str:
    """Check a receipt handle; a queue that does not exist is reported first. Raises `AwsError`."""
    try:
        return _check_handle(handle)
    except AwsError:
        await call.do(GetQueue(queue))
        raise


def _check_handle(handle: str) -> str:
    """Check a receipt handle. Raises `AwsError`."""
    if read_receipt(handle) is None:
        detail = f'The input receipt handle "{handle[:100]}" is not a valid receipt handle.'
        raise sqs("ReceiptHandleIsInvalid", detail)
    return handle


def _expired(handle: str) -> AwsError:
    return invalid(f"Value {handle} for parameter ReceiptHandle is invalid. Reason: The receipt handle has expired.")


def _not_in_flight(handle: str) -> AwsError:
    return invalid(
        f"Value {handle} for parameter ReceiptHandle is invalid. Reason: Message does not exist or is not available "
        "for visibility timeout change."
    )


def _split_valid(
    entries: Sequence[shapes.DeleteEntry | shapes.ChangeEntry],
) -> tuple[dict[str, str], list[shapes.FailedEntry]]:
    """Return the valid receipt handles by entry id, and the failures of the other entries."""
    valid: dict[str, str] = {}
    failures: list[shapes.FailedEntry] = []
    for entry in entries:
        try:
            valid[entry.id] = _check_handle(entry.receipt_handle)
        except AwsError as error:
            failures.append(failed(entry.id, error))
    return valid, failures


async def _settle(call: Call, handles: list[str], operation: Callable[[list[Claim]], Returns[Settled]]) -> set[str]:
    """Settle messages, and return the handles whose leases were no longer valid."""
    settling = read_receipts(handles)
    outcome = (await call.do(operation(settling.claims))).outcome
    stale = stale_pairs(settling.claims, outcome)
    return {handle for handle, known in zip(handles, settling.known, strict=True) if known in stale}
