"""The SQS actions `SendMessage` and `SendMessageBatch`."""

from __future__ import annotations

from collections.abc import Iterator

from trimaran.api.aws.calls import Call, check_range, invalid, missing, refused, too_long
from trimaran.api.aws.errors import AwsError, sqs
from trimaran.api.aws.names import is_fifo, queue_of_url
from trimaran.api.aws.sqs import shapes
from trimaran.api.aws.sqs.batches import check_batch, failed
from trimaran.api.aws.sqs.message_format import (
    MESSAGE_BYTES_MAX,
    Outgoing,
    check_fifo_id,
    not_of_this_kind,
    outgoing,
    sequence_number,
    size_of,
)
from trimaran.api.aws.sqs.queue_attributes import INTEGERS
from trimaran.storage.block import encode_block
from trimaran.storage.operations import refusals
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.options import Options, Run

_, DELAY_S_MAX = INTEGERS["DelaySeconds"]
_MS = 1000
_PLAIN = Options()
_NONE = (None, None, None)


async def send_message(call: Call, wish: shapes.SendMessage) -> shapes.Sent:
    """Send one message."""
    queue = queue_of_url(wish.queue_url)
    options = _options(queue, wish)
    message = outgoing(wish, call.trace)
    operation = Send(queue, 1, [] if options == _PLAIN else [Run(1, options)], _counted([message]))
    ids = await call.shared.message_ids()
    sent = (await call.do(operation, encode_block([message[:2]]), call.once(queue))).outcome
    message_id, sent_ms = next(_sent(sent))
    return shapes.Sent(
        message_id=ids.of(queue, message_id, sent_ms),
        md5_of_body=message.md5_of_body,
        md5_of_attributes=message.md5_of_attributes,
        md5_of_system_attributes=message.md5_of_system_attributes,
        sequence_number=sequence_number(queue, message_id),
    )


def _counted(messages: list[Outgoing]) -> list[int]:
    """Return the sizes that count towards `MaximumMessageSize`, or an empty list if they equal the body sizes."""
    sizes = [message.size for message in messages]
    return sizes if sizes != [len(message.body) for message in messages] else []


def _options(queue: str, wish: shapes.Sendable) -> Options:
    """Validate a message's delay, group and deduplication id for its queue's type. Raises `AwsError`."""
    if (wish.delay_seconds, wish.message_group_id, wish.message_deduplication_id) == _NONE and not is_fifo(queue):
        return _PLAIN
    delay_s = wish.delay_seconds
    check_range(delay_s, "DelaySeconds", 0, DELAY_S_MAX, f"DelaySeconds must be >= 0 and <= {DELAY_S_MAX}.")
    check_fifo_id("MessageGroupId", wish.message_group_id)
    check_fifo_id("MessageDeduplicationId", wish.message_deduplication_id)
    if is_fifo(queue):
        if wish.message_group_id is None:
            raise missing("MessageGroupId")
        not_of_this_kind("DelaySeconds", delay_s or None)
        delay_s = None  # use the queue's delay
    else:
        not_of_this_kind("MessageDeduplicationId", wish.message_deduplication_id)
    return Options(
        group=wish.message_group_id or "",
        delay_ms=-1 if delay_s is None else delay_s * _MS,
        dedup_id=wish.message_deduplication_id or "",
    )


def _sent(outcome: Sent) -> Iterator[tuple[int, int]]:
    """Yield the id and send time of each message. A duplicate has those of its original."""
    if not outcome.runs:
        for message_id in range(outcome.message_id, outcome.message_id + outcome.count):
            yield message_id, outcome.at_ms
    for run in outcome.runs:
        for message_id in range(run.message_id, run.message_id + run.count):
            yield message_id, run.sent_ms


async def send_message_batch(call: Call, wish: shapes.SendMessageBatch) -> shapes.SentBatch:
    """Send up to ten messages. Each entry succeeds or fails individually."""
    queue = queue_of_url(wish.queue_url)
    check_batch(wish.entries, "SendMessageBatchRequestEntry")
    size = sum(size_of(entry) for entry in wish.entries)
    if size > MESSAGE_BYTES_MAX:
        said = f"Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {size} bytes."
        raise sqs("BatchRequestTooLong", said)
    if is_fifo(queue) and any(entry.message_group_id is None for entry in wish.entries):
        raise invalid("The request must contain the parameter MessageGroupId.")

    messages: dict[str, tuple[Outgoing, Options]] = {}
    failures: list[shapes.FailedEntry] = []
    for entry in wish.entries:
        try:
            messages[entry.id] = outgoing(entry, call.trace), _options(queue, entry)
        except AwsError as error:
            failures.append(failed(entry.id, error))
    ids = await call.shared.message_ids()
    done = await _send_all(call, queue, messages, failures)
    answered = [
        shapes.SentEntry(
            id=entry_id,
            message_id=ids.of(queue, message_id, sent_ms),
            md5_of_body=messages[entry_id][0].md5_of_body,
            md5_of_attributes=messages[entry_id][0].md5_of_attributes,
            md5_of_system_attributes=messages[entry_id][0].md5_of_system_attributes,
            sequence_number=sequence_number(queue, message_id),
        )
        for entry_id, (message_id, sent_ms) in done.items()
    ]
    return shapes.SentBatch(successful=answered or None, failed=failures or None)


async def _send_all(
    call: Call, queue: str, messages: dict[str, tuple[Outgoing, Options]], failures: list[shapes.FailedEntry]
) -> dict[str, tuple[int, int]]:
    """Send messages in one operation. If one is too large for the queue, add it to `failures` and retry without it."""
    waiting = list(messages)
    if not waiting:
        await call.do(GetQueue(queue))  # a missing queue is reported before invalid entries
    while waiting:
        block = encode_block([messages[entry_id][0][:2] for entry_id in waiting])
        runs = [Run(1, messages[entry_id][1]) for entry_id in waiting]
        plain = all(run.options is _PLAIN for run in runs)
        counted = _counted([messages[entry_id][0] for entry_id in waiting])
        operation = Send(queue, len(waiting), [] if plain else runs, counted)
        outcome = (await call.submit(operation, block, call.once(f"{queue} {len(waiting)}"))).outcome
        if isinstance(outcome, Sent):
            return dict(zip(waiting, _sent(outcome), strict=True))
        if outcome.code != refusals.BODY_TOO_LARGE:
            raise refused(outcome)
        failures.append(failed(waiting.pop(outcome.position), too_long(outcome.limit, in_batch=True)))
    return {}
