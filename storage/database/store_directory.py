"""Prepares a store's directory at startup, and opens the state after checking its format and owner."""

from __future__ import annotations

from pathlib import Path
from statistics import mode

from trimaran.storage.base.disk import LOG, STATE, STORE, check_identity, sync_directory
from trimaran.storage.base.private_files import ensure_private_folder
from trimaran.storage.database import formats
from trimaran.storage.database.lmdb_state import LmdbState, shrink
from trimaran.storage.database.lmdb_tables import IDENTITY_META, get_format, get_meta, put_meta
from trimaran.storage.database.snapshot_install import remove_incoming
from trimaran.storage.log.preallocation import SPARE_SUFFIX
from trimaran.storage.log.segment import SEGMENT_SUFFIX


def find_segment_bytes(directory: Path) -> int | None:
    """Return the most common size of a store's segments and preallocated files, or None if it has none."""
    files = [
        path for suffix in (SPARE_SUFFIX, SEGMENT_SUFFIX) for path in (directory / STORE / LOG).glob(f"*.{suffix}")
    ]
    return mode(path.stat().st_size for path in files) if files else None


def open_state(directory: Path, identity: str, bytes_max: int) -> LmdbState:
    """Create the store's folders if necessary, and open the state. The caller must hold the directory's lock.

    A store without an owner is assigned to `identity`. Raises `UnusableError`, `DamageError`, LMDB and system errors.
    """
    folder = directory / STORE
    for each in (folder, folder / STATE, folder / LOG):
        ensure_private_folder(each)
        sync_directory(each.parent)
    remove_incoming(folder / STATE)
    shrink(folder / STATE)
    state = LmdbState(folder / STATE, 2 * bytes_max)
    try:
        txn, tables = state.transaction, state.tables
        formats.check(get_format(txn, tables) or formats.FORMAT_MIN)
        owner = (get_meta(txn, tables, IDENTITY_META) or b"").decode()
        check_identity(directory, owner, identity)
        if not get_format(txn, tables) or owner != identity:
            put_meta(txn, tables, IDENTITY_META, identity.encode())
            state.write_checkpoint(state.checkpoint)
    except BaseException:
        state.close()
        raise
    return state
