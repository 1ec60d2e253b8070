"""The receive route, which leases messages and returns them with receipts."""

import asyncio
from functools import partial
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.message_format import MessageOut, decode_message, unquote_json
from trimaran.api.gateway.message_options import check_text, options_out
from trimaran.api.gateway.receipts import Lease, new_token, receipt_prefix
from trimaran.api.gateway.submit import submit_with, submitter_of
from trimaran.api.gateway.submitter import Submitter
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.drain import DRAIN, Drain
from trimaran.api.http.encoder import encode_list
from trimaran.api.http.fields import Count, Id, Time, describe, text
from trimaran.api.http.idempotency import RequestKey, read_request_key
from trimaran.api.http.memory_budget import Reservation, check_capacity, reservation_of
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import (
    RequestBody,
    media_type,
    queue_name,
    read,
    respond,
    wants_msgpack,
)
from trimaran.api.http.times import timestamp
from trimaran.api.native.filters import FilterIn, FilterTimeoutOut, filter_timeout, read_consumer_filter
from trimaran.api.native.messages.settle import AckIn, ResultOut, ResultsOut, ack
from trimaran.api.openapi.examples import AT, Example
from trimaran.api.openapi.route import KEY, Route, Section
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.router import ShardRouter
from trimaran.storage.block import messages_in
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.limits import BATCH_MESSAGES_MAX, CONSUMER_BYTES_MAX, RECEIVE_BYTES_MAX, WAIT_MS_MAX
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.rights import Right

Consumer = Annotated[str, text(CONSUMER_BYTES_MAX, "The name of the consumer.", least=0)]
LeaseRemaining = Annotated[
    Count,
    describe(
        "The time left on the lease, by the cluster's clock. The node estimates that clock, so the value can be a few "
        "milliseconds too high. Absent without messages, and if the node has no estimate yet."
    ),
]
ACK_APPLIED_MS = 1000
"""A receive that waits this long is still waiting when the acks that it carries are applied."""


class ConsumerIn(RequestBody):
    """The fields that a receive shares with a stream's subscription."""

    lease_ms: Lease | UnsetType = UNSET
    consumer: Consumer = ""
    filter: FilterIn | UnsetType = UNSET
    filter_on: FilterScope = "attributes"
    body_json: Annotated[
        bool, describe("Return bodies that are valid JSON as values, in `body_json`. Not available in MessagePack.")
    ] = False
    one_per_group: Annotated[
        bool,
        describe(
            "From a fifo queue, take only the first message of each group, so that none can overtake a failed one."
        ),
    ] = True


class ReceiveIn(ConsumerIn):
    """A request for messages."""

    max: Annotated[int, msgspec.Meta(ge=1, le=BATCH_MESSAGES_MAX, description="The maximum number of messages.")] = 1
    bytes_max: Annotated[
        int,
        msgspec.Meta(ge=1, le=RECEIVE_BYTES_MAX, description="The maximum size of the messages. One may exceed it."),
    ] = RECEIVE_BYTES_MAX
    wait_ms: (
        Annotated[int, msgspec.Meta(ge=0, le=WAIT_MS_MAX, description="Defaults to the queue's wait_ms.")] | UnsetType
    ) = UNSET
    ack: Annotated[
        list[str], msgspec.Meta(max_length=BATCH_MESSAGES_MAX, description="Receipts of this queue to ack first.")
    ] = []

    def members(self) -> int:
        """Count the most common fields."""
        count = 0
        if self.max != 1:
            count += 1
        if self.wait_ms is not UNSET:
            count += 1
        if self.ack:
            count += 1
        return count


class DeliveredOut(MessageOut):
    """A message that is leased to the consumer."""

    message_id: Id
    receipt: str
    attempt: Id
    timestamp: Time


class ReceivedOut(TypedDict):
    """The received messages, in delivery order. The list is empty if none became available in time."""

    messages: list[DeliveredOut]
    lease_remaining_ms: NotRequired[LeaseRemaining]
    ack_results: NotRequired[Annotated[list[ResultOut], describe("The result for each receipt in `ack`.")]]
    indexing: NotRequired[
        Annotated[bool, describe("The filter has not been applied to all messages yet. Receive again.")]
    ]
    given_up: NotRequired[FilterTimeoutOut]


async def receive_messages(request: web.Request) -> web.Response:
    """Receive and lease messages, and optionally ack earlier ones."""
    name = queue_name(request)
    params = await read(request, ReceiveIn)
    operation = receive_of(name, params, media_type(request))
    keyed = await read_request_key(request)
    submitter = submitter_of(request)
    drain = request.config_dict[DRAIN]
    raw = wants_msgpack(request)
    return respond(request, await receive(submitter, keyed, drain, operation, params, reservation_of(request), raw=raw))


def receive_of(queue: str, params: ConsumerIn, form: str) -> Receive:
    """Build the operation for a request whose media type is `form`. Raises `Problem`."""
    lease_ms = 0 if params.lease_ms is UNSET else params.lease_ms
    if params.consumer:
        check_text(params.consumer, CONSUMER_BYTES_MAX, "$.consumer")
    count = 1
    wait_ms = -1
    bytes_max = 0
    if isinstance(params, ReceiveIn):
        count = params.max
        wait_ms = -1 if params.wait_ms is UNSET else params.wait_ms
        bytes_max = params.bytes_max if params.bytes_max < RECEIVE_BYTES_MAX else 0
    filter_json = read_consumer_filter(form, params.filter, params.filter_on)
    return Receive(
        *(queue, count, lease_ms, new_token(), wait_ms, params.consumer, filter_json, params.filter_on),
        bytes_max=bytes_max,
        one_per_group=params.one_per_group,
    )


async def receive(
    submitter: Submitter,
    keyed: RequestKey | None,
    drain: Drain,
    operation: Receive,
    params: ReceiveIn,
    reservation: Reservation,
    *,
    raw: bool,
) -> object:
    """Poll for messages if the memory budget allows it, and return the response document.

    `raw`: the response format supports bytes.
    """
    check_capacity(reservation)
    about: dict[str, Any] = {}
    if params.ack:
        (outcome, block), acked = await _poll_and_ack(submitter, keyed, drain, operation, params.ack, reservation)
        about["ack_results"] = acked.results
    else:
        outcome, block = await drain.poll(operation, partial(submit_with, submitter, reservation, keyed))
    messages = delivered(outcome, block, raw=raw) if outcome.deliveries else []
    if params.body_json and not raw:
        await unquote_json(messages)
    if messages:
        about |= lease_fields(submitter.client, operation, outcome)
    if outcome.indexing:
        about["indexing"] = True
    if outcome.timed_out_id:
        about["given_up"] = filter_timeout(outcome.timed_out_id)
    if len(block) > INLINE_BYTES and not raw:
        return await encode_list("messages", messages, about)
    return {"messages": messages, **about}


async def _poll_and_ack(
    submitter: Submitter,
    keyed: RequestKey | None,
    drain: Drain,
    operation: Receive,
    receipts: list[str],
    reservation: Reservation,
) -> tuple[Reply[Received], ResultsOut]:
    """Submit a receive and its acks together, so that they share a log entry."""
    later = submitter.already_counted()
    # The acks are remembered under a key of their own, bound to the receipts alone: a retry may change its wait.
    ack_key = None if keyed is None else keyed.scope.request_key(f"{keyed.key}\nack", msgspec.msgpack.encode(receipts))
    submit_ack = partial(submit_with, later, reservation, ack_key)
    acking = asyncio.create_task(ack(submit_ack, operation.queue, AckIn(receipts), later.client))
    acking.add_done_callback(lambda task: task.cancelled() or task.exception())
    reply = None
    try:
        reply = await drain.poll(operation, partial(submit_with, submitter, reservation, keyed))
        acked = await acking
        if not reply.outcome.deliveries and operation.wait_ms < ACK_APPLIED_MS:
            # Receive again: the leader may have found the queue empty before it applied the acks, which can make
            # messages available.
            reply = await submit_with(later, reservation, keyed, msgspec.structs.replace(operation, wait_ms=0))
    except BaseException as error:
        if reply is not None and keyed is None:
            later.client.release_messages(operation, reply.outcome)
        if isinstance(error, Problem):
            acking.cancel()  # if the receive was not authorized, the acks have not started yet
        if isinstance(error, ClusterError):
            raise ClusterError("unknown", error.detail) from None
        raise
    finally:
        # A failed task refers to this frame through its traceback, so the variable would complete a reference cycle.
        del acking
    return reply, acked


def lease_fields(client: ShardRouter, operation: Receive, outcome: Received) -> dict[str, int]:
    """Return the response field for the time that is left on a lease, if that is known."""
    now_ms = client.date_ms_for(operation.queue)
    if now_ms is None:
        return {}
    left_ms = max(outcome.until_ms - now_ms, 0)
    # The gateway's estimate of the time lags by the transit of a report, so `left_ms` can exceed the whole lease. Only
    # a lease that the request names can cap it, because the gateway does not know the queue's default.
    return {"lease_remaining_ms": operation.lease_ms if 0 < operation.lease_ms < left_ms else left_ms}


def delivered(outcome: Received, block: memoryview, *, raw: bool) -> list[dict[str, Any]]:
    """Return received messages as response objects."""
    found = messages_in(block, sum([delivery.count for delivery in outcome.deliveries]))
    messages: list[dict[str, Any]] = []
    lease = receipt_prefix(outcome.token)
    for delivery in outcome.deliveries:
        first_id = delivery.message_id
        sent = timestamp(delivery.sent_ms)
        for message_id, stored in zip(range(first_id, first_id + delivery.count), found, strict=False):
            message = {"message_id": message_id, "receipt": f"{lease}{message_id:x}", **decode_message(stored, raw=raw)}
            message["attempt"] = delivery.attempt
            message["timestamp"] = sent
            if delivery.about is not None:
                message |= options_out(delivery.about, message_id - first_id)
            messages.append(message)
    return messages


# Values for the examples.
_DELIVERED = {
    "message_id": 5,
    "receipt": "120607bee5ba81aab5",
    "attributes": {},
    "body": "a sail",
    "attempt": 1,
    "timestamp": AT,
}

ROUTES = Section.MESSAGES.routes(
    Route("POST", "/v1/queues/{queue}/receive", receive_messages, Right.RECEIVE, ReceiveIn, {200: ReceivedOut}, [KEY]),
    Example(
        "/v1/queues/orders/receive",
        {"max": 3, "lease_ms": 60_000, "consumer": "worker 2"},
        200,
        {"messages": [_DELIVERED], "lease_remaining_ms": 60_000},
        key="4be0",
    ),
    Example(
        "/v1/queues/orders/receive", {"filter": {"colour": [{"prefix": "dark "}]}, "wait_ms": 0}, 200, {"messages": []}
    ),
)
