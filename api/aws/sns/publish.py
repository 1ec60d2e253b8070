"""The SNS actions `Publish` and `PublishBatch`.

A subscriber gets either the raw message (`RawMessageDelivery`) or a JSON notification that wraps it. The gateway
submits both forms, and the leader stores only those that a matching subscription needs, once each.
"""

from __future__ import annotations

import base64
import hashlib
import uuid
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from trimaran.api.aws.attributes import to_native
from trimaran.api.aws.calls import Call
from trimaran.api.aws.errors import AwsError
from trimaran.api.aws.names import Location, is_fifo
from trimaran.api.aws.shapes import sns as shapes
from trimaran.api.aws.sns.calls import no_dedup_id, refused
from trimaran.api.aws.sns.checks import TopicMessage, check_publish, check_publish_batch, check_size
from trimaran.api.aws.sns.topic_attributes import CONTENT_DEDUP, message_bytes_max, signature_version
from trimaran.api.aws.sqs.message_format import UNNUMBERED
from trimaran.api.gateway.message_ids import MessageIds
from trimaran.api.gateway.tracing import to_system, trace_in
from trimaran.storage.block import encode_block
from trimaran.storage.operations import refusals
from trimaran.storage.operations.publish import Publish as PublishAll
from trimaran.storage.operations.publish import Published, originals_of
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.topics import GetTopic, TopicInfo
from trimaran.storage.options import Options, Run
from trimaran.storage.properties import Properties, encode_properties

_PLAIN = Options()


async def publish(call: Call, request: shapes.Publish) -> shapes.Published:
    """Publish one message."""
    topic, message = check_publish(request)
    location = call.location.at(request.topic_arn or request.target_arn)
    published, failures = await _publish_all(call, await _checked_topic(call, topic, request), {"": message}, location)
    if failures:
        raise failures[""]
    message_id, sequence = published[""]
    return shapes.Published(message_id=message_id, sequence_number=sequence)


async def publish_batch(call: Call, request: shapes.PublishBatch) -> shapes.PublishedBatch:
    """Publish up to ten messages. An entry fails individually only if it is too large for a queue."""
    topic, messages = check_publish_batch(request)
    location = call.location.at(request.topic_arn)
    published, failures = await _publish_all(call, await _checked_topic(call, topic, request), messages, location)
    return shapes.PublishedBatch(
        successful=[
            shapes.PublishedEntry(id=each, message_id=message_id, sequence_number=sequence)
            for each, (message_id, sequence) in published.items()
        ],
        failed=[
            shapes.FailedEntry(id=each, code=error.code, message=error.message, sender_fault=error.is_senders_fault)
            for each, error in failures.items()
        ],
    )


async def _checked_topic(call: Call, name: str, request: shapes.Publish | shapes.PublishBatch) -> TopicInfo:
    """Look up the topic, and check the request against its `MaximumMessageSize`. Raises `AwsError`."""
    topic = (await call.submit(GetTopic(name))).outcome
    if isinstance(topic, Refused):
        raise refused(topic)
    check_size(request, message_bytes_max(topic.labels))
    return topic


async def _publish_all(
    call: Call, info: TopicInfo, messages: dict[str, TopicMessage], location: Location
) -> tuple[dict[str, tuple[str, str | None]], dict[str, AwsError]]:
    """Publish messages in one operation. If one is too large for a queue, retry without it.

    Returns the id and sequence number of each published message, and the error of each other one.
    """
    failures: dict[str, AwsError] = {}
    topic = info.topic
    if is_fifo(topic):
        messages = _with_dedup_ids(info, messages)
    numbering = await call.context.message_ids() if is_fifo(topic) else None
    version = signature_version(info.labels)
    ids = dict(zip(messages, _message_ids(call, topic, messages), strict=True))
    pending = list(messages)
    arn = location.topic_arn(topic)
    while pending:
        operation, block = _operation(
            topic, arn, {ids[each]: messages[each] for each in pending}, call.invocation.trace, version
        )
        message_ids = [ids[each] for each in pending]
        outcome = await _submit(call, operation, block, message_ids)
        if isinstance(outcome, Published):
            return dict(zip(pending, _identities(numbering, outcome, message_ids), strict=True)), failures
        if outcome.code != refusals.BODY_TOO_LARGE:
            raise refused(outcome)
        failures[pending.pop(outcome.position)] = refused(outcome)
    return {}, failures


async def _submit(call: Call, operation: PublishAll, block: bytes, message_ids: list[str]) -> Published | Refused:
    """Submit a publish. A FIFO topic stores the message ids, and returns them for duplicates."""
    idempotency_key = call.invocation.idempotency_key(f"{operation.topic} {operation.count}")
    if is_fifo(operation.topic):
        operation = msgspec.structs.replace(operation, external_ids=message_ids)
    return (await call.submit_unmetered(operation, block, idempotency_key)).outcome


def _identities(
    numbering: MessageIds | None, outcome: Published, message_ids: list[str]
) -> Iterable[tuple[str, str | None]]:
    """Yield the id and sequence number of each message. A duplicate has those of its original."""
    originals = originals_of(outcome)
    for position, message_id in enumerate(message_ids):
        original = originals.get(position)
        if numbering is None:
            yield message_id, None
        elif original is None:
            yield message_id, numbering.topic_sequence(outcome.message_id + position, outcome.at_ms)
        else:
            # The original of a duplicate has no external id if it was published through the native API.
            yield original.external_id or message_id, numbering.topic_sequence(original.message_id, original.at_ms)


def _with_dedup_ids(topic: TopicInfo, messages: dict[str, TopicMessage]) -> dict[str, TopicMessage]:
    """Fill in missing deduplication ids from the content, if the topic enables that. Raises `AwsError` otherwise."""
    if all(message.dedup_id is not None for message in messages.values()):
        return messages
    if topic.labels.get(CONTENT_DEDUP) != "true":
        raise no_dedup_id()
    return {
        each: message._replace(dedup_id=message.dedup_id or hashlib.sha256(message.text.encode()).hexdigest())
        for each, message in messages.items()
    }


def _message_ids(call: Call, topic: str, entries: Iterable[str]) -> Iterable[str]:
    """Yield a `MessageId` for each message of a publish request.

    AWS SDKs send an invocation id, which stays the same when they retry a request. If the request has an invocation id,
    the message ids are derived from it. A retry thus returns the same message ids that the first attempt has stored
    with the messages.
    """
    for entry in entries:
        if call.invocation.id is None:
            yield str(uuid.uuid4())
        else:
            digest = hashlib.blake2b(
                f"{topic}\n{call.invocation.id}\n{entry}".encode(), digest_size=16, key=call.invocation.fingerprint
            )
            yield str(uuid.UUID(bytes=digest.digest(), version=4))


def _operation(
    topic: str, arn: str, messages: dict[str, TopicMessage], trace: Mapping[str, str], version: int
) -> tuple[PublishAll, bytes]:
    """Build the publish operation, and its block with both forms of each message. Both carry the trace."""
    runs = [Run(1, Options(group=each.group or "", dedup_id=each.dedup_id or "")) for each in messages.values()]
    plain = all(run.options == _PLAIN for run in runs)
    raw = []
    enveloped = []
    for message_id, message in messages.items():
        values, types = to_native(message.attributes)
        system = to_system(trace, values)
        properties = Properties(False, values, types, system, variants=message.variants)
        raw.append((message.text.encode(), encode_properties(properties)))
        # A notification has its attributes in its body, where a delivery would not find the trace among them.
        properties = Properties(system=system | trace_in(values), signature_version=version, variants=message.variants)
        enveloped.append((_encode_notification(arn, message_id, message), encode_properties(properties)))
    block = encode_block(raw + enveloped)
    return PublishAll(
        topic, len(messages), runs=[] if plain else runs, enveloped=True, skips_missing_queues=True
    ), block


def _encode_notification(arn: str, message_id: str, message: TopicMessage) -> bytes:
    """Encode a notification as it is stored. `api.aws.notifications` adds its signature and URLs on delivery."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    document: dict[str, Any] = {"Type": "Notification", "MessageId": message_id}
    if is_fifo(arn):
        document["SequenceNumber"] = UNNUMBERED
    document["TopicArn"] = arn
    if message.subject is not None:
        document["Subject"] = message.subject
    document |= {"Message": message.text, "Timestamp": now}
    if message.attributes:
        document["MessageAttributes"] = {
            name: {"Type": kind, "Value": base64.b64encode(value).decode() if isinstance(value, bytes) else value}
            for name, (kind, value) in message.attributes.items()
        }
    return msgspec.json.encode(document)
