"""Files and memory of a store as the operating system sees them: locks, syncs, free space, resident pages."""

from __future__ import annotations

import ctypes
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from trimaran.storage.base.background import Pause, no_pause

STORE = "store"
"""Name of the folder of a store, in the replica's directory."""
STATE, LOG = "state", "log"
"""Names of the folders in it."""
DAMAGED_FOLDER = "damaged"
"""Name of one that was set aside as damaged."""
_MADV_DONTNEED = 4
_COPYING_ON_WRITE = {0x9123683E: "btrfs", 0x2FC12FC1: "zfs", 0xCA451A4E: "bcachefs"}
"""File systems by the number that `statfs` gives them."""


class UnusableError(Exception):
    """The directory cannot be used as it is. The message is for the operator, and says what can be done."""


class DirectoryInUseError(UnusableError):
    """Another process has the directory open."""


class WrongIdentityError(UnusableError):
    """The directory belongs to another replica."""


def check_identity(directory: Path, owner: str, identity: str) -> None:
    """Check that a directory that belongs to `owner`, or to nobody yet, is this replica's."""
    if owner not in ("", identity):
        raise WrongIdentityError(f"{directory} belongs to {owner}, not to {identity}: check the configured directory")


def lock_directory(directory: Path) -> int:
    """Make this process the directory's only user for as long as the returned descriptor is open.

    Raises `DirectoryInUseError` at once when it is in use. The lock goes with the process, however that ends.
    """
    import fcntl  # Windows lacks it, and the client's commands import this module

    path = directory / "owner.lock"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(descriptor, 32, 0).decode(errors="replace").strip() or "unknown"
        os.close(descriptor)
        raise DirectoryInUseError(
            f"{directory} is in use by process {owner}: end it first, or give this one a directory of its own"
        ) from None
    # Cut only after the write: a full disk may not give the block back.
    os.ftruncate(descriptor, os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0))
    return descriptor


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable. Does nothing on Windows, where a directory cannot be opened."""
    if sys.platform == "win32":
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def set_aside(directory: Path, keeps_log: bool = False) -> None:
    """Make the store in `directory`, which must not be open, an empty one; what was there is kept in `damaged/`.

    `keeps_log`: only the state goes. Of several such only the last is kept. Raises `DirectoryInUseError`, `OSError`.
    """
    lock = lock_directory(directory)
    try:
        remove_damaged_store(directory)
        older = directory / "data.mdb"  # of a release that had everything in it, and could not be migrated
        if older.exists():
            (directory / DAMAGED_FOLDER).mkdir(mode=0o700)
            older.rename(directory / DAMAGED_FOLDER / older.name)
        elif keeps_log:
            (directory / DAMAGED_FOLDER).mkdir(mode=0o700)
            (directory / STORE / STATE).rename(directory / DAMAGED_FOLDER / STATE)
            sync_directory(directory / STORE)
        else:
            (directory / STORE).rename(directory / DAMAGED_FOLDER)
        sync_directory(directory)
    finally:
        os.close(lock)


def remove_damaged_store(directory: Path, pause: Pause = no_pause) -> None:
    """Delete the store that was set aside, if there is one. It may have thousands of files, and each takes some ms."""
    for path in (directory / DAMAGED_FOLDER).rglob("*"):
        if path.is_file():
            path.unlink()
            pause(0)
    with suppress(FileNotFoundError):
        shutil.rmtree(directory / DAMAGED_FOLDER)


def free_bytes(path: Path) -> int:
    """Bytes an unprivileged process may still write to the file system of `path`."""
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


def writes_in_place(path: Path) -> bool:
    """Whether the file system of `path` can overwrite what a file has without needing free space."""
    found = (ctypes.c_ulong * 64)()  # room for a `struct statfs`, which begins with the type
    ctypes.CDLL(None).statfs(os.fsencode(path), found)
    return found[0] not in _COPYING_ON_WRITE


class Resident:
    """Keeps the mapped pages of a file from counting as this process's memory for ever.

    The kernel maps every page of a file that was read, and its cached neighbours, until it is short of memory. Letting
    go of the mapping costs nothing but a soft fault at the next read: the data stay in the page cache. Does nothing
    where /proc is missing.
    """

    def __init__(self, path: Path, bytes_max: int) -> None:
        """`path` must be mapped already; its pages are let go of when more than `bytes_max` are resident."""
        self._bytes_max = bytes_max
        self._span = _mapped_span(path) if sys.platform == "linux" else None
        self._libc = ctypes.CDLL(None, use_errno=True) if self._span else None

    def trim(self) -> None:
        """Let go of the pages if there are too many."""
        if self._libc is None or self._span is None or _shared_bytes() <= self._bytes_max:
            return
        start, length = self._span
        if self._libc.madvise(ctypes.c_void_p(start), ctypes.c_size_t(length), _MADV_DONTNEED):
            raise OSError(ctypes.get_errno(), "madvise failed")


def _mapped_span(path: Path) -> tuple[int, int] | None:
    """Address and length of the shared mapping of `path`."""
    real = str(path.resolve())
    with suppress(FileNotFoundError), open("/proc/self/maps", encoding="utf-8", errors="surrogateescape") as maps:
        for line in maps:
            span, _, rest = line.partition(" ")
            if rest.rstrip("\n").endswith(f" {real}"):
                start, _, end = span.partition("-")
                return int(start, 16), int(end, 16) - int(start, 16)
    return None


def _shared_bytes() -> int:
    with open("/proc/self/statm", "rb") as statm:
        return int(statm.read().split()[2]) * os.sysconf("SC_PAGE_SIZE")
