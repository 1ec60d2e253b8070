"""The log of one replica: its entries, with the messages in them, and its own values, in append-only files.

    log.append(index, term, payload); log.set_own("hard", value)    in memory
    log.write(commit_index)                                         one frame, whole or not there after a crash
    log.sync()                                                      from now on it is there
    log.drop(living)                                                what the saved state does not need makes room

Why what was synced is found again, which is all that acknowledgements rest on:

1. A frame is written only when the one before is durable, and behind it: no page with anything durable in it is ever
   written again. So a crash can harm the last frame alone, and that only before its sync has returned.
2. A file is a segment only when its head is durable, and a head names the last frame of the segment before. So a frame
   that is missing has a witness, unless it is the last (`opening`).
3. An entry leaves a file only when the saved state needs nothing of it, or after a copy of what it needs is durable
   (`dropping`, `moving`).
4. The first error of a write, a sync or a rename ends the log: after a failed sync the kernel calls pages clean that
   never came to the disk, and the next sync would succeed.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import wraps
from itertools import pairwise
from typing import Concatenate, ParamSpec, TypeVar

import msgspec

from trimaran.storage.base.protocols import DamageError, LogEntry, StorageFailure
from trimaran.storage.log.body_export import Giving, PartialEntry
from trimaran.storage.log.body_import import Taking, write_kept
from trimaran.storage.log.compaction import Move
from trimaran.storage.log.file_index import Home, Homes
from trimaran.storage.log.files import Files
from trimaran.storage.log.format import (
    FRAMES_PLACE,
    OWN_BYTES_MAX,
    Head,
    Part,
    Range,
    Seal,
    Span,
    entry_crc,
    up_to_page,
)
from trimaran.storage.log.live_ranges import Living
from trimaran.storage.log.preallocation import Spares, is_disk_full
from trimaran.storage.log.reclaim import Dropping
from trimaran.storage.log.recovery import NOTHING, Saved, Taken, open_log
from trimaran.storage.log.segment import Segment, segment_name

SEGMENT_BYTES = 32 << 20
"""Size of a segment: so much is given back at once. A larger entry makes its segment longer."""

SPARES = 4
"""The next segment, one for moving, and two for acks on a full disk."""

_P = ParamSpec("_P")
_T = TypeVar("_T")


def _guarded(method: Callable[Concatenate[DiskLog, _P], _T]) -> Callable[Concatenate[DiskLog, _P], _T]:
    """The first error of the disk ends the log: it is raised as `StorageFailure`, and so is every later write."""

    @wraps(method)
    def guarded(self: DiskLog, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        if self._failure is not None:
            raise StorageFailure(f"the log takes no more writes: {self._failure}") from self._failure
        try:
            return method(self, *args, **kwargs)
        except OSError as error:
            self._failure = error
            raise StorageFailure(f"the log cannot be written: {error}") from error

    return guarded


class DiskLog:
    """The entries `first_index` … `last_index`, and of older ones what the state still needs.

    One thread calls all of this. In the background may run `spares.fill`, and what `start_move` and `give` return.
    """

    def __init__(
        self,
        files: Files,
        saved: Saved = NOTHING,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        spares: int = SPARES,
        salt: Callable[[], int] = lambda: secrets.randbits(63),
    ) -> None:
        """Open the log in a folder of its own. `saved` is what the state knows of it. Raises `StorageFailure`."""
        self._files = files
        self._segment_bytes = segment_bytes = up_to_page(segment_bytes)
        self._salt = salt
        self._failure: BaseException | None = None
        try:
            found = open_log(files, saved)
            self.spares = Spares(files, found.numbers, segment_bytes, spares)
            self.spares.give(found.unused)
        except OSError as error:
            raise StorageFailure(f"the log cannot be opened: {error}") from error
        self._numbers = found.numbers
        self._homes = found.homes
        self._dropping = Dropping(found.homes)
        self._move: Move | None = None
        self.taking = Taking(files, found.numbers, found.taken, segment_bytes, self.spares.give)
        """Bodies that other replicas gave for a state that has not come yet."""
        self._segment = found.newest
        # A start begins a new file, unless spares are missing: on a full disk a few starts would use up the last one.
        self._is_full = not (self.spares.missing > 0 and found.may_go_on)
        self._since, self.first_index = found.since, found.first_index
        self._taken_state = found.taken_state
        self._before_term = found.before_term
        self._next_index = found.next_index
        """Index of the first entry that is not in any file yet."""
        self._seals: list[Seal] = []
        self._payloads: list[bytes] = []
        self._own = found.own
        self._own_changed: dict[str, bytes] = {}
        self._is_synced = True
        self.frame = found.frame
        """Number of the last frame: what `Saved` wants to know, once it is synced."""
        self.commit_index = found.commit_index
        """Up to here entries were known to be committed when the last frame was written."""
        self.has_lost_data = found.has_lost_data
        """Whether entries or own values are gone that others may count on, and it cannot be said which. Whoever opens
        such a log writes that into its first frame, for the next time nothing may show it."""
        self.was_torn = found.was_torn
        """Whether a last frame was dropped. Most likely its sync never returned, but the disk may have damaged it."""
        self.damaged = found.damaged
        """Entries found damaged at the start, by their seals. Others raise `DamageError` when they are read."""
        self.unreadable = found.unreadable
        """Files of which nothing can be read any more. They are left alone."""

    # --- entries ------------------------------------------------------------------------------------------------------

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        return self._next_index + len(self._seals) - 1

    @property
    def written_index(self) -> int:
        """Index of the last entry that is in a file."""
        return self._next_index - 1

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add the entry after the last."""
        assert index == self.last_index + 1, "the log has no gaps"
        self._seals.append(Seal(term, len(payload), entry_crc(index, term, payload)))
        self._payloads.append(payload)

    def truncate(self, index: int) -> None:
        """Drop every entry from `index` on."""
        assert index >= self.first_index, "what is below first_index is committed, and never taken back"
        kept = max(0, index - self._next_index)
        del self._seals[kept:], self._payloads[kept:]
        self._next_index = min(self._next_index, index)
        self.damaged = {each: seal for each, seal in self.damaged.items() if each < index}

    def fingerprint(self, index: int) -> Seal | None:
        """The seal of an entry, or None if it is nowhere. Raises `DamageError`."""
        if index >= self._next_index:
            return self._seals[index - self._next_index] if index <= self.last_index else None
        return self._homes.fingerprint(index)

    def term(self, index: int) -> int:
        """The term of an entry from the one before `first_index` on. Raises `DamageError`."""
        if index == self.first_index - 1:
            return self._before_term
        seal = self.fingerprint(index)
        if seal is None:
            raise DamageError(f"log entry {index} is missing", [index])
        return seal.term

    def get_entry(self, index: int) -> LogEntry | None:
        """The entry at `index`, checked, or None if it is not in the contiguous log. Raises `DamageError`."""
        if not self.first_index <= index <= self.last_index:
            return None
        if index >= self._next_index:
            position = index - self._next_index
            return LogEntry(index, self._seals[position].term, self._payloads[position])
        home = self._homes.find(index)
        assert isinstance(home, Segment), "what replication may ask for is never moved"
        seal, payload = home.entry(index)
        return LogEntry(index, seal.term, payload)

    def read(self, index: int, offset: int, size: int) -> bytes:
        """Bytes of an entry, within one range that the state needs. Raises `DamageError` when they are missing.

        Messages have checksums of their own: none is checked here.
        """
        if index >= self._next_index:
            return self._payloads[index - self._next_index][offset : offset + size]
        home = self._homes.find(index)
        if home is None:
            raise DamageError(f"log entry {index} is missing", [index])
        return home.read(index, offset, size)

    def keep_from(self, index: int, before_term: int | None = None) -> None:
        """Raise `first_index` to a committed entry: nobody will be sent an older one. Raises `DamageError`, unless it
        is told the term of the entry before."""
        if index > self.first_index:
            self._before_term = self.term(index - 1) if before_term is None else before_term
            self.first_index = index

    def saved(self, index: int, term: int) -> Saved:
        """Describe the log for a state that is saved now, and has applied this entry."""
        before = (self.first_index - 1, self._before_term)
        return Saved(index, term, self.frame, self.own_values, self._taken_state, before)

    # --- mending ------------------------------------------------------------------------------------------------------

    def checked(self, index: int, ranges: list[Range]) -> list[Part]:
        """Ranges of an entry, held against their checksums if they were written. Raises `DamageError`."""
        if self._next_index <= index <= self.last_index:
            return [(offset, self.read(index, offset, size)) for offset, size in ranges]
        home = self._homes.find(index)
        if home is None:
            raise DamageError(f"log entry {index} is missing", [index])
        return home.checked(index, ranges)[1]

    def rewrite(self, payloads: dict[int, bytes]) -> None:
        """Write the log again from the first of these entries on, with their bytes in the place of damaged ones.

        It is one frame, so that a crash leaves the old entries or the new. Others that are damaged stay so.
        """
        assert not self._seals, "entries are mended between ticks"
        first, seals, written = min(payloads), [], []
        for index in range(first, self._next_index):
            seal = self.fingerprint(index)
            assert seal is not None, "the log has no gaps"
            seals.append(seal)
            try:
                written.append(payloads[index] if index in payloads else self.read(index, 0, seal.size))
            except DamageError:
                written.append(bytes(seal.size))
        self._next_index, self._seals, self._payloads = first, seals, written
        self.write(self.commit_index)
        self.sync()

    @_guarded
    def keep(self, entries: list[PartialEntry], cover: list[Span]) -> bool:
        """Give entries before `first_index` a new home, which stands for `cover`. Returns False without room."""
        kept = write_kept(self._files, next(self._numbers), entries, cover)
        if kept is not None:
            self._homes.add_kept(kept)
        return kept is not None

    # --- the replica's own values -------------------------------------------------------------------------------------

    def own(self, name: str) -> bytes | None:
        """A small named value of this replica."""
        return self._own.get(name)

    @property
    def own_values(self) -> dict[str, bytes]:
        """All of them."""
        return dict(self._own)

    def set_own(self, name: str, value: bytes) -> None:
        """Set a small named value of this replica."""
        self._own[name] = self._own_changed[name] = value
        assert sum(len(name) + len(value) for name, value in self._own.items()) <= OWN_BYTES_MAX, "values are small"

    # --- ticks --------------------------------------------------------------------------------------------------------

    @property
    def has_changes(self) -> bool:
        """Whether anything is not in a frame yet: else a tick needs neither a write nor a sync."""
        is_cut = self._segment is not None and self._segment.end != self._next_index
        return bool(self._seals or self._own_changed or is_cut)

    @_guarded
    def write(self, commit_index: int) -> None:
        """Write what has changed since the last time as one frame. It may be empty: it proves that the one before was
        durable."""
        assert self._is_synced, "a frame follows only one that is durable"
        own = msgspec.msgpack.encode(self._own_changed) if self._own_changed else b""
        segment = self._segment
        if (
            self._is_full
            or segment is None
            or segment.end != self._next_index
            or not segment.has_room(self._seals, own)
        ):
            segment = self._begin_segment(Segment.needed_bytes(self._seals, own))
        self._is_synced = False
        self.frame += 1
        segment.append(self.frame, commit_index, self._seals, self._payloads, own)
        self._next_index = segment.end
        self._seals, self._payloads, self._own_changed = [], [], {}

    @_guarded
    def sync(self) -> None:
        """Make durable what was written. Only then may anything leave that promises it."""
        if not self._is_synced:
            assert self._segment is not None
            self._segment.sync()
            self._is_synced = True

    def _begin_segment(self, size: int) -> Segment:
        """Begin a file: the last one is full, was there at the start, or has entries that are replaced now."""
        if self._segment is not None:
            self._segment.complete()
        before_term = self.term(self._next_index - 1)
        number = next(self._numbers)
        first, frame = self._next_index, self.frame + 1
        head = Head(number, self._salt(), first, before_term, self._since, frame, self._own, self._taken_state)
        name, size = self.spares.take(size, leave=1)
        Segment.begin(self._files.open(name), head)
        self._files.rename(name, segment_name(number))
        self._files.sync_names()
        self._segment = Segment(self._files, head, size, head.first, bytearray(), FRAMES_PLACE)
        self._homes.add_segment(self._segment)
        self._is_full = False
        return self._segment

    # --- room ---------------------------------------------------------------------------------------------------------

    @property
    def used_bytes(self) -> int:
        """Size of all files, spares included."""
        return self.spares.used_bytes + sum(file.size for file in (*self._homes.files, *self.taking.taken))

    @property
    def files(self) -> list[Home]:
        """The files with entries: their `check` reads them from the disk again, in the background."""
        return list(self._homes.files)

    def is_home(self, file: Home, index: int) -> bool:
        """Whether the entry at `index` is read from this file: others may still have what was moved or replaced."""
        return self._homes.find(index) is file

    def spans(self) -> list[Span]:
        """All indexes, in ranges of which each is read from one file, or from none."""
        return list(pairwise(self._homes.bounds))

    def give(self, living: Living, after: int, size: int) -> Giving:
        """Prepare to read, in the background, what another replica needs of the entries after `after`."""
        return Giving(self._homes, living, self.first_index, after, size)

    def leads_to(self, index: int, term: int) -> bool:
        """Whether the log has this very entry, or begins after it."""
        return self.first_index - 1 <= index <= self.last_index and self.term(index) == term

    def homes_for(self, index: int, term: int) -> Homes:
        """Where the entries will lie that a state needs which has applied this one. Any thread may look."""
        return self._homes.joined([] if self.leads_to(index, term) else self.taking.taken)

    def begin_anew(self, index: int, term: int) -> Taken:
        """Have the log that is opened next begin after this entry. The state that is saved then must say so."""
        return Taken(next(self._numbers), index, term)

    @_guarded
    def drop(self, living: Living) -> None:
        """Give back files of which the saved state needs nothing. It looks at some of them each time."""
        if self._is_synced:  # else a crash might need what the last frame has replaced
            if 0 < self.taking.upto <= living.index:
                self.taking.forget()  # it came by the log after all
            self._dropping.moving = self._move.held if self._move else frozenset()
            dropped = self._dropping.step(living, self.first_index)
            if dropped:
                self.spares.give((file.name, file.size) for file in dropped)

    @_guarded
    def start_move(self, living: Living, *, is_short: bool = False) -> Move | None:
        """Begin to move what is alive out of files that are mostly dead. None if there is nothing, or no room at all.

        If room `is_short` some more files are worth it.
        Let its `run` work in the background, and call `finish_move` when that has ended, however it has.
        """
        limit = min(living.index + 1, self.first_index)
        sources: dict[Home, list[Span]] = {}
        for first, end, home in self._homes.spans():
            if end <= limit:
                sources.setdefault(home, []).append((first, end))
        if not sources:
            return None
        assert self._move is None, "one move at a time"
        try:
            spare = self.spares.take(self._segment_bytes, leave=0)
        except OSError as error:
            if is_disk_full(error):
                return None
            raise
        self._move = Move(self._files, sources, living, *spare, next(self._numbers), is_short=is_short)
        return self._move

    @_guarded
    def finish_move(self, move: Move) -> None:
        """Make the new file the home of what was moved. The old ones go with the next `drop`."""
        self._move = None
        if move.kept is None:
            self.spares.give([(move.spare, move.size)])
        else:
            self._homes.add_kept(move.kept)

    def close(self) -> None:
        """Take no more writes. Nothing is written: what was not synced was never promised."""
        self._failure = StorageFailure("it is closed")
