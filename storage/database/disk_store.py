"""The on-disk store: the Raft log in append-only files, and the queue state in LMDB.

    directory/store/log/       entries with their message bodies, and local metadata (`storage.log`)
    directory/store/state/     the state (`storage.database.lmdb_state`)
    directory/store/last-frame the number of the log's last durable write (`storage.log.end_marker`)
    directory/store/key-ID     present if the store is encrypted (`storage.base.store_key`)
    directory/damaged/         an earlier store that was found damaged, kept until its disk space is needed
    directory/owner.lock       locked by the one process that uses the directory

A commit appends its changes to the log in one write, called a *frame*, and syncs the log. Periodically, a *checkpoint*
writes the state to disk. A checkpoint always follows the sync of the log, so every log entry to which the checkpoint
refers is durable. After a crash, the state reverts to the last checkpoint, and the log is replayed.

Checksums are verified on every read of the state and of a whole log entry. A read of a single message verifies that
message's own checksum (`storage.block`). The first error of any kind stops the store, and every later call fails.

`DiskStore` itself manages transactions, and delegates the other work to these modules:

    fail_stop                      stopping the store after an error
    disk_space                     accounting for disk space
    scrubbing                      checking stored data for damage
    snapshots, snapshot_install    creating and installing snapshots
    store_repair                   repairing damaged log entries
"""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any

from trimaran.storage.base.background import BackgroundTask, Pace
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.digests import FAST_PACE, WHOLE, Span, SpanDigest
from trimaran.storage.base.disk import (
    LOG,
    STORE,
    lock_directory,
)
from trimaran.storage.base.key_index import KeyIndex
from trimaran.storage.base.private_files import ensure_private_folder
from trimaran.storage.base.protocols import BodyBatch, DamageError, LogEntry, StorageFailure, Store
from trimaran.storage.base.store_key import find_key
from trimaran.storage.database.checkpoint_policy import CheckpointPolicy
from trimaran.storage.database.disk_space import DiskSpace
from trimaran.storage.database.entry_repair import LogEntryRepair
from trimaran.storage.database.fail_stop import STORAGE_ERRORS, FailStop, fail_stop
from trimaran.storage.database.lmdb_live_ranges import CheckpointLiveRanges
from trimaran.storage.database.lmdb_tables import (
    Error,
    failure,
)
from trimaran.storage.database.migration import migrate
from trimaran.storage.database.scrubbing import start_check, start_digest
from trimaran.storage.database.snapshot_install import DiskSnapshotInstaller
from trimaran.storage.database.snapshots import SnapshotFile, start_snapshot
from trimaran.storage.database.store_directory import find_segment_bytes, finish_conversion, open_state
from trimaran.storage.database.store_repair import StoreRepair
from trimaran.storage.log.encrypted_files import open_folder
from trimaran.storage.log.end_marker import MARKER_FILE, LogEndMarker, read_marked_frame
from trimaran.storage.log.files import Folder
from trimaran.storage.log.format import encode_fingerprint
from trimaran.storage.log.held_files import HeldFiles
from trimaran.storage.log.housekeeping import Housekeeping
from trimaran.storage.log.log import SEGMENT_BYTES, DiskLog
from trimaran.storage.log.tolerance import Tolerance

SEGMENT_BYTES_MIN = 512 * 1024
"""Minimum segment size, which applies to stores with a small size limit."""

EMPTY_FRAME_S = 0.05
"""When the log has been idle for this many seconds, the store appends an empty frame (a write without entries).

The empty frame proves to crash recovery that the write before it was durable, because the store writes a frame only
after it has synced the previous frame.
"""

HOUSEKEEPING_S = 1.0
"""Interval of housekeeping when no checkpoint triggers it, so that an idle store still releases freed space."""

EXPORT_PACE = Pace(200 * 1024 * 1024, 0.5)
"""Pace at which bodies are read for another replica."""


def segment_size(bytes_max: int, existing_bytes: int | None = None) -> int:
    """Return the size of the log's segments for a store's size limit, or for the size of its existing segments."""
    return min(SEGMENT_BYTES, max(existing_bytes or bytes_max // 128, SEGMENT_BYTES_MIN))


class DiskStore(Store):
    """A `Store` in a directory on a local file system.

    `bytes_max` limits the disk space that the store uses. Messages are rejected when less than `reserve_bytes` is
    available. The size of each log segment file is derived from `bytes_max`. If `keeps_segment_size` is set, the size
    of the existing segment files is used instead.

    `identity` names the replica. A directory that was first opened with a different identity is rejected.

    `keys` are encryption keys. To open an encrypted store, `keys` must include that store's key. A new store is
    encrypted with the first key in the list.

    `held` protects the store against other programs that delete the store's files. With `held`, a commit fails if the
    current log file has been deleted, and `close` restores the deleted files.

    `on_migration(old, new)` is called before a store of an older format is migrated. `on_migration_progress(done_bytes,
    all_bytes)` is called periodically during the migration. `on_checkpoint(seconds)` is called after each checkpoint.

    Opening raises `StorageFailure` or `UnusableError`. If `UnusableError` is raised, the data is unchanged. Subclasses
    of that error include `DirectoryInUseError`, `NewerFormatError`, `OlderFormatError`, `StorageKeyError` and
    `WrongIdentityError`.
    """

    def __init__(
        self,
        directory: Path,
        *,
        bytes_max: int,
        reserve_bytes: int = 0,
        keeps_segment_size: bool = False,
        identity: str = "",
        keys: Sequence[StorageKey] = (),
        on_migration: Callable[[int, int], None] = lambda old, new: None,
        on_migration_progress: Callable[[int, int], None] = lambda done_bytes, all_bytes: None,
        on_checkpoint: Callable[[float], None] = lambda seconds: None,
        held: HeldFiles | None = None,
    ) -> None:
        self._held = held
        self._log_path = str(directory / STORE / LOG)
        self._on_checkpoint = on_checkpoint
        self._directory = directory
        self._guard = FailStop(directory)
        self._writing = False
        self._readers: list[SnapshotFile | BackgroundTask[Any]] = []
        self._installer: DiskSnapshotInstaller | None = None
        ensure_private_folder(directory)
        try:
            find_key(directory, keys)  # a missing or wrong key must raise before any file is changed
        except OSError as error:
            raise failure(f"{directory} cannot be opened: ", error) from error
        self._lock = lock_directory(directory)
        try:
            finish_conversion(directory)
            self._segment_bytes = segment_size(bytes_max, find_segment_bytes(directory) if keeps_segment_size else None)
            migrate(
                directory, identity, self._segment_bytes, on_migration=on_migration, on_progress=on_migration_progress
            )
            self._open(identity, bytes_max, keys)
        except BaseException as error:
            self._release()
            if isinstance(error, Error | OSError):
                raise failure(f"{directory} cannot be opened: ", error) from error
            raise
        housekeeping = Housekeeping(self._log, self._live, reserve_bytes)
        self._space = DiskSpace(directory, self._log, self._state, housekeeping, bytes_max, self._segment_bytes)

    def _open(self, identity: str, bytes_max: int, keys: Sequence[StorageKey]) -> None:
        self._state = open_state(self._directory, identity, bytes_max, keys)
        checkpoint = self._state.checkpoint
        try:
            key = find_key(self._directory, keys)
            self.is_encrypted = key is not None
            self.key_id = "" if key is None else key.id
            files = open_folder(self._directory / STORE / LOG, key, self._held.open_log if self._held else Folder)
            marked_frame = read_marked_frame(self._directory / STORE)
            self._log = DiskLog(
                files,
                checkpoint,
                marked_frame=marked_frame,
                mark_frame=lambda frame: self._end_marker.record(frame, sync=True),
                segment_bytes=self._segment_bytes,
            )
            self._live = CheckpointLiveRanges(self._state.tables)
            self._repair = LogEntryRepair(self._log, self._state, self._checkpoint)
            self.repair = StoreRepair(self._repair, self._guard, lambda: self._writing)
            self.salvage = self._repair.salvage
            self.damage = self._check_log()
            """Damage to needed entries that was found at startup. The store can still be repaired and can serve
            patches.
            """
        except BaseException:
            self._state.close()
            raise
        self._end_marker = LogEndMarker(self._directory / STORE)
        if self._held:
            self._held.hold(str(self._directory / STORE / MARKER_FILE))
        # Opening the log recycles segments without frames, whose headers may be the only evidence of a loss. The marker
        # must name no frame that was never written, because the log would then still count as lost after an operator
        # has put its files back.
        if self._log.has_lost_data:
            self._end_marker.record(self._log.durable_frame, sync=True)
        self.applied = (checkpoint.index, checkpoint.term)
        self.is_stateless = checkpoint.frame == 0 and self._log.last_index > 1
        """Whether the log was found without its state. Only the state could prove that the log's end is not missing."""
        self.committed_index = self._log.commit_index
        self._checkpoint_policy = CheckpointPolicy()
        self._appended_bytes = 0
        """The total size of the log entries that were appended since the last checkpoint."""
        self._empty_frame_due_s = inf
        self._housekeeping_due_s = 0.0

    def _check_log(self) -> DamageError | None:
        try:
            self._repair.check()
        except DamageError as error:
            return error
        return None

    def tolerate(self, tolerance: Tolerance) -> None:
        """Pass over the findings that `tolerance` dismisses, starting with `damage`. Raises `DamageError`."""
        self._log.tolerance = tolerance
        tolerance.open_finding = ""
        tolerance.are_messages_intact = lambda index: not self.salvage.damaged_messages(index)
        entries = self.damage.entries if self.damage is not None else ()
        if entries and max(entries) <= self.checkpoint_index and all(map(tolerance.dismisses, entries)):
            tolerance.open_finding = str(self.damage)
            self.damage = None

    @property
    def is_stopped(self) -> bool:
        """Whether an error has stopped the store, so that it must be reopened."""
        return self._guard.failure is not None

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def key_index(self) -> KeyIndex:
        """The index of idempotency keys and dedup ids. If the index is incomplete, this blocks to build the rest."""
        while not self._state.is_indexed:
            self.index_keys()
        return self._state.key_index

    @fail_stop
    def index_keys(self) -> bool:
        if not self._state.is_indexed:
            self._state.index_keys()
        return self._state.is_indexed

    # These four inline the fail-stop check: `fail_stop` costs more than they do, and each entry calls them dozens of
    # times.

    def get(self, key: bytes) -> bytes | None:
        if self._guard.failure is not None:
            raise self._guard.stopped_error()
        try:
            return self._state.get(key)
        except STORAGE_ERRORS as error:
            self._guard.stop_and_raise(error)

    def put(self, key: bytes, value: bytes) -> None:
        if self._guard.failure is not None:
            raise self._guard.stopped_error()
        assert self._writing, "written outside a transaction"
        try:
            self._state.put(key, value)
        except STORAGE_ERRORS as error:
            self._guard.stop_and_raise(error)

    def delete(self, key: bytes) -> None:
        if self._guard.failure is not None:
            raise self._guard.stopped_error()
        assert self._writing, "written outside a transaction"
        try:
            self._state.delete(key)
        except STORAGE_ERRORS as error:
            self._guard.stop_and_raise(error)

    def first(self, prefix: bytes, start: bytes = b"") -> tuple[bytes, bytes] | None:
        if self._guard.failure is not None:
            raise self._guard.stopped_error()
        try:
            return self._state.first(prefix, start)
        except STORAGE_ERRORS as error:
            self._guard.stop_and_raise(error)

    @fail_stop
    def floor(self, prefix: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        return self._state.floor(prefix, end)

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if self._guard.failure is not None:
            raise self._guard.stopped_error()
        try:
            for record in self._state.scan(prefix, start):
                yield record
                if self._guard.failure is not None:
                    raise self._guard.stopped_error()
        except STORAGE_ERRORS as error:
            self._guard.stop_and_raise(error)

    @fail_stop
    def read(self, index: int, offset: int, size: int) -> bytes:
        return self._log.read(index, offset, size)

    @fail_stop
    def read_checked(self, index: int, offset: int, size: int) -> bytes | None:
        is_salvaged = index in self._log.tolerance.salvaged_entries
        with suppress(DamageError):
            return self._log.checked(index, [(offset, size)], is_tolerant=is_salvaged)[0][1]
        return None

    @fail_stop
    def fingerprint(self, index: int) -> bytes:
        found = self._log.fingerprint(index)
        if found is None:
            raise DamageError(f"log entry {index} is missing", [index])
        return encode_fingerprint(found)

    # --- log ----------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        return self._log.first_index

    @property
    def last_index(self) -> int:
        return self._log.last_index

    @property
    def has_lost_data(self) -> bool:
        return self._log.has_lost_data

    @property
    def loss(self) -> str:
        """The evidence for `has_lost_data`."""
        return self._log.loss

    @property
    def was_torn(self) -> bool:
        return self._log.was_torn

    @fail_stop
    def append(self, index: int, term: int, payload: bytes) -> None:
        assert self._writing, "written outside a transaction"
        self._log.append(index, term, payload)
        self._appended_bytes += len(payload)

    @fail_stop
    def truncate(self, index: int) -> None:
        assert self._writing, "written outside a transaction"
        assert index > self.applied[0], "applied entries are committed and cannot be truncated"
        self._log.truncate(index)

    @fail_stop
    def get_entry(self, index: int) -> LogEntry | None:
        return self._log.get_entry(index)

    @fail_stop
    def term(self, index: int) -> int:
        return self._log.term(index)

    @fail_stop
    def keep_from(self, index: int) -> None:
        assert self._writing, "written outside a transaction"
        self._log.keep_from(min(index, self.checkpoint_index + 1))

    # --- local metadata -----------------------------------------------------------------------------------------------

    @fail_stop
    def meta(self, name: str) -> bytes | None:
        return self._log.metadata(name)

    @fail_stop
    def set_meta(self, name: str, value: bytes) -> None:
        """Set a local metadata value. No other replica can restore it, so a checkpoint stores a second copy."""
        assert self._writing, "written outside a transaction"
        self._log.set_metadata(name, value)
        self.request_checkpoint()

    # --- ticks --------------------------------------------------------------------------------------------------------

    @property
    def checkpoint_index(self) -> int:
        return self._state.checkpoint.index

    @property
    def due_s(self) -> float:
        return min(self._empty_frame_due_s, self._checkpoint_policy.due_s, self._housekeeping_due_s)

    @fail_stop
    def begin(self) -> None:
        assert not self._writing, "one transaction at a time"
        self._writing = True

    def request_compaction(self) -> None:
        self._space.housekeeping.compact_thoroughly()

    def request_checkpoint(self) -> None:
        self._checkpoint_policy.due_s = 0.0

    def set_applied(self, index: int, term: int) -> None:
        assert self._writing, "written outside a transaction"
        self.applied = (index, term)

    @fail_stop
    def commit(self, committed_index: int = 0) -> None:
        assert self._writing, "committed outside a transaction"
        self._writing = False
        log = self._log
        now_s = time.monotonic()
        if log.has_changes or now_s >= self._empty_frame_due_s:
            # An empty frame proves that the previous one was durable, in case that one is damaged later.
            self._empty_frame_due_s = now_s + EMPTY_FRAME_S if log.has_changes else inf
            log.write(committed_index)
            log.sync()
            if self._held:
                self._held.check([f"{self._log_path}/{log.newest_name}"])
            # Sync the marker after the first write to a new segment file, so that recovery notices if a power cut loses
            # the whole file. Skip the sync if a checkpoint is due, because a checkpoint also records the log's end.
            self._end_marker.record(
                log.frame, sync=log.frame == log.first_frame and now_s < self._checkpoint_policy.due_s
            )
        # Count applied entries too: even one that changes no record occupies the log until it is checkpointed.
        changes = self._state.changes + (self.applied[0] - self.checkpoint_index)
        self._checkpoint_policy.record_changes(changes, now_s)
        if now_s >= self._checkpoint_policy.due_s and not self._postpone_checkpoint(changes, now_s):
            self._checkpoint()
            self._housekeeping_due_s = now_s
        if now_s >= self._housekeeping_due_s:
            self._space.reserve()
            self._checkpoint_policy.free_pages = self._space.free_state_pages()
            self._space.housekeeping.step(self._space.available_bytes())
            self._housekeeping_due_s = now_s + HOUSEKEEPING_S

    def _postpone_checkpoint(self, changes: int, now_s: float) -> bool:
        """Postpone the due checkpoint if it has few changes and the log is busy. Return whether it was postponed.

        Each checkpoint records on disk where the log ends, so that recovery can detect a truncated log. When the
        checkpoint is postponed, the log-end marker file is synced in the background to record the log's end instead.
        """
        policy = self._checkpoint_policy
        is_busy = self._empty_frame_due_s < inf  # entries were written within the last `EMPTY_FRAME_S`
        # Do not postpone after the first write to a new log segment. `commit` relies on this checkpoint to record
        # durably that the segment exists.
        is_new_segment = self._log.frame == self._log.first_frame
        if not is_busy or is_new_segment or not policy.may_postpone(changes, self._appended_bytes, now_s):
            return False
        if not self._end_marker.start_sync():
            return False
        policy.postpone(now_s)
        return True

    @fail_stop
    def _checkpoint(self) -> None:
        log = self._log
        begun_s = time.monotonic()
        self._state.write_checkpoint(log.describe_checkpoint(*self.applied))
        self._appended_bytes = 0
        duration_s = time.monotonic() - begun_s
        self._checkpoint_policy.record_checkpoint(duration_s)
        self._on_checkpoint(duration_s)
        # Read ahead only after the checkpoint's duration has been measured. Otherwise the checkpoint would seem slow,
        # and the policy would react by making checkpoints smaller and more frequent.
        self._state.read_ahead_expiring()

    def close(self) -> None:
        """Close the files. Committed changes are checkpointed to speed up the next start; others are discarded."""
        if self._lock < 0:
            return
        for reader in self._readers:
            reader.close()
            reader.join()
        if self._installer is not None:
            self._installer.close()
        self._space.close()
        # A checkpoint also proves that the last frame was durable.
        has_changes = self._state.changes or self.applied[0] > self.checkpoint_index or self._empty_frame_due_s < inf
        if self._guard.failure is None and not self._writing and has_changes:
            with suppress(StorageFailure):
                self._checkpoint()
        self._log.close()
        self._end_marker.close()
        self._state.close()
        self._guard.stop(StorageFailure("the store is closed"))
        self._release()

    def _release(self) -> None:
        try:
            if self._held:
                self._held.release()
        finally:
            os.close(self._lock)
            self._lock = -1

    # --- disk space ---------------------------------------------------------------------------------------------------

    @property
    def used_bytes(self) -> int:
        """Total size of all files."""
        return self._space.used_bytes

    @property
    def file_bytes(self) -> dict[str, int]:
        """Size of the files, by kind."""
        spare_bytes = self._log.spares.used_bytes
        return {"log": self._log.used_bytes - spare_bytes, "spare": spare_bytes, "state": self._state.file_bytes}

    @property
    def live_bytes(self) -> int:
        """Upper bound of the live bytes in the log. A file counts in full until compaction has measured it."""
        return sum(file.live_bytes if file.measured_by else file.size for file in self._log.files)

    @property
    def compacted_bytes(self) -> int:
        """Bytes that compaction has written since the store was opened."""
        return self._space.housekeeping.compacted_bytes

    @property
    def compaction_failure(self) -> str:
        """The reason why a file cannot be compacted, or an empty string."""
        return self._space.housekeeping.failure

    @fail_stop
    def available_bytes(self) -> int:
        return self._space.available_bytes()

    @property
    def size_limit(self) -> int | None:
        return self._space.size_limit

    # --- scrubbing ----------------------------------------------------------------------------------------------------

    @fail_stop
    def start_digest(self, span: Span = WHOLE, pace: Pace = FAST_PACE) -> BackgroundTask[SpanDigest]:
        return self._track(start_digest(self._state.tables, span, pace))

    @fail_stop
    def start_check(self, pace: Pace) -> BackgroundTask[SpanDigest]:
        return self._track(start_check(self._log, self._live, pace))

    def _track[Reader: SnapshotFile | BackgroundTask[Any]](self, reader: Reader) -> Reader:
        """Remember a background task so that `close` waits for it. Finished ones are dropped: they may hold
        megabytes.
        """
        self._readers = [*(each for each in self._readers if each.is_running), reader]
        return reader

    # --- snapshots ----------------------------------------------------------------------------------------------------

    @fail_stop
    def start_body_read(self, after: int, size: int) -> BackgroundTask[BodyBatch]:
        return self._track(
            BackgroundTask("log-export", self._log.start_export(self._live, after, size).read, EXPORT_PACE)
        )

    @fail_stop
    def start_snapshot(self, reserve_bytes: int = 0) -> SnapshotFile:
        return self._track(start_snapshot(self._state.tables, self._directory, reserve_bytes))

    @fail_stop
    def start_install(self) -> DiskSnapshotInstaller:
        if self._installer is None:
            self._installer = DiskSnapshotInstaller(self._log, self._state, self.available_bytes, self._guard.stop)
        return self._installer
