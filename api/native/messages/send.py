"""The send route, which validates messages and encodes them into the block that the cluster stores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache, partial

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import Batch, MessageIn, PackedMessageIn, encode_message
from trimaran.api.gateway.message_options import has_options, read_runs
from trimaran.api.gateway.submit import ENVELOPE_BYTES, Submit, submit
from trimaran.api.gateway.tracing import attach_trace, trace_of
from trimaran.api.http.fields import Duplicate, Id, Time
from trimaran.api.http.problem import BATCH_PLACE, Problem, invalid, refused
from trimaran.api.http.request import JSON, parse, queue_name, read_either, respond, too_large
from trimaran.api.http.times import timestamp
from trimaran.api.native.messages.cloud_events import EVENT_TYPES, is_event, read_events
from trimaran.api.openapi.route import KEY, TRACEPARENT, Route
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


class SendIn(MessageIn):
    """One message, or a list of messages."""

    encoded_bytes_max = OPERATION_BYTES_MAX
    messages: Batch[MessageIn] | UnsetType = UNSET

    def members(self) -> int:
        """Count the list and the fields of its messages."""
        if self.messages is UNSET:
            return MessageIn.members(self)
        return 1 + sum([message.members() for message in self.messages])


class PackedSendIn(PackedMessageIn):
    """One message, or a list of messages, in MessagePack."""

    messages: Batch[PackedMessageIn] | UnsetType = UNSET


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
    return respond(request, await send(partial(submit, request), name, batch, place, trace_of(request)), 201)


async def send(
    submit_operation: Submit,
    queue: str,
    batch: Sequence[MessageIn | PackedMessageIn],
    place: str,
    trace: Mapping[str, str] | None = None,
) -> SentOut:
    """Send a request's messages. See `encode_batch` for `place` and `trace`."""
    runs, block = await encode_batch(batch, place, trace)
    if len(block) > OPERATION_BYTES_MAX - ENVELOPE_BYTES:
        raise too_large(OPERATION_BYTES_MAX)
    sent = (
        await submit_operation(Send(queue, len(batch), runs), block, as_problem=partial(refused, place=place))
    ).outcome
    return SentOut(sent_messages(sent))


def batch_of(params: SendIn | PackedSendIn) -> tuple[Sequence[MessageIn | PackedMessageIn], str]:
    """Return the request's messages, and the template of their JSON paths. Raises `Problem`."""
    if params.messages is UNSET:
        return [params], "$"
    if msgspec.structs.astuple(params).count(UNSET) < len(params.__struct_fields__) - 1:
        raise invalid(
            "$.messages", "cannot be combined with the fields of a single message", "Put every message into the list."
        )
    return params.messages, BATCH_PLACE


def plain_messages(body: bytes, form: str) -> Sequence[MessageIn | PackedMessageIn] | None:
    """Return the messages of a request that may be combined with others, or None if it must run alone.

    It must if a message has options. So must an invalid request, which then fails again with its own error.
    """
    try:
        messages, _ = batch_of(parse_send(body, form))
    except Problem:
        return None
    return None if any(map(has_options, messages)) else messages


def parse_send(body: bytes, form: str) -> SendIn | PackedSendIn:
    """Decode the body of a send. Raises `Problem`."""
    return parse(body, SendIn) if form == JSON else parse(body, PackedSendIn, form)


async def encode_batch(
    batch: Sequence[MessageIn | PackedMessageIn], place: str, trace: Mapping[str, str] | None = None
) -> tuple[list[Run], bytes]:
    """Return the messages' options and their encoded block. Raises `Problem`.

    `place` is the template of a message's JSON path, for errors. `trace` has the attributes to add to messages without
    a trace context (`api.gateway.tracing`).
    """
    if trace:
        attach_trace(trace, batch)
    places = _places(place, len(batch))
    encoded = list(map(encode_message, batch[:MESSAGES_PER_SLICE], places))
    for first in range(MESSAGES_PER_SLICE, len(batch), MESSAGES_PER_SLICE):
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        piece = slice(first, first + MESSAGES_PER_SLICE)
        encoded += map(encode_message, batch[piece], places[piece])
    return read_runs(batch, places), encode_block(encoded)


@lru_cache(maxsize=32)
def _places(place: str, count: int) -> tuple[str, ...]:
    return tuple([place.format(position=position) for position in range(count)])


def sent_messages(sent: Sent) -> list[SentMessageOut]:
    """Return the id of each sent message, in request order."""
    at = timestamp(sent.at_ms)
    if not sent.runs:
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
ROUTES = (Route("POST", _SEND, send_messages, Right.SEND, SendIn, {201: SentOut}, [KEY, TRACEPARENT], EVENT_TYPES),)
