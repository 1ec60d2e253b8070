"""Stores of formats 1 and 2, in which one LMDB environment held everything, and their way to this release's.

    directory/data.mdb     journal   index u64 big-endian → term u64 | crc32 u32 | payload
                           state     key → stored value
                           meta      name → stored value; names that begin with ":" are the store's own
    directory/migrating/   this release's store, as long as it is being built

The new store is built beside the old one. When it is whole the old file is moved into it, and it gets its name; then
the old file goes. So a crash leaves the old store, or the new one with the old file still in it, and the next start
goes on from there.

The new store is at `MIGRATED_LEVEL`. Its log begins after the last applied entry, and its state records that entry,
so that the replicas can agree on one state (`cluster.replica.migration`).
"""

from __future__ import annotations

import shutil
import struct
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from trimaran.storage.base.disk import (
    DAMAGED_FOLDER,
    LOG,
    STATE,
    STORE,
    UnusableError,
    check_identity,
    free_bytes,
    remove_damaged_store,
    sync_directory,
)
from trimaran.storage.base.private_files import ensure_private_folder
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.database.checksums import check_value
from trimaran.storage.database.formats import format_of
from trimaran.storage.database.lmdb_live_ranges import SavedLiving
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.database.lmdb_tables import (
    FILE,
    IDENTITY_META,
    Database,
    Tables,
    Transaction,
    get_meta,
    open_tables,
    put_meta,
    used_bytes,
)
from trimaran.storage.database.migration_records import convert
from trimaran.storage.keys import LEVEL_KEY, MIGRATION_KEY, read_u64, u32, u64
from trimaran.storage.log.compacted_file import KeptWriter, kept_name
from trimaran.storage.log.files import Folder
from trimaran.storage.log.format import KEPT_ROW_BYTES, RANGE_BYTES, Seal, entry_crc
from trimaran.storage.log.log import DiskLog
from trimaran.storage.log.preallocation import is_disk_full
from trimaran.storage.log.recovery import NOTHING, Saved
from trimaran.storage.records import Migration, decode_dedup, encode

MIGRATING = "migrating"

MIGRATED_LEVEL = 8
"""The level of a migrated store in every release: the first that recognises the records of format 2."""

_CHANGES_MAX = 50_000
"""Records that are written in one transaction: they wait in memory."""

_FRAME_BYTES = 4 << 20
"""Bytes of the journal that are written at once."""

_DEDUP_RECORDS = b"u"
_APPLIED = struct.Struct("<QQ")
_HEADER = struct.Struct("<QI")

Progress = Callable[[int, int], None]
"""Called now and then with the bytes that were copied, and with all that there are to copy."""


def migrate(
    directory: Path,
    identity: str,
    segment_bytes: int,
    *,
    migrating: Callable[[int, int], None],
    progress: Progress,
) -> None:
    """Turn an older store in `directory`, which must not be open, into one of this release's, if there is one.

    Raises `UnusableError`, which leaves everything as it is, `DamageError`, and errors of LMDB and the system.
    """
    old, building, store = directory / FILE, directory / MIGRATING, directory / STORE
    if old.exists():
        if store.exists() or (building / FILE).exists():
            raise UnusableError(
                f"an older release was started in {directory} after this one, and made a store of its own: move away "
                f"{old} to go on with what was here before"
            )
        _tidy(directory)
        try:
            _Migration(old, building, segment_bytes, progress).run(identity, migrating)
        except BaseException as error:
            shutil.rmtree(building, ignore_errors=True)
            if isinstance(error, OSError) and is_disk_full(error):
                raise UnusableError(f"there is no room to migrate {old}: make some, and start again") from error
            raise
        old.rename(building / FILE)
        sync_directory(building)
        sync_directory(directory)
    if (building / FILE).exists():
        building.rename(store)
        sync_directory(directory)
    (store / FILE).unlink(missing_ok=True)


def _tidy(directory: Path) -> None:
    """Remove what is worth nothing any more, and put a store that was set aside where this release looks for it."""
    shutil.rmtree(directory / MIGRATING, ignore_errors=True)
    for left in (*directory.glob("incoming-*.mdb"), directory / "lock.mdb"):
        left.unlink(missing_ok=True)
    aside = directory / "damaged.mdb"
    if aside.exists():
        remove_damaged_store(directory)
        (directory / DAMAGED_FOLDER).mkdir(mode=0o700)
        aside.rename(directory / DAMAGED_FOLDER / FILE)


class _Old(NamedTuple):
    """An older store, and where its journal stands."""

    txn: Transaction
    tables: Tables
    journal: Database
    last_index: int
    applied: tuple[int, int]

    def sealed(self, index: int) -> tuple[Seal, memoryview]:
        """Seal and payload of an entry, which is not held against it. Raises `DamageError`."""
        stored = self.txn.get(u64(index), None, self.journal)
        if stored is None:
            raise DamageError(f"journal entry {index} is missing")
        term, crc = _HEADER.unpack_from(stored)
        return Seal(term, len(stored) - _HEADER.size, crc), stored[_HEADER.size :]

    def entry(self, index: int) -> tuple[Seal, memoryview]:
        """Seal and payload of an entry. Raises `DamageError`."""
        seal, payload = self.sealed(index)
        if entry_crc(index, seal.term, payload) != seal.crc:
            raise DamageError(f"journal entry {index} does not match its checksum")
        return seal, payload

    def own_values(self) -> dict[str, bytes]:
        """The replica's own values."""
        names = [bytes(name) for name, _ in self.txn.cursor(db=self.tables.meta)]
        own = [name for name in names if name != b"applied" and name[:1] != b":"]
        return {name.decode(): get_meta(self.txn, self.tables, name) or b"" for name in own}


def _read(txn: Transaction, tables: Tables, journal: Database) -> _Old:
    """Find out where the journal ends. Raises `DamageError` when it does not end where it was written to:
    it would forget entries that this replica has acknowledged."""
    last, applied = (get_meta(txn, tables, name) for name in (b":last_index", b"applied"))
    cursor = txn.cursor(db=journal)
    found = read_u64(bytes(cursor.key())) if cursor.last() else 0
    if last is not None and read_u64(last) != found:
        raise DamageError(f"the journal ends at entry {found}, but was written up to {read_u64(last)}")
    index, term = _APPLIED.unpack(applied) if applied else (0, 0)
    return _Old(txn, tables, journal, found, (index, term))


class _Migration:
    """Builds the new store: first the state, which then says what is needed of old entries."""

    def __init__(self, old: Path, building: Path, segment_bytes: int, progress: Progress) -> None:
        self._path, self._building, self._segment_bytes, self._progress = old, building, segment_bytes, progress
        self._done_bytes = self._all_bytes = 0

    def run(self, identity: str, migrating: Callable[[int, int], None]) -> None:
        """Build it."""
        tables = open_tables(self._path, self._path.stat().st_size + _FRAME_BYTES, shared=False)
        try:
            journal = tables.env.open_db(b"journal")
            with tables.env.begin(buffers=True) as txn:
                found = int.from_bytes(get_meta(txn, tables, b":format") or b"", "little")
                check_identity(self._path.parent, (get_meta(txn, tables, b":identity") or b"").decode(), identity)
                migrating(found, format_of(MIGRATED_LEVEL))
                old = _read(txn, tables, journal)
                self._check_room(used_bytes(txn, tables.state) * 3 // 2)
                self._build(old, identity)
        finally:
            tables.env.close()

    def _build(self, old: _Old, identity: str) -> None:
        for folder in (self._building, self._building / STATE, self._building / LOG):
            ensure_private_folder(folder)
        state = LmdbState(self._building / STATE, 2 * self._path.stat().st_size + (64 << 20))
        try:
            put_meta(state.transaction, state.tables, IDENTITY_META, identity.encode())
            self._convert(old, state)
            before = old.applied[0]
            living, files = SavedLiving(state.tables), Folder(self._building / LOG)
            self._all_bytes = sum(
                KEPT_ROW_BYTES + sum(RANGE_BYTES + size for _, size in ranges)
                for _, ranges in living.ranges(0, before + 1)
            ) + sum(old.sealed(index)[0].size for index in range(before + 1, old.last_index + 1))
            self._check_room(self._all_bytes + self._all_bytes // 8 + 2 * self._segment_bytes)
            self._keep(old, living, files, before)
            log = self._copy(old, files, before)
            state.save(Saved(*old.applied, log.frame, log.own_values))
        finally:
            state.close()
        sync_directory(self._building / STATE)
        sync_directory(self._building)

    def _check_room(self, needed_bytes: int) -> None:
        directory = self._path.parent
        if free_bytes(directory) < needed_bytes:
            remove_damaged_store(directory)
        if (there_bytes := free_bytes(directory)) < needed_bytes:
            raise UnusableError(
                f"to migrate {self._path} takes {needed_bytes} bytes beside it, and {there_bytes} are free: make room, "
                "or empty the directory and let the replica copy its peers"
            )

    def _convert(self, old: _Old, state: LmdbState) -> None:
        """Write the records as they are now. Each batch is synced, though all would be made anew after a crash."""
        stored = ((bytes(view), value) for view, value in old.txn.cursor(db=old.tables.state))
        for key, value in convert(((key, check_value(key, value)) for key, value in stored), old.sealed):
            state.put(key, value)
            if state.changes >= _CHANGES_MAX:
                state.save(NOTHING)
        dedup_until_ms = max((decode_dedup(value).until_ms for _, value in state.scan(_DEDUP_RECORDS)), default=0)
        state.put(MIGRATION_KEY, encode(Migration(old.applied[0], dedup_until_ms)))
        state.put(LEVEL_KEY, u32(MIGRATED_LEVEL))
        state.save(NOTHING)

    def _keep(self, old: _Old, living: SavedLiving, files: Folder, last: int) -> None:
        """Copy what is needed of the entries up to `last`, of which others will not ask for."""
        writer, number, first, written_bytes = None, 0, 1, 0
        for index, ranges in living.ranges(0, last + 1):
            if writer is None:
                number += 1
                writer = KeptWriter(files.create(kept_name(number), self._segment_bytes), number)
            seal, payload = old.entry(index)
            parts = [(offset, bytes(payload[offset : offset + size])) for offset, size in ranges]
            size = writer.add(index, seal, parts)
            self._copied(size)
            written_bytes += size
            if written_bytes >= self._segment_bytes:
                writer.finish([(first, index + 1)])
                writer, first, written_bytes = None, index + 1, 0
        if writer is not None:
            writer.finish([(first, last + 1)])
        files.sync_names()

    def _copy(self, old: _Old, files: Folder, before: int) -> DiskLog:
        """Write the entries after `before`, and the replica's own values, into a log."""
        log = DiskLog(files, Saved(*old.applied), segment_bytes=self._segment_bytes)
        for name, value in old.own_values().items():
            log.set_own(name, value)
        waiting_bytes = 0
        for index in range(before + 1, old.last_index + 1):
            seal, payload = old.entry(index)
            log.append(index, seal.term, bytes(payload))
            waiting_bytes += len(payload)
            if waiting_bytes >= _FRAME_BYTES:
                self._write(log, old.applied[0], waiting_bytes)
                waiting_bytes = 0
        self._write(log, old.applied[0], waiting_bytes)
        log.close()
        return log

    def _write(self, log: DiskLog, applied_index: int, size: int) -> None:
        log.write(applied_index)
        log.sync()
        self._copied(size)

    def _copied(self, size: int) -> None:
        """Count what was copied, and tell of each GiB."""
        before, self._done_bytes = self._done_bytes, self._done_bytes + size
        if before >> 30 != self._done_bytes >> 30:
            self._progress(self._done_bytes, self._all_bytes)
