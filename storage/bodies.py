"""The places of messages in the log: which bytes of an entry are read for a chunk, and must therefore be kept.

A message is read by its row in the block's table, and by its own bytes. Where both lie near each other they are one
range, and one read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise

from trimaran.storage.base.protocols import State
from trimaran.storage.block import ROW_BYTES, BadChecksumError, StoredMessage, messages_at, table
from trimaran.storage.records import Blocks, Chunk
from trimaran.storage.work.segments import slice_blocks

NEAR_BYTES = 4096
"""Bytes that are read in vain rather than reading twice."""

Range = tuple[int, int]
"""Offset and size of some of an entry's bytes."""


def ranges(block: Blocks) -> list[Range]:
    """The bytes of an entry that are read for the messages of `block`: their rows, and themselves.

    A part of the block is always read within one of these ranges, for its rows and its messages are no nearer to each
    other than those of the whole.
    """
    rows_place, rows_bytes = block.offset + ROW_BYTES * block.first, ROW_BYTES * block.count
    if block.place - rows_place - rows_bytes <= NEAR_BYTES:
        return [(rows_place, block.place + block.size - rows_place)]
    return [(rows_place, rows_bytes), (block.place, block.size)]


def read_block(state: State, index: int, block: Blocks) -> Iterator[StoredMessage]:
    """Read the messages of `block` from the log entry, and check them. Raises `BadChecksumError`."""
    found = [state.read(index, offset, size) for offset, size in ranges(block)]
    data = memoryview(found[-1])[-block.size :] if block.size else memoryview(b"")
    rows = table(found[0], block.count)
    try:
        # Rows that the disk has turned into zeros tell of empty messages, which match their checksums.
        if sum(rows[::3]) + sum(rows[1::3]) != block.size:
            raise BadChecksumError(f"the sizes of {block.count} messages do not add up to {block.size} bytes")
        yield from messages_at(rows, data)
    except BadChecksumError as error:
        error.entry = index
        raise


def living_ranges(chunks: Iterable[Chunk]) -> list[Range]:
    """The bytes of a log entry that `chunks` still need, in order and apart from each other."""
    needed: list[Range] = []
    for chunk in chunks:
        for first, end in _runs(chunk):
            for block in slice_blocks(chunk, first, end - first):
                needed += ranges(block)
    joined: list[Range] = []
    for offset, size in sorted(needed):
        if joined and offset <= sum(joined[-1]):
            begin, length = joined[-1]
            joined[-1] = (begin, max(length, offset + size - begin))
        else:
            joined.append((offset, size))
    return joined


def _runs(chunk: Chunk) -> Iterator[tuple[int, int]]:
    """The positions at which the chunk has messages, as ranges: messages are read across the bounds of segments."""
    begin = chunk.segments[0].first
    for one, other in pairwise(chunk.segments):
        if one.first + one.count != other.first:
            yield begin, one.first + one.count
            begin = other.first
    last = chunk.segments[-1]
    yield begin, last.first + last.count
