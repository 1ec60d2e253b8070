"""The one question that the log asks the state: which bytes of which entries are still needed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol


class Living(Protocol):
    """The saved state, as of one moment. What is not needed in it will never be needed again.

    NB: the open transaction must not be asked, for after a crash the state is the saved one.
    """

    @property
    def index(self) -> int:
        """The last entry that this state has applied."""

    def first(self, index: int) -> int | None:
        """The first entry from `index` on of which any byte is needed."""

    def ranges(self, first: int, end: int) -> Iterator[tuple[int, list[tuple[int, int]]]]:
        """The entries `first` … `end - 1` of which anything is needed, each with its ranges (offset, size), in order.

        Bytes are read later within one of these ranges.
        """
