"""The queue state in LMDB: an ordered map with periodic checkpoints.

One write transaction stays open from one checkpoint to the next, and sees its own changes. A change therefore needs no
sync, and a crash reverts the state to the last checkpoint. Background readers also see that checkpoint.

A checkpoint is durable when the call returns: LMDB writes the data pages, calls fdatasync, and then writes the meta
page through a descriptor that syncs each write. No option disables this. LMDB forgets a failed fdatasync and succeeds
at the next one, so the whole store must stop after the first error of any kind.
"""

import os
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path

from trimaran.storage.base.background import Pause, no_pause
from trimaran.storage.base.disk import Resident, WrongSettingError, free_bytes, sync_directory
from trimaran.storage.base.key_index import APPENDED, KeyIndex
from trimaran.storage.base.paths import exists
from trimaran.storage.base.protocols import KEY_BYTES_MAX, DamageError
from trimaran.storage.base.system_calls import allocate
from trimaran.storage.database.checksums import PLAIN, ValueCodec
from trimaran.storage.database.formats import format_of
from trimaran.storage.database.lmdb_pages import read_ahead
from trimaran.storage.database.lmdb_tables import (
    FILE,
    INCOMING,
    Cursor,
    Error,
    NoMemoryError,
    Transaction,
    get_checkpoint,
    open_tables,
    put_checkpoint,
    put_format,
    used_bytes,
)
from trimaran.storage.database.record_cache import RecordCache
from trimaran.storage.keys import LANE_TIMERS, LEVEL_KEY, TIMER_KEYS
from trimaran.storage.levels import decode_level
from trimaran.storage.log.preallocation import is_disk_full
from trimaran.storage.log.recovery import Checkpoint

EXPIRING = (APPENDED, b"K", b"R", b"v", LANE_TIMERS + TIMER_KEYS)
"""Key prefixes of the records that belong to idempotency keys and dedup ids.

These records are deleted in key order when they expire, which is long after they were written. By then, their database
pages may have left the kernel's page cache. Each uncached page would block the event loop for one disk read, so
`read_ahead_expiring` loads the pages in advance.
"""

RECORDS_PER_PAGE = 25
"""A low estimate of how many `EXPIRING` records fit in a page. It determines how many pages are read ahead."""

INDEX_STEP_KEYS = 4096
"""The number of keys that one call of `index_keys` adds to the in-memory index. Such a call takes about 10 ms."""

_AFTER_ALL_KEYS = b"\xff"

RESIDENT_BYTES_MAX = 48 * 1024 * 1024
"""Mapped bytes that may count as resident memory before they are released."""


SHRINK_BYTES = (128 * 1024 * 1024, 256 * 1024 * 1024)
"""A file is shrunk only if it has at least the first size and uses at most the second. Copying more would delay
startup.
"""


def trimming(path: Path, pause: Pause = no_pause) -> Pause:
    """Wrap `pause` for a long read of the mapped file `path`, so that the pages already read do not stay resident."""
    resident = Resident(path, RESIDENT_BYTES_MAX)

    def trim_and_pause(size: int) -> None:
        resident.trim()
        pause(size)

    return trim_and_pause


def shrink(folder: Path) -> None:
    """Copy the state into a smaller file if less than a third of it is in use. LMDB never shrinks a file itself.

    If the copy fails, for lack of space or any other reason, the state is unchanged. Raises `DamageError`.
    """
    path = folder / FILE
    copy = folder / f"{INCOMING}smaller.mdb"
    size_min, in_use_max = SHRINK_BYTES
    if not exists(path) or (size := path.stat().st_size) < size_min:
        return
    tables = open_tables(path, size, shared=False)
    try:
        with tables.env.begin(buffers=True) as txn:
            in_use = used_bytes(txn, tables.state)
        if in_use > min(in_use_max, size // 3) or free_bytes(folder) < 2 * in_use:
            return
        with copy.open("wb") as file:
            tables.env.copyfd(file.fileno(), compact=True)
            os.fsync(file.fileno())
    except Error, OSError:
        copy.unlink(missing_ok=True)
        return
    finally:
        tables.env.close()
    copy.replace(path)
    sync_directory(folder)


class LmdbState:
    """The state, stored in its own folder. It must not be used after an error."""

    def __init__(self, folder: Path, map_bytes: int, values: ValueCodec = PLAIN) -> None:
        """Open the state. Raises `DamageError`, `WrongSettingError` or an LMDB error."""
        self.path = folder / FILE
        # The lock file holds the reader table of a process that has exited.
        (folder / "lock.mdb").unlink(missing_ok=True)
        try:
            self.tables = open_tables(folder, map_bytes, shared=True, values=values)
        except NoMemoryError as error:
            raise WrongSettingError(
                f"this process cannot map {map_bytes} bytes of address space (twice --store-bytes-max): lower "
                "that setting (TRIMARAN_STORE_BYTES_MAX) or raise `ulimit -v`. The data is intact"
            ) from error
        self._state = self.tables.state
        self._encode = values.encode
        self._decode = values.decode
        self._txn = self.tables.env.begin(write=True, buffers=True)
        self._resident = Resident(self.path, RESIDENT_BYTES_MAX)
        self.key_index = KeyIndex()
        """The in-memory index of idempotency keys and dedup ids. `index_keys` builds the index step by step. So far,
        the index covers only the database keys that sort before `_first_unindexed_key`.
        """
        self._first_unindexed_key = APPENDED
        self.is_indexed = False
        """Whether `index_keys` has finished building `key_index`."""
        self._records = RecordCache(self._load, self._write)
        self.get = self._records.__getitem__
        """Returns the value of a key, or None."""
        try:
            self.checkpoint = get_checkpoint(self._txn, self.tables)
            """The description of the log stored with the last checkpoint."""
        except DamageError:
            self.close()
            raise
        self.changes = 0
        """Number of records written since the last checkpoint."""
        self._expired_keys: list[bytes] = []
        self.page_bytes = self._txn.stat(self._state)["psize"]
        self.reserved_bytes = 0
        """Bytes allocated after the last page, as of the last `reserve`."""

    def index_keys(self) -> None:
        """Add the next `INDEX_STEP_KEYS` records to `key_index`.

        Only the records' keys are read, so a damaged value causes no error here.
        """
        cursor = self._txn.cursor(db=self._state)
        remaining = cursor.iternext(values=False) if seek(cursor, self._first_unindexed_key) else ()
        stored_keys = list(map(bytes, islice(remaining, INDEX_STEP_KEYS + 1)))
        if len(stored_keys) > INDEX_STEP_KEYS:
            self._first_unindexed_key = stored_keys.pop()
            read_ahead(self.path, self.page_bytes, self._first_unindexed_key, INDEX_STEP_KEYS // RECORDS_PER_PAGE)
        else:
            self._first_unindexed_key = _AFTER_ALL_KEYS
            self.is_indexed = True
        self.key_index.add(stored_keys)
        self._resident.trim()

    @property
    def transaction(self) -> Transaction:
        """The open transaction, with all changes."""
        self._records.empty()
        return self._txn

    @property
    def file_bytes(self) -> int:
        """Size of the file."""
        return self.path.stat().st_size

    @property
    def used_bytes(self) -> int:
        """Size of the pages in use. The other pages will be reused."""
        return used_bytes(self._txn, self._state)

    def _load(self, key: bytes) -> bytes | None:
        stored = self._txn.get(key, None, self._state) if 0 < len(key) <= KEY_BYTES_MAX else None
        return None if stored is None else self._decode(key, stored)

    def _write(self, records: Mapping[bytes, bytes]) -> None:
        self._txn.cursor(db=self._state).putmulti([(key, self._encode(key, value)) for key, value in records.items()])

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of `key`."""
        assert 0 < len(key) <= KEY_BYTES_MAX, "the key is empty or too long"
        if key < APPENDED:
            self.changes += self._records.put(key, value)
            return
        # The index must know at once whether the record is new. Such a record is not changed or read again soon.
        self._records.pop(key, None)
        if self._txn.replace(key, self._encode(key, value), self._state) is None and key < self._first_unindexed_key:
            self.key_index.add((key,))
        self.changes += 1

    def delete(self, key: bytes) -> None:
        """Delete `key`. A missing key is not an error."""
        if 0 < len(key) <= KEY_BYTES_MAX:
            was_unwritten = self._records.discard(key)
            if not (self._txn.delete(key, db=self._state) or was_unwritten):
                self._check_absence(self._txn.cursor(db=self._state), key)
            elif APPENDED <= key < self._first_unindexed_key:
                self.key_index.remove(key)
            if key.startswith(EXPIRING):
                self._expired_keys.append(key)
            self.changes += 1

    def first(self, prefix: bytes, start: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return the record with the smallest key ≥ `prefix + start` that begins with `prefix`."""
        cursor = self._cursor(prefix)
        return self._record(cursor, prefix) if seek(cursor, prefix + start) else None

    def floor(self, prefix: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the record with the greatest key ≤ `prefix + end` that begins with `prefix`."""
        cursor = self._cursor(prefix)
        target = prefix + end
        is_found = (bytes(cursor.key()) == target or cursor.prev()) if seek(cursor, target) else cursor.last()
        if is_found and bytes(cursor.key()) > target:
            raise _out_of_order(target)
        return self._record(cursor, prefix) if is_found else None

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the records whose keys begin with `prefix`, starting at `prefix + start`. Do not write while
        iterating.
        """
        cursor = self._cursor(prefix)
        record = self._record(cursor, prefix) if seek(cursor, prefix + start) else None
        while record is not None:
            yield record
            record = self._record(cursor, prefix) if cursor.next() else None

    def _cursor(self, prefix: bytes) -> Cursor:
        self._records.write_back(prefix)
        return self._txn.cursor(db=self._state)

    def _record(self, cursor: Cursor, prefix: bytes) -> tuple[bytes, bytes] | None:
        view, stored = cursor.item()
        key = bytes(view)
        return (key, self._decode(key, stored)) if key.startswith(prefix) else None

    def _check_absence(self, cursor: Cursor, key: bytes) -> None:
        """Verify the records on both sides of a key that was not found. Raises `DamageError`.

        A damaged key misleads some searches and not others. A timer that is found but not deleted would run forever.
        """
        if has_next := seek(cursor, key):
            self._record(cursor, b"")
        if cursor.prev() if has_next else cursor.last():
            self._record(cursor, b"")
            if bytes(cursor.key()) >= key:
                raise _out_of_order(key)

    def write_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Make all changes durable, together with `checkpoint` and the store format of the current level."""
        level = decode_level(self.get(LEVEL_KEY))
        self._records.empty()  # later reads verify what the database really holds
        put_checkpoint(self._txn, self.tables, checkpoint)
        put_format(self._txn, self.tables, format_of(level))
        self._txn.commit()
        self._txn = self.tables.env.begin(write=True, buffers=True)
        self.checkpoint = checkpoint
        self.changes = 0
        self._resident.trim()

    def read_ahead_expiring(self) -> None:
        """Ask the kernel to cache the database pages of the idempotency keys and dedup ids that will expire next.

        These records are deleted in key order. So for each key prefix in `EXPIRING`, the read-ahead starts at the key
        that was deleted last. The read-ahead covers at least as many records as were deleted since the previous call.
        """
        for key in {each[0]: each for each in self._expired_keys}.values():
            read_ahead(self.path, self.page_bytes, key, 8 + len(self._expired_keys) // RECORDS_PER_PAGE)
        self._expired_keys.clear()

    def reserve(self, size: int) -> None:
        """Allocate `size` bytes after the last page, so that the database can still grow when the disk is full.

        LMDB is copy-on-write: a checkpoint writes changed pages before it frees the old ones, so it needs space even
        when the state shrinks.
        """
        end = (self.tables.env.info()["last_pgno"] + 1) * self.page_bytes
        if self.file_bytes < end + size // 2:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
            try:
                allocate(descriptor, end, size)
            except OSError as error:
                if not is_disk_full(error):
                    raise
            finally:
                os.close(descriptor)
        self.reserved_bytes = max(0, self.file_bytes - end)

    def close(self) -> None:
        """Discard changes since the last checkpoint and close the files. All background readers must have finished."""
        self.key_index.clear()
        self._txn.abort()
        self.tables.env.close()


def _out_of_order(key: bytes) -> DamageError:
    return DamageError(f"the keys around {key!r} are out of order")


def seek(cursor: Cursor, target: bytes) -> bool:
    """Move to the first key ≥ `target`. Raises `DamageError` at a smaller key, on which the caller could loop."""
    # Truncating the target is harmless, because no key exceeds the limit.
    is_found = cursor.set_range(target[: KEY_BYTES_MAX + 1]) if target else cursor.first()
    if is_found and bytes(cursor.key()) < target:
        raise _out_of_order(target)
    return is_found
