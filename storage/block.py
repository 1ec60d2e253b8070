"""Blocks: how the messages of one send lie in the log, so that a receive can slice them out without decoding.

    block = table | data
    table = (body_bytes u32, properties_bytes u32, crc u32) for each message
    data  = (body | properties) for each message

`properties` is an opaque msgpack map made and read by the gateway (attributes, whether the body is text); empty for a
plain text body. `crc` is the CRC-32 of body and properties, made where the message enters the cluster and checked
whenever it is read from disk.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import accumulate, pairwise
from operator import add

import msgspec
from isal.isal_zlib import crc32

ROW_BYTES = 12


class BadChecksumError(Exception):
    """A message's bytes are not what was sent: the disk or the wire changed them."""

    entry: int | None = None
    """The log entry from which it was read, if it was."""


class StoredMessage(msgspec.Struct, frozen=True, gc=False):
    """One message inside a block: its raw bytes and the length of the body in front of its properties."""

    data: memoryview
    body_bytes: int

    @property
    def body(self) -> memoryview:
        """The body."""
        return self.data[: self.body_bytes]

    @property
    def properties(self) -> memoryview:
        """The encoded properties, empty for none."""
        return self.data[self.body_bytes :]


class GarbledMessage(StoredMessage, frozen=True, gc=False):
    """A message that did not match its checksum when it was logged. It can be looked at, but is never delivered."""


@cache
def _table(count: int) -> struct.Struct:
    return struct.Struct(f"<{3 * count}I")


def encode_block(messages: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Make a block of (body, properties) pairs."""
    rows: list[int] = []
    data: list[bytes] = []
    for body, properties in messages:
        rows += (len(body), len(properties), crc32(properties, crc32(body)))
        data += (body, properties)
    return b"".join((_table(len(rows) // 3).pack(*rows), *data))


def table(block: bytes | memoryview, count: int, offset: int = 0) -> tuple[int, ...]:
    """Read the table of a block of `count` messages: three numbers a message. Raises `struct.error` when cut short."""
    return _table(count).unpack_from(block, offset)


def lengths(block: bytes | memoryview, count: int) -> tuple[tuple[int, ...], list[int]] | None:
    """Read the length of each body, and of each message with its properties; None if the block is not exactly one of
    `count` messages."""
    if count < 1 or len(block) < ROW_BYTES * count:
        return None
    rows = table(block, count)
    bodies = rows[0::3]
    sizes = list(map(add, bodies, rows[1::3]))
    return (bodies, sizes) if len(block) == ROW_BYTES * count + sum(sizes) else None


def is_whole(block: bytes | memoryview, count: int) -> bool:
    """Whether `block` is exactly a block of `count` messages, by its lengths."""
    return lengths(block, count) is not None


def messages_in(block: bytes | memoryview, count: int, offset: int = 0) -> Iterator[StoredMessage]:
    """Yield the messages of the block at `offset`, checked. Raises `BadChecksumError`."""
    return messages_at(table(block, count, offset), memoryview(block)[offset + ROW_BYTES * count :])


def messages_between(
    block: bytes | memoryview, count: int, first: int, last: int, offset: int = 0
) -> Iterator[StoredMessage]:
    """Yield messages `first` … `last - 1` of the block of `count` at `offset`, checked. Raises `BadChecksumError`."""
    view = memoryview(block)
    rows = _table(last).unpack_from(view, offset)
    begin = offset + ROW_BYTES * count + sum(rows[0 : 3 * first : 3]) + sum(rows[1 : 3 * first : 3])
    return messages_at(rows[3 * first :], view[begin:])


def messages_at(rows: tuple[int, ...], data: memoryview) -> Iterator[StoredMessage]:
    """Yield the messages that have these rows of a table, and with which `data` begins, checked.

    Raises `BadChecksumError`.
    """
    begin, numbers = 0, iter(rows)
    for body_bytes, properties_bytes, checksum in zip(numbers, numbers, numbers, strict=True):
        end = begin + body_bytes + properties_bytes
        message = data[begin:end]
        if crc32(message) != checksum:
            raise BadChecksumError(f"a message of {end - begin} bytes does not match its checksum")
        yield StoredMessage(message, body_bytes)
        begin = end


def unchecked_body(block: bytes | memoryview, count: int, position: int) -> memoryview:
    """Slice one body out of a block of `count` messages, whether it matches its checksum or not."""
    rows = table(block, position + 1)
    begin = ROW_BYTES * count + sum(rows[0:-3:3]) + sum(rows[1:-3:3])
    return memoryview(block)[begin : begin + rows[-3]]


def is_damaged(block: bytes | memoryview, count: int) -> bool:
    """Whether this is a block of `count` messages by its lengths, of which one is not what its checksum says."""
    found = lengths(block, count)
    if found is None:
        return False
    view, places = memoryview(block), accumulate(found[1], initial=ROW_BYTES * count)
    return [crc32(view[begin:end]) for begin, end in pairwise(places)] != [*table(block, count)[2::3]]


def join(chosen: Iterable[StoredMessage]) -> bytes:
    """Make a new block of the given messages; their bytes are copied once."""
    rows: list[int] = []
    data: list[memoryview] = []
    for part in chosen:
        rows += (part.body_bytes, len(part.data) - part.body_bytes, crc32(part.data))
        data.append(part.data)
    return b"".join((_table(len(rows) // 3).pack(*rows), *data))


def split_block(block: bytes | memoryview, count: int) -> Iterator[bytes]:
    """Yield a block of its own for each message of a block of `count`."""
    view, begin = memoryview(block), ROW_BYTES * count
    rows = table(block, count)
    for position in range(count):
        end = begin + rows[3 * position] + rows[3 * position + 1]
        yield b"".join((view[ROW_BYTES * position : ROW_BYTES * (position + 1)], view[begin:end]))
        begin = end


def join_blocks(blocks: Iterable[tuple[int, bytes]]) -> bytes:
    """Make one block of several, each given with the number of its messages."""
    tables: list[memoryview] = []
    data: list[memoryview] = []
    for count, block in blocks:
        view = memoryview(block)
        tables.append(view[: ROW_BYTES * count])
        data.append(view[ROW_BYTES * count :])
    return b"".join(tables + data)
