"""Snapshots of the state: files that are created in the background and sent in chunks.

    snapshot = data.mdb | its crc32, u32 little-endian

The checksum covers the whole file. The receiver (`snapshot_install`) verifies it before LMDB sees any of the data.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from isal.isal_zlib import crc32

from trimaran.storage.base.background import UNTHROTTLED, BackgroundTask, Pause
from trimaran.storage.base.disk import free_bytes
from trimaran.storage.base.protocols import SnapshotError, StorageFailure
from trimaran.storage.database.lmdb_tables import (
    Tables,
    get_checkpoint,
    used_bytes,
)

_EXHAUSTED = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE)
READ_BYTES = 1024 * 1024
CHECKSUM_BYTES = 4


def classify_error(subject: str, error: BaseException) -> SnapshotError | StorageFailure:
    """Classify an error: exhausted resources fail only the snapshot, while any other disk error stops the store."""
    if isinstance(error, SnapshotError):
        return error
    is_exhausted = isinstance(error, OSError) and error.errno in _EXHAUSTED
    if is_exhausted or any(os.strerror(number) in str(error) for number in _EXHAUSTED):
        return SnapshotError(f"{subject}: {error}")
    return error if isinstance(error, StorageFailure) else StorageFailure(f"{subject}: {error}")


def start_snapshot(tables: Tables, directory: Path, reserve_bytes: int) -> SnapshotFile:
    """Start copying the last checkpoint to a file in `directory`. It fails unless `reserve_bytes` stay free."""
    txn = tables.env.begin(buffers=True)
    checkpoint = get_checkpoint(txn, tables)

    def fill(descriptor: int) -> None:
        try:
            needed_bytes, available = used_bytes(txn, tables.state), free_bytes(directory)
            if available - needed_bytes < max(needed_bytes, reserve_bytes):  # this replica's own needs have priority
                raise SnapshotError(
                    f"not enough disk space for a snapshot of {needed_bytes} bytes: {available} are free"
                )
            tables.env.copyfd(descriptor, compact=True, txn=txn)
        finally:
            txn.abort()

    return SnapshotFile(directory, (checkpoint.index, checkpoint.term), fill)


class SnapshotFile:
    """Implements `storage.base.protocols.Snapshot` as an unnamed file, which disappears when the process exits."""

    def __init__(self, directory: Path, applied: tuple[int, int], fill: Callable[[int], None]) -> None:
        """Start creating the snapshot. `fill` is called in a thread to write it to a descriptor."""
        self._directory = directory
        self._applied = applied
        self._fill = fill
        self._descriptor = -1
        self._is_closed = False
        self._work = BackgroundTask("store-snapshot", self._create, UNTHROTTLED)

    def _create(self, pause: Pause) -> int:
        """Write the snapshot and its checksum, and return the size in bytes."""
        try:
            with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
                self._fill(file.fileno())
                checksum = offset = 0
                while data := os.pread(file.fileno(), READ_BYTES, offset):
                    checksum = crc32(data, checksum)
                    offset += len(data)
                    pause(len(data))
                os.pwrite(file.fileno(), checksum.to_bytes(CHECKSUM_BYTES, "little"), offset)
                self._descriptor = os.dup(file.fileno())
                return offset + CHECKSUM_BYTES
        finally:
            if self._is_closed:
                self._close_file()

    def __del__(self) -> None:
        self._close_file()  # `close` may have raced with the end of the task

    def _close_file(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    @property
    def is_running(self) -> bool:
        """Whether the snapshot is still being created."""
        return self._work.is_running

    @property
    def ready(self) -> bool:
        """Whether the snapshot is complete. Raises `SnapshotError` or `StorageFailure`."""
        try:
            return self._work.ready
        except Exception as error:
            raise classify_error("the snapshot could not be created", error) from error

    @property
    def size(self) -> int:
        """Size of the snapshot in bytes."""
        return self._work.result

    @property
    def applied(self) -> tuple[int, int]:
        """The (index, term) of the last entry applied in the snapshot."""
        return self._applied

    def read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes, starting at `offset`."""
        try:
            return os.pread(self._descriptor, size, offset)
        except OSError as error:
            raise StorageFailure(f"the snapshot could not be read: {error}") from error

    def close(self) -> None:
        """Discard the snapshot. If it is still being created, that happens when the task ends."""
        self._is_closed = True
        self._work.close()
        if not self.is_running:
            self._close_file()

    def join(self) -> None:
        """Wait until the task no longer uses the store."""
        self._work.join()
        if self._is_closed:
            self._close_file()
