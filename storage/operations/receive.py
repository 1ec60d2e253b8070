"""Receiving messages, and the outcome."""

from __future__ import annotations

from typing import Literal

import msgspec

from trimaran.storage.limits import (
    ACCESS_KEY_ID_MAX,
    BATCH_MESSAGES_MAX,
    CONSUMER_BYTES_MAX,
    CONSUMER_FILTER_BYTES_MAX,
    HOLD_MS_MAX,
    ID_END,
    fits,
)
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import DeadLetterInfo


class Receive(Command["Received"], frozen=True, tag=operation_tag):
    """Lease ready messages. → `Received`, perhaps with no messages."""

    queue: str
    messages_max: int
    lease_ms: int
    """0: as the queue says."""
    token: int
    """63 random bits, made by the gateway. A receipt is this and the message's id."""
    wait_ms: int = 0
    """So long the leader holds the operation back, unlogged, until something is ready. -1: as the queue says."""
    consumer: str = ""
    """Who receives."""
    filter: str = ""
    """JSON, see `storage.filters.filter`. Only messages that match are leased, of those already indexed. Empty: any."""
    filter_on: Literal["attributes", "body"] = "attributes"
    filter_index: int = 0
    """The leader puts the number of the filter's index here in place of the filter, if there is one (see
    `storage.rules.filter_indexes`)."""
    owner: str = ""
    """The access key that asks with a filter, if there is one: the filter index counts for it."""
    others: list[int] = []
    """The tokens of other receives that ask for the same: each, and the first, gets one message. Only where there is a
    `backlog`; elsewhere the first one is served alone."""

    @property
    def filter_id(self) -> str:
        """Its filter with what that looks at: equal for equal filters. Empty: it has none."""
        return f"{self.filter_on} {self.filter}" if self.filter else ""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return (
            0 < self.messages_max <= BATCH_MESSAGES_MAX
            and 0 <= self.lease_ms <= HOLD_MS_MAX
            and 0 < self.token < ID_END
            and fits(self.consumer, CONSUMER_BYTES_MAX)
            and fits(self.filter, CONSUMER_FILTER_BYTES_MAX)
            and fits(self.owner, ACCESS_KEY_ID_MAX)
            and (not self.others or self._is_valid_for_all)
        )

    @property
    def _is_valid_for_all(self) -> bool:
        is_plain = not (self.consumer or self.filter or self.filter_index)
        return (
            is_plain and self.messages_max == 1 + len(self.others) and 0 < min(self.others) <= max(self.others) < ID_END
        )


class MessageMetadata(msgspec.Struct, array_like=True, frozen=True):
    """Options of delivered messages, as their consumers see them. See `storage.records.Extras`."""

    priority: int = 0
    group: str = ""
    key: str = ""
    dedup_id: str = ""
    expires_ms: int = 0
    first_ms: int = 0
    """When they were first delivered; 0: never."""
    dead: DeadLetterInfo | None = None
    """Why they were given up elsewhere before."""
    topic: str = ""
    publish_id: int = 0
    schedule: str = ""
    occurrence_ms: int = 0
    producer: str = ""


class Delivery(msgspec.Struct, array_like=True, frozen=True):
    """Messages of one receive that were sent together, one after another."""

    message_id: int
    """The first one's id. Those that follow have the next ones."""
    count: int
    attempt: int
    """1 for their first delivery."""
    sent_ms: int
    about: MessageMetadata | None = None
    """None if all is default."""


class Received(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Messages are leased. Their bodies are the block beside."""

    token: int
    until_ms: int
    """When the lease ends, by cluster time."""
    deliveries: list[Delivery]
    indexing: bool = False
    """There are none because not all messages have been matched yet."""
    timed_out_id: int = 0
    """If there are none: the last message that took too long to match; 0: none did."""
    tokens: list[int] = []
    """If several receives were served (`Receive.others`): the token of each delivery, which is one message."""
    backlog: bool = False
    """At least `BACKLOG_MESSAGES` more are ready, for whoever asks: receives may ask together."""
