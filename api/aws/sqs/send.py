"""The SQS actions `SendMessage` and `SendMessageBatch`."""

from collections.abc import Iterator

from trimaran.api.aws.calls import Call, IdempotencyKey, Invocation, check_range, invalid, missing, refused, too_long
from trimaran.api.aws.errors import AwsError, sqs
from trimaran.api.aws.names import is_fifo, queue_of_url
from trimaran.api.aws.shapes import sqs as shapes
from trimaran.api.aws.sqs.batches import check_batch, failed
from trimaran.api.aws.sqs.message_format import (
    MESSAGE_BYTES_MAX,
    EncodedMessage,
    check_fifo_id,
    encode_message,
    reject_for_queue_type,
    size_of,
)
from trimaran.api.aws.sqs.queue_attributes import DEDUP_WINDOW_MS, INTEGERS
from trimaran.api.gateway.message_ids import MessageIds
from trimaran.api.gateway.submitter import Part
from trimaran.storage.block import encode_block
from trimaran.storage.operations import refusals
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.options import Options, Run
from trimaran.storage.rights import Need, Right

_, DELAY_S_MAX = INTEGERS["DelaySeconds"]
_MS = 1000
_PLAIN = Options()
_NONE = (None, None, None)


class MessagePart(Part, kw_only=True):
    """One message, with the values that its response needs."""

    operation: Send
    key: IdempotencyKey | None
    message: EncodedMessage
    ids: MessageIds


async def send_message(call: Call, request: shapes.SendMessage) -> shapes.Sent:
    """Send one message."""
    part = part_of(request, call.invocation, await call.context.message_ids())
    return sent_shape(part, (await call.do(part.operation, part.block, part.key)).outcome)


def part_of(request: shapes.SendMessage, invocation: Invocation, ids: MessageIds) -> MessagePart:
    """Validate and encode one message. Raises `AwsError`."""
    queue = queue_of_url(request.queue_url)
    options = _options(queue, request)
    message = encode_message(request, invocation.trace)
    runs = [] if options == _PLAIN else [Run(1, options)]
    operation = Send(queue, 1, runs, _counted_sizes([message]) if message.properties else [], _dedup_window_ms(queue))
    key = invocation.idempotency_key(queue)
    return MessagePart(queue, operation=operation, block=encode_block([message[:2]]), key=key, message=message, ids=ids)


def sent_shape(part: MessagePart, sent: Sent) -> shapes.Sent:
    """Return the response for one message."""
    message = part.message
    message_id, sent_ms = next(_ids_and_times(sent))
    return shapes.Sent(
        message_id=part.ids.of(part.name, message_id, sent_ms),
        md5_of_body=message.md5_of_body,
        md5_of_attributes=message.md5_of_attributes,
        md5_of_system_attributes=message.md5_of_system_attributes,
        sequence_number=part.ids.queue_sequence(message_id, sent_ms) if is_fifo(part.name) else None,
    )


def _dedup_window_ms(queue: str) -> int:
    """Return the window of a FIFO queue that was created without one, natively or from a definitions file."""
    return DEDUP_WINDOW_MS if is_fifo(queue) else 0


def _counted_sizes(messages: list[EncodedMessage]) -> list[int]:
    """Return the sizes that count towards `MaximumMessageSize`, or an empty list if they equal the body sizes."""
    sizes = [message.size for message in messages]
    return sizes if sizes != [len(message.body) for message in messages] else []


def _options(queue: str, request: shapes.Sendable) -> Options:
    """Validate a message's delay, group and deduplication id for its queue's type. Raises `AwsError`."""
    delay_s = request.delay_seconds
    if (delay_s, request.message_group_id, request.message_deduplication_id) == _NONE and not is_fifo(queue):
        return _PLAIN
    check_range(delay_s, "DelaySeconds", 0, DELAY_S_MAX, f"DelaySeconds must be >= 0 and <= {DELAY_S_MAX}.")
    check_fifo_id("MessageGroupId", request.message_group_id)
    check_fifo_id("MessageDeduplicationId", request.message_deduplication_id)
    if is_fifo(queue):
        if request.message_group_id is None:
            raise missing("MessageGroupId")
        reject_for_queue_type("DelaySeconds", delay_s or None)
        delay_s = None  # use the queue's delay
    else:
        reject_for_queue_type("MessageDeduplicationId", request.message_deduplication_id)
    return Options(
        group=request.message_group_id or "",
        delay_ms=-1 if delay_s is None else delay_s * _MS,
        dedup_id=request.message_deduplication_id or "",
    )


def _ids_and_times(outcome: Sent) -> Iterator[tuple[int, int]]:
    """Yield the id and send time of each message. A duplicate has those of its original."""
    if not outcome.runs:
        for message_id in range(outcome.message_id, outcome.message_id + outcome.count):
            yield message_id, outcome.at_ms
    for run in outcome.runs:
        for message_id in range(run.message_id, run.message_id + run.count):
            yield message_id, run.sent_ms


async def send_message_batch(call: Call, request: shapes.SendMessageBatch) -> shapes.SentBatch:
    """Send up to ten messages. Each entry succeeds or fails individually."""
    queue = queue_of_url(request.queue_url)
    call.require(Need(Right.SEND, queue))
    check_batch(request.entries, "SendMessageBatchRequestEntry")
    size = sum(size_of(entry) for entry in request.entries)
    if size > MESSAGE_BYTES_MAX:
        detail = f"Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {size} bytes."
        raise sqs("BatchRequestTooLong", detail)
    if is_fifo(queue) and any(entry.message_group_id is None for entry in request.entries):
        raise invalid("The request must contain the parameter MessageGroupId.")

    messages: dict[str, tuple[EncodedMessage, Options]] = {}
    failures: list[shapes.FailedEntry] = []
    for entry in request.entries:
        try:
            messages[entry.id] = encode_message(entry, call.invocation.trace), _options(queue, entry)
        except AwsError as error:
            failures.append(failed(entry.id, error))
    ids = await call.context.message_ids()
    done = await _send_all(call, queue, messages, failures)
    successful = [
        shapes.SentEntry(
            id=entry_id,
            message_id=ids.of(queue, message_id, sent_ms),
            md5_of_body=messages[entry_id][0].md5_of_body,
            md5_of_attributes=messages[entry_id][0].md5_of_attributes,
            md5_of_system_attributes=messages[entry_id][0].md5_of_system_attributes,
            sequence_number=ids.queue_sequence(message_id, sent_ms) if is_fifo(queue) else None,
        )
        for entry_id, (message_id, sent_ms) in done.items()
    ]
    return shapes.SentBatch(successful=successful or None, failed=failures or None)


async def _send_all(
    call: Call, queue: str, messages: dict[str, tuple[EncodedMessage, Options]], failures: list[shapes.FailedEntry]
) -> dict[str, tuple[int, int]]:
    """Send messages in one operation. If one is too large for the queue, add it to `failures` and retry without it."""
    pending = list(messages)
    if not pending:
        await call.do(GetQueue(queue))  # a missing queue is reported before invalid entries
    while pending:
        block = encode_block([messages[entry_id][0][:2] for entry_id in pending])
        runs = [Run(1, messages[entry_id][1]) for entry_id in pending]
        plain = all(run.options is _PLAIN for run in runs)
        counted = _counted_sizes([messages[entry_id][0] for entry_id in pending])
        operation = Send(queue, len(pending), [] if plain else runs, counted, _dedup_window_ms(queue))
        key = call.invocation.idempotency_key(f"{queue} {len(pending)}")
        outcome = (await call.submit(operation, block, key)).outcome
        if isinstance(outcome, Sent):
            return dict(zip(pending, _ids_and_times(outcome), strict=True))
        if outcome.code != refusals.BODY_TOO_LARGE:
            raise refused(outcome)
        failures.append(failed(pending.pop(outcome.position), too_long(outcome.limit, in_batch=True)))
    return {}
