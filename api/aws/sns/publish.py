"""The SNS actions `Publish` and `PublishBatch`.

A subscriber gets either the raw message (`RawMessageDelivery`) or a JSON notification that wraps it. The gateway
submits both forms, and the leader stores only those that a matching subscription needs, once each.

A publish does not read the topic first. It carries the labels that this gateway saw last, and the rules refuse it if
they have changed. The gateway reads them only then, or before it refuses a request because of them.
"""

import base64
import hashlib
import uuid
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

import msgspec

from trimaran.api.aws.attributes import to_native
from trimaran.api.aws.calls import Call, IdempotencyKey, Invocation, Submit
from trimaran.api.aws.errors import AwsError
from trimaran.api.aws.names import Location, is_fifo
from trimaran.api.aws.shapes import sns as shapes
from trimaran.api.aws.sns.calls import no_dedup_id, refused
from trimaran.api.aws.sns.checks import TopicMessage, check_publish, check_publish_batch, check_size
from trimaran.api.aws.sns.topic_attributes import (
    CONTENT_DEDUP,
    MESSAGE_SIZE,
    SIGNATURE_VERSION,
    message_bytes_max,
    signature_version,
)
from trimaran.api.aws.sqs.message_format import UNNUMBERED
from trimaran.api.gateway.context import GatewayContext
from trimaran.api.gateway.message_ids import MessageIds
from trimaran.api.gateway.submitter import Part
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
_NO_LABELS = dict.fromkeys((CONTENT_DEDUP, MESSAGE_SIZE, SIGNATURE_VERSION), "")
"""The labels that affect a publish, as a topic without any has them."""
_CACHED_TOPICS_MAX = 4096
Request = shapes.Publish | shapes.PublishBatch
_Identities = dict[str, tuple[str, str | None]]
"""The id and sequence number of each published message, by entry id."""


class _Draft(msgspec.Struct, frozen=True):
    """A valid request, with its messages by entry id."""

    request: Request
    topic: str
    arn: str
    messages: dict[str, TopicMessage]


class TopicPart(Part, kw_only=True):
    """A request, with the values that its response needs."""

    operation: PublishAll
    key: IdempotencyKey | None
    request: Request
    message_ids: dict[str, str]
    """The `MessageId` of each entry."""
    numbering: MessageIds | None


async def publish(call: Call, request: Request) -> shapes.Published | shapes.PublishedBatch:
    """Publish one message, or up to ten. An entry fails individually only if it is too large for a queue."""
    draft = _draft(call.location, request)
    context = call.context
    if is_fifo(draft.topic):
        await context.message_ids()
    submit = call.submit
    try:
        part = _assuming_part(context, draft, call.invocation)
    except AwsError:  # only the current labels may refuse a request
        pass
    else:
        if (response := await _publish_all(call, submit, draft, part, part.operation.assumed_labels)) is not None:
            return response
        submit = call.submit_unmetered
    topic = (await submit(GetTopic(draft.topic))).outcome
    if isinstance(topic, Refused):
        raise refused(topic)
    labels = _remember_labels(context, topic)
    check_size(request, message_bytes_max(labels))
    part = _part(context, draft, call.invocation, labels, {})
    response = await _publish_all(call, call.submit_unmetered, draft, part, labels)
    assert response is not None, "the publish assumes no labels"
    return response


def part_of(context: GatewayContext, location: Location, request: Request, invocation: Invocation) -> TopicPart | None:
    """Return a request as a part, or None if it must read from the cluster first. Raises `AwsError`."""
    draft = _draft(location, request)
    is_ready = context.known_message_ids is not None or not is_fifo(draft.topic)
    return _assuming_part(context, draft, invocation) if is_ready else None


def published_shape(part: TopicPart, outcome: Published) -> shapes.Published | shapes.PublishedBatch:
    """Return the response to a request whose messages were all published."""
    return _shape(part.request, _identities(part, outcome), {})


def _draft(location: Location, request: Request) -> _Draft:
    """Validate a request, except for what depends on the topic's labels. Raises `AwsError`."""
    if isinstance(request, shapes.PublishBatch):
        topic, messages = check_publish_batch(request)
        return _Draft(request, topic, location.at(request.topic_arn).topic_arn(topic), messages)
    topic, message = check_publish(request)
    return _Draft(request, topic, location.at(request.topic_arn or request.target_arn).topic_arn(topic), {"": message})


def _remember_labels(context: GatewayContext, topic: TopicInfo) -> dict[str, str]:
    """Cache and return the labels of a topic that affect a publish."""
    if len(context.topic_labels) >= _CACHED_TOPICS_MAX:
        context.topic_labels.clear()
    labels = context.topic_labels[topic.topic] = {name: topic.labels.get(name, "") for name in _NO_LABELS}
    return labels


def _assuming_part(context: GatewayContext, draft: _Draft, invocation: Invocation) -> TopicPart:
    """Encode a request for the labels last seen, which the rules then check. Raises `AwsError`."""
    labels = context.topic_labels.get(draft.topic, _NO_LABELS)
    check_size(draft.request, message_bytes_max(labels))
    return _part(context, draft, invocation, labels, labels)


async def _publish_all(
    call: Call, submit: Submit, draft: _Draft, part: TopicPart, labels: dict[str, str]
) -> shapes.Published | shapes.PublishedBatch | None:
    """Publish messages in one operation. If one is too large for a queue, retry without it.

    Returns None if nothing was published, because the assumed labels are outdated.
    """
    failures: dict[str, AwsError] = {}
    while True:
        outcome = (await submit(part.operation, part.block, part.key)).outcome
        if isinstance(outcome, Published):
            return _shape(draft.request, _identities(part, outcome), failures)
        if outcome.code == refusals.SETTINGS_CHANGED:
            return None
        if outcome.code != refusals.BODY_TOO_LARGE:
            raise refused(outcome)
        failures[list(part.message_ids)[outcome.position]] = refused(outcome)
        pending = {each: message for each, message in draft.messages.items() if each not in failures}
        if not pending:
            return _shape(draft.request, {}, failures)
        rest = msgspec.structs.replace(draft, messages=pending)
        part = _part(call.context, rest, call.invocation, labels, part.operation.assumed_labels)
        submit = call.submit_unmetered


def _shape(
    request: Request, published: _Identities, failures: dict[str, AwsError]
) -> shapes.Published | shapes.PublishedBatch:
    """Return the response. Raises `AwsError` if the message of a `Publish` has failed."""
    if isinstance(request, shapes.Publish):
        if failures:
            raise failures[""]
        message_id, sequence = published[""]
        return shapes.Published(message_id=message_id, sequence_number=sequence)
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


def _identities(part: TopicPart, outcome: Published) -> _Identities:
    """Return the id and sequence number of each message. A duplicate has those of its original."""
    originals = originals_of(outcome)
    numbering = part.numbering
    found: _Identities = {}
    for position, (entry, message_id) in enumerate(part.message_ids.items()):
        original = originals.get(position)
        if numbering is None:
            found[entry] = message_id, None
        elif original is None:
            found[entry] = message_id, numbering.topic_sequence(outcome.message_id + position, outcome.at_ms)
        else:
            # The original of a duplicate has no external id if it was published through the native API.
            sequence = numbering.topic_sequence(original.message_id, original.at_ms)
            found[entry] = original.external_id or message_id, sequence
    return found


def _with_dedup_ids(labels: dict[str, str], messages: dict[str, TopicMessage]) -> dict[str, TopicMessage]:
    """Fill in missing deduplication ids from the content, if the topic enables that. Raises `AwsError` otherwise."""
    if all(message.dedup_id is not None for message in messages.values()):
        return messages
    if labels.get(CONTENT_DEDUP) != "true":
        raise no_dedup_id()
    return {
        each: message._replace(dedup_id=message.dedup_id or hashlib.sha256(message.text.encode()).hexdigest())
        for each, message in messages.items()
    }


def _message_ids(invocation: Invocation, topic: str, entries: Iterable[str]) -> Iterable[str]:
    """Yield a `MessageId` for each message of a publish request.

    AWS SDKs send an invocation id, which stays the same when they retry a request. If the request has an invocation id,
    the message ids are derived from it. A retry thus returns the same message ids that the first attempt has stored
    with the messages.
    """
    for entry in entries:
        if invocation.id is None:
            yield str(uuid.uuid4())
        else:
            digest = hashlib.blake2b(
                f"{topic}\n{invocation.id}\n{entry}".encode(), digest_size=16, key=invocation.fingerprint
            )
            yield str(uuid.UUID(bytes=digest.digest(), version=4))


def _part(
    context: GatewayContext, draft: _Draft, invocation: Invocation, labels: dict[str, str], assumed: dict[str, str]
) -> TopicPart:
    """Build the publish operation, and both forms of each message. Both carry the trace. Raises `AwsError`."""
    topic = draft.topic
    has_order = is_fifo(topic)
    messages = _with_dedup_ids(labels, draft.messages) if has_order else draft.messages
    ids = dict(zip(messages, _message_ids(invocation, topic, messages), strict=True))
    version = signature_version(labels)
    runs = [Run(1, Options(group=each.group or "", dedup_id=each.dedup_id or "")) for each in messages.values()]
    plain = all(run.options == _PLAIN for run in runs)
    raw = []
    enveloped = []
    for message_id, message in zip(ids.values(), messages.values(), strict=True):
        values, types = to_native(message.attributes)
        system = to_system(invocation.trace, values)
        properties = Properties(False, values, types, system, variants=message.variants)
        raw.append((message.text.encode(), encode_properties(properties)))
        # A notification has its attributes in its body, where a delivery would not find the trace among them.
        properties = Properties(system=system | trace_in(values), signature_version=version, variants=message.variants)
        enveloped.append((_encode_notification(draft.arn, message_id, message), encode_properties(properties)))
    operation = PublishAll(
        topic,
        len(messages),
        runs=[] if plain else runs,
        enveloped=True,
        external_ids=list(ids.values()) if has_order else [],  # a FIFO topic returns them for duplicates
        skips_missing_queues=True,
        assumed_labels=assumed,
    )
    key = invocation.idempotency_key(f"{topic} {len(messages)}")
    numbering = context.known_message_ids if has_order else None
    block = encode_block(raw + enveloped)
    return TopicPart(
        topic, operation=operation, block=block, key=key, request=draft.request, message_ids=ids, numbering=numbering
    )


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
