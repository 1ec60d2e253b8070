"""One segment: frames are appended to it, entries are read from it, and its frames are found again after a crash.

While a segment is being written, its rows (where each entry lies) are in memory. It is *completed* when the next one
begins: then the rows stand behind its frames, and a look costs one small read.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import msgspec

from trimaran.storage.base.background import Pause, in_steps, no_pause
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.log.files import File, Files, read, read_whole
from trimaran.storage.log.format import (
    FRAMES_PLACE,
    PAGE_BYTES,
    ROW_BYTES,
    Frame,
    Head,
    Part,
    Range,
    Seal,
    Tail,
    decode_frame,
    decode_record,
    decode_row,
    encode_frame,
    encode_record,
    encode_row,
    entry_crc,
    frame_bytes,
    padding,
    resembles_frame,
    up_to_page,
)

UNKNOWN = Seal(0, 0, 0)
"""Stands in the rows for an entry of which nothing is known any more. No entry has it: even that of an empty one of
term 0 has a checksum."""

ALL = 1 << 63
"""Greater than the number of any frame."""

HEAD_PLACES = (0, PAGE_BYTES)

LATEST_ROWS = 256
"""Entries whose rows stay decoded: those that are about to be applied, and whose messages are about to be received."""

LOG = "log"


def segment_name(number: int) -> str:
    """The file of segment `number`."""
    return f"{number:08}.{LOG}"


class Segment:
    """Entries `first` … `end - 1`, in the order in which they were appended."""

    def __init__(self, files: Files, head: Head, size: int, end: int, rows: bytearray | None, place: int) -> None:
        """`rows` are in memory until the segment is completed, and `place` is where its frames end; then they are
        read from `place`."""
        self.name = segment_name(head.number)
        self.head = msgspec.structs.replace(head, own={})  # there may be thousands
        self.first = head.first
        self.end = end
        self.size = size
        self.live_bytes = 0
        """Bytes that were still needed when a move last counted them: they only become fewer."""
        self.counted = 0
        """The number of that move; 0 for none."""
        self._files = files
        self._rows = rows
        self._place = place
        self._latest: dict[int, tuple[Seal, int]] = {}

    # --- writing ------------------------------------------------------------------------------------------------------

    @staticmethod
    def begin(file: File, head: Head) -> None:
        """Write the head of a file that is about to become a segment, twice, and make it durable."""
        file.evict()  # the old contents are cached in large pieces, and each small frame would make a whole one dirty
        file.pwritev([encode_record(head, 0, place) for place in HEAD_PLACES], 0)
        file.sync()

    @staticmethod
    def needed_bytes(seals: list[Seal], own: bytes) -> int:
        """Bytes of a segment that holds nothing but this frame."""
        return FRAMES_PLACE + frame_bytes(seals, own) + _closing_bytes(len(seals))

    def has_room(self, seals: list[Seal], own: bytes) -> bool:
        """Whether one more frame fits, with the rows that will follow."""
        closing = _closing_bytes(self.end - self.first + len(seals))
        return self._place + frame_bytes(seals, own) + closing <= self.size

    def append(self, number: int, commit: int, seals: list[Seal], payloads: list[bytes], own: bytes) -> None:
        """Write one frame. It is durable after `sync`."""
        assert self._rows is not None, "the segment is complete"
        before, place = encode_frame(self.head.salt, self._place, number, self.end, commit, seals, own)
        begun = self._place
        for seal in seals:
            self._rows += encode_row(self.head.salt, self.end, seal, place)
            self._latest[self.end] = (seal, place)
            self._latest.pop(self.end - LATEST_ROWS, None)
            self.end += 1
            place += seal.size
        self._files.open(self.name).pwritev([before, *payloads, padding(place)], begun)
        self._place = up_to_page(place)

    def sync(self) -> None:
        """Make all frames durable."""
        self._files.open(self.name).sync()

    def complete(self) -> None:
        """Write the rows behind the frames, and sync. Nothing is appended any more."""
        assert self._rows is not None, "the segment is complete"
        file, number = self._files.open(self.name), self.head.number
        tail_place = self.size - PAGE_BYTES
        file.pwritev([self._rows], self._place)
        file.pwritev([encode_record(Tail(number, self._place, self.end - self.first), self.head.salt, 0)], tail_place)
        file.sync()
        self._rows, self._latest = None, {}

    # --- reading ------------------------------------------------------------------------------------------------------

    def fingerprint(self, index: int) -> Seal | None:
        """The seal of the entry at `index`, or None if it is not here."""
        return self._row(index)[0] if self.first <= index < self.end else None

    def seals(self, first: int, end: int) -> Iterator[tuple[int, Seal]]:
        """Yield those of the entries `first` … `end - 1` that are here, in order, with their seals."""
        for index in range(max(first, self.first), min(end, self.end)):
            with suppress(DamageError):
                yield index, self._row(index)[0]

    def read(self, index: int, offset: int, size: int) -> bytes:
        """Bytes of an entry that is here. They are not checked."""
        return read(self._files, self.name, size, self._row(index)[1] + offset, index)

    def entry(self, index: int) -> tuple[Seal, bytes]:
        """An entry that is here, held against its seal."""
        seal, place = self._row(index)
        payload = read(self._files, self.name, seal.size, place, index)
        if entry_crc(index, seal.term, payload) != seal.crc:
            raise DamageError(f"log entry {index} does not match its checksum", [index])
        return seal, payload

    def checked(self, index: int, ranges: list[Range]) -> tuple[Seal, list[Part]]:
        """Ranges of an entry, and its seal. The whole entry was held against that."""
        seal, payload = self.entry(index)
        return seal, [(offset, payload[offset : offset + size]) for offset, size in ranges]

    def check(self, pause: Pause = no_pause) -> dict[int, Seal]:
        """Read all frames from the disk. Returns the entries that are damaged, by their seals."""
        scanned = scan(read_whole(self._files, self.name, self._place), self.head, ALL, pause)
        return scanned.damaged | dict.fromkeys(range(scanned.end, self.end), UNKNOWN)

    def _row(self, index: int) -> tuple[Seal, int]:
        if (latest := self._latest.get(index)) is not None:
            return latest
        if index >= self.end:
            raise DamageError(f"log entry {index} is missing", [index])
        place, rows = (index - self.first) * ROW_BYTES, self._rows  # a background task may read while it is completed
        if rows is None:
            row = read(self._files, self.name, ROW_BYTES, self._place + place, index)
        else:
            row = bytes(rows[place : place + ROW_BYTES])
        found = decode_row(self.head.salt, index, row)
        if found is None and rows is None:  # the frames have it too
            self._rows = scan(read_whole(self._files, self.name), self.head, ALL).rows
            return self._row(index)
        if found is None or found[0] == UNKNOWN:
            raise DamageError(f"nothing is known any more of log entry {index}", [index])
        return found


def _closing_bytes(entries: int) -> int:
    """Size of the rows and the tail."""
    return up_to_page(entries * ROW_BYTES) + PAGE_BYTES


def read_head(files: Files, number: int) -> Head | None:
    """The head of a segment, or None if both copies are damaged."""
    name = segment_name(number)
    for place in HEAD_PLACES:
        with suppress(DamageError):
            head = decode_record(Head, read(files, name, PAGE_BYTES, place), 0, place)
            if head is not None and head.number == number:
                return head
    return None


def open_complete(files: Files, head: Head, size: int) -> Segment | None:
    """The segment as it was completed, or None if it was not."""
    with suppress(DamageError):
        tail = decode_record(Tail, read(files, segment_name(head.number), PAGE_BYTES, size - PAGE_BYTES), head.salt, 0)
        if tail is not None and tail.number == head.number:
            return Segment(files, head, size, head.first + tail.count, None, tail.rows_place)
    return None


# --- after a crash ----------------------------------------------------------------------------------------------------


class Scan(NamedTuple):
    """The contents of a segment, by its frames."""

    frames: list[Frame]
    rows: bytearray
    end: int
    """Index after the last entry."""
    place: int
    """The end of the frames in the file."""
    damaged: dict[int, Seal]
    """Entries whose bytes are not what was written; `UNKNOWN` where not even the seal is left."""
    missing_frame: int
    """Number of the last frame that had been durable and was not found, though a later one was; 0 if there is none."""
    is_cut_short: bool
    """Whether entries, or frames that had been durable, are missing at the end."""
    is_torn: bool
    """Whether remains of one more frame follow the last."""


def scan(data: memoryview, head: Head, durable: int, pause: Pause = no_pause) -> Scan:
    """Find the frames in a segment's bytes. All up to number `durable` are known to have been durable.

    A frame is written only when the one before is durable. So a frame that does not check is *torn*, its sync never
    returned, if nothing follows it; and if anything does, it was durable, and the disk has damaged it.
    """
    step = in_steps(pause)
    frames = _frames(data, head, step)
    if frames:
        durable = max(durable, frames[-1].number - 1)
        if frames[-1].number > durable and _damaged(data, frames[-1]):
            frames.pop()  # torn: its head came to the disk, some of its payload did not
    rows, end, number = bytearray(), head.first, head.frame
    damaged: dict[int, Seal] = {}
    missing_frame = 0
    for frame in frames:
        if frame.number > number:
            missing_frame = frame.number - 1
        while frame.seals and end < frame.first:
            rows += encode_row(head.salt, end, UNKNOWN, 0)
            damaged[end] = UNKNOWN
            end += 1
        place = frame.payloads_place
        for seal in frame.seals:
            rows += encode_row(head.salt, end, seal, place)
            place += seal.size
            end += 1
        damaged |= _damaged(data, frame)
        step(frame.end - frame.payloads_place)
        number = frame.number + 1
    place = frames[-1].end if frames else FRAMES_PLACE
    is_cut_short = number <= durable or (bool(frames) and frames[-1].first > end)
    return Scan(
        frames, rows, end, place, damaged, missing_frame, is_cut_short, resembles_frame(data, place, number, end)
    )


def _frames(data: memoryview, head: Head, step: Pause) -> list[Frame]:
    """All frames that check, whatever lies between them."""
    found: list[Frame] = []
    place, number, index = FRAMES_PLACE, head.frame, head.first
    while place < len(data):
        step(0)
        frame = decode_frame(data, head.salt, place)
        if frame is None or frame.number < number or frame.first < index:
            place += PAGE_BYTES
            continue
        found.append(frame)
        place, number, index = frame.end, frame.number + 1, frame.first + len(frame.seals)
    return found


def _damaged(data: memoryview, frame: Frame) -> dict[int, Seal]:
    """The entries of a frame whose payloads do not match their seals."""
    found: dict[int, Seal] = {}
    place = frame.payloads_place
    for index, seal in enumerate(frame.seals, frame.first):
        if entry_crc(index, seal.term, data[place : place + seal.size]) != seal.crc:
            found[index] = seal
        place += seal.size
    return found
