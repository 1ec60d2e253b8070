"""Detects a truncated LMDB file without using its memory map, where reading past the end would raise SIGBUS.

LMDB does not write a page that a transaction both allocates and frees, so an intact file may end before its nominal
last page. Such pages are on the free list and are never read. This module reads the free list from the file.

The format (LMDB 0.9, `mdb.c`): every page starts with a header. The two meta pages hold the roots of two trees. The
first tree is the free list, whose values are length-prefixed lists of page numbers.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from pathlib import Path

HEADER = struct.Struct("<QHHHH")  # page number, unused, flags, end of the node offsets, unused
_META = struct.Struct("<16x 24x LHH QQQQ Q 48x QQ")  # page size, …, free-list root, last page, transaction id
# In a leaf: value size (low, high), flags, key size. In a branch the first three hold the child's page number.
NODE = struct.Struct("<HHHH")
BRANCH = 1
LEAF = 2
OVERFLOW = 1
EMPTY = 2**64 - 1


class BrokenPagesError(Exception):
    """A page is missing or corrupt."""


def is_truncated(path: Path, last_page: int, page_bytes: int) -> bool:
    """Whether any page in use lies wholly or partly beyond the end of the file."""
    pages = Pages(path, page_bytes)
    try:
        end = pages.file_bytes // page_bytes
        return last_page >= end and len({each for each in pages.free() if end <= each <= last_page}) <= last_page - end
    except (BrokenPagesError, struct.error):
        return True
    finally:
        pages.close()


class Pages:
    """Reads the pages of an LMDB file. Visited pages are recorded, so that a cycle in the tree is detected."""

    def __init__(self, path: Path, page_bytes: int) -> None:
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self._page_bytes = page_bytes
        self._visited: set[int] = set()
        self.file_bytes = os.fstat(self._file).st_size

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)

    def free(self) -> Iterator[int]:
        """Yield the numbers of the free pages."""
        metas = [_META.unpack(self.read_bytes(number, _META.size)) for number in (0, 1)]
        root = max(metas, key=lambda meta: meta[-1])[7]
        return iter(()) if root == EMPTY else self._free_pages_under(root)

    def _free_pages_under(self, number: int) -> Iterator[int]:
        page = self.read_bytes(number, self._page_bytes)
        page_number, _, kind, end, _ = HEADER.unpack_from(page)
        if page_number != number or number in self._visited:
            raise BrokenPagesError
        self._visited.add(number)
        for (offset,) in struct.iter_unpack("<H", page[HEADER.size : end]):
            low, middle, high, key_bytes = NODE.unpack_from(page, offset)
            value = page[offset + NODE.size + key_bytes :]
            if kind & BRANCH:
                yield from self._free_pages_under(low | middle << 16 | high << 32)
            elif not kind & LEAF:
                raise BrokenPagesError
            elif high & OVERFLOW:
                (first,) = struct.unpack_from("<Q", value)
                yield from _page_numbers(self.read_bytes(first, HEADER.size + (low | middle << 16))[HEADER.size :])
            else:
                yield from _page_numbers(value)

    def read_bytes(self, number: int, size: int) -> bytes:
        """Read `size` bytes from the start of a page."""
        start = number * self._page_bytes
        if start + size > self.file_bytes:
            raise BrokenPagesError(f"page {number} ends beyond the file")
        return os.pread(self._file, size, start)


def _page_numbers(value: bytes) -> tuple[int, ...]:
    (count,) = struct.unpack_from("<Q", value)
    return struct.unpack_from(f"<{count}Q", value, 8)
