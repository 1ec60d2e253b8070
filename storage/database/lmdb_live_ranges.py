"""The parts of the log that the saved state needs: it knows which chunks have their bodies in which entries."""

from __future__ import annotations

from collections.abc import Iterator

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.bodies import Range, live_ranges_of
from trimaran.storage.database.checksums import check_value
from trimaran.storage.database.lmdb_tables import Cursor, Tables, Transaction, get_saved
from trimaran.storage.keys import ENTRIES, u64

_BATCH = 100
"""Chunks looked at in one transaction, with all others of the last one's entry: while it is open LMDB uses no page
again, and ticks wait for the interpreter."""


class SavedLiving:
    """Implements `storage.log.live_ranges.Living`: each look sees the last save. Any thread may use it."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables

    @property
    def index(self) -> int:
        """The last entry that the saved state has applied."""
        with self._tables.env.begin(buffers=True) as txn:
            return get_saved(txn, self._tables).index

    def first(self, index: int) -> int | None:
        """The first entry from `index` on of which any byte is needed."""
        with self._tables.env.begin(buffers=True) as txn:
            cursor = txn.cursor(db=self._tables.state)
            return _entry_at(cursor) if cursor.set_range(ENTRIES + u64(index)) else None

    def last(self, end: int) -> int | None:
        """The last entry before `end` of which any byte is needed."""
        with self._tables.env.begin(buffers=True) as txn:
            cursor = txn.cursor(db=self._tables.state)
            is_there = cursor.prev() if cursor.set_range(ENTRIES + u64(end)) else cursor.last()
            return _entry_at(cursor) if is_there else None

    def indexes(self, first: int, end: int) -> Iterator[int]:
        """Yield the entries `first` … `end - 1` of which any byte is needed."""
        while (index := self.first(first)) is not None and index < end:
            yield index
            first = index + 1

    def fingerprint(self, index: int) -> bytes:
        """The seal of an entry that is needed."""
        with self._tables.env.begin(buffers=True) as txn:
            cursor = txn.cursor(db=self._tables.state)
            cursor.set_range(ENTRIES + u64(index))
            return check_value(bytes(cursor.key()), cursor.value())

    def ranges(self, first: int, end: int) -> Iterator[tuple[int, list[Range]]]:
        """Yield the entries `first` … `end - 1` of which anything is needed, each with its ranges, in order."""
        while first < end:
            with self._tables.env.begin(buffers=True) as txn:
                # An entry is looked at as of one moment: a message that moves to another queue is there all the time.
                entries, first = self._entries(txn, first, end)
                found = [
                    (index, live_ranges_of([self._chunk(txn, *chunk) for chunk in chunks]))
                    for index, chunks in entries.items()
                ]
            yield from found

    def _entries(self, txn: Transaction, first: int, end: int) -> tuple[dict[int, list[tuple[int, int]]], int]:
        """The next entries that chunks need, each with its chunks, and where to go on."""
        found: dict[int, list[tuple[int, int]]] = {}
        count = 0
        cursor = txn.cursor(db=self._tables.state)
        is_there = cursor.set_range(ENTRIES + u64(first))
        while is_there and _entry_at(cursor) is not None:
            index, number, chunk_id = keys.read_entry_key(bytes(cursor.key()))
            if index >= end:
                break
            if index not in found and count >= _BATCH:
                return found, index
            found.setdefault(index, []).append((number, chunk_id))
            count += 1
            is_there = cursor.next()
        return found, end

    def _chunk(self, txn: Transaction, number: int, chunk_id: int) -> records.Chunk:
        key = keys.chunk_key(number, chunk_id)
        stored = txn.get(key, None, self._tables.state)
        if stored is None:
            raise DamageError(f"chunk {chunk_id} of queue {number} is missing")
        return records.decode_chunk(check_value(key, stored))


def _entry_at(cursor: Cursor) -> int | None:
    """The entry that a record names, if it names one. It is checked: by a damaged key living bodies would go."""
    key = bytes(cursor.key())
    check_value(key, cursor.value())
    return keys.read_entry_key(key)[0] if key[:1] == ENTRIES else None
