"""The formats of the log's files: heads, frames, rows and tails, to bytes and back. No I/O.

    00000041.log    a segment: what ticks have written, in order
        head | head | frame | frame | …        and, once another segment follows, | row for each entry | … | tail
    00000017.kept   what is still needed of older files, moved together
        piece … | row for each entry | cover | tail
    00000042.spare  a file written in advance; what is in it means nothing

    frame = crc u32 | rows u32 | own_bytes u32 | number u64 | first u64 | commit u64
            | (term u64, size u32, crc u32) for each entry first, first + 1, …
            | own values that changed | the entries' payloads | zeros up to the next page
    piece = (offset u32, size u32, crc u32) for each part of an entry that is needed | their bytes

Heads, frames, rows and tails begin at a page, so that no page with anything promised in it is ever written again. All
numbers are little-endian.

A *seal* is what tells an entry's bytes from all others: term, size, and a CRC-32 over index, term and payload, the one
that LMDB's journal has. The checksum of a frame covers all but the payloads, which have their seals: a damaged payload
leaves known whose it was. Checksums in a segment begin with its *salt*, a random number, and with the place they stand
at. So neither a frame that a message imitates, nor one that the disk has put elsewhere, is taken for one.
"""

from __future__ import annotations

import struct
import sys
from array import array
from typing import Final, NamedTuple, TypeVar

import msgspec
from isal.isal_zlib import crc32

PAGE_BYTES: Final = 4096
"""The least that can be written without harm to its neighbours, even if a power cut ends the write."""

FRAMES_PLACE: Final = 2 * PAGE_BYTES
"""The place of the first frame, after two copies of the head."""

OWN_BYTES_MAX: Final = 3_000
"""Limit of the replica's own values, so that a head is one page."""

_FRAME = struct.Struct("<IIIQQQ")
_FRAME_ROW = struct.Struct("<QII")
_ROW = struct.Struct("<QIII")
_KEPT_ROW = struct.Struct("<QQIIQI")
_PLACE = struct.Struct("<QQ")
_NAME = struct.Struct(">QQ")
_RECORD = struct.Struct("<II")
_CRC = struct.Struct("<I")
_RANGE = struct.Struct("<III")
_ZEROS = bytes(PAGE_BYTES)

ROW_BYTES: Final = _ROW.size + _CRC.size
KEPT_ROW_BYTES: Final = _KEPT_ROW.size + _CRC.size
RANGE_BYTES: Final = _RANGE.size

Range = tuple[int, int]
"""Offset and size of some of an entry's bytes."""

Part = tuple[int, bytes]
"""Such bytes, with their offset."""

Span = tuple[int, int]
"""Entries from the first index on, and before the second."""

_T = TypeVar("_T")


class Seal(NamedTuple):
    """Tells an entry's bytes from all others."""

    term: int
    size: int
    crc: int


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of a segment, written and synced before the file gets its name."""

    number: int
    """That of the file."""
    salt: int
    first: int
    """Index of its first entry. Entries from there on that are in older segments were replaced."""
    before_term: int
    """Term of the entry before."""
    since: int
    """First entry of the contiguous log: what older segments have before it does not belong to that."""
    frame: int
    """Number of its first frame. All frames before were durable when this was written."""
    own: dict[str, bytes]
    """The replica's own values."""
    taken: tuple[int, int, int] | None = None
    """The last state that was taken from another replica (`opening.Taken`), for when the saved state is gone."""


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """The last page of a file that is complete."""

    number: int
    rows_place: int
    count: int


class Cover(msgspec.Struct, frozen=True, array_like=True):
    """The entries for which a kept file stands: what it has not of them is dead."""

    spans: list[Span]
    saved: int = 0
    """Of what was taken from another replica: a state that needs it must have applied this entry."""


class Frame(NamedTuple):
    """A frame as it was read; `end` is where the next one begins."""

    number: int
    first: int
    commit: int
    own: dict[str, bytes]
    seals: list[Seal]
    payloads_place: int
    end: int


class CompactedRow(NamedTuple):
    """The place of an entry's parts in a kept file."""

    entry: int
    seal: Seal
    place: int
    parts: int


def up_to_page(size: int) -> int:
    """`size`, rounded up to whole pages."""
    return -size % PAGE_BYTES + size


def entry_crc(index: int, term: int, payload: bytes | memoryview) -> int:
    """The checksum in an entry's seal."""
    return crc32(payload, crc32(_NAME.pack(index, term)))


def fingerprint_of(index: int, term: int, payload: bytes) -> Seal:
    """The seal of an entry."""
    return Seal(term, len(payload), entry_crc(index, term, payload))


def encode_fingerprint(seal: Seal) -> bytes:
    """A seal as the state has it."""
    return _FRAME_ROW.pack(*seal)


def decode_fingerprint(encoded: bytes) -> Seal:
    """The seal that the state has."""
    return Seal(*_FRAME_ROW.unpack(encoded))


def _salted(salt: int, place: int) -> int:
    return crc32(_PLACE.pack(salt, place))


# --- records: heads, tails and covers ---------------------------------------------------------------------------------


def encode_record(record: Head | Tail | Cover, salt: int, place: int) -> bytes:
    """A record in whole pages."""
    data = msgspec.msgpack.encode(record)
    sized = _RECORD.pack(len(data), crc32(data, _salted(salt, place))) + data
    return sized.ljust(up_to_page(len(sized)), b"\0")


def decode_record(kind: type[_T], data: bytes | memoryview, salt: int, place: int) -> _T | None:
    """The record with which `data` begins, or None if it is damaged."""
    if len(data) < _RECORD.size:
        return None
    size, crc = _RECORD.unpack_from(data)
    encoded = data[_RECORD.size : _RECORD.size + size]
    if size == 0 or len(encoded) != size or crc32(encoded, _salted(salt, place)) != crc:
        return None
    return msgspec.msgpack.decode(encoded, type=kind)


# --- frames -----------------------------------------------------------------------------------------------------------


def frame_bytes(seals: list[Seal], own: bytes) -> int:
    """Size of a frame in its file."""
    return up_to_page(_FRAME.size + len(seals) * _FRAME_ROW.size + len(own) + sum([seal.size for seal in seals]))


def encode_frame(
    salt: int, place: int, number: int, first: int, commit: int, seals: list[Seal], own: bytes
) -> tuple[bytes, int]:
    """All of a frame that stands before its payloads, and their place."""
    rows = b"".join([_FRAME_ROW.pack(*seal) for seal in seals])
    covered = _FRAME.pack(0, len(seals), len(own), number, first, commit)[_CRC.size :] + rows + own
    return _CRC.pack(crc32(covered, _salted(salt, place))) + covered, place + _CRC.size + len(covered)


def padding(end: int) -> bytes:
    """The zeros between `end` and the next page."""
    return _ZEROS[: -end % PAGE_BYTES]


def resembles_frame(data: memoryview, place: int, number: int, first: int) -> bool:
    """Whether the frame with this number and first entry was begun at `place`. One of the two may be damaged."""
    if len(data) < place + _FRAME.size:
        return False
    *_, found_number, found_first, _ = _FRAME.unpack_from(data, place)
    return bool(found_number == number or found_first == first)


def decode_frame(data: memoryview, salt: int, place: int) -> Frame | None:
    """The frame at `place` of a segment, or None if there is none, or a damaged one. Payloads are not looked at."""
    if len(data) < place + _FRAME.size:
        return None
    crc, rows, own_bytes, number, first, commit = _FRAME.unpack_from(data, place)
    own_place = place + _FRAME.size + rows * _FRAME_ROW.size
    payloads_place = own_place + own_bytes
    if payloads_place > len(data) or crc32(data[place + _CRC.size : payloads_place], _salted(salt, place)) != crc:
        return None
    seals = [Seal(*row) for row in _FRAME_ROW.iter_unpack(data[place + _FRAME.size : own_place])]
    own = msgspec.msgpack.decode(data[own_place:payloads_place], type=dict[str, bytes]) if own_bytes else {}
    end = up_to_page(payloads_place + sum(seal.size for seal in seals))
    return Frame(number, first, commit, own, seals, payloads_place, end)


# --- rows: the places of entries --------------------------------------------------------------------------------------


def encode_row(salt: int, index: int, seal: Seal, place: int) -> bytes:
    """A row: seal and place of the entry at `index`."""
    row = _ROW.pack(*seal, place)
    return row + _CRC.pack(crc32(row, _salted(salt, index)))


def decode_row(salt: int, index: int, row: bytes) -> tuple[Seal, int] | None:
    """Seal and place of the entry at `index`, or None if the row is damaged."""
    if len(row) != ROW_BYTES or crc32(row[: _ROW.size], _salted(salt, index)) != _CRC.unpack_from(row, _ROW.size)[0]:
        return None
    term, size, crc, place = _ROW.unpack_from(row)
    return Seal(term, size, crc), place


def encode_compacted_row(row: CompactedRow) -> bytes:
    """A row of a kept file."""
    packed = _KEPT_ROW.pack(row.entry, *row.seal, row.place, row.parts)
    return packed + _CRC.pack(crc32(packed))


def decode_kept_row(row: bytes | memoryview) -> CompactedRow | None:
    """A row of a kept file, or None if it is damaged."""
    if len(row) != KEPT_ROW_BYTES or crc32(row[: _KEPT_ROW.size]) != _CRC.unpack_from(row, _KEPT_ROW.size)[0]:
        return None
    index, term, size, crc, place, parts = _KEPT_ROW.unpack_from(row)
    return CompactedRow(index, Seal(term, size, crc), place, parts)


def kept_row_entry(row: bytes) -> int:
    """The index of a row's entry, with which it begins."""
    return int.from_bytes(row[:8], "little")


# --- pieces: what is kept of an entry ---------------------------------------------------------------------------------


def encode_fragments(parts: list[Part]) -> bytes:
    """Parts of an entry's payload."""
    table = [_RANGE.pack(offset, len(data), part_crc(offset, data)) for offset, data in parts]
    return b"".join((*table, *(data for _, data in parts)))


def decode_ranges(table: bytes | memoryview) -> list[tuple[int, int, int]]:
    """Offset, size and checksum of each part in a piece, by its table."""
    return list(_RANGE.iter_unpack(table))


def decode_columns(table: bytes) -> tuple[array[int], array[int], array[int]]:
    """The offsets, the sizes and the checksums of a piece's parts: far quicker for many thousands."""
    numbers = array("I", table)
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers[0::3], numbers[1::3], numbers[2::3]


def part_crc(offset: int, data: bytes | memoryview) -> int:
    """The checksum of a part."""
    return crc32(data, offset)
