"""Files made in advance: the log's next segments, and its reserve on a full disk.

Each has its blocks, so that writing it needs no room. The next one was also written before: then a write changes
nothing in the file system's own records, and its sync takes a third less time. What is in a spare means nothing: it
becomes a segment by a new head, under which nothing old in it checks.
"""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Iterable
from itertools import count

from trimaran.storage.base.background import Pause
from trimaran.storage.log.files import Files
from trimaran.storage.log.format import up_to_page

SPARE = "spare"

_ZEROS = bytes(1 << 20)


def is_disk_full(error: OSError) -> bool:
    """Whether the disk, or this user's share of it, is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


class Spares:
    """The spare files. They are taken and given by the tick's thread, and may be filled in another."""

    def __init__(self, files: Files, numbers: count[int], size: int, wanted: int) -> None:
        """`wanted` spares of `size` bytes shall be there. `numbers` are for names, and come once."""
        self._files = files
        self._names = deque[str]()
        """Those that were written before come first, …"""
        self._written = 0
        """… and there are so many of them."""
        self._unfit = deque[tuple[str, int]]()
        """Files of other sizes, with their bytes, that are yet to be removed."""
        self._numbers = numbers
        self._size = size
        self._wanted = wanted

    @property
    def missing(self) -> int:
        """Number of spares that are wanted but not there; less than 0 if there are too many. If `fill` does not help,
        the disk is full."""
        return self._wanted - len(self._names)

    @property
    def used_bytes(self) -> int:
        """Size of all spares, and of what is yet to be removed."""
        return min(len(self._names), self._wanted) * self._size + self.surplus_bytes

    @property
    def surplus_bytes(self) -> int:
        """Size of what `fill` will remove."""
        return max(0, -self.missing) * self._size + sum(size for _, size in tuple(self._unfit))

    def take(self, size: int, *, leave: int) -> tuple[str, int]:
        """Name and bytes of a file of at least `size`, for the caller to write, to sync and to rename.

        If only `leave` spares are there they stay, as long as there is room for a new file. So moving, which makes
        room, has a file when ticks have used all others. Raises `OSError` when there is neither.
        """
        if size <= self._size and len(self._names) > leave:
            return self._take(), self._size
        size = max(up_to_page(size), self._size)
        name = self._new_name()
        try:
            self._files.create(name, size)
        except OSError as error:
            if not is_disk_full(error) or size > self._size or not self._names:
                raise
            return self._take(), self._size
        return name, size

    def _take(self) -> str:
        self._written = max(0, self._written - 1)
        return self._names.popleft()

    def give(self, files: Iterable[tuple[str, int]]) -> None:
        """Make spares of files (name, bytes) that are not needed any more.

        To remove a file takes some 20 ms, and dozens may come at once: what is too much is left to `fill`.
        """
        reused: list[str] = []
        for name, size in files:
            new_name = self._new_name()
            self._files.rename(name, new_name)
            if size == self._size:
                reused.append(new_name)
            else:
                self._unfit.append((new_name, size))
        self._files.sync_names()  # before they are written: a crash must not find new contents under an old name
        self._names.extendleft(reused)
        self._written += len(reused)

    @property
    def is_filled(self) -> bool:
        """Whether there is nothing to do for `fill`."""
        return self.missing == 0 and self._written > 0 and not self._unfit

    def fill(self, pause: Pause) -> None:
        """Remove what is too much. Make spares until there are enough, or no room, and write one if none was written
        before.

        That may take seconds: run it in the background.
        """
        while self._unfit:
            self._files.remove(self._unfit[0][0])
            self._unfit.popleft()
            pause(0)
        while self.missing < 0:
            self._files.remove(self._names.pop())
            pause(0)
        while self.missing > 0:
            name = self._new_name()
            try:
                self._files.create(name, self._size)
            except OSError as error:
                if not is_disk_full(error):
                    raise
                return
            self._names.append(name)
        if not self._written and len(self._names) > 2:  # the others are there meanwhile
            name = self._names.pop()
            try:
                self._write(name, pause)
            finally:
                self._names.appendleft(name)
            self._written += 1

    def _write(self, name: str, pause: Pause) -> None:
        file = self._files.open(name)
        for place in range(0, self._size, len(_ZEROS)):
            file.pwritev([_ZEROS[: self._size - place]], place)
            file.sync()
            pause(len(_ZEROS))

    def _new_name(self) -> str:
        return f"{next(self._numbers):08}.{SPARE}"
