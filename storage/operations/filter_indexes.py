"""The operation that fills filter indexes, and how one is described."""

from __future__ import annotations

from typing import Literal

import msgspec

from trimaran.storage.operations.command import Command, Done
from trimaran.storage.operations.tags import operation_tag
from trimaran.storage.records import PartlyIndexed


class Matched(msgspec.Struct, array_like=True, frozen=True):
    """Which messages of a run match the filters of consumers. The run lay in one chunk when the leader looked."""

    first_id: int
    count: int
    index: int
    """The log entry since which the chunk was to be indexed; 0: only indexes that are behind were looked at."""
    matches: dict[int, bytes]
    """Bits from the first message on, by number of the filter index."""
    given_up: dict[int, int] = {}
    """By the same: the last message that took too long to match. It counts as not matching."""


class StepIndexing(Command[Done], frozen=True, tag=operation_tag):
    """Write down which messages match: the leader's own. → `Done`, and nothing if it is not the queue's next `step`."""

    number: int
    """The queue's."""
    step: int
    matched: list[Matched]
    behind: list[int] = []
    """Filter indexes that have now seen all messages with ids below `upto`."""
    upto: int = 0
    partly_indexed: list[PartlyIndexed] = []


class FilterIndexInfo(msgspec.Struct, array_like=True, frozen=True):
    """A filter that consumers of a queue ask with."""

    filter: str
    filter_on: Literal["attributes", "body"]
    used_ms: int
    """When a consumer last asked with it."""
    unindexed: int
    """The last ids, so many at most, are still to be matched. Some may be gone, or matched already."""
    timed_out_id: int = 0
    """The last message that took too long to match; 0: none did."""
