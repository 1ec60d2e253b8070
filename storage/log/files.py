"""The log's access to the operating system: one folder, and the files in it.

`Files` and `File` are all the ways in which the log touches a disk, so that a test can put another in its place, and
let it fail at every step. `Folder` is the real one.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Protocol

from trimaran.storage.base.disk import sync_directory
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.log.format import PAGE_BYTES

OPEN_MAX = 64
"""Files that stay open."""

_PIECE_BYTES = 1 << 20
_LOST = (errno.EIO, errno.ENODATA, errno.EILSEQ, errno.EREMOTEIO, errno.EBADMSG, errno.EUCLEAN)
"""Errors that say that the disk has lost what is to be read. No other one may pass for that: a whole log would count as
empty."""

_BUFFERS_MAX = 1_000
"""The kernel takes 1,024 buffers in one write."""


class File(Protocol):
    """An open file. It is closed when nobody refers to it any more, so whoever reads need not fear who drops it."""

    def pread(self, size: int, place: int) -> bytes:
        """Up to `size` bytes from `place` on, perhaps from the page cache."""

    def pwritev(self, buffers: Sequence[bytes | bytearray | memoryview], place: int) -> None:
        """Write all buffers, one after the other, from `place` on. They are durable after `sync`."""

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes."""

    def evict(self) -> None:
        """Drop from the page cache what the disk has of the file."""

    def sync(self) -> None:
        """Make everything written durable. After an error nothing is known, and a second try would prove nothing."""


class Files(Protocol):
    """A folder that belongs to the log alone."""

    def sizes(self) -> dict[str, int]:
        """The files by name, with their bytes."""

    def create(self, name: str, size: int) -> File:
        """Make a file of `size` bytes whose blocks are allocated. Raises `OSError` when there is no room."""

    def open(self, name: str) -> File:
        """The file of that name."""

    def read_disk(self, name: str, size: int | None = None) -> memoryview:
        """A file, or its first `size` bytes, as the disk has it, past the page cache. What cannot be read is zeros."""

    def rename(self, old: str, new: str) -> None:
        """Give a file another name. Durable, like `create` and `remove`, after `sync_names`."""

    def remove(self, name: str) -> None:
        """Remove a file."""

    def sync_names(self) -> None:
        """Make durable which names there are."""


def read(files: Files, name: str, size: int, place: int, *entries: int) -> bytes:
    """Bytes of a file. An error of reading is damage like any other: to the `entries` for which it was read."""
    try:
        data = files.open(name).pread(size, place)
    except OSError as error:
        raise DamageError(f"{name} cannot be read at {place}: {error}", entries) from error
    if len(data) < size:
        raise DamageError(f"{name} is cut short: it ends before {place + size}", entries)
    return data


def read_whole(files: Files, name: str, size: int | None = None) -> memoryview:
    """A file, or its first `size` bytes, as the disk has it. What cannot be read is zeros; a missing file is damage."""
    try:
        return files.read_disk(name, size)
    except OSError as error:
        raise DamageError(f"{name} cannot be read: {error}") from error


class FolderFile:
    """Implements `File`."""

    __slots__ = ("_descriptor",)

    def __init__(self, path: Path, flags: int) -> None:
        self._descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)

    def __del__(self) -> None:
        if hasattr(self, "_descriptor"):
            os.close(self._descriptor)

    def allocate(self, size: int) -> None:
        """Make the file `size` bytes long, with blocks of its own."""
        os.posix_fallocate(self._descriptor, 0, size)

    def pread(self, size: int, place: int) -> bytes:
        """Up to `size` bytes from `place` on, perhaps from the page cache."""
        return os.pread(self._descriptor, size, place)

    def pwritev(self, buffers: Sequence[bytes | bytearray | memoryview], place: int) -> None:
        """Write all buffers, one after the other, from `place` on."""
        if len(buffers) > _BUFFERS_MAX:
            buffers = [b"".join(buffers)]
        written = os.pwritev(self._descriptor, buffers, place)
        if written < sum(map(len, buffers)):  # a disk that is just full: the next call has the error
            rest = memoryview(b"".join(buffers))
            while written < len(rest):
                written += os.pwrite(self._descriptor, rest[written:], place + written)

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes."""
        os.ftruncate(self._descriptor, size)

    def evict(self) -> None:
        """Drop from the page cache what the disk has of the file."""
        os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def sync(self) -> None:
        """Make everything written durable."""
        os.fdatasync(self._descriptor)


class Folder:
    """Implements `Files` in a folder of a local file system."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._opened = lru_cache(OPEN_MAX)(lambda name: FolderFile(path / name, os.O_RDWR))

    def sizes(self) -> dict[str, int]:
        """The files by name, with their bytes."""
        with os.scandir(self._path) as found:
            return {each.name: each.stat().st_size for each in found}

    def create(self, name: str, size: int) -> FolderFile:
        """Make a file of `size` bytes whose blocks are allocated."""
        file = FolderFile(self._path / name, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            file.allocate(size)
        except OSError:
            self.remove(name)
            raise
        return file

    def open(self, name: str) -> FolderFile:
        """The file of that name."""
        return self._opened(name)

    def read_disk(self, name: str, size: int | None = None) -> memoryview:
        """A file, or its first `size` bytes, as the disk has it, past the page cache. What cannot be read is zeros."""
        path = self._path / name
        try:
            return _read_file(path, getattr(os, "O_DIRECT", 0), size)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            # Some file systems know no direct reads, and say so when it is opened, or read.
            return _read_file(path, 0, size)

    def rename(self, old: str, new: str) -> None:
        """Give a file another name."""
        (self._path / old).rename(self._path / new)
        self._opened.cache_clear()

    def remove(self, name: str) -> None:
        """Remove a file."""
        (self._path / name).unlink()
        self._opened.cache_clear()  # an open file would keep its blocks

    def sync_names(self) -> None:
        """Make durable which names there are."""
        sync_directory(self._path)


def _read_file(path: Path, flags: int, size: int | None) -> memoryview:
    """A file, or its first `size` bytes. What the disk cannot read is zeros; any other error is raised."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | flags)
    try:
        if not flags:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        size = os.fstat(descriptor).st_size if size is None else size
        whole = memoryview(mmap.mmap(-1, max(size, 1)))  # direct reads want aligned memory
        for place in range(0, size, _PIECE_BYTES):
            _read(descriptor, whole[place : min(place + _PIECE_BYTES, size)], place)
        return whole[:size]
    finally:
        os.close(descriptor)


def _read(descriptor: int, into: memoryview, place: int) -> None:
    """Fill `into` from `place` on; of a piece with bad sectors, the pages that can be read."""
    try:
        done = 0
        while done < len(into) and (read := os.preadv(descriptor, [into[done:]], place + done)):
            done += read
    except OSError as error:
        if error.errno not in _LOST:
            raise
        for start in range(0, len(into), PAGE_BYTES):
            if len(into) > PAGE_BYTES:
                _read(descriptor, into[start : start + PAGE_BYTES], place + start)
