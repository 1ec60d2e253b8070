"""Queries that find messages, and the consumers that hold them."""

from __future__ import annotations

from typing import Literal

import msgspec

from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag

LAST_NUMBER = 2**32 - 1
"""The highest number that a queue can have."""


class SearchMessages(Returns["MessagesFound"], frozen=True, tag=operation_tag):
    """Find messages by their id, by the producer's own key, or by who holds them, some queues at a time.

    → `MessagesFound`.
    """

    text: str
    """A key, or the name of a consumer."""
    by: Literal["consumer", "key", "id"] = "consumer"
    message_id: int = 0
    queue: str = ""
    """The one queue in which to look for the id; empty: all."""
    start: int = LAST_NUMBER
    """Queues are searched by their numbers, from this one down."""
    patterns: list[str] = []
    """Only queues whose names one of them matches (`storage.roles.matches`); none: all."""


class SearchContent(Returns["ContentFound"], frozen=True, tag=operation_tag):
    """Find messages of a queue whose body, key or attributes contain a text, some at a time. → `ContentFound`."""

    queue: str
    text: str
    """A to Z match in either case."""
    after: int = 0
    """Only ids above this one."""


class ListHolders(Returns["HolderList"], frozen=True, tag=operation_tag):
    """List the consumers that hold leases in a queue. → `HolderList`."""

    queue: str


class FoundMessage(msgspec.Struct, array_like=True, frozen=True):
    """A message that was searched for."""

    queue: str
    message_id: int
    state: str
    """As in `MessageInfo`."""
    sent_ms: int
    by: str
    """The field that matched: "id", "key", "consumer" or "content"."""
    excerpt: str = ""
    """Its content around the text."""


class MessagesFound(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Messages that were found, and how far was looked."""

    messages: list[FoundMessage]
    next_start: int | None = None
    """Where the next look starts; None: no queue is left."""


class ContentFound(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Messages that contain the text, and the last id that was looked at."""

    messages: list[FoundMessage]
    upto: int
    is_complete: bool


class Holder(msgspec.Struct, array_like=True):
    """A consumer with leases. It has held `message_id` longest, since `since_ms`; the first ends at `until_ms`."""

    consumer: str
    leased: int
    message_id: int
    since_ms: int
    until_ms: int


class HolderList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Consumers, first the one that has held a message longest; and how many leased messages were not counted."""

    holders: list[Holder]
    more: int


SearchQuery = SearchMessages | SearchContent | ListHolders
SearchOutcome = MessagesFound | ContentFound | HolderList
