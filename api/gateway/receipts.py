"""Receipts, which prove that a message was delivered under a lease.

A receipt is a version digit, the lease token as 16 hex digits, and the message id in hex. The token has 63 random bits,
so a client cannot ack a message that was not delivered to it, and a receipt from another queue or an earlier lease is
stale.
"""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Annotated

import msgspec

from trimaran.storage.limits import BATCH_MESSAGES_MAX, ID_END
from trimaran.storage.operations.settle import Claim, Settled
from trimaran.storage.settings import LIMITS

Lease = Annotated[
    int,
    msgspec.Meta(ge=LIMITS["lease_ms"][0], le=LIMITS["lease_ms"][1], description="The length of the lease, from now."),
]
Receipts = Annotated[
    list[str],
    msgspec.Meta(min_length=1, max_length=BATCH_MESSAGES_MAX, description="Receipts that a receive returned."),
]

_RECEIPT_VERSION = 1
_RECEIPT = re.compile(rf"{_RECEIPT_VERSION}[0-9a-f]{{16}}[1-9a-f][0-9a-f]{{0,15}}", re.ASCII)


def new_token() -> int:
    """Generate an unguessable lease token."""
    return int.from_bytes(os.urandom(8)) >> 1 | 1


def receipt_prefix(token: int) -> str:
    """Return the prefix that all receipts of a lease share."""
    return f"{_RECEIPT_VERSION}{token:016x}"


def receipt(message_id: int, token: int) -> str:
    """Return the receipt for a message that was delivered under a lease."""
    return f"{receipt_prefix(token)}{message_id:x}"


def read_receipt(text: str) -> tuple[int, int] | None:
    """Parse a receipt into message id and token. Returns None if it is malformed."""
    if not _RECEIPT.fullmatch(text):
        return None
    message_id = int(text[17:], 16)
    token = int(text[1:17], 16)
    return (message_id, token) if 0 < token < ID_END and message_id < ID_END else None


class ParsedReceipts(msgspec.Struct, gc=False):
    """The parsed receipts of a request.

    `known` has the message id and token of each receipt, or None for a malformed one. `rounds` has the claims, divided
    so that no message appears twice in a round under different leases. A rejected transaction reports stale messages by
    id alone, which would otherwise be ambiguous.
    """

    known: list[tuple[int, int] | None]
    rounds: list[list[Claim]]
    claims: list[Claim]
    """The claims of all rounds."""


def read_receipts(receipts: Sequence[str]) -> ParsedReceipts:
    """Parse receipts into claims, dropping duplicates and merging consecutive messages of one lease."""
    first = read_receipt(receipts[0]) if receipts else None
    if first is not None and (len(receipts) == 1 or _are_consecutive(receipts, *first)):
        message_id, token = first
        claims = [Claim(token, message_id, len(receipts))]
        return ParsedReceipts([(message_id + at, token) for at in range(len(receipts))], [claims], claims)
    known = list(map(read_receipt, receipts))
    tokens = dict(filter(None, known))
    if known and len(tokens) == len(known):  # the common case: every receipt is for a different message
        claims = _claims(tokens.items())
        return ParsedReceipts(known, [claims], claims)
    rounds: list[list[tuple[int, int]]] = []
    leases_of: dict[int, int] = {}
    for message_id, token in dict.fromkeys(pair for pair in known if pair is not None):
        number = leases_of.get(message_id, 0)
        leases_of[message_id] = number + 1
        if number == len(rounds):
            rounds.append([])
        rounds[number].append((message_id, token))
    by_round = list(map(_claims, rounds))
    return ParsedReceipts(known, by_round, [*claims for claims in by_round])


def _are_consecutive(receipts: Sequence[str], message_id: int, token: int) -> bool:
    """Whether the receipts are for consecutive messages of one lease, from `message_id` on.

    Formatting the expected receipts and comparing them is faster than parsing each one.
    """
    lease = receipt_prefix(token)
    end = message_id + len(receipts)
    return end <= ID_END and receipts == [f"{lease}{each:x}" for each in range(message_id, end)]


def _claims(pairs: Iterable[tuple[int, int]]) -> list[Claim]:
    claims: list[Claim] = []
    first = 0
    run_token = 0
    end = 0
    for message_id, token in pairs:
        if message_id != end or token != run_token:
            if run_token:
                claims.append(Claim(run_token, first, end - first))
            first = message_id
            run_token = token
        end = message_id + 1
    claims.append(Claim(run_token, first, end - first))
    return claims


def split_claims(claims: list[Claim], messages_max: int) -> Iterator[list[Claim]]:
    """Split claims, in order, into lists of at most `messages_max` messages."""
    pairs = ((claim.message_id + at, claim.token) for claim in claims for at in range(claim.count))
    while piece := list(islice(pairs, messages_max)):
        yield _claims(piece)


def stale_pairs(claims: Iterable[Claim], outcome: Settled) -> set[tuple[int, int]]:
    """Return the message id and token of each claimed message whose receipt was stale."""
    if not outcome.stale:
        return set()
    if outcome.stale_per_claim:
        stale = iter(outcome.stale)
        by_claim = zip(claims, outcome.stale_per_claim, strict=True)
        return {(message_id, claim.token) for claim, count in by_claim for message_id in islice(stale, count)}
    missed = set(outcome.stale)
    held = ((id_, claim.token) for claim in claims for id_ in range(claim.message_id, claim.message_id + claim.count))
    return {pair for pair in held if pair[0] in missed}
