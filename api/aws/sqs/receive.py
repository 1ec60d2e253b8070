"""The SQS action `ReceiveMessage`."""

import asyncio
import hashlib
import time
from collections.abc import Iterator

from trimaran.api.aws.calls import Call, IdempotencyKey, check_range
from trimaran.api.aws.errors import xml_safe
from trimaran.api.aws.names import Location, is_fifo, queue_of_url
from trimaran.api.aws.notifications import Notification, complete
from trimaran.api.aws.shapes import sqs as shapes
from trimaran.api.aws.sqs.message_format import (
    AttributeSelection,
    check_fifo_id,
    read_selection,
    to_sqs_message,
    with_sequence_number,
)
from trimaran.api.aws.sqs.queue_attributes import INTEGERS, check_visibility
from trimaran.api.gateway.message_ids import MessageIds
from trimaran.api.gateway.receipts import new_token, receipt
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.storage.block import StoredMessage, messages_in
from trimaran.storage.operations.receive import Delivery, MessageMetadata, Receive, Received
from trimaran.storage.properties import decode_properties

_, WAIT_S_MAX = INTEGERS["ReceiveMessageWaitTimeSeconds"]
RECEIVE_MAX = 10
_MESSAGES_RANGE = f"Must be between 1 and {RECEIVE_MAX}, if provided."
_WAIT_RANGE = f"Must be >= 0 and <= {WAIT_S_MAX}, if provided."
_MS = 1000
_DEFAULT_OPTIONS = MessageMetadata()


async def receive_message(call: Call, request: shapes.ReceiveMessage) -> shapes.Received:
    """Receive up to ten messages. A long poll waits for the first one."""
    queue = queue_of_url(request.queue_url)
    max_messages = request.max_number_of_messages
    wait_s = request.wait_time_seconds
    visibility_s = request.visibility_timeout
    check_range(max_messages, "MaxNumberOfMessages", 1, RECEIVE_MAX, _MESSAGES_RANGE)
    check_range(wait_s, "WaitTimeSeconds", 0, WAIT_S_MAX, _WAIT_RANGE)
    check_visibility(visibility_s)
    selection = read_selection(request)
    idempotency_key: IdempotencyKey | None = None
    if request.receive_request_attempt_id is not None and is_fifo(queue):
        check_fifo_id("ReceiveRequestAttemptId", request.receive_request_attempt_id)
        idempotency_key = IdempotencyKey(f"{queue}\n{request.receive_request_attempt_id}")
    lease_ms = 0 if visibility_s is None else max(1, visibility_s * _MS)  # 0 selects the queue's default
    operation = Receive(queue, max_messages or 1, lease_ms, new_token(), -1 if wait_s is None else wait_s * _MS)
    ids = call.context.known_message_ids or await call.context.message_ids()
    outcome, block = await call.do(operation, idempotency_key=idempotency_key)
    if idempotency_key is not None and outcome.until_ms and not outcome.deliveries:
        # The attempt leased messages earlier, but all those leases have ended. An empty receive has no `until_ms`.
        outcome, block = await call.do(operation, idempotency_key=call.invocation.idempotency_key(f"{queue} receive"))
    parts = iter(await _stored_messages(call, queue, outcome, block, ids))
    location = call.location.at(request.queue_url) if selection.system else call.location
    return shapes.Received(messages=await _to_sqs_messages(queue, outcome, parts, selection, location, ids) or None)


async def _stored_messages(
    call: Call, queue: str, outcome: Received, block: memoryview, ids: MessageIds
) -> list[StoredMessage]:
    """Return the received messages, with the fields that SNS notifications get only on delivery."""
    parts = list(messages_in(block, sum(delivery.count for delivery in outcome.deliveries)))
    notifications: dict[int, Notification] = {}
    end = 0
    for delivery in outcome.deliveries:
        about = delivery.about or _DEFAULT_OPTIONS
        start, end = end, end + delivery.count
        if not about.topic:
            continue
        for index in range(start, end):
            publish_id = about.publish_id + index - start
            if is_fifo(about.topic):
                sent_ms = delivery.sent_ms if about.dead is None else about.dead.sent_ms
                parts[index] = with_sequence_number(parts[index], ids.topic_sequence(publish_id, sent_ms))
            if version := decode_properties(parts[index].properties).signature_version:
                subscribed = queue if about.dead is None else about.dead.queue
                notifications[index] = Notification(parts[index], version, about.topic, subscribed, publish_id)
    if notifications:
        for index, part in zip(notifications, await complete(call, list(notifications.values())), strict=True):
            parts[index] = part
    return parts


async def _to_sqs_messages(
    queue: str,
    outcome: Received,
    found: Iterator[StoredMessage],
    selection: AttributeSelection,
    location: Location,
    ids: MessageIds,
) -> list[shapes.Message]:
    messages: list[shapes.Message] = []
    for delivery in outcome.deliveries:
        shared = _system(queue, delivery, location) if selection.system else {}
        for position in range(delivery.count):
            part = next(found)
            message_id = delivery.message_id + position
            if len(part.data) > INLINE_BYTES:
                await asyncio.sleep(0)  # hashing a large message is slow, so let other tasks run
            system = shared
            if shared and is_fifo(queue):
                system = shared | {"SequenceNumber": ids.queue_sequence(message_id, delivery.sent_ms)}
                # A FIFO message that was sent without a deduplication id was deduplicated by its content.
                if "MessageDeduplicationId" not in shared:
                    system["MessageDeduplicationId"] = hashlib.sha256(part.body).hexdigest()
            sqs_id = ids.of_delivery(queue, delivery, position)
            messages.append(to_sqs_message(part, sqs_id, receipt(message_id, outcome.token), system, selection))
    return messages


def _system(queue: str, delivery: Delivery, location: Location) -> dict[str, str]:
    """Return the system attributes of a delivery. Receive counts and timestamps carry over to a dead-letter queue."""
    about = delivery.about or _DEFAULT_OPTIONS
    dead = about.dead
    first_ms = about.first_ms or int(time.time() * _MS)
    system = {"SenderId": location.account}
    if about.group:
        system["MessageGroupId"] = xml_safe(about.group)
    if about.dedup_id and is_fifo(queue):
        system["MessageDeduplicationId"] = xml_safe(about.dedup_id)
    if dead is not None:
        system["DeadLetterQueueSourceArn"] = location.queue_arn(dead.queue)
    attempts, sent_ms = (dead.attempts, dead.sent_ms) if dead is not None else (0, delivery.sent_ms)
    return system | {
        "ApproximateReceiveCount": str(attempts + delivery.attempt),
        "ApproximateFirstReceiveTimestamp": str((dead.first_ms if dead is not None else 0) or first_ms),
        "SentTimestamp": str(sent_ms),
    }
