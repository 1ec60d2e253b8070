"""The receive route, which leases messages and returns them with receipts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Right
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.encoder import encode_list
from trimaran.api.http.fields import Id, Time, describe, text
from trimaran.api.http.legacy import LEGACY
from trimaran.api.http.memory_budget import Reservation, check_capacity, reservation_of
from trimaran.api.http.request import RequestBody, media_type, queue_name, read, respond, wants_msgpack
from trimaran.api.http.times import timestamp
from trimaran.api.native.filters import FilterIn, FilterTimeoutOut, filter_timeout, read_consumer_filter
from trimaran.api.native.message_format import MessageOut, decode_message, unquote_json
from trimaran.api.native.message_options import check_text, options_out
from trimaran.api.native.receipts import Lease, new_token, receipt_prefix
from trimaran.api.native.submit import submit
from trimaran.api.openapi.route import KEY, Route
from trimaran.cluster.client.reply import Reply
from trimaran.storage.block import messages_in
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.limits import BATCH_MESSAGES_MAX, CONSUMER_BYTES_MAX, WAIT_MS_MAX
from trimaran.storage.operations.receive import Receive, Received

Consumer = Annotated[str, text(CONSUMER_BYTES_MAX, "The name of the consumer.", least=0)]


class ReceiveIn(RequestBody):
    """A request for messages."""

    max: Annotated[int, msgspec.Meta(ge=1, le=BATCH_MESSAGES_MAX, description="The maximum number of messages.")] = 1
    wait_ms: (
        Annotated[int, msgspec.Meta(ge=0, le=WAIT_MS_MAX, description="Defaults to the queue's wait_ms.")] | UnsetType
    ) = UNSET
    lease_ms: Lease | UnsetType = UNSET
    consumer: Consumer = ""
    filter: FilterIn | UnsetType = UNSET
    filter_on: FilterScope = "attributes"
    body_json: Annotated[
        bool, describe("Return bodies that are valid JSON as values, in `body_json`. Not available in MessagePack.")
    ] = False


class DeliveredOut(MessageOut):
    """A message that is leased to the consumer."""

    message_id: Id
    receipt: str
    attempt: Id
    timestamp: Time


class ReceivedOut(TypedDict):
    """The received messages, in delivery order. The list is empty if none became available in time."""

    messages: list[DeliveredOut]
    indexing: NotRequired[
        Annotated[bool, describe("The filter has not been applied to all messages yet. Receive again.")]
    ]
    sifting: NotRequired[Annotated[bool, LEGACY]]
    given_up: NotRequired[FilterTimeoutOut]


async def receive_messages(request: web.Request) -> web.Response:
    """Receive and lease messages."""
    name, params = queue_name(request), await read(request, ReceiveIn)
    poll = partial(
        request.config_dict[DRAIN].poll, receive_of(name, params, media_type(request)), partial(submit, request)
    )
    return respond(request, await receive(poll, params, reservation_of(request), raw=wants_msgpack(request)))


def receive_of(queue: str, params: ReceiveIn, form: str) -> Receive:
    """Build the operation for a request whose media type is `form`. Raises `Problem`."""
    lease_ms = 0 if params.lease_ms is UNSET else params.lease_ms
    check_text(params.consumer, CONSUMER_BYTES_MAX, "$.consumer", empty=True)
    wait_ms = -1 if params.wait_ms is UNSET else params.wait_ms
    filter_json = read_consumer_filter(form, params.filter, params.filter_on)
    return Receive(queue, params.max, lease_ms, new_token(), wait_ms, params.consumer, filter_json, params.filter_on)


async def receive(
    poll: Callable[[], Awaitable[Reply[Received]]], params: ReceiveIn, reservation: Reservation, *, raw: bool
) -> object:
    """Poll for messages if the memory budget allows it, and return the response document.

    `raw`: the response format supports bytes.
    """
    check_capacity(reservation)
    outcome, block = await poll()
    messages = delivered(outcome, block, raw=raw) if outcome.deliveries else []
    if params.body_json and not raw:
        await unquote_json(messages)
    about: dict[str, Any] = {"indexing": True, "sifting": True} if outcome.indexing else {}
    if outcome.timed_out_id:
        about["given_up"] = filter_timeout(outcome.timed_out_id)
    if len(block) > INLINE_BYTES and not raw:
        return await encode_list("messages", messages, about)
    return {"messages": messages, **about}


def delivered(outcome: Received, block: memoryview, *, raw: bool) -> list[dict[str, Any]]:
    """Return received messages as response objects."""
    found = messages_in(block, sum([delivery.count for delivery in outcome.deliveries]))
    messages: list[dict[str, Any]] = []
    lease = receipt_prefix(outcome.token)
    for delivery in outcome.deliveries:
        first_id, sent = delivery.message_id, timestamp(delivery.sent_ms)
        for message_id, stored in zip(range(first_id, first_id + delivery.count), found, strict=False):
            message = {"message_id": message_id, "receipt": f"{lease}{message_id:x}", **decode_message(stored, raw=raw)}
            message["attempt"], message["timestamp"] = delivery.attempt, sent
            if delivery.about is not None:
                message |= options_out(delivery.about, message_id - first_id)
            messages.append(message)
    return messages


ROUTES = (
    Route("POST", "/v1/queues/{queue}/receive", receive_messages, Right.RECEIVE, ReceiveIn, {200: ReceivedOut}, [KEY]),
)
