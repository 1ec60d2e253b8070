"""Compaction: what is still needed of files that are mostly dead is copied into one, so that they can go.

A move runs in the background. It reads files that do not change, by a saved state, and writes a file of its own, which
has its name only when it is whole and durable. Then a tick makes it the home of all that it covers, and the old files,
which stand for nothing any more, are dropped like any. After a crash in between the bytes are there twice, and either
will do. A move frees at least what it writes, for a file is moved only when half of it is dead. If there is none like
that, and room is short, a fifth is enough: messages may be refused until something comes free.
"""

from __future__ import annotations

from collections.abc import Set
from operator import itemgetter

from trimaran.storage.base.background import Pause, in_steps
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.log.compacted_file import Kept, KeptWriter, check_kept, kept_name, open_kept
from trimaran.storage.log.file_index import Home
from trimaran.storage.log.files import Files
from trimaran.storage.log.format import KEPT_ROW_BYTES, PAGE_BYTES, RANGE_BYTES, Span
from trimaran.storage.log.live_ranges import Living

ALIVE_MAX = 0.5, 0.8
"""Share of a file that may be alive if it is moved, and if room is short."""

LOOKS_MAX = 64
"""Files whose living bytes are counted in one move: those that were not counted for longest."""

MERGE = 16
"""So many kept files are joined if each is smaller than a segment by as much: what is moved little by little does not
end in thousands of files, and is seldom copied again."""

END_BYTES = 3 * PAGE_BYTES
"""Bytes of a kept file beside what is kept. One that has little else is not worth moving, or it would be for ever."""

_SPAN_BYTES = 20

Sources = dict[Home, list[Span]]
"""Files, with the entries for which each stands."""


class Move:
    """One move."""

    def __init__(
        self, files: Files, sources: Sources, living: Living, spare: str, size: int, number: int, *, is_short: bool
    ) -> None:
        """The kept file is written into `spare`, which has `size` bytes, and gets `number`. `is_short`: room is."""
        self._alive_max = ALIVE_MAX if is_short else ALIVE_MAX[:1]
        self._files = files
        self._sources = sources
        self._living = living
        self._number = number
        self.spare = spare
        self.size = size
        self.held: Set[Home] = sources.keys()
        """Files that must stay: until it is known which are moved, all."""
        self.looks_for_all = -(-len(sources) // LOOKS_MAX)
        """Number of moves after which each file has been counted."""
        self.kept: Kept | None = None
        """The new file, once it is whole. There is none if there was nothing to gain."""

    def run(self, pause: Pause) -> None:
        """Copy.

        Raises `DamageError` when something is not what it was: it must be mended before its file can go. An `OSError`
        for lack of room ends the move alone, and any other the process.
        """
        step = in_steps(pause)
        chosen = self._choose(step)
        self.held = frozenset(chosen)
        if not chosen:
            return
        cover = sorted(((span, home) for home in chosen for span in self._sources[home]), key=itemgetter(0))
        writer = KeptWriter(self._files.open(self.spare), self._number)
        for span, home in cover:
            for index, ranges in self._living.ranges(*span):
                step(writer.add(index, *home.checked(index, ranges)))
        self.size = writer.finish([span for span, _ in cover])
        if check_kept(self._files.read_disk(self.spare), self._number, pause):
            raise DamageError("the disk does not have what was moved")
        self._files.rename(self.spare, kept_name(self._number))
        self._files.sync_names()
        self.kept = open_kept(self._files, self._number, self.size)

    def _choose(self, step: Pause) -> list[Home]:
        """The thinnest files, as many as fit into one, and small ones. Those that are dead already need no move."""
        small = {home for home in self._sources if isinstance(home, Kept) and home.size < self.size // MERGE}
        if len(small) < MERGE:
            small.clear()
        for home in sorted(self._sources, key=lambda home: (home not in small, home.counted))[:LOOKS_MAX]:
            live_bytes = 0
            for span in self._sources[home]:
                for _, ranges in self._living.ranges(*span):
                    live_bytes += KEPT_ROW_BYTES + sum(RANGE_BYTES + length for _, length in ranges)
                    step(0)
            home.live_bytes, home.counted = live_bytes, self._number
        return next(filter(None, (self._thin(alive_max, small) for alive_max in self._alive_max)), [])

    def _thin(self, alive_max: float, small: Set[Home]) -> list[Home]:
        room = self.size - END_BYTES
        chosen: list[Home] = []
        for home in sorted(self._sources, key=lambda home: home.live_bytes / home.size):
            needed = home.live_bytes + _SPAN_BYTES * len(self._sources[home])
            is_worth_it = home in small or needed + END_BYTES <= home.size * alive_max
            if home.counted and home.live_bytes and is_worth_it and needed <= room:
                room -= needed
                chosen.append(home)
        return chosen
