"""The store on disk: the log in files, and the queues' state in LMDB.

    directory/store/log/       entries, with the bodies in them, and the replica's own values (`storage.log`)
    directory/store/state/     the state (`storage.database.lmdb_state`)
    directory/damaged/         a store that was set aside as damaged, kept while as much again is free
    directory/owner.lock       held by the one process that uses the directory

A commit writes one frame of the log and syncs it. The state is *saved* now and then, and always after that: all that it
knows of the log is durable there. After a crash the saved state is older than the log, and is made new from it.

Checksums are checked at every read of the state, and whenever a whole entry is read; the bytes of a message are checked
by its block. The first error of any kind ends the store: it refuses every further call.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, wraps
from math import inf
from pathlib import Path
from typing import Any, Concatenate, NoReturn, ParamSpec, TypeVar, cast

from trimaran.storage.base.background import FULL, BackgroundTask, Pace
from trimaran.storage.base.digests import PROMPT, WHOLE, Span, SpanDigest
from trimaran.storage.base.disk import (
    DAMAGED_FOLDER,
    LOG,
    STATE,
    STORE,
    check_identity,
    free_bytes,
    lock_directory,
    remove_damaged_store,
    sync_directory,
    writes_in_place,
)
from trimaran.storage.base.private_files import ensure_private_folder
from trimaran.storage.base.protocols import BodyBatch, DamagedEntry, DamageError, LogEntry, Patch, StorageFailure
from trimaran.storage.database import formats
from trimaran.storage.database.checkpoint_policy import CheckpointPolicy
from trimaran.storage.database.entry_repair import LogHoles
from trimaran.storage.database.lmdb_live_ranges import SavedLiving
from trimaran.storage.database.lmdb_state import LmdbState, shrink
from trimaran.storage.database.lmdb_tables import (
    IDENTITY_META,
    Error,
    failure,
    get_format,
    get_meta,
    put_meta,
)
from trimaran.storage.database.migration import migrate
from trimaran.storage.database.scrubbing import start_check, start_digest
from trimaran.storage.database.snapshots import CopyFile, IncomingState, remove_incoming, start_snapshot
from trimaran.storage.log.files import Folder
from trimaran.storage.log.format import encode_fingerprint
from trimaran.storage.log.housekeeping import Housekeeping
from trimaran.storage.log.log import SEGMENT_BYTES, SPARES, DiskLog

SEGMENT_BYTES_MIN = 512 * 1024
"""Size of a segment of a store that may use little."""

STATE_RESERVE_BYTES_MIN = 4 * 1024 * 1024
"""Least room that is held for the state: acks all over it in one tick change as many pages."""

PROOF_S = 0.05
"""Time after which a frame that was the last is followed by an empty one."""

ROOM_S = 1.0
"""Time after which the store looks after its room though nothing was saved: what comes free last is given back, too."""

GIVING = Pace(200 * 1024 * 1024, 0.5)
"""Pace at which bodies are read for another replica."""

_ERRORS = (StorageFailure, Error, OSError)
_P = ParamSpec("_P")
_T = TypeVar("_T")
_Reader = TypeVar("_Reader", bound="CopyFile | BackgroundTask[Any]")


def _guarded(method: Callable[Concatenate[DiskStore, _P], _T]) -> Callable[Concatenate[DiskStore, _P], _T]:
    """End the store at its first storage error: that is raised as `StorageFailure`, and so is every later call."""

    @wraps(method)
    def guarded(self: DiskStore, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        if self._failure is not None:
            raise self._refusal()
        try:
            return method(self, *args, **kwargs)
        except _ERRORS as error:
            self._end(error)

    return cast("Callable[Concatenate[DiskStore, _P], _T]", guarded)


class DiskStore:
    """Implements `Store` and `Holes` (`storage.base.protocols`) in a directory on a local file system.

    `bytes_max` is what may be used of the disk; with less than `reserve_bytes` of room messages are refused.
    `identity` names the replica; a directory that was first opened under another one is refused.
    `migrating(old, new)` is called before a store of an older format is migrated, and
    `migrated(done_bytes, all_bytes)` now and then meanwhile. `saved(seconds)` is called after each save.
    Raises `UnusableError` (`DirectoryInUseError`, `NewerFormatError`, `OlderFormatError`, `WrongIdentityError`), which
    leaves everything as it is, and `StorageFailure`.
    """

    def __init__(
        self,
        directory: Path,
        *,
        bytes_max: int,
        reserve_bytes: int = 0,
        identity: str = "",
        migrating: Callable[[int, int], None] = lambda old, new: None,
        migrated: Callable[[int, int], None] = lambda done_bytes, all_bytes: None,
        saved: Callable[[float], None] = lambda seconds: None,
    ) -> None:
        self._saved = saved
        self._directory, self._bytes_max, self._reserve_bytes = directory, bytes_max, reserve_bytes
        self._failure: BaseException | None = None
        self._writing = False
        self._readers: list[CopyFile | BackgroundTask[Any]] = []
        self._incoming: IncomingState | None = None
        self._clearing: BackgroundTask[None] | None = None
        """The removal of what was set aside."""
        ensure_private_folder(directory)
        self._writes_in_place = writes_in_place(directory)
        self._lock = lock_directory(directory)
        self._segment_bytes = min(SEGMENT_BYTES, max(bytes_max // 128, SEGMENT_BYTES_MIN))
        try:
            migrate(directory, identity, self._segment_bytes, migrating=migrating, progress=migrated)
            self._open(identity)
        except BaseException as error:
            os.close(self._lock)
            if isinstance(error, Error | OSError):
                raise failure(f"{directory} cannot be opened: ", error) from error
            raise

    def _open(self, identity: str) -> None:
        folder = self._directory / STORE
        for each in (folder, folder / STATE, folder / LOG):
            ensure_private_folder(each)
            sync_directory(each.parent)
        remove_incoming(folder / STATE)
        shrink(folder / STATE)
        self._state = LmdbState(folder / STATE, 2 * self._bytes_max)
        try:
            txn, tables = self._state.transaction, self._state.tables
            formats.check(get_format(txn, tables) or formats.FORMAT_MIN)
            owner = (get_meta(txn, tables, IDENTITY_META) or b"").decode()
            check_identity(self._directory, owner, identity)
            saved = self._state.saved
            if not get_format(txn, tables) or owner != identity:
                put_meta(txn, tables, IDENTITY_META, identity.encode())
                self._state.save(saved)
            self._log = DiskLog(Folder(folder / LOG), saved, segment_bytes=self._segment_bytes)
            self._living = SavedLiving(self._state.tables)
            self._holes = LogHoles(self._log, self._state, self._save)
            self.damage = self._check_log()
            """Damage to needed entries, found at the start. The store can still be mended, and help others."""
        except BaseException:
            self._state.close()
            raise
        self.applied = (saved.index, saved.term)
        self.is_stateless = saved.frame == 0 and self._log.last_index > 1
        """Whether the log was found without its state, which alone could show that its end is not missing."""
        self.committed_index = self._log.commit_index
        self._housekeeping = Housekeeping(self._log, self._living, self._reserve_bytes)
        self._saving = CheckpointPolicy()
        self._proof_s = inf
        self._room_s = 0.0

    def _check_log(self) -> DamageError | None:
        try:
            self._holes.check()
        except DamageError as error:
            return error
        return None

    def _refusal(self) -> StorageFailure:
        return StorageFailure(f"the store takes no more calls: {self._failure}")

    def _end(self, error: Exception) -> NoReturn:
        found = self._fail(error)
        raise found from (error.__cause__ if found is error else error)

    def _fail(self, error: BaseException) -> StorageFailure:
        if self._failure is None:
            self._failure = error
        room = ""
        with suppress(OSError):  # LMDB calls a full disk an input/output error
            room = f"with {free_bytes(self._directory)} bytes free on its disk: "
        return failure(room, error)

    # --- state --------------------------------------------------------------------------------------------------------

    # These four guard themselves: `_guarded` costs more than they do, and an entry calls them dozens of times.

    def get(self, key: bytes) -> bytes | None:
        """Get the value of `key`, or None."""
        if self._failure is not None:
            raise self._refusal()
        try:
            return self._state.get(key)
        except _ERRORS as error:
            self._end(error)

    def put(self, key: bytes, value: bytes) -> None:
        """Set `key`."""
        if self._failure is not None:
            raise self._refusal()
        assert self._writing, "written outside a transaction"
        try:
            self._state.put(key, value)
        except _ERRORS as error:
            self._end(error)

    def delete(self, key: bytes) -> None:
        """Delete `key`; fine if it is unknown."""
        if self._failure is not None:
            raise self._refusal()
        assert self._writing, "written outside a transaction"
        try:
            self._state.delete(key)
        except _ERRORS as error:
            self._end(error)

    def first(self, prefix: bytes, start: bytes = b"") -> tuple[bytes, bytes] | None:
        """Get the record with the smallest key ≥ `prefix + start` that begins with `prefix`."""
        if self._failure is not None:
            raise self._refusal()
        try:
            return self._state.first(prefix, start)
        except _ERRORS as error:
            self._end(error)

    @_guarded
    def floor(self, prefix: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Get the record with the greatest key ≤ `prefix + end` that begins with `prefix`."""
        return self._state.floor(prefix, end)

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the records whose keys begin with `prefix`, from `prefix + start` on. Do not write meanwhile."""
        if self._failure is not None:
            raise self._refusal()
        try:
            for record in self._state.scan(prefix, start):
                yield record
                if self._failure is not None:
                    raise self._refusal()
        except _ERRORS as error:
            self._end(error)

    @_guarded
    def read(self, index: int, offset: int, size: int) -> bytes:
        """Read some bytes of the log entry at `index`, which belong to messages that are still there."""
        return self._log.read(index, offset, size)

    @_guarded
    def read_checked(self, index: int, offset: int, size: int) -> bytes | None:
        """Like `read`, but slow: the bytes are held against the log's own checksums. None if they are damaged."""
        with suppress(DamageError):
            return self._log.checked(index, [(offset, size)])[0][1]
        return None

    @_guarded
    def fingerprint(self, index: int) -> bytes:
        """Get what tells the log entry at `index` from all others."""
        found = self._log.fingerprint(index)
        if found is None:
            raise DamageError(f"log entry {index} is missing", [index])
        return encode_fingerprint(found)

    # --- log ----------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Index of the first entry of the contiguous log."""
        return self._log.first_index

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        return self._log.last_index

    @property
    def has_lost_data(self) -> bool:
        """Whether something is gone that others may count on."""
        return self._log.has_lost_data

    @property
    def was_torn(self) -> bool:
        """Whether the log's last write was found incomplete, and dropped. It may have been damaged after its sync."""
        return self._log.was_torn

    @_guarded
    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add the entry after the last."""
        assert self._writing, "written outside a transaction"
        self._log.append(index, term, payload)

    @_guarded
    def truncate(self, index: int) -> None:
        """Drop every entry from `index` on."""
        assert self._writing, "written outside a transaction"
        assert index > self.applied[0], "what is applied is committed, and never taken back"
        self._log.truncate(index)

    @_guarded
    def get_entry(self, index: int) -> LogEntry | None:
        """Get the entry at `index`, checked, or None if it is not in the contiguous log."""
        return self._log.get_entry(index)

    @_guarded
    def term(self, index: int) -> int:
        """Get the term of an entry from the one before `first_index` on."""
        return self._log.term(index)

    @_guarded
    def keep_from(self, index: int) -> None:
        """Raise `first_index` towards `index`: nobody will ask for an older entry."""
        assert self._writing, "written outside a transaction"
        self._log.keep_from(min(index, self.checkpoint_index + 1))

    # --- the replica's own --------------------------------------------------------------------------------------------

    @_guarded
    def meta(self, name: str) -> bytes | None:
        """Get a small named value of this replica."""
        return self._log.own(name)

    @_guarded
    def set_meta(self, name: str, value: bytes) -> None:
        """Set a small named value of this replica. It cannot be had from anybody else, so the state has it, too."""
        assert self._writing, "written outside a transaction"
        self._log.set_own(name, value)
        self.request_checkpoint()

    # --- ticks --------------------------------------------------------------------------------------------------------

    @property
    def checkpoint_index(self) -> int:
        """Index of the last entry applied in the saved state."""
        return self._state.saved.index

    @property
    def due_s(self) -> float:
        """Monotonic time at which a commit is wanted, even if nothing has changed until then."""
        return min(self._proof_s, self._saving.due_s, self._room_s)

    @_guarded
    def begin(self) -> None:
        """Begin a tick's changes."""
        assert not self._writing, "one transaction at a time"
        self._writing = True

    def request_checkpoint(self) -> None:
        """Have the next commit save the state."""
        self._saving.due_s = 0.0

    def set_applied(self, index: int, term: int) -> None:
        """Note that the state has the effects of all entries up to this one."""
        assert self._writing, "written outside a transaction"
        self.applied = (index, term)

    @_guarded
    def commit(self, committed_index: int = 0) -> None:
        """Make the log durable, and save the state if that is due."""
        assert self._writing, "committed outside a transaction"
        self._writing = False
        log, now_s = self._log, time.monotonic()
        if log.has_changes or now_s >= self._proof_s:
            # A frame without anything in it proves that the one before was durable, should that be damaged later.
            self._proof_s = now_s + PROOF_S if log.has_changes else inf
            log.write(committed_index)
            log.sync()
        # An entry may change nothing. Its bytes still wait for a state that has applied it.
        self._saving.changed(self._state.changes + (self.applied[0] - self.checkpoint_index), now_s)
        if now_s >= self._saving.due_s:
            self._save()
            self._room_s = now_s
        if now_s >= self._room_s:
            self._see_to_room()
            self._room_s = now_s + ROOM_S

    @_guarded
    def _save(self) -> None:
        log, begun_s = self._log, time.monotonic()
        self._state.save(log.saved(*self.applied))
        took_s = time.monotonic() - begun_s
        self._saving.saved(took_s)
        self._saved(took_s)

    def _see_to_room(self) -> None:
        """Hold the reserves, and give back what the saved state does not need."""
        log = self._log
        reserve_bytes = max(self._segment_bytes, STATE_RESERVE_BYTES_MIN)
        # Of what comes free on a full disk the log gets its spares first: the state can do with less by saving oftener.
        self._state.reserve(reserve_bytes if log.spares.missing <= 0 else reserve_bytes // 4)
        self._saving.room_pages = (self._state.reserved_bytes + free_bytes(self._directory)) // self._state.page_bytes
        self._housekeeping.step(self.available_bytes())

    @property
    def used_bytes(self) -> int:
        """Size of all files."""
        return self._log.used_bytes + self._state.file_bytes

    @property
    def file_bytes(self) -> dict[str, int]:
        """Size of the files, by kind."""
        spare_bytes = self._log.spares.used_bytes
        return {"log": self._log.used_bytes - spare_bytes, "spare": spare_bytes, "state": self._state.file_bytes}

    @property
    def live_bytes(self) -> int:
        """Bytes of the log that are still needed, at most: all of a file until compaction has counted them."""
        return sum(file.live_bytes if file.counted else file.size for file in self._log.files)

    @property
    def compacted_bytes(self) -> int:
        """Bytes that compaction has written since the store was opened."""
        return self._housekeeping.compacted_bytes

    @_guarded
    def available_bytes(self) -> int:
        """Estimate how many more bytes fit: by what is used of `bytes_max`, and by what is free on the disk.

        What is held in reserve is room: it is there for when there is no other. Log and state need some at the same
        time, so the scarcer one counts. What is about to be removed is room as well.
        """
        used, surplus = self._log.used_bytes + self._state.used_bytes, self._log.spares.surplus_bytes
        spare = surplus + min(self._log.spares.used_bytes - surplus, SPARES * self._state.reserved_bytes)
        disk_bytes = free_bytes(self._directory)
        if self._clearing is not None:
            self._clearing = None if self._clearing.ready else self._clearing
        elif disk_bytes < self.used_bytes and (self._directory / DAMAGED_FOLDER).exists():
            self._clearing = self._added(
                BackgroundTask("store-clearing", partial(remove_damaged_store, self._directory), FULL)
            )
        if not self._writes_in_place:  # writing to the spares takes their size again, before it gives any back
            disk_bytes -= spare - surplus + SPARES * self._segment_bytes
        else:  # messages must leave the next segment and the file for a move, or the two take the last one in turn
            disk_bytes -= 2 * self._segment_bytes
        return min(self._bytes_max - used, disk_bytes) + spare

    def close(self) -> None:
        """Let go of the files. What was committed is saved, so that the next start is quick; all else is undone."""
        if self._lock < 0:
            return
        for reader in self._readers:
            reader.close()
            reader.join()
        if self._incoming is not None:
            self._incoming.close()
        self._housekeeping.close()
        # A save also proves that the last frame was durable.
        has_news = self._state.changes or self.applied[0] > self.checkpoint_index or self._proof_s < inf
        if self._failure is None and not self._writing and has_news:
            with suppress(StorageFailure):
                self._save()
        self._log.close()
        self._state.close()
        os.close(self._lock)
        self._lock = -1
        self._fail(StorageFailure("it is closed"))

    # --- reading all of it --------------------------------------------------------------------------------------------

    @_guarded
    def start_digest(self, span: Span = WHOLE, pace: Pace = PROMPT) -> BackgroundTask[SpanDigest]:
        """Begin to digest `span` of the state as it was last saved."""
        return self._added(start_digest(self._state.tables, span, pace))

    @_guarded
    def start_check(self, pace: Pace) -> BackgroundTask[SpanDigest]:
        """Begin to read the log again, as the disk has it."""
        return self._added(start_check(self._log, self._living, pace))

    def _added(self, reader: _Reader) -> _Reader:
        """Note what reads in the background: it is waited for at the end. What has ended may hold megabytes."""
        self._readers = [*(each for each in self._readers if each.is_running), reader]
        return reader

    # --- what is given to others, and taken from them -----------------------------------------------------------------

    @_guarded
    def start_body_read(self, after: int, size: int) -> BackgroundTask[BodyBatch]:
        """Begin to read, for another replica, what is needed of the entries after `after`."""
        return self._added(BackgroundTask("log-giving", self._log.give(self._living, after, size).read, GIVING))

    @_guarded
    def start_snapshot(self) -> CopyFile:
        """Begin a copy of the state as it was last saved."""
        return self._added(start_snapshot(self._state.tables, self._directory))

    @_guarded
    def start_install(self) -> IncomingState:
        """Begin to take another replica's state, or go on."""
        if self._incoming is None:
            self._incoming = IncomingState(self._log, self._state, self.available_bytes, self._fail)
        return self._incoming

    @_guarded
    def damaged_entry(self, index: int) -> DamagedEntry:
        """Say what is needed of the entry at `index`."""
        return self._holes.damaged_entry(index)

    @_guarded
    def read_patch(self, hole: DamagedEntry) -> Patch | None:
        """Read and check the bytes that fill a hole. None if they are not here, or damaged."""
        return self._holes.read_patch(hole)

    @_guarded
    def apply_patches(self, patches: list[Patch]) -> list[int]:
        """Fill holes, durably. Returns the entries that are in order now."""
        assert not self._writing, "entries are mended between ticks"
        return self._holes.apply_patches(patches)
