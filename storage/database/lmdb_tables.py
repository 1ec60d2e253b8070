"""The two databases of one LMDB environment. Only this file imports LMDB.

    state   key → stored value: the queues
    meta    name → stored value: what the state says of itself

Checksums (`storage.database.checksums`) are checked whenever a value is read.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import lmdb
import msgspec

from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.database.checksums import add_checksum, check_value
from trimaran.storage.database.lmdb_pages import is_cut_short
from trimaran.storage.log.recovery import Saved

FILE = "data.mdb"
INCOMING = "incoming-"
"""Beginning of the names of files that may take its place."""
FORMAT_META = b"format"
IDENTITY_META = b"identity"
SAVED_META = b"saved"

Error, NoMemoryError = lmdb.Error, lmdb.MemoryError
_DAMAGE = (
    *(lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError),
    *(lmdb.IncompatibleError, lmdb.CursorFullError, lmdb.PageFullError, lmdb.ProblemError, lmdb.BadTxnError),
)
Transaction: TypeAlias = "lmdb.Transaction[memoryview]"
Database: TypeAlias = "lmdb._Database"
Cursor: TypeAlias = "lmdb.Cursor[memoryview]"

_encode = msgspec.msgpack.Encoder().encode
_decode_saved = msgspec.msgpack.Decoder(Saved).decode


class Tables(NamedTuple):
    """An open environment and its databases."""

    env: lmdb.Environment
    meta: lmdb._Database
    state: lmdb._Database


def open_tables(path: Path, map_bytes: int, *, shared: bool) -> Tables:
    """Open an environment. `shared`: a directory with a reader table; else an existing file used by one thread only.

    Raises `DamageError` when the file ends before its last page in use: to read there, and be it only for the names of
    the tables, would end the process by a signal.
    """
    page = os.sysconf("SC_PAGE_SIZE")
    # New files get format 0.9, which `lmdb_pages` reads. An existing file selects its engine itself.
    engine: dict[str, Any] = {} if (path / FILE if shared else path).exists() else {"lib_version": 0}
    env = lmdb.Environment(
        str(path),
        map_size=-(-map_bytes // page) * page,
        subdir=shared,
        lock=shared,
        create=shared,
        max_dbs=3,  # stores of older releases have one more
        max_spare_txns=1,
        mode=0o600,
        readahead=False,  # of a state much larger than memory single records are needed
        sync=True,
        metasync=True,
        **engine,
    )
    try:
        _check_length(path / FILE if shared else path, env)
        return Tables(env, env.open_db(b"meta"), env.open_db(b"state"))
    except BaseException:
        env.close()
        raise


def failure(what: str, error: BaseException) -> StorageFailure:
    """Turn an error of LMDB or the system into a `StorageFailure`: a `DamageError` if the database is broken."""
    if isinstance(error, StorageFailure):
        return error
    kind = DamageError if isinstance(error, _DAMAGE) else StorageFailure
    return kind(f"{what}{type(error).__name__}: {error}")


def _check_length(path: Path, env: lmdb.Environment) -> None:
    last_page, page_bytes = env.info()["last_pgno"], env.stat()["psize"]
    if is_cut_short(path, last_page, page_bytes):
        used_bytes = (last_page + 1) * page_bytes
        raise DamageError(f"{path} is cut short: it has {path.stat().st_size} bytes, {used_bytes} were written")


def used_bytes(txn: Transaction, database: Database) -> int:
    """Size of the pages that hold anything of a database."""
    found = txn.stat(database)
    return (found["branch_pages"] + found["leaf_pages"] + found["overflow_pages"]) * found["psize"]


def get_meta(txn: Transaction, tables: Tables, name: bytes) -> bytes | None:
    """Get the value called `name`, and check it."""
    stored = txn.get(name, db=tables.meta)
    return None if stored is None else check_value(name, stored)


def put_meta(txn: Transaction, tables: Tables, name: bytes, value: bytes) -> None:
    """Set the value called `name`."""
    txn.put(name, add_checksum(name, value), db=tables.meta)


def get_format(txn: Transaction, tables: Tables) -> int:
    """Read the format of what is here, 0 for nothing yet."""
    return int.from_bytes(get_meta(txn, tables, FORMAT_META) or b"", "little")


def put_format(txn: Transaction, tables: Tables, number: int) -> None:
    """Note the format of what is here."""
    put_meta(txn, tables, FORMAT_META, number.to_bytes(4, "little"))


def get_saved(txn: Transaction, tables: Tables) -> Saved:
    """Read what the state knows of the log."""
    found = get_meta(txn, tables, SAVED_META)
    return Saved() if found is None else _decode_saved(found)


def put_saved(txn: Transaction, tables: Tables, saved: Saved) -> None:
    """Note what the state knows of the log."""
    put_meta(txn, tables, SAVED_META, _encode(saved))
