"""Reading a store again in the background, with every checksum."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from trimaran.storage.base.background import BackgroundTask, Pace, Pause, in_steps
from trimaran.storage.base.digests import Span, SpanDigest, digest_span
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.database.checksums import check_value
from trimaran.storage.database.lmdb_live_ranges import SavedLiving
from trimaran.storage.database.lmdb_tables import Error, Tables, Transaction, failure, get_saved
from trimaran.storage.log.file_index import Home
from trimaran.storage.log.log import DiskLog

DAMAGED_MAX = 100_000
"""Damaged entries after which no further file is read until they are mended: each is remembered."""


def start_digest(tables: Tables, span: Span, pace: Pace) -> BackgroundTask[SpanDigest]:
    """Begin to digest `span` of the state as it was last saved."""
    txn = tables.env.begin(buffers=True)
    saved = get_saved(txn, tables)

    def work(pause: Pause) -> SpanDigest:
        try:
            return digest_span(_records(txn, tables, span.start), span, (saved.index, saved.term), pause)
        except Error as error:
            raise failure("the state cannot be read: ", error) from error
        finally:
            txn.abort()

    return BackgroundTask("store-read", work, pace)


def _records(txn: Transaction, tables: Tables, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of the state from the key `start` on. Raises `DamageError`."""
    cursor = txn.cursor(db=tables.state)
    if cursor.set_range(start) if start else cursor.first():
        for view, stored in cursor:
            key = bytes(view)
            yield key, check_value(key, stored)


def start_check(log: DiskLog, living: SavedLiving, pace: Pace) -> BackgroundTask[SpanDigest]:
    """Begin to read the log's files from the disk. What nobody needs any more may be damaged."""
    files, end = log.files, log.written_index + 1  # the newest file grows meanwhile

    def work(pause: Pause) -> SpanDigest:
        step, cause, damaged = in_steps(pause), "", list[int]()
        for file in files:
            found: Iterable[int]
            try:
                found, trouble = file.check(pause), ""
            except (DamageError, OSError) as error:
                found, trouble = _needed(log, living, file, end), f"{file.name} cannot be read: {error}"
            for index in found:
                is_needed = index < end and (index >= log.first_index or living.first(index) == index)
                if is_needed and log.is_home(file, index):
                    cause = cause or trouble or f"log entry {index} does not match its checksum"
                    damaged.append(index)
                step(0)
            if len(damaged) >= DAMAGED_MAX:
                break
        if damaged:
            raise DamageError(cause, damaged)
        return SpanDigest((0, 0), b"", b"", len(files), sum(file.size for file in files))

    return BackgroundTask("store-read", work, pace)


def _needed(log: DiskLog, living: SavedLiving, file: Home, end: int) -> Iterator[int]:
    """Yield the entries before `end` that a consumer or another replica may ask this file for."""
    for first, stop in log.spans():
        if log.is_home(file, first):
            recent = max(first, log.first_index)
            yield from living.indexes(first, min(stop, recent))
            yield from range(recent, min(stop, end))
