"""Blocks: the log layout of the messages of one send. A receive can slice messages out without decoding them.

    block = table | data
    table = (body_bytes u32, properties_bytes u32, crc u32) for each message
    data  = (body | properties) for each message

`properties` is an opaque msgpack map that the gateway encodes and decodes (attributes, and whether the body is text).
It is empty for a plain text body. `crc` is the CRC-32 of the body and the properties. It is computed where the message
enters the cluster, and verified on every read from disk.
"""

import struct
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import accumulate, pairwise
from operator import add

import msgspec
from isal.isal_zlib import crc32

ROW_BYTES = 12
_ROW = struct.Struct("<3I")


class BadChecksumError(Exception):
    """A message's bytes differ from those that were sent: they were corrupted on disk or in transit."""

    entry: int | None = None
    """The index of the log entry that the message was read from, if any."""


class StoredMessage(msgspec.Struct, frozen=True, gc=False):
    """One message of a block: its raw bytes, and the length of the body that precedes its properties."""

    data: memoryview
    body_bytes: int

    @property
    def body(self) -> memoryview:
        """The body."""
        return self.data[: self.body_bytes]

    @property
    def properties(self) -> memoryview:
        """The encoded properties; empty if there are none."""
        return self.data[self.body_bytes :]


class GarbledMessage(StoredMessage, frozen=True, gc=False):
    """A message that fails its checksum on every replica: it entered the Raft log that way, or it was salvaged.

    It can be inspected, but is never delivered.
    """


@cache
def _table(count: int) -> struct.Struct:
    return struct.Struct(f"<{3 * count}I")


def encode_block(messages: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode (body, properties) pairs as a block."""
    rows: list[bytes] = []
    data: list[bytes] = []
    for body, properties in messages:
        rows.append(_ROW.pack(len(body), len(properties), crc32(properties, crc32(body))))
        data += (body, properties)
    return b"".join(rows + data)


def table(block: bytes | memoryview, count: int, offset: int = 0) -> tuple[int, ...]:
    """Read the table of a block of `count` messages, three numbers for each. Raises `struct.error` if truncated."""
    return _table(count).unpack_from(block, offset)


def lengths(block: bytes | memoryview, count: int) -> tuple[tuple[int, ...], list[int]] | None:
    """Return the length of each body, and the length of each message including its properties.

    Returns None unless `block` consists of exactly `count` messages.
    """
    if count < 1 or len(block) < ROW_BYTES * count:
        return None
    rows = table(block, count)
    bodies = rows[0::3]
    sizes = list(map(add, bodies, rows[1::3], strict=False))
    return (bodies, sizes) if len(block) == ROW_BYTES * count + sum(sizes) else None


def is_whole(block: bytes | memoryview, count: int) -> bool:
    """Whether `block` consists of exactly `count` messages, judging by the lengths in its table."""
    return lengths(block, count) is not None


def messages_in(block: bytes | memoryview, count: int, offset: int = 0) -> Iterator[StoredMessage]:
    """Verify and yield the messages of the block at `offset`. Raises `BadChecksumError`."""
    return messages_at(table(block, count, offset), memoryview(block)[offset + ROW_BYTES * count :])


def messages_between(block: bytes | memoryview, count: int, first: int, last: int) -> Iterator[StoredMessage]:
    """Yield the messages at positions `first` to `last - 1` of a block that holds `count` messages.

    Raises `BadChecksumError` if the checksum of one of those messages is wrong.
    """
    view = memoryview(block)
    rows = _table(last).unpack_from(view)
    begin = ROW_BYTES * count + sum(rows[0 : 3 * first : 3]) + sum(rows[1 : 3 * first : 3])
    return messages_at(rows[3 * first :], view[begin:])


def messages_at(rows: tuple[int, ...], data: memoryview) -> Iterator[StoredMessage]:
    """Verify and yield the messages that the table `rows` describe, from the start of `data`.

    Raises `BadChecksumError`.
    """
    begin = 0
    numbers = iter(rows)
    for body_bytes, properties_bytes, checksum in zip(numbers, numbers, numbers, strict=True):
        end = begin + body_bytes + properties_bytes
        message = data[begin:end]
        if crc32(message) != checksum:
            raise BadChecksumError(f"a message of {end - begin} bytes does not match its checksum")
        yield StoredMessage(message, body_bytes)
        begin = end


def is_intact_message(row: bytes | bytearray | memoryview, data: bytes | bytearray | memoryview) -> bool:
    """Whether `data` has the size and the checksum that its table `row` records."""
    body_bytes, properties_bytes, checksum = _table(1).unpack_from(row)
    return bool(body_bytes + properties_bytes == len(data) and crc32(data) == checksum)


def unchecked_body(block: bytes | memoryview, count: int, position: int) -> memoryview:
    """Slice one body out of a block of `count` messages, without verifying its checksum."""
    rows = table(block, position + 1)
    begin = ROW_BYTES * count + sum(rows[0:-3:3]) + sum(rows[1:-3:3])
    return memoryview(block)[begin : begin + rows[-3]]


def is_damaged(block: bytes | memoryview, count: int) -> bool:
    """Whether the block has the right lengths for `count` messages, but one of them fails its checksum."""
    found = lengths(block, count)
    if found is None:
        return False
    view = memoryview(block)
    places = accumulate(found[1], initial=ROW_BYTES * count)
    return [crc32(view[begin:end]) for begin, end in pairwise(places)] != [*table(block, count)[2::3]]


def join(chosen: Iterable[StoredMessage]) -> bytes:
    """Build a block from stored messages, copying their bytes once."""
    rows: list[int] = []
    data: list[memoryview] = []
    for part in chosen:
        rows += (part.body_bytes, len(part.data) - part.body_bytes, crc32(part.data))
        data.append(part.data)
    return b"".join((_table(len(rows) // 3).pack(*rows), *data))


def split_block(block: bytes | memoryview, count: int) -> Iterator[bytes]:
    """Split a block of `count` messages into one block per message."""
    view = memoryview(block)
    begin = ROW_BYTES * count
    rows = table(block, count)
    for position in range(count):
        end = begin + rows[3 * position] + rows[3 * position + 1]
        yield b"".join((view[ROW_BYTES * position : ROW_BYTES * (position + 1)], view[begin:end]))
        begin = end


def join_blocks(blocks: list[tuple[int, bytes]]) -> bytes:
    """Concatenate blocks, each given as (message count, block)."""
    tables = [block[: ROW_BYTES * count] for count, block in blocks]
    return b"".join(tables + [block[ROW_BYTES * count :] for count, block in blocks])
