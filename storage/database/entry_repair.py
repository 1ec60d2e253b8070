"""Holes: log entries that are needed and damaged. Here they are found, named, and filled with another replica's bytes.

An entry is known by its index and its seal, which mean the same bytes on every replica. So whoever has them may give
them, whether it leads or not, and whatever else is damaged there. Nothing is overwritten:

    the saved state has applied the entry    what its messages need goes into a kept file, and replication begins
                                             after it; without a living message nobody has to be asked
    it has not                               the log is written again from there on, as one frame
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from trimaran.storage.base.protocols import DamagedEntry, DamageError, Patch
from trimaran.storage.database.lmdb_live_ranges import SavedLiving
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.log.body_export import PartialEntry
from trimaran.storage.log.format import Span, decode_fingerprint, encode_fingerprint, fingerprint_of
from trimaran.storage.log.log import DiskLog
from trimaran.storage.log.segment import UNKNOWN


class LogHoles:
    """Implements `storage.base.protocols.Holes` for a log and its state."""

    def __init__(self, log: DiskLog, state: LmdbState, save: Callable[[], None]) -> None:
        """`save` saves the state at once, and with it where the contiguous log begins."""
        self._log, self._state, self._save = log, state, save
        self._living = SavedLiving(state.tables)

    # --- at a start ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """See whether a log that was just opened has what the state needs. Raises `DamageError`."""
        log, checkpoint_index = self._log, self._state.saved.index
        if log.first_index > checkpoint_index + 1:
            raise DamageError(
                f"the state ends with entry {checkpoint_index}, and the log begins with {log.first_index}"
            )
        self._begin_after(max((index for index in log.damaged if index <= checkpoint_index), default=0))
        if log.has_lost_data and not log.leads_to(checkpoint_index, self._state.saved.term):
            raise DamageError(f"the log has lost entry {checkpoint_index}, and has one that it had replaced")
        damaged = [index for index in log.damaged if index > checkpoint_index or self._living.first(index) == index]
        missing = list(self._missing())
        if damaged:
            raise DamageError(f"log entry {damaged[0]} does not match its checksum", damaged + missing)
        if missing:
            unreadable = "".join(f", and {name} cannot be read" for name in log.unreadable[:1])
            raise DamageError(f"log entry {missing[0]} is missing{unreadable}", missing)

    def _missing(self) -> Iterator[int]:
        """Yield the needed entries whose files are gone. A file that has the last one of a span has those before."""
        for first, end in self._log.spans():
            last = self._living.last(end)
            if last is not None and last >= first and not self._is_there(last):
                yield from (index for index in self._living.indexes(first, end) if not self._is_there(index))

    def _is_there(self, index: int) -> bool:
        return self._seal(index) == self._living.fingerprint(index)

    def _seal(self, index: int) -> bytes:
        """The seal that the log has for an entry; else one that no entry has."""
        with suppress(DamageError):
            return encode_fingerprint(self._log.fingerprint(index) or UNKNOWN)
        return encode_fingerprint(UNKNOWN)

    # --- mending ------------------------------------------------------------------------------------------------------

    def damaged_entry(self, index: int) -> DamagedEntry:
        """Say what is needed of the entry at `index`."""
        if self._state.saved.index < index <= self._log.last_index:
            seal = self._seal(index)
            return DamagedEntry(index, seal, [(0, decode_fingerprint(seal).size)])
        for _, ranges in self._living.ranges(index, index + 1):
            return DamagedEntry(index, self._living.fingerprint(index), ranges)
        return DamagedEntry(index, b"", [])

    def read_patch(self, hole: DamagedEntry) -> Patch | None:
        """Read and check the bytes that fill a hole. None if they are not here, or damaged."""
        if self._seal(hole.entry) == hole.fingerprint:
            with suppress(DamageError):
                return Patch(hole.entry, hole.fingerprint, self._log.checked(hole.entry, hole.ranges))
        return None

    def apply_patches(self, patches: list[Patch]) -> list[int]:
        """Fill holes, durably. Returns the entries that are in order now."""
        log, checkpoint_index = self._log, self._state.saved.index
        mended: list[int] = []
        applied: list[PartialEntry] = []
        recent: dict[int, bytes] = {}
        for patch in sorted(patches):
            index, hole = patch.entry, self.damaged_entry(patch.entry)
            if not hole.ranges:
                mended.append(index)
            elif patch.covers(hole):
                seal = decode_fingerprint(hole.fingerprint)
                if index <= checkpoint_index:
                    applied.append(PartialEntry(index, seal, patch.parts))
                elif fingerprint_of(index, seal.term, payload := patch.parts[0][1]) == seal:
                    recent[index] = payload
        if not (mended or applied or recent):
            return []
        kept = [given.index for given in applied]
        self._begin_after(max((index for index in mended + kept if index <= checkpoint_index), default=0))
        if recent:
            log.rewrite(recent)
        self._save()  # first: after a crash no kept file may lie within the contiguous log
        if applied and log.keep(applied, self._cover(kept)):
            mended += kept
        return [*mended, *recent]

    def _begin_after(self, index: int) -> None:
        """Take an applied entry out of the contiguous log. Who lacks it gets a state instead."""
        try:
            self._log.keep_from(index + 1)
        except DamageError:  # not even its term is left
            self._log.keep_from(self._state.saved.index + 1, self._state.saved.term)

    def _cover(self, indexes: list[int]) -> list[Span]:
        """Join entries with only dead ones between them, so that the map of the log stays small."""
        cover: list[Span] = []
        for index in indexes:
            first = cover.pop()[0] if cover and self._living.first(cover[-1][1]) == index else index
            cover.append((first, index + 1))
        return cover
