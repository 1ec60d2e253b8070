"""Settling messages that were received: ack, nack and extend, and their outcome."""

from collections.abc import Iterable

import msgspec

from trimaran.storage.levels import LEVEL_MIN, THROTTLES_LEVEL
from trimaran.storage.limits import (
    BATCH_MESSAGES_MAX,
    CHUNK_MESSAGES_MAX,
    ENTRY_COST_MAX,
    HOLD_MS_MAX,
    ID_END,
    NOTE_BYTES_MAX,
    REASON_BYTES_MAX,
    TRACEBACK_BYTES_MAX,
    fits,
)
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.traits import QueueLayout, Scope, settlement_traits
from trimaran.storage.rights import Right

SPAN_COST = 4
"""The cost of each span that scattered claims touch. Its chunk may have 256 segments, and is rewritten in full."""

SPANS_MAX = ENTRY_COST_MAX // SPAN_COST
"""Maximum spans that a gateway puts into one ack or extend."""


class Claim(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive messages under one lease. Receipts decode to claims."""

    token: int
    message_id: int
    """The id of the first message. The others have consecutive ids."""
    count: int


def _are_valid(claims: list[Claim]) -> bool:
    return all(0 <= claim.message_id < ID_END and 0 < claim.count <= BATCH_MESSAGES_MAX for claim in claims)


def _are_notes(notes: dict[int, str]) -> bool:
    return len(notes) <= BATCH_MESSAGES_MAX and all(fits(note, NOTE_BYTES_MAX) for note in notes.values())


def spans_of(claims: Iterable[Claim]) -> set[int]:
    """Return the *spans* in which the claims begin. A span is an aligned range of ids the size of a full chunk."""
    return {claim.message_id // CHUNK_MESSAGES_MAX for claim in claims}


def _cost_of_claims(operation: Ack | Extend, layout: QueueLayout) -> int:
    queue = operation.queue
    claims = operation.claims
    records = [1 if each.count == 1 else layout.count_records(queue, each.message_id, each.count) for each in claims]
    spans = len(spans_of(claims)) if len(records) > 1 else 0
    return max(sum(records), SPAN_COST * spans) + len(operation.notes)


def _cost_of_nack(nack: Nack, layout: QueueLayout) -> int:
    # Each nacked message may change a dead-letter queue as well.
    return 2 * sum(claim.count for claim in nack.claims)


class Ack(Command["Settled"], frozen=True, tag=6):
    """Acknowledge processed messages: delete those that are still leased under their claim's token."""

    traits = settlement_traits(Right.RECEIVE, Scope.QUEUE, cost=_cost_of_claims)

    queue: str
    claims: list[Claim]
    late: bool = True
    """Also ack messages whose lease has expired, if they have not been delivered again."""
    notes: dict[int, str] = {}
    """Results by message id. They are kept as long as the messages' history."""

    @property
    def is_valid(self) -> bool:
        return _are_valid(self.claims) and _are_notes(self.notes)


class Nack(Command["Settled"], frozen=True, tag=7):
    """Return unprocessed messages to the queue, or dead-letter them if this was their last attempt."""

    traits = settlement_traits(Right.RECEIVE, Scope.QUEUE, cost=_cost_of_nack)

    queue: str
    claims: list[Claim]
    delay_ms: int = -1
    """The retry delay; -1 for the queue's backoff, or none if the messages are `unseen`."""
    reason: str = ""
    late: bool = False
    """Do not report an expired lease as stale if the messages have not been delivered again. They are left
    unchanged.
    """
    unseen: bool = False
    """The messages never reached a handler: do not count the delivery as an attempt, and invalidate its receipts."""
    give_up: bool = False
    """Dead-letter the messages now, regardless of their remaining attempts."""
    traceback: str = ""
    whole_queue: bool = False
    """Throttle the queue for `delay_ms` (`storage.work.throttles`), unless all claims are stale."""

    @property
    def level_required_by_values(self) -> int:
        return THROTTLES_LEVEL if self.whole_queue else LEVEL_MIN

    @property
    def is_valid(self) -> bool:
        texts_fit = fits(self.reason, REASON_BYTES_MAX) and fits(self.traceback, TRACEBACK_BYTES_MAX)
        return -1 <= self.delay_ms <= HOLD_MS_MAX and texts_fit and _are_valid(self.claims)


class Extend(Command["Settled"], frozen=True, tag=8):
    """Extend or shorten the leases of messages."""

    traits = settlement_traits(Right.RECEIVE, Scope.QUEUE, cost=_cost_of_claims)

    queue: str
    claims: list[Claim]
    lease_ms: int
    """The new lease duration, counted from now."""
    late: bool = False
    """Also renew expired leases, if the messages have not been delivered again and the queue does not limit leases."""
    notes: dict[int, str] = {}
    """Progress notes by message id."""

    @property
    def is_valid(self) -> bool:
        return 0 <= self.lease_ms <= HOLD_MS_MAX and _are_valid(self.claims) and _are_notes(self.notes)


def _cost_of_ending(operation: EndLeases, layout: QueueLayout) -> int:
    return _cost_of_claims(Extend(operation.queue, operation.claims, 0), layout)


class EndLeases(Command["Settled"], frozen=True, tag=181):
    """End leases as if they had expired, unless they have changed since they were found. Those count as stale."""

    traits = settlement_traits(Right.ADMINISTER, Scope.QUEUE, cost=_cost_of_ending)

    queue: str
    claims: list[Claim]
    expiries: list[int]
    """For each claim, the cluster time at which its lease was to end (`AbandonedLeases`)."""

    @property
    def is_valid(self) -> bool:
        return len(self.expiries) == len(self.claims) and _are_valid(self.claims)


class Settled(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """All claimed messages were settled, except those in `stale`."""

    stale: list[int]
    """The ids of messages that were no longer leased under their claim's token."""
    stale_per_claim: list[int] = []
    """How many ids in `stale` belong to each claim, in order. Empty if none are stale or there is only one claim."""


SettleOperation = Ack | Nack | Extend
