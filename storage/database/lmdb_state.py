"""The queues' state in LMDB: an ordered map that is saved now and then.

One write transaction is open from one save to the next, and sees its own changes. So a change costs no sync, and a
crash leaves the state as it was last saved. What reads in the background sees that, too.

A save is durable when it returns: LMDB writes pages, fdatasyncs, and then writes the page that makes them count through
a descriptor that syncs each write. No option turns that off. NB: LMDB forgets a failed fdatasync and succeeds at the
next, so after the first error of any kind the whole store must end.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from trimaran.storage.base.disk import Resident, UnusableError, free_bytes, sync_directory
from trimaran.storage.base.protocols import KEY_BYTES_MAX, DamageError
from trimaran.storage.database.checksums import add_checksum, check_value
from trimaran.storage.database.formats import format_of
from trimaran.storage.database.lmdb_tables import (
    FILE,
    INCOMING,
    Cursor,
    Error,
    NoMemoryError,
    Transaction,
    get_saved,
    open_tables,
    put_format,
    put_saved,
    used_bytes,
)
from trimaran.storage.keys import LEVEL_KEY
from trimaran.storage.levels import decode_level
from trimaran.storage.log.preallocation import is_disk_full
from trimaran.storage.log.recovery import Saved

HOT = frozenset(b"mns")
"""First bytes of the keys that nearly every entry reads and writes: of the shard, queues and sessions."""

RESIDENT_BYTES_MAX = 48 * 1024 * 1024
"""Mapped pages that may count as this process's memory before they are let go of."""


SHRINK_BYTES = (128 * 1024 * 1024, 256 * 1024 * 1024)
"""Least size of a file that is made smaller, and most that may be in use of it: more would hold up a start."""


def shrink(folder: Path) -> None:
    """Copy a state of which less than a third is in use into a smaller file: LMDB itself never gives anything back.

    If that cannot be, for lack of room or whatever else, the state stays as it is. Raises `DamageError`.
    """
    path, copy = folder / FILE, folder / f"{INCOMING}smaller.mdb"
    least, most = SHRINK_BYTES
    if not path.exists() or (size := path.stat().st_size) < least:
        return
    tables = open_tables(path, size, shared=False)
    try:
        with tables.env.begin(buffers=True) as txn:
            in_use = used_bytes(txn, tables.state)
        if in_use > min(most, size // 3) or free_bytes(folder) < 2 * in_use:
            return
        with copy.open("wb") as file:
            tables.env.copyfd(file.fileno(), compact=True)
            os.fsync(file.fileno())
    except (Error, OSError):
        copy.unlink(missing_ok=True)
        return
    finally:
        tables.env.close()
    copy.replace(path)
    sync_directory(folder)


class LmdbState:
    """The state in a folder of its own. Call nothing after an error."""

    def __init__(self, folder: Path, map_bytes: int) -> None:
        """Open it. Raises `DamageError`, `UnusableError`, and LMDB's errors."""
        self.path = folder / FILE
        (folder / "lock.mdb").unlink(missing_ok=True)  # LMDB's table of readers, of a process that has ended
        try:
            self.tables = open_tables(folder, map_bytes, shared=True)
        except NoMemoryError as error:
            raise UnusableError(
                f"this process cannot have {map_bytes} bytes of address space, which is twice --store-bytes-max: set "
                "that lower (TRIMARAN_STORE_BYTES_MAX), or lift `ulimit -v`. The data are unharmed"
            ) from error
        self._state = self.tables.state
        self._txn = self.tables.env.begin(write=True, buffers=True)
        self._resident = Resident(self.path, RESIDENT_BYTES_MAX)
        try:
            self.saved = get_saved(self._txn, self.tables)
            """The log's position at the last save."""
        except DamageError:
            self.close()
            raise
        self.changes = 0
        """Records written since then."""
        self._hot: dict[bytes, bytes] = {}
        """Hot records as they are now. They are put into the map before anybody looks for them in order."""
        self.page_bytes = self._txn.stat(self._state)["psize"]
        self.reserved_bytes = 0
        """Bytes that `reserve` has found behind the last page."""

    @property
    def transaction(self) -> Transaction:
        """The open transaction."""
        return self._txn

    @property
    def file_bytes(self) -> int:
        """Size of the file."""
        return self.path.stat().st_size

    @property
    def used_bytes(self) -> int:
        """Size of the pages that hold anything: the others are written again."""
        return used_bytes(self._txn, self._state)

    def get(self, key: bytes) -> bytes | None:
        """Get the value of `key`, or None."""
        found = self._hot.get(key)
        if found is not None:
            return found
        if not 0 < len(key) <= KEY_BYTES_MAX:
            return None
        stored = self._txn.get(key, None, self._state)
        return None if stored is None else check_value(key, stored)

    def put(self, key: bytes, value: bytes) -> None:
        """Set `key`."""
        assert 0 < len(key) <= KEY_BYTES_MAX, "a key of a size that no store takes"
        if key[0] in HOT:
            self.changes += key not in self._hot
            self._hot[key] = value
            return
        self._txn.put(key, add_checksum(key, value), db=self._state)
        self.changes += 1

    def delete(self, key: bytes) -> None:
        """Delete `key`; fine if it is unknown."""
        if 0 < len(key) <= KEY_BYTES_MAX:
            self._hot.pop(key, None)
            self._txn.delete(key, db=self._state)
            self.changes += 1

    def first(self, prefix: bytes, start: bytes = b"") -> tuple[bytes, bytes] | None:
        """Get the record with the smallest key ≥ `prefix + start` that begins with `prefix`."""
        cursor = self._cursor(prefix)
        return _record(cursor, prefix) if seek(cursor, prefix + start) else None

    def floor(self, prefix: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Get the record with the greatest key ≤ `prefix + end` that begins with `prefix`."""
        cursor = self._cursor(prefix)
        target = prefix + end
        is_found = (bytes(cursor.key()) == target or cursor.prev()) if seek(cursor, target) else cursor.last()
        return _record(cursor, prefix) if is_found else None

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the records whose keys begin with `prefix`, from `prefix + start` on. Do not write meanwhile."""
        cursor = self._cursor(prefix)
        record = _record(cursor, prefix) if seek(cursor, prefix + start) else None
        while record is not None:
            yield record
            record = _record(cursor, prefix) if cursor.next() else None

    def _cursor(self, prefix: bytes) -> Cursor:
        if self._hot and (not prefix or prefix[0] in HOT):
            self._write_hot()
        return self._txn.cursor(db=self._state)

    def _write_hot(self) -> None:
        for key, value in self._hot.items():
            self._txn.put(key, add_checksum(key, value), db=self._state)
        self._hot.clear()

    def save(self, saved: Saved) -> None:
        """Make all changes durable. `saved` is what the state knows of the log now. The format follows the level."""
        self._write_hot()
        put_saved(self._txn, self.tables, saved)
        put_format(self._txn, self.tables, format_of(decode_level(self.get(LEVEL_KEY))))
        self._txn.commit()
        self._txn = self.tables.env.begin(write=True, buffers=True)
        self.saved, self.changes = saved, 0
        self._resident.trim()

    def reserve(self, size: int) -> None:
        """Have `size` bytes of disk behind the last page, so that the file can grow when the disk is full.

        A save writes changed pages anew before it gives back the old ones, and so needs room even if the state becomes
        smaller.
        """
        end = (self.tables.env.info()["last_pgno"] + 1) * self.page_bytes
        if self.file_bytes < end + size // 2:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
            try:
                os.posix_fallocate(descriptor, end, size)
            except OSError as error:
                if not is_disk_full(error):
                    raise
            finally:
                os.close(descriptor)
        self.reserved_bytes = max(0, self.file_bytes - end)

    def close(self) -> None:
        """Undo what was not saved, and let go of the files. Nothing may read in the background any more."""
        self._txn.abort()
        self.tables.env.close()


def _record(cursor: Cursor, prefix: bytes) -> tuple[bytes, bytes] | None:
    view, stored = cursor.item()
    key = bytes(view)
    return (key, check_value(key, stored)) if key.startswith(prefix) else None


def seek(cursor: Cursor, target: bytes) -> bool:
    """Go to the first key ≥ `target`. No key is longer than the limit, so what is cut off there makes no difference."""
    return cursor.set_range(target[: KEY_BYTES_MAX + 1]) if target else cursor.first()
