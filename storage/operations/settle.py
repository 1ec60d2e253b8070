"""Settling messages that were received: ack, nack and extend, and their outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import (
    BATCH_MESSAGES_MAX,
    HOLD_MS_MAX,
    ID_END,
    NOTE_BYTES_MAX,
    REASON_BYTES_MAX,
    fits,
)
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag


class Claim(msgspec.Struct, array_like=True, frozen=True):
    """Messages that are held under one lease. Receipts decode to these."""

    token: int
    message_id: int
    """The first one's id. Those that follow have the next ones."""
    count: int


def _are_valid(claims: list[Claim]) -> bool:
    return all(0 <= claim.message_id < ID_END and 0 < claim.count <= BATCH_MESSAGES_MAX for claim in claims)


def _are_notes(notes: dict[int, str]) -> bool:
    return len(notes) <= BATCH_MESSAGES_MAX and all(fits(note, NOTE_BYTES_MAX) for note in notes.values())


class Ack(Command["Settled"], frozen=True, tag=operation_tag):
    """Acknowledge messages that were handled: forget those still held under their claim's token. → `Settled`."""

    queue: str
    claims: list[Claim]
    late: bool = True
    """Also those whose lease has ended, if nobody has received them since."""
    notes: dict[int, str] = {}
    """Results of the messages, by id: kept as long as their history."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return _are_valid(self.claims) and _are_notes(self.notes)


class Nack(Command["Settled"], frozen=True, tag=operation_tag):
    """Return messages that were not handled. They are ready again, or given up if that was their last attempt. →
    `Settled`."""

    queue: str
    claims: list[Claim]
    delay_ms: int = -1
    """So long they wait before; -1: as long as the queue's backoff says."""
    reason: str = ""
    late: bool = False
    """It is no error if their lease has ended, as long as nobody has received them since. They stay as they are."""
    unseen: bool = False
    """Nobody has worked on them: the delivery was no attempt, and its receipts are void."""
    give_up: bool = False
    """They never will be handled: they are given up now, whatever attempts are left."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return -1 <= self.delay_ms <= HOLD_MS_MAX and fits(self.reason, REASON_BYTES_MAX) and _are_valid(self.claims)


class Extend(Command["Settled"], frozen=True, tag=operation_tag):
    """Hold messages longer, or shorter. → `Settled`."""

    queue: str
    claims: list[Claim]
    lease_ms: int
    """From now on, instead of until their present deadline."""
    late: bool = False
    """Also those whose lease has ended, if nobody has received them since and the queue does not limit leases."""
    notes: dict[int, str] = {}
    """How far they are, by id."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.lease_ms <= HOLD_MS_MAX and _are_valid(self.claims) and _are_notes(self.notes)


class Settled(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """All claimed messages were settled, but for those that are `stale`."""

    stale: list[int]
    """Messages no longer held under their claim's token."""
    stale_per_claim: list[int] = []
    """How many of them each claim has, one after another; empty if there are none, or only one claim."""


SettleOperation = Ack | Nack | Extend
