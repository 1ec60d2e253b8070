"""Message locations in the log: the bytes of an entry that are read for a chunk, and must therefore be retained.

Reading a message takes its row of the block's table and its own bytes. If the two are close together, they form one
range and need one read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, pairwise

from trimaran.storage.base.protocols import State
from trimaran.storage.block import ROW_BYTES, BadChecksumError, GarbledMessage, StoredMessage, messages_at, table
from trimaran.storage.properties import Properties, encode_properties
from trimaran.storage.records import BlockSlice, Chunk
from trimaran.storage.work.segments import slice_blocks

NEAR_BYTES = 4096
"""The largest gap that is read along with the data, to avoid a second read."""

_BINARY = encode_properties(Properties(binary=True))

Range = tuple[int, int]
"""A byte range of a log entry, as (offset, size)."""


def ranges(block: BlockSlice) -> list[Range]:
    """Return the byte ranges that are read for the messages of `block`: their table rows and their data.

    Reading any part of `block` stays within one of these ranges, because the gap between the rows and the data of a
    part is never smaller than that of the whole.
    """
    rows_place, rows_bytes = block.offset + ROW_BYTES * block.first, ROW_BYTES * block.count
    if block.place - rows_place - rows_bytes <= NEAR_BYTES:
        return [(rows_place, block.place + block.size - rows_place)]
    return [(rows_place, rows_bytes), (block.place, block.size)]


def read_block(state: State, index: int, block: BlockSlice) -> Iterator[StoredMessage]:
    """Read the messages of `block` from the log entry, and verify them.

    Raises `BadChecksumError` if the log is damaged. A message that was corrupted before it was logged is returned as a
    `GarbledMessage`.
    """
    found = [state.read(index, offset, size) for offset, size in ranges(block)]
    data = memoryview(found[-1])[-block.size :] if block.size else memoryview(b"")
    rows, done = table(found[0], block.count), 0
    try:
        # Rows that were zeroed on disk describe empty messages, which would pass their checksums.
        if sum(rows[::3]) + sum(rows[1::3]) != block.size:
            raise BadChecksumError(f"the sizes of {block.count} messages do not add up to {block.size} bytes")
        for message in messages_at(rows, data):
            yield message
            done += 1
    except BadChecksumError as error:
        if found != [state.read_checked(index, offset, size) for offset, size in ranges(block)]:
            error.entry = index
            raise
        yield from islice(_one_by_one(rows, data), done, None)


def _one_by_one(rows: tuple[int, ...], data: memoryview) -> Iterator[StoredMessage]:
    """Yield messages one at a time. Garbled ones are marked as binary: their text and properties may not decode."""
    for place in range(0, len(rows), 3):
        body_bytes, properties_bytes, _ = row = rows[place : place + 3]
        try:
            yield from messages_at(row, data)
        except BadChecksumError:
            yield GarbledMessage(memoryview(bytes(data[:body_bytes]) + _BINARY), body_bytes)
        data = data[body_bytes + properties_bytes :]


def live_ranges_of(chunks: Iterable[Chunk]) -> list[Range]:
    """Return the byte ranges of a log entry that `chunks` still need, sorted and disjoint."""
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
    """Yield the ranges of positions that hold messages. Adjacent segments are joined, because reads can span them."""
    begin = chunk.segments[0].first
    for one, other in pairwise(chunk.segments):
        if one.first + one.count != other.first:
            yield begin, one.first + one.count
            begin = other.first
    last = chunk.segments[-1]
    yield begin, last.first + last.count
