"""The transaction route, which settles and sends messages atomically in one log entry.

Steps run in the order acks, nacks, extends, deletes, sends. Each behaves like the separate request.
"""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, NamedTuple, cast

import msgspec
from aiohttp import web
from msgspec import UNSET

from trimaran.api.access.authentication import audited
from trimaran.api.gateway.message_format import Batch, MessageIn, PackedMessageIn
from trimaran.api.gateway.receipts import read_receipts, stale_pairs
from trimaran.api.gateway.submit import ENVELOPE_BYTES, Submit, submit
from trimaran.api.gateway.tracing import Trace, trace_of
from trimaran.api.http.fields import Count, QueueName
from trimaran.api.http.problem import BATCH_PLACE, Problem, invalid, refused
from trimaran.api.http.request import MESSAGE_ID_MAX, RequestBody, check_queue, read_either, respond, too_large
from trimaran.api.management.runner import Result
from trimaran.api.native.messages.send import SentMessageOut, encode_batch, sent_messages
from trimaran.api.native.messages.settle import AckIn, ExtendIn, NackIn, ack_of, check_nack, extend_of, nack_of
from trimaran.api.native.messages.shared_ids import check_distinct
from trimaran.api.openapi.examples import AT, RECEIPT, Example
from trimaran.api.openapi.route import KEY, TRACEPARENT, Route, Section
from trimaran.storage.limits import (
    CHUNK_MESSAGES_MAX,
    OPERATION_BYTES_MAX,
    TRANSACTION_CLAIMS_MAX,
    TRANSACTION_MESSAGES_MAX,
    TRANSACTION_NACKS_MAX,
    TRANSACTION_NOTE_BYTES_MAX,
    TRANSACTION_STEPS_MAX,
)
from trimaran.storage.operations import refusals
from trimaran.storage.operations.messages import CancelMessage
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack, Settled
from trimaran.storage.operations.transactions import Step, Transaction, count_messages
from trimaran.storage.rights import Right

# A transaction is applied in one tick, which may block a shard's event loop for at most 100 ms. The gateway knows
# neither the queues' settings nor their chunks, so it assumes the worst. The costs are CPU time, measured by
# `benchmarks/holds`.
RUN_US = 110
"""Cost of acking or extending one run of consecutive receipts, in a queue with groups and a history."""
NACK_US = 210
"""Cost of nacking one message into a dead-letter queue."""
CHUNK_US = 260
"""Cost of reading and rewriting a full chunk in which adjacent messages all differ in state."""
BUDGET_US = 90_000


class AcksIn(AckIn, kw_only=True):
    """Messages to ack in one queue."""

    queue: QueueName


class NacksIn(NackIn, kw_only=True):
    """Messages to nack in one queue."""

    queue: QueueName


class ExtendsIn(ExtendIn, kw_only=True):
    """Messages whose leases to extend in one queue."""

    queue: QueueName


class DeletesIn(RequestBody):
    """A message to delete. It must not be leased, and no message of the transaction may be a duplicate."""

    queue: QueueName
    message_id: Annotated[int, msgspec.Meta(ge=1, le=MESSAGE_ID_MAX)]


class SendsIn(RequestBody):
    """Messages to send to a queue."""

    queue: QueueName
    messages: Batch[MessageIn]


class PackedSendsIn(RequestBody):
    """Messages to send to a queue, in MessagePack."""

    queue: QueueName
    messages: Batch[PackedMessageIn]


_STEPS = f"At most {TRANSACTION_STEPS_MAX} steps with {TRANSACTION_MESSAGES_MAX} receipts and messages in total."
type _Steps[S] = Annotated[list[S], msgspec.Meta(max_length=TRANSACTION_STEPS_MAX, description=_STEPS)]


class _SettleSteps(RequestBody):
    acks: _Steps[AcksIn] = []
    nacks: _Steps[NacksIn] = []
    extends: _Steps[ExtendsIn] = []
    deletes: _Steps[DeletesIn] = []

    def without_free_text(self) -> RequestBody:
        """Omit the reasons of the nacks."""
        return msgspec.structs.replace(self, nacks=[nack.without_free_text() for nack in self.nacks])


class TransactionIn(_SettleSteps):
    """Steps that run atomically, in this order: acks, nacks, extends, deletes, sends."""

    encoded_bytes_max = OPERATION_BYTES_MAX
    sends: _Steps[SendsIn] = []

    def members(self) -> int:
        """Count the lists, the fields of their steps, and the fields of the messages."""
        members = sum([2 * len(self.acks), 3 * len(self.extends), 2 * len(self.nacks), 2 * len(self.sends)])
        members += 2 * len(self.deletes)
        for nack in self.nacks:
            if nack.delay_ms is not UNSET:
                members += 1
            if nack.reason:
                members += 1
        notes = [each.notes for each in self.acks] + [each.notes for each in self.extends]
        members += sum([1 + len(each) for each in notes if each])
        lists = sum([bool(steps) for steps in (self.acks, self.nacks, self.extends, self.deletes, self.sends)])
        return lists + members + sum([message.members() for step in self.sends for message in step.messages])


class PackedTransactionIn(_SettleSteps):
    """Steps that run atomically, in MessagePack."""

    sends: _Steps[PackedSendsIn] = []


class _Step(NamedTuple):
    """A step of the transaction. `place` is its JSON path in the request. `positions` maps each receipt's message id
    and token to its index in the step's list.
    """

    operation: Step
    place: str
    positions: dict[tuple[int, int], int] = {}


class SendsOut(msgspec.Struct):
    """The messages that were sent to a queue, in request order."""

    queue: str
    messages: list[SentMessageOut]


class CommittedOut(msgspec.Struct):
    """The numbers of settled messages, and the messages that were sent."""

    acked: Count
    nacked: Count
    extended: Count
    sends: list[SendsOut]


async def commit_transaction(request: web.Request) -> web.StreamResponse:
    """Ack, nack, extend, delete and send atomically."""
    params = await read_either(request, TransactionIn, PackedTransactionIn)
    return respond(request, await commit(request, partial(submit, request), params, trace_of(request.headers)))


async def commit(
    request: web.Request, submit_operation: Submit, params: TransactionIn | PackedTransactionIn, trace: Trace
) -> CommittedOut:
    """Commit a transaction. If it deletes messages, it gets an audit record for `request`."""
    if not params.deletes:
        return await _commit(submit_operation, params, trace)

    async def run() -> Result:
        return Result(200, await _commit(submit_operation, params, trace))

    queues = ", ".join(dict.fromkeys(each.queue for each in params.deletes))
    ids = ", ".join(str(each.message_id) for each in params.deletes)
    return cast("CommittedOut", (await audited(request, run, "delete in transaction", queues, ids)).document)


async def _commit(submit_operation: Submit, params: TransactionIn | PackedTransactionIn, trace: Trace) -> CommittedOut:
    steps: list[_Step] = []
    for name in ("acks", "nacks", "extends"):
        for number, step in enumerate(getattr(params, name)):
            steps += _settle(step, f"$.{name}[{number}]")
    for number, deleting in enumerate(params.deletes):
        check_queue(deleting.queue, f"$.deletes[{number}].queue")
        steps.append(_Step(CancelMessage(deleting.queue, deleting.message_id), f"$.deletes[{number}]"))
    blocks: list[bytes] = []
    sends: Sequence[SendsIn | PackedSendsIn] = params.sends
    for number, sending in enumerate(sends):
        place = f"$.sends[{number}]"
        check_queue(sending.queue, f"{place}.queue")
        runs, block = await encode_batch(sending.messages, place + BATCH_PLACE.removeprefix("$"), trace)
        blocks.append(block)
        steps.append(_Step(Send(sending.queue, len(sending.messages), runs), place))
    _check_limits(steps)
    check_distinct([(sending.queue, message) for sending in sends for message in sending.messages], "$.sends")
    if sum(map(len, blocks)) > OPERATION_BYTES_MAX - ENVELOPE_BYTES:
        if trace:  # the messages may fit without it
            return await _commit(submit_operation, params, {})
        raise too_large(OPERATION_BYTES_MAX)
    operation = Transaction([step.operation for step in steps], [len(block) for block in blocks])
    committed = (await submit_operation(operation, b"".join(blocks), as_problem=lambda no: _refused(no, steps))).outcome
    sent = [outcome for outcome in committed.outcomes if isinstance(outcome, Sent)]
    sent_to = [SendsOut(sending.queue, sent_messages(each)) for sending, each in zip(sends, sent, strict=True)]
    settled = (_receipts(params.acks), _receipts(params.nacks), _receipts(params.extends))
    return CommittedOut(*settled, sent_to)


def _settle(params: AcksIn | NacksIn | ExtendsIn, place: str) -> list[_Step]:
    """Build the steps for one ack, nack or extend.

    A message that appears under several leases needs a step for each, because a refusal reports stale messages by id
    alone.
    """
    check_queue(params.queue, f"{place}.queue")
    if isinstance(params, NacksIn):
        check_nack(params, place)
    parsed = read_receipts(params.receipts)
    positions: dict[tuple[int, int], int] = {}
    for position, pair in enumerate(parsed.known):
        if pair is None:
            field = f"{place}.receipts[{position}]"
            raise invalid(field, "not a valid receipt", "Send the receipt exactly as it was received.")
        positions.setdefault(pair, position)
    return [_Step(_operation(params, claims), place, positions) for claims in parsed.rounds]


def _operation(params: AcksIn | NacksIn | ExtendsIn, claims: list[Claim]) -> Ack | Nack | Extend:
    match params:
        case ExtendsIn():
            return extend_of(params.queue, params, claims)
        case NacksIn():
            return nack_of(params.queue, params, claims)
        case AcksIn():
            return ack_of(params.queue, params, claims)


def _check_limits(steps: list[_Step]) -> None:
    if not steps:
        raise invalid("$", "the transaction is empty", "Give acks, nacks, extends, deletes or sends.")
    if len(steps) > TRANSACTION_STEPS_MAX:
        detail = f"{len(steps)} steps, at most {TRANSACTION_STEPS_MAX} are allowed"
        raise invalid("$", detail, "Combine the steps for the same queue.", TRANSACTION_STEPS_MAX)
    messages = sum(count_messages(step.operation) for step in steps)
    if messages > TRANSACTION_MESSAGES_MAX:
        detail = f"{messages} receipts and messages, at most {TRANSACTION_MESSAGES_MAX} are allowed"
        raise invalid("$", detail, "Split it into several transactions.", TRANSACTION_MESSAGES_MAX)
    _check_cost([step.operation for step in steps if isinstance(step.operation, Ack | Nack | Extend)])
    noted = [step.operation for step in steps if isinstance(step.operation, Ack | Extend)]
    note_bytes = sum(len(note.encode()) for operation in noted for note in operation.notes.values())
    if note_bytes > TRANSACTION_NOTE_BYTES_MAX:
        detail = f"notes take {note_bytes} bytes, at most {TRANSACTION_NOTE_BYTES_MAX} are allowed"
        raise invalid("$", detail, "Send large results as messages.", TRANSACTION_NOTE_BYTES_MAX)


def _check_cost(steps: Sequence[Ack | Nack | Extend]) -> None:
    """Raise `Problem` if the steps exceed the counts that are always allowed, and may take too long."""
    nacks = sum(count_messages(step) for step in steps if isinstance(step, Nack))
    runs = sum(len(step.claims) for step in steps)
    if (nacks <= TRANSACTION_NACKS_MAX and runs <= TRANSACTION_CLAIMS_MAX) or _cost_us(steps) <= BUDGET_US:
        return
    if nacks > TRANSACTION_NACKS_MAX:
        detail = f"{nacks} receipts to nack would hold up other requests; {TRANSACTION_NACKS_MAX} are always allowed"
        raise invalid("$.nacks", detail, "Nack the rest in a separate request.", TRANSACTION_NACKS_MAX)
    detail = f"{runs} runs of receipts would hold up other requests; {TRANSACTION_CLAIMS_MAX} are always allowed"
    remedy = "Keep the receipts of each receive in order, or split it into several transactions."
    raise invalid("$", detail, remedy, TRANSACTION_CLAIMS_MAX)


def _cost_us(steps: Sequence[Ack | Nack | Extend]) -> float:
    cost_us = 0.0
    for step in steps:
        cost_us += NACK_US * count_messages(step) if isinstance(step, Nack) else RUN_US * len(step.claims)
        cost_us += CHUNK_US * _full_chunks(step.claims)
    return cost_us


def _full_chunks(claims: Sequence[Claim]) -> float:
    """Estimate how many full chunks the claims touch. A chunk holds consecutive ids, so close claims share theirs."""
    ids = covered_end = 0
    for claim in sorted(claims, key=lambda claim: claim.message_id):
        end = claim.message_id + claim.count + CHUNK_MESSAGES_MAX
        ids += max(0, end - max(claim.message_id - CHUNK_MESSAGES_MAX, covered_end))
        covered_end = max(covered_end, end)
    return min(ids / CHUNK_MESSAGES_MAX, sum(claim.count for claim in claims))


def _refused(refusal: Refused, steps: list[_Step]) -> Problem:
    """Convert a refusal to a problem whose field names the failed step."""
    step = steps[refusal.step]
    problem = refused(refusal, step.place + BATCH_PLACE.removeprefix("$"))
    match refusal.code:
        case refusals.STALE_RECEIPT:
            assert isinstance(step.operation, Ack | Nack | Extend)
            claimed = step.operation.claims
            pairs = stale_pairs(claimed, Settled(refusal.stale))
            stale = sorted(step.positions[pair] for pair in pairs)
            fields = [f"{step.place}.receipts[{position}]" for position in stale]
            more = f" and {len(fields) - 1} more" if len(fields) > 1 else ""
            problem.document["detail"] = f"{fields[0]}{more}: the receipt no longer holds the message."
            problem.document |= {"field": fields[0], "stale": fields}
        case refusals.MESSAGE_NOT_FOUND | refusals.MESSAGE_LEASED | refusals.DUPLICATE_MESSAGE:
            problem.document["field"] = step.place
        case refusals.QUEUE_NOT_FOUND | refusals.QUEUE_FULL:
            field = f"{step.place}.queue"
            queue = step.operation.queue
            detail = f"{field} is {queue}. {problem.document['detail']}"
            problem.document |= {"field": field, "queue": queue, "detail": detail}
    return problem


def _receipts(steps: Sequence[AcksIn | NacksIn | ExtendsIn]) -> int:
    return sum(len(set(step.receipts)) for step in steps)


_KEYS = [KEY, TRACEPARENT]

# Values for the examples.
_ACK_AND_SEND = {
    "acks": [{"queue": "orders", "receipts": [RECEIPT]}],
    "sends": [{"queue": "mails", "messages": [{"body": "your sloop is on its way"}]}],
}
_SENT = {"queue": "mails", "messages": [{"message_id": 2, "timestamp": AT}]}
_STALE = {
    "type": "urn:trimaran:stale-receipt",
    "title": "A receipt is stale, so the request had no effect",
    "status": 409,
    "detail": "$.nacks[0].receipts[0]: the receipt no longer holds the message.",
    "remedy": "Remove that receipt, and receive the message again.",
    "field": "$.nacks[0].receipts[0]",
    "stale": ["$.nacks[0].receipts[0]"],
}

ROUTES = Section.MESSAGES.routes(
    # `Right.LOOK` is only the minimum. The right that each step needs is checked when the transaction is submitted.
    Route("POST", "/v1/transactions", commit_transaction, Right.LOOK, TransactionIn, {200: CommittedOut}, _KEYS),
    Example(
        "/v1/transactions", _ACK_AND_SEND, 200, {"acked": 1, "nacked": 0, "extended": 0, "sends": [_SENT]}, key="e5d2"
    ),
    Example("/v1/transactions", {"nacks": [{"queue": "orders", "receipts": ["17a314955fe9792393"]}]}, 409, _STALE),
)
