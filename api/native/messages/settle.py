"""The ack, nack and extend routes."""

from collections.abc import Callable, Container, Iterator
from functools import partial
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.gateway.context import CLIENT
from trimaran.api.gateway.message_options import Delay, check_text
from trimaran.api.gateway.receipts import (
    Lease,
    ParsedReceipts,
    Receipts,
    read_receipt,
    read_receipts,
    split_claims,
    stale_pairs,
)
from trimaran.api.gateway.submit import Submit, submit
from trimaran.api.gateway.submitter import Part
from trimaran.api.http.fields import describe, text
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import RequestBody, idempotency_key, parse, queue_name, read, respond
from trimaran.api.openapi.examples import RECEIPT, Example
from trimaran.api.openapi.route import KEY, Route, Section
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.client.settle_retries import PieceSubmitter
from trimaran.storage.limits import (
    ENTRY_COST_MAX,
    NOTE_BYTES_MAX,
    REASON_BYTES_MAX,
    TRACEBACK_BATCH_BYTES_MAX,
    TRACEBACK_BYTES_MAX,
)
from trimaran.storage.operations.settle import SPANS_MAX, Ack, Claim, Extend, Nack, Settled, spans_of
from trimaran.storage.rights import Right

NACKS_PER_OPERATION = 100
"""Maximum messages in one nack operation. Moving a message to a dead-letter queue costs several times as much as an
ack.
"""
CLAIMS_PER_OPERATION = ENTRY_COST_MAX
"""Maximum runs of consecutive receipts in one ack or extend operation, if their ids are close together."""

Reason = Annotated[
    str, describe(f"Text for the message's history. A longer one is shortened to {REASON_BYTES_MAX} bytes in UTF-8.")
]
Notes = Annotated[
    dict[str, Annotated[str, text(NOTE_BYTES_MAX, least=0)]],
    describe("Progress reports or results to attach to the messages, by receipt."),
]


class AckIn(RequestBody):
    """Messages to ack."""

    receipts: Receipts
    notes: Notes = {}

    def members(self) -> int:
        """Count the given fields and the notes."""
        return 1 + bool(self.notes) + len(self.notes)


class NackIn(RequestBody):
    """Messages to nack."""

    receipts: Receipts
    delay_ms: Delay | UnsetType = UNSET
    reason: Reason = ""
    failed: Annotated[bool, describe("If false, the delivery does not count as an attempt.")] = True
    give_up: Annotated[bool, describe("Dead-letter the messages now, even if attempts remain.")] = False
    traceback: Annotated[
        str, describe(f"The failure's traceback. Only its last {TRACEBACK_BYTES_MAX} bytes are stored.")
    ] = ""
    whole_queue: Annotated[
        bool,
        describe(
            "Throttle the queue: it delivers nothing for delay_ms, but for at most an hour. "
            "A stale receipt throttles nothing. From level 14 on."
        ),
    ] = False

    def without_free_text(self) -> NackIn:
        """Omit the reason and the traceback."""
        return msgspec.structs.replace(self, reason="", traceback="")


class ExtendIn(RequestBody):
    """Messages whose leases to extend."""

    receipts: Receipts
    lease_ms: Lease
    notes: Notes = {}

    def members(self) -> int:
        """Count the given fields and the notes."""
        return 2 + bool(self.notes) + len(self.notes)


_Done = Literal["acked", "nacked", "extended"]


class ResultOut(msgspec.Struct):
    """The result for one receipt. `stale`: it no longer holds the message. `invalid`: it is malformed."""

    receipt: str
    status: Literal["acked", "nacked", "extended", "stale", "invalid"]


class ResultsOut(msgspec.Struct):
    """The result for each receipt, in request order."""

    results: list[ResultOut]


async def ack_messages(request: web.Request) -> web.Response:
    """Ack messages, which removes them from the queue."""
    name = queue_name(request)
    params = await read(request, AckIn)
    idempotency_key(request.headers)  # validate the header even if no operation is submitted
    return respond(request, await ack(partial(submit, request), name, params, request.config_dict[CLIENT]))


async def ack(submit_operation: Submit, queue: str, params: AckIn, client: ShardRouter) -> ResultsOut:
    """Ack the messages of a request."""
    parsed = read_receipts(params.receipts)
    stale = await settle(submit_operation, parsed.claims, partial(ack_of, queue, params), client)
    return _results(params.receipts, parsed, stale, "acked")


class AckPart(Part, kw_only=True):
    """An ack, with its receipts."""

    receipts: list[str]
    parsed: ParsedReceipts


def part_of(queue: str, body: bytes, form: str) -> AckPart | None:
    """Return an ack as a part, or None if it has notes or is not exactly one operation. Raises `Problem`."""
    params = parse(body, AckIn, form)
    if params.notes or len(params.receipts) > SPANS_MAX:
        return None
    parsed = read_receipts(params.receipts)
    return AckPart(queue, Ack(queue, parsed.claims), receipts=params.receipts, parsed=parsed) if parsed.claims else None


def acked(part: AckPart, outcome: Settled) -> ResultsOut:
    """Return the response to a part."""
    stale = stale_pairs(part.parsed.claims, outcome) if outcome.stale else ()
    return _results(part.receipts, part.parsed, stale, "acked")


async def nack_messages(request: web.Request) -> web.Response:
    """Nack messages, so that they are delivered again."""
    name = queue_name(request)
    params = await read(request, NackIn)
    idempotency_key(request.headers)
    return respond(request, await nack(partial(submit, request), name, params, request.config_dict[CLIENT]))


async def nack(submit_operation: Submit, queue: str, params: NackIn, client: ShardRouter) -> ResultsOut:
    """Nack the messages of a request."""
    check_nack(params, "$")
    parsed = read_receipts(params.receipts)
    stale = await settle(submit_operation, parsed.claims, partial(nack_of, queue, params), client)
    return _results(params.receipts, parsed, stale, "nacked")


def check_nack(params: NackIn, place: str) -> None:
    """Raise `Problem` if the nack's fields contradict each other."""
    if params.give_up and not params.failed:
        raise invalid(f"{place}.give_up", "cannot be combined with failed: false", "Omit one of them.")
    if params.whole_queue and params.delay_ms is UNSET:
        raise invalid(f"{place}.whole_queue", "needs delay_ms", "Give the time for which the queue must wait.")


def nack_of(queue: str, params: NackIn, claims: list[Claim]) -> Nack:
    """Build the nack operation for these claims."""
    delay_ms = -1 if params.delay_ms is UNSET else params.delay_ms  # -1: use the queue's backoff
    reason = params.reason[:REASON_BYTES_MAX].encode()[:REASON_BYTES_MAX].decode(errors="ignore")
    size = min(TRACEBACK_BYTES_MAX, TRACEBACK_BATCH_BYTES_MAX // max(1, sum(claim.count for claim in claims)))
    traceback = params.traceback[-size:].encode()[-size:].decode(errors="ignore")
    flags = {"unseen": not params.failed, "give_up": params.give_up, "whole_queue": params.whole_queue}
    return Nack(queue, claims, delay_ms, reason, traceback=traceback, **flags)


async def extend_leases(request: web.Request) -> web.Response:
    """Extend the leases of messages."""
    name = queue_name(request)
    params = await read(request, ExtendIn)
    idempotency_key(request.headers)
    return respond(request, await extend(partial(submit, request), name, params, request.config_dict[CLIENT]))


async def extend(submit_operation: Submit, queue: str, params: ExtendIn, client: ShardRouter) -> ResultsOut:
    """Extend the leases of a request's messages."""
    parsed = read_receipts(params.receipts)
    stale = await settle(submit_operation, parsed.claims, partial(extend_of, queue, params), client)
    return _results(params.receipts, parsed, stale, "extended")


def ack_of(queue: str, params: AckIn, claims: list[Claim]) -> Ack:
    """Build the ack operation for these claims. Raises `Problem` if a note's receipt is not in the request."""
    return Ack(queue, claims, notes=_by_id(params))


def extend_of(queue: str, params: ExtendIn, claims: list[Claim]) -> Extend:
    """Build the extend operation for these claims. Raises `Problem` if a note's receipt is not in the request."""
    return Extend(queue, claims, params.lease_ms, notes=_by_id(params))


def _by_id(params: AckIn | ExtendIn) -> dict[int, str]:
    """Return the request's notes by message id."""
    notes: dict[int, str] = {}
    given = set(params.receipts) if params.notes else set()
    for receipt, note in params.notes.items():
        check_text(note, NOTE_BYTES_MAX, "$.notes", empty=True)
        positions = read_receipt(receipt) if receipt in given else None
        if positions is None:
            raise invalid(
                "$.notes", f"{receipt:.40} is not among the receipts", "Key each note by a receipt in this request."
            )
        notes[positions[0]] = note
    return notes


def _results(receipts: list[str], parsed: ParsedReceipts, stale: Container[tuple[int, int]], done: _Done) -> ResultsOut:
    results = [
        ResultOut(text, "invalid" if pair is None else "stale" if pair in stale else done)
        for text, pair in zip(receipts, parsed.known, strict=True)
    ]
    return ResultsOut(results)


async def settle(
    submit_operation: Submit,
    claims: list[Claim],
    operation: Callable[[list[Claim]], Ack | Nack | Extend],
    client: ShardRouter,
) -> set[tuple[int, int]]:
    """Settle claims in several operations if there are many, so that other requests can run in between.

    Returns the message id and token of each stale receipt.
    """
    stale: set[tuple[int, int]] = set()
    if not claims:
        return stale
    whole = operation(claims)
    pieces = _pieces(whole, SPANS_MAX)
    submitter = PieceSubmitter(submit_operation, client, whole)
    done = 0
    try:
        if len(pieces) > 1:
            pieces = await submitter.choose(pieces, at_level_7=_pieces(whole, CLAIMS_PER_OPERATION))
        for piece in pieces:
            stale |= stale_pairs(piece.claims, (await submitter.submit_piece(done, piece)).outcome)
            done += 1
    except ClusterError as error:
        raise ClusterError("unknown" if done else error.outcome, error.detail) from error
    return stale


def _pieces(whole: Ack | Nack | Extend, spans_max: int) -> list[Ack | Nack | Extend]:
    """Split an operation. The gateways of all releases must agree on the result (`cluster.client.settle_retries`)."""
    replace = msgspec.structs.replace
    if isinstance(whole, Nack):
        return [replace(whole, claims=claims) for claims in split_claims(whole.claims, NACKS_PER_OPERATION)]
    if len(whole.claims) <= SPANS_MAX:
        return [whole]
    pieces: list[Ack | Nack | Extend] = []
    for claims in _cut(whole.claims, spans_max):
        ids = [claim.message_id + at for claim in claims for at in range(claim.count)]
        pieces.append(replace(whole, claims=claims, notes={id_: whole.notes[id_] for id_ in ids if id_ in whole.notes}))
    return pieces


def _cut(claims: list[Claim], spans_max: int) -> Iterator[list[Claim]]:
    """Split claims, in order, so that no piece has too many claims or touches too many chunks."""
    piece = list[Claim]()
    spans = set[int]()
    for claim in claims:
        spans |= spans_of([claim])
        if len(piece) == CLAIMS_PER_OPERATION or len(spans) > spans_max:
            yield piece
            piece = []
            spans = spans_of([claim])
        piece.append(claim)
    yield piece


def _example_results(status: str) -> dict[str, object]:
    return {"results": [{"receipt": RECEIPT, "status": status}]}


ROUTES = Section.MESSAGES.routes(
    Route("POST", "/v1/queues/{queue}/ack", ack_messages, Right.RECEIVE, AckIn, {200: ResultsOut}, [KEY]),
    Example(
        "/v1/queues/orders/ack",
        {"receipts": [RECEIPT], "notes": {RECEIPT: "it floats"}},
        200,
        _example_results("acked"),
    ),
    Route("POST", "/v1/queues/{queue}/nack", nack_messages, Right.RECEIVE, NackIn, {200: ResultsOut}, [KEY]),
    Example(
        "/v1/queues/orders/nack",
        {"receipts": [RECEIPT], "delay_ms": 5_000, "reason": "the yard is closed"},
        200,
        _example_results("nacked"),
    ),
    Route("POST", "/v1/queues/{queue}/extend", extend_leases, Right.RECEIVE, ExtendIn, {200: ResultsOut}, [KEY]),
    Example(
        "/v1/queues/orders/extend", {"receipts": [RECEIPT], "lease_ms": 120_000}, 200, _example_results("extended")
    ),
)
