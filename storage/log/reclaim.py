"""Dropping files that stand for no entry any more.

A range of entries is forgotten when the saved state needs nothing of it, which is final, has applied all of it, and
replication will not ask for it. Entries may also have been replaced by a later segment, or moved.

A file that is left with nothing goes, unless it is being moved. Entries that it had replaced may still lie in an older
segment: no start takes them for the log's, since they do not lead to the segments that follow (`Homes.unbroken_from`).
"""

from __future__ import annotations

from collections.abc import Set
from itertools import islice

from trimaran.storage.log.file_index import Home, Homes
from trimaran.storage.log.live_ranges import Living

STEPS_MAX = 64
"""Ranges looked at in one go: each asks the state once."""


class Dropping:
    """Goes round the files, some at a time, so that no tick looks at thousands."""

    def __init__(self, homes: Homes) -> None:
        self._homes = homes
        self._next = 0
        self.moving: Set[Home] = frozenset()
        """Files that are being moved."""

    def step(self, living: Living, first_index: int) -> list[Home]:
        """Forget what is dead among the next ranges, and return the files that may go. They are no homes any more."""
        limit = min(living.index + 1, first_index)
        ranges = list(islice(self._homes.spans(self._next), STEPS_MAX))
        self._next = ranges[-1][1] if len(ranges) == STEPS_MAX and ranges[-1][1] < limit else 0
        for first, end, _ in ranges:
            if end <= limit and (living.first(first) or end) >= end:
                self._homes.forget(first, end)
        return self._take_empty()

    def _take_empty(self) -> list[Home]:
        needed = {home for _, _, home in self._homes.spans()} | self.moving
        empty = [file for file in self._homes.files if file not in needed]
        if empty:
            self._homes.files = [file for file in self._homes.files if file in needed]
        return empty
