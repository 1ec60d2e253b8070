"""Routes that publish messages to a topic, or show in a dry run where they would go."""

from collections.abc import Sequence
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import Batch, MessageIn, PackedPublicationIn, PublicationIn, encode_message
from trimaran.api.gateway.message_options import has_options, read_runs
from trimaran.api.gateway.submit import ENVELOPE_BYTES, Submit, submit
from trimaran.api.gateway.submitter import Part
from trimaran.api.gateway.tracing import Trace, trace_of
from trimaran.api.http.fields import Duplicate, Id, Time, describe
from trimaran.api.http.idempotency import RequestKey
from trimaran.api.http.problem import BATCH_PLACE, Problem, invalid, refused
from trimaran.api.http.request import (
    JSON,
    is_dry_run,
    parse,
    queue_name,
    read_either,
    respond,
    too_large,
)
from trimaran.api.http.times import timestamp
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.native.messages.cloud_events import is_event
from trimaran.api.native.messages.shared_ids import check_distinct
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import KEY, TRACEPARENT, Route, Section, in_query
from trimaran.cluster.client.merging import REQUEST_MESSAGES_MAX
from trimaran.storage.block import encode_block
from trimaran.storage.filters.patterns import PatternError, split_routing_key
from trimaran.storage.limits import OPERATION_BYTES_MAX
from trimaran.storage.operations.publish import Publish, Published, originals_of
from trimaran.storage.operations.refusals import BODY_TOO_LARGE, MATCHING_TOO_LONG, Refused
from trimaran.storage.operations.topics import DryRunVerdicts, GetRoutes, PreviewPublish, Sample
from trimaran.storage.options import Run
from trimaran.storage.records import Routed
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import TOPICS
from trimaran.storage.settings import LIMITS

DRY_RUN_MESSAGES_MAX = 10
"""Maximum number of messages in a dry run. The response explains every pair of message and subscription."""

_BODY_BYTES_MAX = LIMITS["body_bytes_max"][1]


class PublishIn(PublicationIn):
    """One message, or a list of messages."""

    encoded_bytes_max = OPERATION_BYTES_MAX

    messages: Batch[PublicationIn] | UnsetType = UNSET

    def members(self) -> int:
        """Count the list and the fields of its messages."""
        if self.messages is UNSET:
            return PublicationIn.members(self)
        return 1 + sum([message.members() for message in self.messages])


class PackedPublishIn(PackedPublicationIn):
    """One message, or a list of messages, in MessagePack."""

    messages: Batch[PackedPublicationIn] | UnsetType = UNSET


class PlacedOut(msgspec.Struct):
    """A queue that accepted a published message."""

    queue: str
    subscription: str
    message_id: Annotated[Id, describe("Its id in the queue.")]
    duplicate: Duplicate | UnsetType = UNSET


class RoutedOut(msgspec.Struct):
    """A published message, and the queues that accepted it."""

    message_id: Annotated[Id, describe("Its id in the topic.")]
    timestamp: Time
    queues: list[PlacedOut]
    duplicate: Duplicate | UnsetType = UNSET


class PublishedOut(msgspec.Struct):
    """The published messages, in request order."""

    messages: list[RoutedOut]


class VerdictOut(msgspec.Struct):
    """Whether a subscription would receive a message. `why` says why not, or why `queue` is its dead-letter queue."""

    subscription: str
    queue: str
    takes: bool
    why: str | UnsetType = UNSET


class DryRunMessageOut(msgspec.Struct):
    """The queues that a message would go to."""

    queues: list[str]
    subscriptions: list[VerdictOut]


class DryRunRefusalOut(msgspec.Struct):
    """The main fields of the error that the publish would get."""

    type: str
    status: int
    title: str
    detail: str


class DryRunOut(msgspec.Struct):
    """The result of a dry run: the queues that each message would go to."""

    dry_run: bool
    messages: list[DryRunMessageOut]
    refusal: DryRunRefusalOut | UnsetType = UNSET
    partial: (
        Annotated[bool, describe("Limits and duplicates were not checked. That needs the right to send.")] | UnsetType
    ) = UNSET


async def publish_messages(request: web.Request) -> web.Response:
    """Publish a message or an atomic batch, or do a dry run."""
    topic = queue_name(request, "topic")
    is_preview = is_dry_run(request)
    if is_event(request):
        remedy = "Send the event to a queue, or publish its data as body_json and its ce- headers as attributes."
        raise invalid("$", "a topic does not accept CloudEvents", remedy)
    params = await read_either(request, PublishIn, PackedPublishIn)
    if not is_preview:
        return respond(request, await publish(partial(submit, request), topic, params, trace_of(request.headers)), 201)
    return respond(request, await preview_publish(Call(request), topic, params, trace_of(request.headers)))


def _encode(
    params: PublishIn | PackedPublishIn, trace: Trace
) -> tuple[str, list[str], list[tuple[bytes, bytes]], list[Run]]:
    """Return the template of the messages' JSON paths, their routing keys, their stored forms and their options."""
    batch, place = _publications(params)
    if place == "$" and not has_options(params):  # the common case
        key = params.routing_key and _routing_key(params.routing_key, "$.routing_key")
        return place, [key], _within_limit([encode_message(params, place, key, trace)], place), []
    places = [place.format(position=position) for position in range(len(batch))]
    keys = [_routing_key(each.routing_key, f"{at}.routing_key") for each, at in zip(batch, places, strict=True)]
    encoded = [encode_message(message, at, key, trace) for message, at, key in zip(batch, places, keys, strict=True)]
    runs = read_runs(batch, places)
    check_distinct(zip(keys, batch, strict=True), "$.messages")
    return place, keys, _within_limit(encoded, place), runs


def _within_limit(encoded: list[tuple[bytes, bytes]], place: str) -> list[tuple[bytes, bytes]]:
    """Return the messages, or raise `Problem` for a body that no queue accepts. No subscription may match it."""
    for position, (body, _) in enumerate(encoded):
        if len(body) > _BODY_BYTES_MAX:
            raise refused(Refused(BODY_TOO_LARGE, _BODY_BYTES_MAX, position), place)
    return encoded


def parse_publish(body: bytes, form: str) -> PublishIn | PackedPublishIn:
    """Decode the body of a publish. Raises `Problem`."""
    return parse(body, PublishIn) if form == JSON else parse(body, PackedPublishIn, form)


def part_of(topic: str, params: PublishIn | PackedPublishIn, trace: Trace, key: RequestKey | None) -> Part | None:
    """Return a request's messages as a part, or None if they are too many. Raises `Problem`."""
    if params.messages is not UNSET and len(params.messages) > REQUEST_MESSAGES_MAX:
        return None
    _, keys, encoded, runs = _encode(params, trace)
    return Part(topic, _operation(topic, keys, runs), encode_block(encoded), key)


def _operation(topic: str, routing_keys: list[str], runs: list[Run]) -> Publish:
    return Publish(topic, len(routing_keys), routing_keys if any(routing_keys) else [], runs)


async def publish(
    submit_operation: Submit, topic: str, params: PublishIn | PackedPublishIn, trace: Trace
) -> PublishedOut:
    """Publish a request's messages. `trace` is that of the request."""
    place, keys, encoded, runs = _encode(params, trace)
    block = encode_block(encoded)
    if len(block) > OPERATION_BYTES_MAX - ENVELOPE_BYTES - sum(map(len, keys)):
        if trace:  # the messages may fit without it
            return await publish(submit_operation, topic, params, {})
        raise too_large(OPERATION_BYTES_MAX)
    reply = await submit_operation(_operation(topic, keys, runs), block, as_problem=partial(_problem, place=place))
    return published(reply.outcome)


def published(outcome: Published) -> PublishedOut:
    """Return the response to a publish."""
    at = timestamp(outcome.at_ms)
    messages = [
        RoutedOut(outcome.message_id + position, at, _placed(outcome.routed, position))
        for position in range(outcome.count)
    ]
    for position, original in originals_of(outcome).items():
        messages[position] = RoutedOut(original.message_id, timestamp(original.at_ms), messages[position].queues, True)
    return PublishedOut(messages)


async def preview_publish(call: Call, topic: str, params: PublishIn | PackedPublishIn, trace: Trace) -> DryRunOut:
    """Find the queues that a request's messages would go to."""
    place, keys, encoded, runs = _encode(params, trace)
    if len(keys) > DRY_RUN_MESSAGES_MAX:
        detail = f"a dry run takes at most {DRY_RUN_MESSAGES_MAX} messages"
        raise invalid("$.messages", detail, "Send fewer messages.", DRY_RUN_MESSAGES_MAX)
    samples = [Sample(key, *each) for key, each in zip(keys, encoded, strict=True)]
    # Whether a message is a duplicate tells what the queues hold. Only a real publish would reveal that.
    may_publish = call.grant.allows(Need(Right.SEND, topic, TOPICS))
    found = await call.run(PreviewPublish(topic, samples, runs if may_publish else None))
    messages = []
    for verdicts in found.messages:
        subscriptions = [VerdictOut(each.subscription, each.queue, each.takes, each.why or UNSET) for each in verdicts]
        messages.append(DryRunMessageOut([each.queue for each in verdicts if each.takes], subscriptions))
    if not isinstance(found, DryRunVerdicts):
        return DryRunOut(True, messages, partial=True)
    if found.refusal is None:
        return DryRunOut(True, messages)
    return DryRunOut(True, messages, msgspec.convert(_problem(found.refusal, place).document, DryRunRefusalOut))


@action("GET /v1/topics/{topic}/messages/{message_id}", Right.LOOK, local=True)
async def get_routes(call: Call, topic: str, message_id: int) -> RoutedOut:
    """Get the queues that a published message went to."""
    found = await call.run(GetRoutes(topic, message_id))
    return RoutedOut(message_id, timestamp(found.at_ms), [*_placed([one], one.placed[0].first) for one in found.routed])


_Publications = Sequence[PublicationIn | PackedPublicationIn]


def _publications(params: PublishIn | PackedPublishIn) -> tuple[_Publications, str]:
    """Return the request's messages, and the template of their JSON paths."""
    if params.messages is UNSET:
        return [params], "$"
    if params.routing_key or any(getattr(params, name, UNSET) is not UNSET for name in MessageIn.__struct_fields__):
        raise invalid(
            "$.messages", "cannot be combined with the fields of a single message", "Put every message into the list."
        )
    return params.messages, BATCH_PLACE


def _routing_key(text: str, field: str) -> str:
    try:
        split_routing_key(text)
    except PatternError as error:
        raise invalid(
            field, str(error), "See docs/use/topics.md for the syntax of routing keys.", error.limit
        ) from None
    return text


def _placed(routed: Sequence[Routed], position: int) -> list[PlacedOut]:
    """Return the queues that accepted the message at `position` in a publish."""
    return [
        PlacedOut(
            one.queue,
            one.subscription,
            placed.message_id + position - placed.first,
            True if placed.duplicate else UNSET,
        )
        for one in routed
        for placed in one.placed
        if placed.first <= position < placed.first + placed.count
    ]


def _problem(refusal: Refused, place: str) -> Problem:
    problem = refused(refusal, place)
    if refusal.code == MATCHING_TOO_LONG and refusal.detail:
        field = place.format(position=refusal.position)
        problem.document |= {
            "field": field,
            "detail": f"{field} is too complex for the filter of subscription {refusal.detail}. Nothing was published.",
            "remedy": "Simplify the body or the filter, or filter on an attribute. See docs/use/topics.md.",
        }
    if refusal.queue:
        problem.document["queue"] = refusal.queue
        problem.document["detail"] += f" Nothing was published, because of queue {refusal.queue}."
    return problem


_MESSAGES = "/v1/topics/{topic}/messages"
_PUBLISHED = {201: PublishedOut, 200: DryRunOut}
_DRY_RUN = in_query("dry_run", {"enum": ["false", "true"], "default": "false"})
_PARAMETERS = [_DRY_RUN, KEY, TRACEPARENT]
ROUTES = Section.TOPICS.routes(
    # `Right.LOOK` is enough for a dry run. The rights of a real publish are checked when it is submitted.
    Route("POST", _MESSAGES, publish_messages, Right.LOOK, PublishIn, _PUBLISHED, _PARAMETERS),
    Example("/v1/topics/shop/messages", {"routing_key": "orders.paid", "body": "one frigate"}, 201),
    Example("/v1/topics/shop/messages?dry_run=true", {"routing_key": "stock.low", "body": "oars"}),
    get_routes.route,
    Example("/v1/topics/shop/messages/1"),
)
