"""Receive: messages are leased, and leave with receipts."""

from __future__ import annotations

from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Right
from trimaran.api.http.decoder import AT_ONCE_BYTES
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.encoder import in_pieces
from trimaran.api.http.fields import Id, Time, said, text
from trimaran.api.http.memory_budget import check_room
from trimaran.api.http.request import Wish, answer, queue_name, read, wants_msgpack
from trimaran.api.http.times import timestamp
from trimaran.api.native.filters import FilterIn, GivenUpOut, given_up, read_consumer_filter
from trimaran.api.native.message_format import MessageOut, decode_part, unquote_json
from trimaran.api.native.message_options import check_text, options_out
from trimaran.api.native.receipts import Lease, new_token, receipt
from trimaran.api.native.submit import submit
from trimaran.api.openapi.route import KEY, Route
from trimaran.storage.block import messages_in
from trimaran.storage.filters.filter import On
from trimaran.storage.limits import BATCH_MESSAGES_MAX, CONSUMER_BYTES_MAX, WAIT_MS_MAX
from trimaran.storage.operations.receive import Delivery, Receive, Received

Consumer = Annotated[str, text(CONSUMER_BYTES_MAX, least=0)]


class ReceiveIn(Wish):
    """A consumer's wish for messages."""

    max: Annotated[int, msgspec.Meta(ge=1, le=BATCH_MESSAGES_MAX)] = 1
    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=WAIT_MS_MAX, description="Default: the queue's.")] | UnsetType = UNSET
    lease_ms: Lease | UnsetType = UNSET
    consumer: Consumer = ""
    filter: FilterIn | UnsetType = UNSET
    filter_on: On = "attributes"
    body_json: Annotated[bool, said("Bodies that are JSON come as values, in `body_json`. Not in msgpack.")] = False


class DeliveredOut(MessageOut):
    """A message that is held for the consumer, until its lease ends."""

    message_id: Id
    receipt: str
    attempt: Id
    timestamp: Time


class ReceivedOut(TypedDict):
    """Messages, in their order; none if there was none in time."""

    messages: list[DeliveredOut]
    indexing: NotRequired[Annotated[bool, said("Nothing yet: not all messages have been put to the filter.")]]
    given_up: NotRequired[GivenUpOut]


async def receive_messages(request: web.Request) -> web.Response:
    """Lease messages."""
    name, wish = queue_name(request), await read(request, ReceiveIn)
    lease_ms = 0 if wish.lease_ms is UNSET else wish.lease_ms
    check_text(wish.consumer, CONSUMER_BYTES_MAX, "$.consumer", empty=True)
    wait_ms = -1 if wish.wait_ms is UNSET else wish.wait_ms
    wanted = read_consumer_filter(request, wish.filter, wish.filter_on)
    operation = Receive(name, wish.max, lease_ms, new_token(), wait_ms, wish.consumer, wanted, wish.filter_on)
    check_room(request)
    reply = await request.config_dict[DRAIN].poll(operation, lambda asked: submit(request, asked))
    assert isinstance(reply.outcome, Received)
    messages = delivered(reply.outcome, reply.block, raw=wants_msgpack(request))
    if wish.body_json and not wants_msgpack(request):
        await unquote_json(messages)
    is_large = len(reply.block) > AT_ONCE_BYTES and not wants_msgpack(request)
    about: dict[str, Any] = {"indexing": True} if reply.outcome.indexing else {}
    if reply.outcome.given_up_id:
        about["given_up"] = given_up(reply.outcome.given_up_id)
    return answer(request, await in_pieces("messages", messages, about) if is_large else {"messages": messages} | about)


def delivered(outcome: Received, block: memoryview, *, raw: bool) -> list[dict[str, Any]]:
    """Received messages as clients see them."""
    found = messages_in(block, sum(delivery.count for delivery in outcome.deliveries))
    messages: list[dict[str, Any]] = []
    for delivery in outcome.deliveries:
        same = {"attempt": delivery.attempt, "timestamp": timestamp(delivery.sent_ms)}
        for position, message_id in enumerate(_ids(delivery)):
            lease = {"message_id": message_id, "receipt": receipt(message_id, outcome.token)}
            message = lease | decode_part(next(found), raw=raw) | same
            if delivery.about is not None:
                message |= options_out(delivery.about, position)
            messages.append(message)
    return messages


def _ids(run: Delivery) -> range:
    return range(run.message_id, run.message_id + run.count)


ROUTES = (
    Route("POST", "/v1/queues/{queue}/receive", receive_messages, Right.RECEIVE, ReceiveIn, {200: ReceivedOut}, [KEY]),
)
