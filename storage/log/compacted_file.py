"""A kept file: what is needed of older entries, moved together, or taken from another replica.

It is written once, and is whole before it has its name.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from trimaran.storage.base.background import Pause, in_steps, no_pause
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.log.files import File, Files, read, read_whole
from trimaran.storage.log.format import (
    KEPT_ROW_BYTES,
    PAGE_BYTES,
    RANGE_BYTES,
    CompactedRow,
    Cover,
    Part,
    Range,
    Seal,
    Span,
    Tail,
    decode_columns,
    decode_kept_row,
    decode_ranges,
    decode_record,
    encode_compacted_row,
    encode_fragments,
    encode_record,
    kept_row_entry,
    part_crc,
    up_to_page,
)

KEPT = "kept"
TAKEN = "taken"
"""Ending of the names of files with what came from another replica."""


_ROWS = 1_000
"""Rows read at a time."""


def kept_name(number: int, kind: str = KEPT) -> str:
    """The kept file `number`."""
    return f"{number:08}.{kind}"


class Table(NamedTuple):
    """The parts of an entry: offset and checksum of each, where each begins in the file, and last where they end."""

    seal: Seal
    starts: Sequence[int]
    crcs: Sequence[int]
    places: Sequence[int]


class Kept:
    """Parts of the entries in `cover`. What it does not have of them is dead."""

    def __init__(self, files: Files, name: str, size: int, tail: Tail, cover: Cover) -> None:
        self.name = name
        self.size = size
        self.live_bytes = 0
        """Bytes that were still needed when a move last counted them: they only become fewer."""
        self.counted = 0
        """The number of that move; 0 for none."""
        self.cover = cover.spans
        self.saved = cover.saved
        self._files = files
        self.number = tail.number
        self._rows_place, self._count = tail.rows_place, tail.count

    def fingerprint(self, index: int) -> Seal | None:
        """The seal of the entry at `index`, or None if it is not here."""
        row = self._find(index)
        return row.seal if row else None

    def seals(self, first: int, end: int) -> Iterator[tuple[int, Seal]]:
        """Yield those of the entries `first` … `end - 1` of which anything is here, in order, with their seals.

        Raises `DamageError`.
        """
        begin, stop = self._row_place(first), self._row_place(end)
        for batch in range(begin, stop, KEPT_ROW_BYTES * _ROWS):
            rows = read(self._files, self.name, min(KEPT_ROW_BYTES * _ROWS, stop - batch), batch)
            for place in range(0, len(rows), KEPT_ROW_BYTES):
                row = decode_kept_row(rows[place : place + KEPT_ROW_BYTES])
                if row is None:
                    raise DamageError(f"a row of {self.name} is damaged")
                yield row.entry, row.seal

    def read(self, index: int, offset: int, size: int) -> bytes:
        """Bytes of an entry, from within one of the parts that were kept. They are not checked."""
        _, place, start, _, _ = self._part(index, offset, size)
        return read(self._files, self.name, size, place + offset - start, index)

    def checked(self, index: int, ranges: list[Range]) -> tuple[Seal, list[Part]]:
        """Ranges of an entry, and its seal. The parts in which they lie were held against their checksums."""
        found: list[Part] = []
        start, data = -1, b""
        for offset, size in ranges:
            if not start <= offset <= start + len(data) - size:  # one part may hold thousands of ranges
                seal, place, start, length, crc = self._part(index, offset, size)
                data = read(self._files, self.name, length, place, index)
                if part_crc(start, data) != crc:
                    raise DamageError(f"what was kept of log entry {index} does not match its checksum", [index])
            found.append((offset, data[offset - start : offset - start + size]))
        return seal, found

    def check(self, pause: Pause = no_pause) -> dict[int, Seal]:
        """Read all of it from the disk. Returns the entries that are damaged, by their seals. Raises `DamageError`."""
        return check_kept(read_whole(self._files, self.name), self.number, pause)

    def _part(self, index: int, offset: int, size: int) -> tuple[Seal, int, int, int, int]:
        """The part of an entry in which a range lies: the entry's seal, then place, offset, size and checksum."""
        found = _table_of(self, index)
        position = -1 if found is None else bisect_right(found.starts, offset) - 1
        if found is not None and position >= 0:
            start, (place, end) = found.starts[position], found.places[position : position + 2]
            if offset + size <= start + end - place:
                return found.seal, place, start, end - place, found.crcs[position]
        raise DamageError(f"bytes {offset} to {offset + size} of log entry {index} were not kept", [index])

    def table(self, index: int) -> Table | None:
        """Read where the parts of an entry lie; None if it is not here."""
        row = self._find(index)
        if row is None:
            return None
        table_bytes = row.parts * RANGE_BYTES
        starts, lengths, crcs = decode_columns(read(self._files, self.name, table_bytes, row.place, index))
        return Table(row.seal, starts, crcs, array("Q", accumulate(lengths, initial=row.place + table_bytes)))

    def _find(self, index: int) -> CompactedRow | None:
        place = self._row_place(index)
        if place == self._rows_place + self._count * KEPT_ROW_BYTES:
            return None
        row = decode_kept_row(read(self._files, self.name, KEPT_ROW_BYTES, place, index))
        if row is None:
            raise DamageError(f"a row of {self.name} is damaged", [index])
        return row if row.entry == index else None

    def _row_place(self, index: int) -> int:
        """The place of the first row whose entry is not before `index`."""
        places = range(self._rows_place, self._rows_place + self._count * KEPT_ROW_BYTES, KEPT_ROW_BYTES)
        position = bisect_left(places, index, key=lambda at: kept_row_entry(read(self._files, self.name, 8, at, index)))
        return self._rows_place + position * KEPT_ROW_BYTES


_table_of = lru_cache(maxsize=32)(Kept.table)
"""An entry may have many thousand parts, and one receive reads a thousand of them."""


class KeptWriter:
    """Writes a kept file, entry by entry, in order."""

    def __init__(self, file: File, number: int) -> None:
        self._file = file
        self._number = number
        self._place = 0
        self._rows = bytearray()

    def add(self, index: int, seal: Seal, parts: list[Part]) -> int:
        """Keep parts of an entry. Returns how many bytes that took."""
        piece = encode_fragments(parts)
        self._file.pwritev([piece], self._place)
        self._rows += encode_compacted_row(CompactedRow(index, seal, self._place, len(parts)))
        self._place += len(piece)
        return len(piece)

    def finish(self, cover: list[Span], saved: int = 0) -> int:
        """Write the rest, and make it durable: when it was checked, it may have its name. Returns the file's bytes."""
        record = encode_record(Cover(cover, saved), self._number, 0)
        self._file.pwritev([self._rows, record], self._place)
        tail_place = up_to_page(self._place + len(self._rows) + len(record))
        tail = Tail(self._number, self._place, len(self._rows) // KEPT_ROW_BYTES)
        self._file.pwritev([encode_record(tail, self._number, 0)], tail_place)
        self._file.truncate(tail_place + PAGE_BYTES)
        self._file.sync()
        return tail_place + PAGE_BYTES


def open_kept(files: Files, number: int, size: int, kind: str = KEPT) -> Kept:
    """The kept file `number`. Raises `DamageError` when it does not say what it has."""
    name = kept_name(number, kind)
    return Kept(files, name, size, *_read_end(lambda size, place: read(files, name, size, place), size, number))


def check_kept(data: memoryview, number: int, pause: Pause = no_pause) -> dict[int, Seal]:
    """The entries of which anything is damaged, by their seals. Raises `DamageError` when not even that can be said."""
    step = in_steps(pause)
    tail, _ = _read_end(lambda size, place: data[place : place + size], len(data), number)
    found: dict[int, Seal] = {}
    for place in range(tail.rows_place, tail.rows_place + tail.count * KEPT_ROW_BYTES, KEPT_ROW_BYTES):
        row = decode_kept_row(data[place : place + KEPT_ROW_BYTES])
        if row is None:
            raise DamageError(f"a row of kept file {number} is damaged")
        part_place = row.place + row.parts * RANGE_BYTES
        for start, length, crc in decode_ranges(data[row.place : part_place]):
            # A table that has become zeros tells of empty parts, which match their checksums.
            if (row.seal.size and not length) or part_crc(start, data[part_place : part_place + length]) != crc:
                found[row.entry] = row.seal
            part_place += length
            step(min(length, len(data)))  # a damaged length must not pause this for minutes
    return found


def _read_end(pread: Callable[[int, int], bytes | memoryview], size: int, number: int) -> tuple[Tail, Cover]:
    """The end of a kept file: the place of its rows, and the entries that it covers."""
    tail = decode_record(Tail, pread(PAGE_BYTES, size - PAGE_BYTES), number, 0)
    if tail is not None:
        cover_place = tail.rows_place + tail.count * KEPT_ROW_BYTES
        cover = decode_record(Cover, pread(size - cover_place, cover_place), number, 0)
        if cover is not None:
            return tail, cover
    raise DamageError(f"the end of kept file {number} is damaged")
