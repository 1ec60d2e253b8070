"""Copies of the state as files: made in the background and read in pieces, or taken in from another replica.

    copy = data.mdb | crc32 u32 little-endian of it

The checksum is of the whole file, and is checked before the database code sees a byte of it.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from isal.isal_zlib import crc32

from trimaran.storage.base.background import FULL, BackgroundTask, Pause, in_steps
from trimaran.storage.base.disk import UnusableError, free_bytes, sync_directory
from trimaran.storage.base.protocols import BodyBatch, DamageError, SnapshotError, StorageFailure
from trimaran.storage.database import formats
from trimaran.storage.database.checksums import check_value
from trimaran.storage.database.lmdb_live_ranges import SavedLiving
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.database.lmdb_tables import (
    IDENTITY_META,
    INCOMING,
    Error,
    Tables,
    Transaction,
    get_format,
    get_meta,
    get_saved,
    open_tables,
    put_meta,
    put_saved,
    used_bytes,
)
from trimaran.storage.keys import ENTRIES, read_entry_key
from trimaran.storage.log.file_index import Homes
from trimaran.storage.log.format import decode_fingerprint
from trimaran.storage.log.log import DiskLog

_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE)
_PIECE_BYTES = 1024 * 1024
_TRAILER_BYTES = 4

_T = TypeVar("_T")


def _failure(what: str, error: BaseException) -> SnapshotError | StorageFailure:
    """Tell lack of room, which ends a copy only, from all other errors of the disk, which end the store."""
    if isinstance(error, SnapshotError):
        return error
    full = isinstance(error, OSError) and error.errno in _FULL
    if full or any(os.strerror(number) in str(error) for number in _FULL):
        return SnapshotError(f"{what}: {error}")
    return error if isinstance(error, StorageFailure) else StorageFailure(f"{what}: {error}")


def start_snapshot(tables: Tables, directory: Path) -> CopyFile:
    """Begin to copy the state as it was last saved into a file in `directory`."""
    txn = tables.env.begin(buffers=True)
    saved = get_saved(txn, tables)

    def fill(descriptor: int) -> None:
        try:
            needed_bytes, there_bytes = used_bytes(txn, tables.state), free_bytes(directory)
            if there_bytes < 2 * needed_bytes:  # the room is this replica's own first
                raise SnapshotError(f"a copy of {needed_bytes} bytes leaves too little of {there_bytes} that are free")
            tables.env.copyfd(descriptor, compact=True, txn=txn)
        finally:
            txn.abort()

    return CopyFile(directory, (saved.index, saved.term), fill)


class CopyFile:
    """Implements `storage.base.protocols.Copy` as an unnamed file, which is gone with the process."""

    def __init__(self, directory: Path, applied: tuple[int, int], fill: Callable[[int], None]) -> None:
        """Begin to make the copy: `fill` writes it to a descriptor, in a thread."""
        self._directory = directory
        self._applied = applied
        self._fill = fill
        self._descriptor = -1
        self._is_closed = False
        self._work = BackgroundTask("store-copy", self._make, FULL)

    def _make(self, pause: Pause) -> int:
        """Make the copy. Returns its size in bytes."""
        try:
            with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
                self._fill(file.fileno())
                checksum = offset = 0
                while piece := os.pread(file.fileno(), _PIECE_BYTES, offset):
                    checksum = crc32(piece, checksum)
                    offset += len(piece)
                    pause(len(piece))
                os.pwrite(file.fileno(), checksum.to_bytes(_TRAILER_BYTES, "little"), offset)
                self._descriptor = os.dup(file.fileno())
                return offset + _TRAILER_BYTES
        finally:
            if self._is_closed:
                self._drop()

    def __del__(self) -> None:
        self._drop()  # it may have been closed just when it was done

    def _drop(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    @property
    def is_running(self) -> bool:
        """Whether the copy is still being made."""
        return self._work.is_running

    @property
    def ready(self) -> bool:
        """Whether the copy is complete. Raises `SnapshotError`, `StorageFailure`."""
        try:
            return self._work.ready
        except Exception as error:
            raise _failure("a copy could not be made", error) from error

    @property
    def size(self) -> int:
        """Bytes of the copy."""
        return self._work.result

    @property
    def applied(self) -> tuple[int, int]:
        """(index, term) of the last entry applied in the copy."""
        return self._applied

    def read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes from `offset` on."""
        try:
            return os.pread(self._descriptor, size, offset)
        except OSError as error:
            raise StorageFailure(f"a copy could not be read: {error}") from error

    def close(self) -> None:
        """Drop the copy; one still being made is dropped when it is done."""
        self._is_closed = True
        self._work.close()
        if not self.is_running:
            self._drop()

    def join(self) -> None:
        """Wait until nothing of the store is used any more."""
        self._work.join()
        if self._is_closed:
            self._drop()


class MissingBodiesError(ValueError):
    """A state needs bodies that did not come, though all should have."""


def remove_incoming(folder: Path) -> None:
    """Remove what is left of states that were on their way in when the process ended."""
    for left in folder.glob(f"{INCOMING}*"):
        left.unlink()


class IncomingState:
    """Implements `storage.base.protocols.Install`: bodies go to the log, the state into a file beside this one's.

    One is enough for the life of a store: it begins again whenever a state is not what it should be.
    """

    def __init__(
        self, log: DiskLog, state: LmdbState, room: Callable[[], int], fail: Callable[[BaseException], StorageFailure]
    ) -> None:
        """`room`: bytes that still fit into the store. `fail` ends it."""
        self._log, self._state, self._room, self._fail = log, state, room, fail
        self._folder = state.path.parent
        self._size = self._offset = self._checksum = 0
        self._tail = b""
        self._applied = (0, 0)
        self._homes = Homes()
        self._descriptor = -1
        self._path = Path()
        self._works: list[BackgroundTask[None]] = []
        """The check of the state, and of earlier ones that are not over yet."""
        self._is_checking = False
        self.allows_missing_bodies = False
        """Whether a state is accepted though some of its bodies are not here. The caller must then fetch them."""
        self.missing_entries = frozenset[int]()
        """The entries with such bodies, once the state is checked."""

    # --- bodies -------------------------------------------------------------------------------------------------------

    @property
    def bodies_upto(self) -> int:
        """All bodies of entries up to this one are here that anybody may still need."""
        return max(self._own_index, self._log.taking.upto)

    @property
    def min_snapshot_index(self) -> int:
        """Bodies were left out that this entry's state does not need."""
        return self._log.taking.saved

    @property
    def _own_index(self) -> int:
        """The saved state's last entry. If that state is gone, the last one that the log knows to be committed."""
        log, checkpoint_index = self._log, self._state.saved.index
        return (
            checkpoint_index if log.first_index <= checkpoint_index + 1 else max(log.commit_index, log.first_index - 1)
        )

    @property
    def is_busy(self) -> bool:
        """Whether the disk is behind, so that no more bodies should come now. Raises `SnapshotError`."""
        return self._asked(lambda: self._log.taking.is_busy)

    def add(self, bodies: BodyBatch) -> None:
        """Take in the next bodies."""
        if bodies.after != self.bodies_upto:
            raise ValueError(f"bodies after entry {self.bodies_upto} are wanted, not after {bodies.after}")

        def add() -> None:
            self._check_room("bodies", len(bodies.data))
            self._log.taking.add(bodies)

        self._asked(add)

    def _check_room(self, what: str, size: int) -> None:
        room_bytes = self._room()
        if room_bytes < size:
            raise SnapshotError(f"{what} of {size} bytes do not fit: there is room for {max(0, room_bytes)}")

    def _asked(self, ask: Callable[[], _T]) -> _T:
        """Ask the log for something about bodies. If there is no room for them, all that have come are forgotten."""
        try:
            return self._tried(ask)
        except SnapshotError:
            self.forget()
            raise

    def _tried(self, work: Callable[[], _T]) -> _T:
        """Do something of which lack of room ends nothing else, and any other error of the disk the store."""
        try:
            return work()
        except ValueError:
            raise
        except Exception as error:
            failed = _failure("another replica's state could not be taken in", error)
            raise (self._fail(failed) if isinstance(failed, StorageFailure) else failed) from error

    # --- the state ----------------------------------------------------------------------------------------------------

    def begin_state(self, size: int) -> None:
        """Begin to take in a state of `size` bytes."""
        self.abandon()
        self._check_room("states", size)

        def create() -> tuple[int, str]:
            # NB: an abandoned file may still be read for a moment, so that a name is never used again.
            return tempfile.mkstemp(".mdb", INCOMING, self._folder)

        self._descriptor, path = self._tried(create)
        self._path, self._size = Path(path), size
        self._offset, self._checksum, self._tail = 0, 0, b""

    def write(self, offset: int, data: bytes) -> None:
        """Add the state's next piece."""
        if offset != self._offset or offset + len(data) > self._size or self._descriptor < 0:
            raise ValueError("this is not the next piece of the state")
        end = offset + len(data)
        while self._offset < end:
            self._offset += self._tried(lambda: os.pwrite(self._descriptor, data[self._offset - end :], self._offset))
        body = self._tail + data
        self._tail = body[-_TRAILER_BYTES:]
        self._checksum = crc32(body[:-_TRAILER_BYTES], self._checksum)

    def check(self, applied: tuple[int, int]) -> None:
        """Begin to check the whole state, and whether all bodies are here that it needs."""
        if self._descriptor < 0 or self._offset != self._size or self._checksum != int.from_bytes(self._tail, "little"):
            raise ValueError("the state is not whole")
        if applied[0] < self.min_snapshot_index:
            raise ValueError("the state is older than one by which bodies were left out")
        self._check_age(applied[0])
        if not (self._log.leads_to(*applied) or applied[0] <= self.bodies_upto):
            raise ValueError(f"bodies are missing after entry {self.bodies_upto}")
        self._tried(lambda: os.ftruncate(self._descriptor, self._size - _TRAILER_BYTES))
        self._applied, self._is_checking = applied, False
        self._asked(self._log.taking.finish)

    def _check_age(self, index: int) -> None:
        """See that the state is not older than this store's, for which bodies were dropped that it may need."""
        if index < self._own_index:
            raise ValueError(f"the state is older than what is here: {index} is before {self._own_index}")

    @property
    def checked(self) -> bool:
        """Whether the check is done."""
        self._check_age(self._applied[0])
        if not self._asked(lambda: self._log.taking.is_done):
            return False
        if not self._is_checking:
            self._homes = self._log.homes_for(*self._applied)
            self._works = [work for work in self._works if work.is_running]
            self._works.append(BackgroundTask("store-install", self._check, FULL))
            self._is_checking = True
        try:
            return self._tried(lambda: self._works[-1].ready)
        except MissingBodiesError:
            self._log.taking.forget()
            raise

    def _check(self, pause: Pause) -> None:
        """Read all of it. Raises `ValueError` when it is damaged, foreign or not what it was said to be."""
        path, applied, homes = self._path, self._applied, self._homes
        try:
            copy = open_tables(path, 2 * max(self._size, _PIECE_BYTES), shared=False)
        except (Error, DamageError) as error:
            raise ValueError(f"the state cannot be opened: {error}") from error
        try:
            with copy.env.begin(buffers=True) as txn:
                formats.check(get_format(txn, copy))
                saved = get_saved(txn, copy)
                if (saved.index, saved.term) != applied:
                    raise ValueError(f"the state has applied {saved.index} of term {saved.term}, not {applied}")
                step = in_steps(pause)
                for view, stored in txn.cursor(db=copy.state):
                    check_value(bytes(view), stored)
                    step(len(stored))
                if not self.allows_missing_bodies:
                    _check_bodies(txn, copy, homes, step)
            if self.allows_missing_bodies:
                self.missing_entries = frozenset(_incomplete_entries(copy, homes, applied[0], step))
            with path.open("rb") as file:
                os.fsync(file.fileno())  # gigabytes perhaps: `finish` shall find little left to sync
        except (Error, DamageError, UnusableError) as error:
            raise ValueError(f"the state is damaged or foreign: {error}") from error
        finally:
            copy.env.close()

    def finish(self) -> None:
        """Put the checked state in the place of this store's."""
        assert self.checked, "only what was checked takes the store's place"
        log, mine = self._log, self._state
        saved = log.saved(*self._applied)
        if not log.leads_to(*self._applied):
            saved = replace(saved, taken=log.begin_anew(*self._applied), before=self._applied)
        try:
            copy = open_tables(self._path, 2 * max(self._size, _PIECE_BYTES), shared=False)
            try:
                with copy.env.begin(write=True, buffers=True) as txn:
                    put_saved(txn, copy, saved)
                    put_meta(txn, copy, IDENTITY_META, get_meta(mine.transaction, mine.tables, IDENTITY_META) or b"")
            finally:
                copy.env.close()
            os.fsync(self._descriptor)
            os.replace(self._path, mine.path)
            sync_directory(self._folder)
        except (OSError, Error) as error:
            raise self._fail(error) from error
        finally:
            self.abandon()
        self._fail(StorageFailure("it has another replica's state now: open it again"))

    def abandon(self) -> None:
        """Forget the state. Bodies stay for the next try."""
        for work in self._works:
            work.close()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
            self._path.unlink(missing_ok=True)

    def forget(self) -> None:
        """Forget the bodies, too."""
        self.abandon()
        self._tried(self._log.taking.forget)

    def close(self) -> None:
        """Forget the state, and wait until nothing is read or written in the background any more."""
        self.abandon()
        for work in self._works:
            work.join()
        self._log.taking.close()


def _incomplete_entries(copy: Tables, homes: Homes, last_index: int, step: Pause) -> Iterator[int]:
    """Yield the entries of which a state needs bytes that are not here. A compacted file holds only parts of an entry,
    so the entry's fingerprint alone proves nothing."""
    needed = SavedLiving(copy)
    for index, ranges in needed.ranges(0, last_index + 1):
        home = homes.find(index)
        try:
            is_complete = home is not None and home.checked(index, ranges)[0] == decode_fingerprint(
                needed.fingerprint(index)
            )
        except DamageError:
            is_complete = False
        if not is_complete:
            yield index
        step(sum(size for _, size in ranges))


def _check_bodies(txn: Transaction, copy: Tables, homes: Homes, step: Pause) -> None:
    """See whether all bodies are here that a state needs: the very ones, by their seals."""
    here = homes.seals()
    entry = next(here, None)
    cursor = txn.cursor(db=copy.state)
    is_there = cursor.set_range(ENTRIES)
    while is_there and (key := bytes(cursor.key()))[:1] == ENTRIES:
        index = read_entry_key(key)[0]
        while entry is not None and entry[0] < index:
            entry = next(here, None)
            step(0)
        if entry != (index, decode_fingerprint(check_value(key, cursor.value()))):
            raise MissingBodiesError(f"the state needs bodies of entry {index}, which did not come")
        is_there = cursor.next()
