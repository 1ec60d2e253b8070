"""A map from entries to the files that have them, with about one line for each file."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator

from trimaran.storage.base.protocols import DamageError
from trimaran.storage.log.compacted_file import Kept
from trimaran.storage.log.format import Seal
from trimaran.storage.log.segment import Segment

Home = Segment | Kept

END = 1 << 63
"""Greater than any index."""


class Homes:
    """The files of the log, and what each stands for.

    Invariant: entries from `firsts[i]` on, up to the next, are in `homes[i]` if they are anywhere. `firsts` ascends
    from 0, and neighbours differ. One thread changes the map, any may look: both lists are replaced at once.
    """

    def __init__(self) -> None:
        self.files: list[Home] = []
        """All files, segments in the order of their numbers; also those that stand for nothing any more."""
        self._lines: tuple[list[int], list[Home | None]] = ([0], [None])

    def find(self, index: int) -> Home | None:
        """The file that has the entry at `index`, if any has."""
        firsts, homes = self._lines
        return homes[bisect_right(firsts, index) - 1]

    def fingerprint(self, index: int) -> Seal | None:
        """The seal of the entry at `index`, or None if no file has it. Raises `DamageError`."""
        home = self.find(index)
        return home.fingerprint(index) if home else None

    def seals(self) -> Iterator[tuple[int, Seal]]:
        """Yield all entries of which anything is there, in order, with their seals. Raises `DamageError`."""
        for first, end, home in self.spans():
            yield from home.seals(first, end)

    def joined(self, taken: list[Kept]) -> Homes:
        """The map as it will be when a state has come for which `taken` was taken."""
        joined = Homes()
        joined._lines = self._lines
        for kept in taken:
            joined.add_kept(kept)
        return joined

    def add_segment(self, segment: Segment) -> None:
        """From now on all entries from its first on are there, and nowhere else."""
        self.files.append(segment)
        self._put(segment.first, END, segment)

    def add_kept(self, kept: Kept) -> None:
        """From now on all entries that it covers are there, and nowhere else."""
        self.files.append(kept)
        for first, end in kept.cover:
            self._put(first, end, kept)

    def forget(self, first: int, end: int) -> None:
        """Entries `first` … `end - 1` are nowhere."""
        self._put(first, end, None)

    def _put(self, first: int, end: int, home: Home | None) -> None:
        after = self.find(end)
        firsts, homes = list(self._lines[0]), list(self._lines[1])
        start, stop = bisect_left(firsts, first), bisect_right(firsts, end)
        firsts[start:stop] = first, end
        homes[start:stop] = home, after
        for line in (start + 2, start + 1, start):
            if 0 < line < len(firsts) and homes[line] is homes[line - 1]:
                del firsts[line], homes[line]
        self._lines = firsts, homes

    def spans(self, index: int = 0) -> Iterator[tuple[int, int, Home]]:
        """The ranges of entries (first, end), each with its file, from the one on that has `index`."""
        firsts, homes = self._lines
        for line in range(bisect_right(firsts, index) - 1, len(firsts) - 1):
            home = homes[line]
            if home is not None:
                yield firsts[line], firsts[line + 1], home

    @property
    def bounds(self) -> list[int]:
        """The entries at which one file's range ends and another one's begins, from 0 to `END`."""
        return sorted({*self._lines[0], END})

    def unbroken_from(self, since: int) -> int:
        """The first entry, not before `since`, of the segments that follow one another up to the newest."""
        first, later = END, None
        for start, _, home in reversed(list(self.spans(since))):
            if not isinstance(home, Segment) or start < since or (later is not None and not _leads_to(home, later)):
                break
            first, later = start, home
        return first


def _leads_to(segment: Segment, later: Segment) -> bool:
    """Whether `segment` has the very entry after which `later` begins. If a segment between them is gone, it may have
    one that was replaced."""
    try:
        seal = segment.fingerprint(later.first - 1)
    except DamageError:
        return False
    return seal is not None and seal.term == later.head.before_term
