"""The send route, which validates messages and encodes them into the block that the cluster stores."""

from collections.abc import Sequence
from functools import lru_cache, partial

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import (
    Batch,
    MessageIn,
    PackedMessageIn,
    PackedPublicationIn,
    PublicationIn,
    encode_message,
)
from trimaran.api.gateway.message_options import has_options, read_runs
from trimaran.api.gateway.submit import ENVELOPE_BYTES, Submit, submit
from trimaran.api.gateway.submitter import Part
from trimaran.api.gateway.tracing import Trace, trace_of
from trimaran.api.http.fields import Duplicate, Id, Time
from trimaran.api.http.idempotency import RequestKey
from trimaran.api.http.problem import BATCH_PLACE, invalid, refused
from trimaran.api.http.request import JSON, parse, queue_name, read_either, respond, too_large
from trimaran.api.http.times import timestamp
from trimaran.api.native.messages.cloud_events import EVENT_TYPES, is_event, read_events
from trimaran.api.native.messages.shared_ids import check_distinct
from trimaran.api.openapi.examples import AT, Example
from trimaran.api.openapi.route import KEY, TRACEPARENT, Route, Section
from trimaran.cluster.client.merging import REQUEST_MESSAGES_MAX
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.block import encode_block
from trimaran.storage.limits import OPERATION_BYTES_MAX
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.options import Run
from trimaran.storage.rights import Right

MESSAGES_PER_SLICE = 64
"""Number of messages encoded between chances to yield to the event loop. This takes up to 5 ms with the largest
options.
"""


class SendIn(PublicationIn):
    """One message, or a list of messages."""

    encoded_bytes_max = OPERATION_BYTES_MAX
    messages: Batch[PublicationIn] | UnsetType = UNSET

    def members(self) -> int:
        """Count the list and the fields of its messages."""
        if self.messages is UNSET:
            return PublicationIn.members(self)
        return 1 + sum([message.members() for message in self.messages])


class PackedSendIn(PackedPublicationIn):
    """One message, or a list of messages, in MessagePack."""

    messages: Batch[PackedPublicationIn] | UnsetType = UNSET


class SentMessageOut(msgspec.Struct):
    """A message that was sent."""

    message_id: Id
    timestamp: Time | UnsetType = UNSET
    duplicate: Duplicate | UnsetType = UNSET


class SentOut(msgspec.Struct):
    """The sent messages, in request order."""

    messages: list[SentMessageOut]


async def send_messages(request: web.Request) -> web.Response:
    """Send a message or an atomic batch."""
    name = queue_name(request)
    if is_event(request):
        batch: Sequence[MessageIn | PackedMessageIn]
        batch, place = await read_events(request)
    else:
        batch, place = batch_of(await read_either(request, SendIn, PackedSendIn))
    return respond(request, await send(partial(submit, request), name, batch, place, trace_of(request.headers)), 201)


async def send(
    submit_operation: Submit,
    queue: str,
    batch: Sequence[MessageIn | PackedMessageIn],
    place: str,
    trace: Trace | None = None,
) -> SentOut:
    """Send a request's messages. See `encode_batch` for `place` and `trace`."""
    runs, block = await encode_batch(batch, place, trace)
    if runs:
        check_distinct([(queue, message) for message in batch], "$.messages")
    if len(block) > OPERATION_BYTES_MAX - ENVELOPE_BYTES:
        if trace:  # the messages may fit without it
            return await send(submit_operation, queue, batch, place)
        raise too_large(OPERATION_BYTES_MAX)
    sent = (
        await submit_operation(Send(queue, len(batch), runs), block, as_problem=partial(refused, place=place))
    ).outcome
    return SentOut(sent_messages(sent))


def batch_of(params: SendIn | PackedSendIn) -> tuple[Sequence[MessageIn | PackedMessageIn], str]:
    """Return the request's messages, and the template of their JSON paths. Raises `Problem`."""
    if params.messages is UNSET:
        return [params], "$"
    if params.routing_key or msgspec.structs.astuple(params).count(UNSET) < len(params.__struct_fields__) - 2:
        raise invalid(
            "$.messages", "cannot be combined with the fields of a single message", "Put every message into the list."
        )
    return params.messages, BATCH_PLACE


def part_of(
    queue: str,
    batch: Sequence[MessageIn | PackedMessageIn],
    trace: Trace | None = None,
    key: RequestKey | None = None,
) -> Part | None:
    """Return a request's messages as a part, or None if they are too many. Raises `Problem`."""
    if len(batch) == 1 and not has_options(batch[0]):  # the common case
        message = encode_message(batch[0], "$", getattr(batch[0], "routing_key", ""), trace)
        return Part(queue, _send_one(queue), encode_block((message,)), key)
    if len(batch) > REQUEST_MESSAGES_MAX:
        return None
    places = _places("$", len(batch))  # an invalid request gets its exact error in `send`
    block = encode_block(_encode_all(batch, places, trace))
    if (runs := read_runs(batch, places)) and len(batch) > 1:
        check_distinct([(queue, message) for message in batch], "$.messages")
    return Part(queue, Send(queue, len(batch), runs), block, key)


@lru_cache(maxsize=256)
def _send_one(queue: str) -> Send:
    return Send(queue, 1)


def parse_send(body: bytes, form: str) -> SendIn | PackedSendIn:
    """Decode the body of a send. Raises `Problem`."""
    return parse(body, SendIn) if form == JSON else parse(body, PackedSendIn, form)


async def encode_batch(
    batch: Sequence[MessageIn | PackedMessageIn], place: str, trace: Trace | None = None
) -> tuple[list[Run], bytes]:
    """Return the messages' options and their encoded block. Raises `Problem`.

    `place` is the template of a message's JSON path, for errors. `trace` is that of the request.
    """
    places = _places(place, len(batch))
    encoded = _encode_all(batch[:MESSAGES_PER_SLICE], places, trace)
    for first in range(MESSAGES_PER_SLICE, len(batch), MESSAGES_PER_SLICE):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        piece = slice(first, first + MESSAGES_PER_SLICE)
        encoded += _encode_all(batch[piece], places[piece], trace)
    return read_runs(batch, places), encode_block(encoded)


def _encode_all(
    batch: Sequence[MessageIn | PackedMessageIn], places: Sequence[str], trace: Trace | None
) -> list[tuple[bytes, bytes]]:
    return [
        encode_message(message, place, getattr(message, "routing_key", ""), trace)
        for message, place in zip(batch, places, strict=False)
    ]


@lru_cache(maxsize=32)
def _places(place: str, count: int) -> tuple[str, ...]:
    return tuple([place.format(position=position) for position in range(count)])


def sent_messages(sent: Sent) -> list[SentMessageOut]:
    """Return the id of each sent message, in request order."""
    at = timestamp(sent.at_ms)
    if not sent.runs:
        if sent.count == 1:
            return [SentMessageOut(sent.message_id, at)]
        return [SentMessageOut(message_id, at) for message_id in range(sent.message_id, sent.message_id + sent.count)]
    out: list[SentMessageOut] = []
    for run in sent.runs:
        ids = range(run.message_id, run.message_id + run.count)
        if run.duplicate:
            out += [SentMessageOut(message_id, duplicate=True) for message_id in ids]
        else:
            out += [SentMessageOut(message_id, at) for message_id in ids]
    return out


_SEND = "/v1/queues/{queue}/messages"

# Values for the examples.
_ONE = {"body": "one ketch", "key": "order 8", "attributes": {"colour": "red"}}
_BATCH = {"messages": [{"body": "two oars", "delay_ms": 60_000}, {"body_base64": "AP8=", "priority": 9}]}

ROUTES = Section.MESSAGES.routes(
    Route("POST", _SEND, send_messages, Right.SEND, SendIn, {201: SentOut}, [KEY, TRACEPARENT], EVENT_TYPES),
    Example("/v1/queues/orders/messages", _ONE, 201, {"messages": [{"message_id": 6, "timestamp": AT}]}, key="7f3a"),
    Example(
        "/v1/queues/orders/messages", _BATCH, 201, {"messages": [{"message_id": n, "timestamp": AT} for n in (6, 7)]}
    ),
)
