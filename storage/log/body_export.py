"""Giving: what another replica needs of this one's log, read in the background.

Of entries that may still be replicated all is given, dead or alive, for a state that the other replica takes a moment
earlier may need it. Of older ones it is what the saved state needs.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from trimaran.storage.base.background import Pause, in_steps
from trimaran.storage.base.protocols import BodyBatch, DamageError
from trimaran.storage.log.file_index import Home, Homes
from trimaran.storage.log.format import Part, Seal
from trimaran.storage.log.live_ranges import Living
from trimaran.storage.log.segment import Segment

FILES_MAX = 64
"""Files that are looked through for one piece: of mostly dead ones it may be small."""


class PartialEntry(msgspec.Struct, frozen=True, array_like=True):
    """The given parts of one entry."""

    index: int
    seal: Seal
    parts: list[Part]


encode_given = msgspec.msgpack.Encoder().encode
decode_given = msgspec.msgpack.Decoder(list[PartialEntry]).decode


class Giving:
    """About `size` bytes of what is needed of the entries after `after`. Made in a tick, and read beside it."""

    def __init__(self, homes: Homes, living: Living, first_index: int, after: int, size: int) -> None:
        """`first_index`: the oldest entry that may still be replicated."""
        self._homes, self._living, self._first_index = homes, living, first_index
        self._after, self._size = after, size
        self._spans: list[tuple[int, int, Home]] = []
        self._last = max(after, living.index)
        for first, end, home in homes.spans(after + 1):
            if first > self._last:
                break
            if len(self._spans) == FILES_MAX:
                self._last = first - 1
                break
            self._spans.append((max(first, after + 1), min(end, self._last + 1), home))

    def read(self, pause: Pause) -> BodyBatch:
        """Read it. Raises `DamageError` when something is not what was written."""
        found: list[PartialEntry] = []
        size, upto, step = 0, self._last, in_steps(pause)
        for span in self._spans:
            try:
                for given in self._needed(*span):
                    found.append(given)
                    given_bytes = sum(len(data) for _, data in given.parts)
                    size += given_bytes
                    step(given_bytes)
                    if size >= self._size:
                        break
            except DamageError:
                if span[2] in self._homes.files:
                    raise
                size = self._size  # the file went meanwhile: of all that follows a later piece will know more
            if size >= self._size:
                upto = found[-1].index if found else self._after
                break
        omits = self._after + 1 < self._first_index
        return BodyBatch(self._after, upto, self._living.index if omits else 0, encode_given(found))

    def _needed(self, first: int, end: int, home: Home) -> Iterator[PartialEntry]:
        recent = min(max(first, self._first_index), end) if isinstance(home, Segment) else end
        for index, ranges in self._living.ranges(first, recent):
            yield PartialEntry(index, *home.checked(index, ranges))
        for index in range(recent, end):
            assert isinstance(home, Segment)
            seal, payload = home.entry(index)
            yield PartialEntry(index, seal, [(0, payload)])
