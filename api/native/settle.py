"""Settle leases: ack, nack and extend, by receipts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.authentication import GRANT
from trimaran.api.access.rights import Right
from trimaran.api.http.fields import said, text
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import Wish, answer, idempotency_key, queue_name, read
from trimaran.api.native.message_options import Hold, check_text
from trimaran.api.native.receipts import Lease, Receipts, Settling, in_pieces, not_held, read_receipt, read_receipts
from trimaran.api.native.submit import Submit, submit
from trimaran.api.openapi.route import KEY, Route
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.limits import NOTE_BYTES_MAX, REASON_BYTES_MAX
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack, Settled

NACKS_AT_ONCE = 100
"""Messages that one operation nacks: one that moves to a dead-letter queue costs several times as much as an ack."""

Reason = Annotated[str, text(REASON_BYTES_MAX, least=0)]
Notes = Annotated[
    dict[str, Annotated[str, text(NOTE_BYTES_MAX, least=0)]],
    said("What is left with the messages, by receipt: how far they are, or what came of them."),
]


class AckIn(Wish):
    """Messages that are done."""

    receipts: Receipts
    notes: Notes = {}

    def members(self) -> int:
        """Those given, and the notes."""
        return 1 + bool(self.notes) + len(self.notes)


class NackIn(Wish):
    """Messages that were not handled."""

    receipts: Receipts
    delay_ms: Hold | UnsetType = UNSET
    reason: Reason = ""
    failed: Annotated[bool, said("false: they were not worked on, so this delivery was no attempt.")] = True
    give_up: Annotated[bool, said("They never will be handled: dead letters now, whatever attempts are left.")] = False


class ExtendIn(Wish):
    """Messages that take longer."""

    receipts: Receipts
    lease_ms: Lease
    notes: Notes = {}

    def members(self) -> int:
        """Those given, and the notes."""
        return 2 + bool(self.notes) + len(self.notes)


_Done = Literal["acked", "nacked", "extended"]


class ResultOut(msgspec.Struct):
    """The result for a receipt. stale: the message is not held under it any more. invalid: it is no receipt."""

    receipt: str
    status: Literal["acked", "nacked", "extended", "stale", "invalid"]


class ResultsOut(msgspec.Struct):
    """The result for each receipt, in their order."""

    results: list[ResultOut]


async def ack_messages(request: web.Request) -> web.Response:
    """Ack messages: they are done, and go."""
    name, wish = queue_name(request), await read(request, AckIn)
    idempotency_key(request)  # is refused also where nothing is asked for
    return answer(request, await ack(partial(submit, request), name, wish))


async def ack(ask: Submit, queue: str, wish: AckIn) -> ResultsOut:
    """Ack the messages of a request."""
    settling = read_receipts(wish.receipts)
    claims = settling.claims
    outcome = (await ask(ack_of(queue, wish, claims))).outcome if claims else Settled([])
    assert isinstance(outcome, Settled)
    return _results(wish.receipts, settling, not_held(claims, outcome), "acked")


async def nack_messages(request: web.Request) -> web.Response:
    """Nack messages that were not handled: they are delivered again."""
    name, wish = queue_name(request), await read(request, NackIn)
    check_nack(wish, "$")
    return await _settle(request, wish.receipts, "nacked", partial(nack_of, name, wish))


def check_nack(wish: NackIn, place: str) -> None:
    """Raises `Problem` for what a nack cannot say."""
    check_text(wish.reason, REASON_BYTES_MAX, f"{place}.reason", empty=True)
    if wish.give_up and not wish.failed:
        raise invalid(f"{place}.give_up", "what was not worked on cannot be given up", "Leave out failed, or give_up.")


def nack_of(queue: str, wish: NackIn, claims: list[Claim]) -> Nack:
    """The operation for a nack of these messages."""
    delay_ms = -1 if wish.delay_ms is UNSET else wish.delay_ms  # the queue's backoff says
    return Nack(queue, claims, delay_ms, wish.reason, unseen=not wish.failed, give_up=wish.give_up)


async def extend_leases(request: web.Request) -> web.Response:
    """Extend the leases of messages that take longer."""
    name, wish = queue_name(request), await read(request, ExtendIn)
    return await _settle(request, wish.receipts, "extended", partial(extend_of, name, wish))


def ack_of(queue: str, wish: AckIn, claims: list[Claim]) -> Ack:
    """The operation for an ack of these messages. Raises `Problem` for notes of others."""
    return Ack(queue, claims, notes=_by_id(wish))


def extend_of(queue: str, wish: ExtendIn, claims: list[Claim]) -> Extend:
    """The operation for an extension of these messages. Raises `Problem` for notes of others."""
    return Extend(queue, claims, wish.lease_ms, notes=_by_id(wish))


def _by_id(wish: AckIn | ExtendIn) -> dict[int, str]:
    """The notes by the ids of their messages."""
    notes: dict[int, str] = {}
    given = set(wish.receipts) if wish.notes else set()
    for receipt, note in wish.notes.items():
        check_text(note, NOTE_BYTES_MAX, "$.notes", empty=True)
        proven = read_receipt(receipt) if receipt in given else None
        if proven is None:
            raise invalid(
                "$.notes", f"{receipt:.40} is not among the receipts", "Leave a note by a receipt given beside."
            )
        notes[proven[0]] = note
    return notes


async def _settle(
    request: web.Request, receipts: list[str], done: _Done, operation: Callable[[list[Claim]], Ack | Nack | Extend]
) -> web.Response:
    settling = read_receipts(receipts)
    stale = await settle(request, settling.claims, operation)
    return answer(request, _results(receipts, settling, stale, done))


def _results(receipts: list[str], settling: Settling, stale: set[tuple[int, int]], done: _Done) -> ResultsOut:
    results = [
        ResultOut(text, "invalid" if pair is None else "stale" if pair in stale else done)
        for text, pair in zip(receipts, settling.known, strict=True)
    ]
    return ResultsOut(results)


async def settle(
    request: web.Request, claims: list[Claim], operation: Callable[[list[Claim]], Ack | Nack | Extend]
) -> set[tuple[int, int]]:
    """Settle claims; returns message id and token of what was not held."""
    idempotency_key(request)  # is refused also where nothing is asked for
    if not claims:
        return set()
    asked = operation(claims)
    if type(asked) is Nack:
        return await _nack_in_pieces(request, asked)
    outcome = (await submit(request, asked)).outcome
    assert isinstance(outcome, Settled)
    return not_held(claims, outcome)


async def _nack_in_pieces(request: web.Request, nack: Nack) -> set[tuple[int, int]]:
    """Nack so many messages at a time that others are served in between."""
    stale: set[tuple[int, int]] = set()
    for piece, claims in enumerate(in_pieces(nack.claims, NACKS_AT_ONCE)):
        try:
            outcome = (await submit(request, msgspec.structs.replace(nack, claims=claims), piece=piece)).outcome
        except ClusterError as error:
            raise ClusterError("unknown" if piece else error.outcome, error.detail) from error
        assert isinstance(outcome, Settled)
        stale |= not_held(claims, outcome)
        request[GRANT] = request[GRANT]._replace(throttle=None)  # for quotas it is one request, and was counted
    return stale


ROUTES = (
    Route("POST", "/v1/queues/{queue}/ack", ack_messages, Right.RECEIVE, AckIn, {200: ResultsOut}, [KEY]),
    Route("POST", "/v1/queues/{queue}/nack", nack_messages, Right.RECEIVE, NackIn, {200: ResultsOut}, [KEY]),
    Route("POST", "/v1/queues/{queue}/extend", extend_leases, Right.RECEIVE, ExtendIn, {200: ResultsOut}, [KEY]),
)
