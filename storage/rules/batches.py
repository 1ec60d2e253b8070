"""Messages on their way into queues: where their bodies lie in the log entry, and what their options are."""

from __future__ import annotations

from itertools import accumulate
from typing import NamedTuple

import msgspec

from trimaran.storage.block import ROW_BYTES, lengths
from trimaran.storage.options import Options, Run

PLAIN = Options()


class EntryBlock(msgspec.Struct, frozen=True):
    """The block of a send, and its offset in the log entry."""

    block: memoryview
    offset: int


class ParsedBlock(msgspec.Struct, frozen=True):
    """A block and the lengths of its messages, read once for all queues that get some of them."""

    bodies: EntryBlock
    body_bytes: tuple[int, ...]
    """Bytes of each body, or what counts instead of that."""
    sizes: list[int]
    """Bytes of each message: body and properties."""
    places: list[int]
    """Where each message begins in the log entry, and last where they end."""
    largest: int
    """The greatest of `body_bytes`."""


class Batch(msgspec.Struct, frozen=True):
    """Messages of a block from position `first` on, and their options."""

    first: int
    count: int
    options: Options


class Source(NamedTuple):
    """The topic that messages come by."""

    topic: str
    message_id: int
    """The id there of the first message of the block."""
    dedup_window_ms: int = 0
    """How long dedup ids are known in a queue that has no window of its own. Only at level 7."""


class BatchPart(msgspec.Struct, frozen=True):
    """Messages of a block from position `first` on that share their options and are new, or were sent before."""

    first: int
    count: int
    options: Options
    dedup: bytes = b""
    message_id: int = 0
    """Of a message that was sent before: the original's id. 0: new; below 0: -1 - the original's position."""
    sent_ms: int = 0


def read_block(bodies: EntryBlock, total: int) -> ParsedBlock | None:
    """Read a block of `total` messages; None if it is not exactly that."""
    found = lengths(bodies.block, total)
    if found is None:
        return None
    body_bytes, sizes = found
    places = list(accumulate(sizes, initial=bodies.offset + ROW_BYTES * total))
    return ParsedBlock(bodies, body_bytes, sizes, places, max(body_bytes))


def batches_of(runs: list[Run]) -> list[Batch]:
    """Lay the runs of a send over its block, one after another."""
    ends = accumulate(run.count for run in runs)
    return [Batch(end - run.count, run.count, run.options) for run, end in zip(runs, ends, strict=True)]
