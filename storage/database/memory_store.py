"""The store's twin in memory: the same meaning, transactions and crashes included, for tests and simulation.

It loses at a crash exactly what a disk would: `crashed()` is what a process finds that opens the store again. That is
the log as of the last commit, and the state as of the last save.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import chain
from math import inf
from typing import Generic, TypeVar

import msgspec
from isal.isal_zlib import crc32

from trimaran.storage.base.background import Pace
from trimaran.storage.base.digests import PROMPT, WHOLE, Span, SpanDigest, digest_span
from trimaran.storage.base.protocols import KEY_BYTES_MAX, BodyBatch, DamageError, LogEntry, StorageFailure
from trimaran.storage.keys import ENTRIES, read_entry_key, u64
from trimaran.storage.log.format import encode_fingerprint, fingerprint_of

_CHECKSUM_BYTES = 4
_K = TypeVar("_K")
_V = TypeVar("_V")

Entries = dict[int, tuple[int, bytes]]
"""Term and payload of log entries, by index."""


class _Saved(msgspec.Struct):
    """A saved state."""

    records: dict[bytes, bytes] = {}
    applied: tuple[int, int] = (0, 0)


class _Contents(msgspec.Struct):
    """Everything a store holds, at rest."""

    saved: _Saved
    log: Entries = {}
    own: dict[str, bytes] = {}
    first_index: int = 1
    last_index: int = 0
    before_term: int = 0
    """Term of the entry before the first."""
    committed_index: int = 0
    taken: Entries = {}
    """Bodies that came from other replicas for a state that has not come yet."""
    taken_upto: int = 0
    taken_saved: int = 0


_encode = msgspec.msgpack.Encoder().encode
_decode_saved = msgspec.msgpack.Decoder(_Saved).decode
_decode_entries = msgspec.msgpack.Decoder(Entries).decode


class _Table(Generic[_K, _V]):
    """A dictionary that remembers what was overwritten since the last commit."""

    def __init__(self, values: dict[_K, _V]) -> None:
        self.values = values
        self._overwritten: dict[_K, _V | None] = {}

    def put(self, key: _K, value: _V) -> None:
        self._overwritten.setdefault(key, self.values.get(key))
        self.values[key] = value

    def delete(self, key: _K) -> None:
        self._overwritten.setdefault(key, self.values.get(key))
        self.values.pop(key, None)

    def commit(self) -> None:
        self._overwritten.clear()

    def committed(self) -> dict[_K, _V]:
        """The values as of the last commit."""
        values = dict(self.values)
        for key, value in self._overwritten.items():
            if value is None:
                values.pop(key, None)
            else:
                values[key] = value
        return values


class MemoryStore:
    """Implements `storage.base.protocols.Store`. `bytes_max` is what `room_bytes` counts down from."""

    has_lost_data = was_torn = False
    due_s = inf

    def __init__(self, *, bytes_max: int = 1 << 40) -> None:
        self._bytes_max = bytes_max
        self._load(_Contents(_Saved()))

    def _load(self, contents: _Contents) -> None:
        """Take over `contents`, which are nobody else's."""
        self._state = _Table(contents.saved.records)
        self._keys = sorted(contents.saved.records)
        self.applied = self._saved_applied = contents.saved.applied
        self._log, self._own = _Table(contents.log), _Table(contents.own)
        self._first_index, self._last_index = contents.first_index, contents.last_index
        self._before_term, self.committed_index = contents.before_term, contents.committed_index
        self._taken, self._taken_upto, self._taken_saved = contents.taken, contents.taken_upto, contents.taken_saved
        self._committed_bounds = self._bounds
        self._unneeded = {index for index in contents.log if index < contents.first_index}
        """Entries from which a chunk has gone since the last save, or which replication does not need any more."""
        self._used_bytes = sum(len(payload) for _, payload in contents.log.values())
        self._used_bytes += sum(len(key) + len(value) for key, value in contents.saved.records.items())
        self._writing, self._saves = False, True  # the first commit of each life saves, as on the disk
        self._gone = ""

    @property
    def _bounds(self) -> tuple[int, int, int, int]:
        return self._first_index, self._last_index, self._before_term, self.committed_index

    def crashed(self) -> MemoryStore:
        """The store as it is found after a crash now."""
        store = type(self)(bytes_max=self._bytes_max)
        store._load(self._committed())
        return store

    def _committed(self) -> _Contents:
        return _Contents(
            self._saved(),
            self._log.committed(),
            self._own.committed(),
            *self._committed_bounds,
            dict(self._taken),
            self._taken_upto,
            self._taken_saved,
        )

    def _saved(self) -> _Saved:
        return _Saved(self._state.committed(), self._saved_applied)

    # --- state --------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Get the value of `key`, or None."""
        return self._state.values.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        """Set `key`."""
        assert self._writing, "written outside a transaction"
        assert 0 < len(key) <= KEY_BYTES_MAX, "a key of a size that no store takes"
        old = self._state.values.get(key)
        if old is None:
            insort(self._keys, key)
            self._used_bytes += len(key)
        self._used_bytes += len(value) - len(old or b"")
        self._state.put(key, value)

    def delete(self, key: bytes) -> None:
        """Delete `key`; fine if it is unknown."""
        assert self._writing, "written outside a transaction"
        old = self._state.values.get(key)
        if old is not None:
            del self._keys[bisect_left(self._keys, key)]
            self._used_bytes -= len(key) + len(old)
            self._state.delete(key)
            if key[:1] == ENTRIES:
                self._unneeded.add(read_entry_key(key)[0])

    def first(self, prefix: bytes, start: bytes = b"") -> tuple[bytes, bytes] | None:
        """Get the record with the smallest key ≥ `prefix + start` that begins with `prefix`."""
        position = bisect_left(self._keys, prefix + start)
        return self._record(position, prefix) if position < len(self._keys) else None

    def floor(self, prefix: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Get the record with the greatest key ≤ `prefix + end` that begins with `prefix`."""
        position = bisect_right(self._keys, prefix + end)
        return self._record(position - 1, prefix) if position else None

    def _record(self, position: int, prefix: bytes) -> tuple[bytes, bytes] | None:
        key = self._keys[position]
        return (key, self._state.values[key]) if key.startswith(prefix) else None

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the records whose keys begin with `prefix`, from `prefix + start` on. Do not write meanwhile."""
        for position in range(bisect_left(self._keys, prefix + start), len(self._keys)):
            record = self._record(position, prefix)
            if record is None:
                return
            yield record

    def read(self, index: int, offset: int, size: int) -> bytes:
        """Read some bytes of the log entry at `index`. Raises `DamageError` when it is missing."""
        return self._entry(index)[1][offset : offset + size]

    def read_checked(self, index: int, offset: int, size: int) -> bytes | None:
        """Like `read`: nothing is damaged here."""
        return self.read(index, offset, size)

    def fingerprint(self, index: int) -> bytes:
        """Get what tells the log entry at `index` from all others. Raises `DamageError` when it is missing."""
        return encode_fingerprint(fingerprint_of(index, *self._entry(index)))

    def _entry(self, index: int) -> tuple[int, bytes]:
        found = self._log.values.get(index)
        if found is None:
            raise DamageError(f"log entry {index} is missing")
        return found

    # --- log ----------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Index of the first entry of the contiguous log."""
        return self._first_index

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        return self._last_index

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add the entry after the last."""
        assert self._writing, "written outside a transaction"
        assert index == self._last_index + 1, "the log has no gaps"
        self._log.put(index, (term, bytes(payload)))
        self._used_bytes += len(payload)
        self._last_index = index

    def truncate(self, index: int) -> None:
        """Drop every entry from `index` on."""
        assert self._writing, "written outside a transaction"
        assert index > self.applied[0], "what is applied is committed, and never taken back"
        for dropped in range(index, self._last_index + 1):
            self._drop(dropped)
        self._last_index = min(self._last_index, index - 1)

    def _drop(self, index: int) -> None:
        found = self._log.values.get(index)
        if found is not None:
            self._used_bytes -= len(found[1])
            self._log.delete(index)

    def get_entry(self, index: int) -> LogEntry | None:
        """Get the entry at `index`, or None if it is not in the contiguous log."""
        if not self._first_index <= index <= self._last_index:
            return None
        return LogEntry(index, *self._entry(index))

    def term(self, index: int) -> int:
        """Get the term of an entry from the one before `first_index` on."""
        return self._before_term if index == self._first_index - 1 else self._entry(index)[0]

    def keep_from(self, index: int) -> None:
        """Raise `first_index` towards `index`: nobody will ask for an older entry."""
        assert self._writing, "written outside a transaction"
        first = min(index, self.checkpoint_index + 1)
        if first > self._first_index:
            self._unneeded.update(range(self._first_index, first))
            self._before_term, self._first_index = self.term(first - 1), first

    # --- the replica's own --------------------------------------------------------------------------------------------

    def meta(self, name: str) -> bytes | None:
        """Get a small named value of this replica."""
        return self._own.values.get(name)

    def set_meta(self, name: str, value: bytes) -> None:
        """Set a small named value of this replica. It cannot be had from anybody else, so the state has it, too."""
        assert self._writing, "written outside a transaction"
        self._own.put(name, value)
        self.request_checkpoint()

    # --- ticks --------------------------------------------------------------------------------------------------------

    def set_applied(self, index: int, term: int) -> None:
        """Note that the state has the effects of all entries up to this one."""
        assert self._writing, "written outside a transaction"
        self.applied = (index, term)

    @property
    def checkpoint_index(self) -> int:
        """Index of the last entry applied in the saved state."""
        return self._saved_applied[0]

    def begin(self) -> None:
        """Begin a tick's changes."""
        if self._gone:
            raise StorageFailure(self._gone)
        assert not self._writing, "one transaction at a time"
        self._writing = True

    def request_checkpoint(self) -> None:
        """Have the next commit save the state."""
        self._saves = True

    def commit(self, committed_index: int = 0) -> None:
        """Make everything since `begin` durable, and save the state if that is due."""
        assert self._writing, "committed outside a transaction"
        self.committed_index = max(self.committed_index, committed_index)
        if self._saves or self._is_save_due():
            self._save()
        self._log.commit()
        self._own.commit()
        self._committed_bounds = self._bounds
        self._writing = False

    def _is_save_due(self) -> bool:
        """Whether to save the state with this commit: here always, so that little is lost in tests of other things."""
        return True

    def _save(self) -> None:
        self._state.commit()
        self._saved_applied, self._saves = self.applied, False
        for index in sorted(self._unneeded):
            if index < self._first_index and self.first(ENTRIES + u64(index)) is None:
                self._drop(index)
        self._unneeded = {index for index in self._unneeded if index >= self._first_index}
        if self._taken_upto <= self.checkpoint_index:
            self._forget_taken()  # it came by the log after all

    def available_bytes(self) -> int:
        """Estimate how many more bytes fit."""
        return self._bytes_max - self._used_bytes

    def close(self) -> None:
        """The store takes no more writes. What was committed is saved; all else is undone."""
        if not self._gone and not self._writing:
            self._save()
        self._gone = "the store is closed"

    # --- reading all of it --------------------------------------------------------------------------------------------

    def start_digest(self, span: Span = WHOLE, pace: Pace = PROMPT) -> MemoryRead:
        """`span` of the state as it was last saved, read again."""
        saved = self._saved()
        records = ((key, saved.records[key]) for key in sorted(saved.records) if key >= span.start)
        return MemoryRead(digest_span(records, span, saved.applied, lambda _: None))

    def start_check(self, pace: Pace) -> MemoryRead:
        """The log, read again."""
        log = self._log.committed()
        return MemoryRead(SpanDigest((0, 0), b"", b"", len(log), sum(len(payload) for _, payload in log.values())))

    # --- what is given to others, and taken from them -----------------------------------------------------------------

    def start_body_read(self, after: int, size: int) -> MemoryBodyReader:
        """About `size` bytes of the entries after `after`: all of the contiguous log, and what is needed of others."""
        found: Entries = {}
        first, last, found_bytes = self._first_index, max(after, self.checkpoint_index), 0
        older = (index for index in _needed(self._state.committed()) if after < index < first)
        for index in chain(older, range(max(after + 1, first), last + 1)):
            if found_bytes >= size:
                last = index - 1
                break
            found[index] = self._log.values[index]
            found_bytes += len(found[index][1])
        return MemoryBodyReader(
            BodyBatch(after, last, self.checkpoint_index if after + 1 < first else 0, _encode(found))
        )

    def start_snapshot(self) -> MemorySnapshot:
        """A copy of the state as it was last saved."""
        return MemorySnapshot(self._saved())

    def start_install(self) -> MemoryInstaller:
        """Begin to take another replica's state, or go on."""
        return MemoryInstaller(self)

    def _take(self, bodies: BodyBatch) -> None:
        self._taken |= _decode_entries(bodies.data)
        self._taken_upto, self._taken_saved = bodies.upto, max(self._taken_saved, bodies.saved)

    def _lacks(self, saved: _Saved) -> bool:
        """Whether a state needs bodies that are not here, or other ones."""
        for key, seal in saved.records.items():
            if key[:1] == ENTRIES:
                index = read_entry_key(key)[0]
                found = self._taken.get(index) or self._log.values.get(index)
                if found is None or encode_fingerprint(fingerprint_of(index, *found)) != seal:
                    return True
        return False

    def _forget_taken(self) -> None:
        self._taken, self._taken_upto, self._taken_saved = {}, 0, 0

    def _replace(self, saved: _Saved) -> None:
        """See `Install.finish`. The store must be opened again, see `crashed`."""
        assert not self._writing, "a state is installed between transactions"
        index, term = saved.applied
        own_log, needed = self._log.committed(), set(_needed(saved.records))
        first, last, before_term = index + 1, index, term
        if self._first_index - 1 <= index <= self._last_index and self.term(index) == term:
            first, last, before_term = self._first_index, self._last_index, self._before_term
        log = {each: entry for each, entry in own_log.items() if first <= each <= last or each in needed}
        log |= {each: entry for each, entry in self._taken.items() if each in needed and not first <= each <= last}
        self._load(_Contents(saved, log, self._own.committed(), first, last, before_term, max(index, 0)))
        self._gone = "the store has another replica's state now: open it again"


def _needed(records: Iterable[bytes]) -> list[int]:
    """The log entries in which chunks have their bodies, by the keys of a state."""
    return sorted({read_entry_key(key)[0] for key in records if key[:1] == ENTRIES})


class MemoryBodyReader:
    """Implements `storage.base.protocols.BodyReader`; ready at once."""

    ready = True

    def __init__(self, result: BodyBatch) -> None:
        self.result = result

    def close(self) -> None:
        """Nothing is under way."""


class MemorySnapshot:
    """Implements `storage.base.protocols.Copy`; ready at once."""

    ready = True

    def __init__(self, saved: _Saved) -> None:
        encoded = _encode(saved)
        self._data = encoded + crc32(encoded).to_bytes(_CHECKSUM_BYTES, "little")
        self.applied = saved.applied

    @property
    def size(self) -> int:
        """Bytes of the copy."""
        return len(self._data)

    def read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes from `offset` on."""
        return self._data[offset : offset + size]

    def close(self) -> None:
        """Drop the copy."""
        self._data = b""


class MemoryInstaller:
    """Implements `storage.base.protocols.Install`."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._size = 0
        self._data = bytearray()
        self._saved: _Saved | None = None
        self._applied = (0, 0)

    @property
    def bodies_upto(self) -> int:
        """All bodies of entries up to this one are here that anybody may still need."""
        return max(self._store.checkpoint_index, self._store._taken_upto)

    @property
    def min_snapshot_index(self) -> int:
        """Bodies were left out that this entry's state does not need."""
        return self._store._taken_saved

    is_busy = False

    def add(self, bodies: BodyBatch) -> None:
        """Take in the next bodies."""
        if bodies.after != self.bodies_upto:
            raise ValueError(f"bodies after entry {self.bodies_upto} are wanted, not after {bodies.after}")
        self._store._take(bodies)

    def begin_state(self, size: int) -> None:
        """Begin to take in a state of `size` bytes."""
        self._size, self._data, self._saved = size, bytearray(), None

    def write(self, offset: int, data: bytes) -> None:
        """Add the state's next piece."""
        if offset != len(self._data) or offset + len(data) > self._size:
            raise ValueError("this is not the next piece of the state")
        self._data += data

    def check(self, applied: tuple[int, int]) -> None:
        """Check the whole state, which takes no time here."""
        encoded, checksum = bytes(self._data[:-_CHECKSUM_BYTES]), self._data[-_CHECKSUM_BYTES:]
        if len(self._data) != self._size or crc32(encoded) != int.from_bytes(checksum, "little"):
            raise ValueError("the state is not whole")
        if applied[0] < self.min_snapshot_index:
            raise ValueError("the state is older than one by which bodies were left out")
        if applied[0] < self._store.checkpoint_index:
            raise ValueError(
                f"the state is older than what is here: {applied[0]} is before {self._store.checkpoint_index}"
            )
        self._saved, self._applied = _decode_saved(encoded), applied

    @property
    def checked(self) -> bool:
        """Whether the check is done. Raises `ValueError` when the state is not what it says."""
        assert self._saved is not None, "nothing is being checked"
        if self._saved.applied != self._applied:
            raise ValueError("the state was applied up to another entry than was said")
        if self._store._lacks(self._saved):
            self._store._forget_taken()
            raise ValueError("the state needs bodies that did not come")
        return True

    def finish(self) -> None:
        """Put the state in the place of the store's."""
        assert self.checked, "only what was checked takes the store's place"
        assert self._saved is not None
        self._store._replace(self._saved)

    def abandon(self) -> None:
        """Forget the state. Bodies stay for the next try."""
        self._data, self._saved = bytearray(), None

    def forget(self) -> None:
        """Forget the bodies, too."""
        self.abandon()
        self._store._forget_taken()


class MemoryRead:
    """Implements `storage.base.protocols.BackgroundRead`; ready at once."""

    ready = True

    def __init__(self, result: SpanDigest) -> None:
        self.result = result

    def close(self) -> None:
        """Nothing is under way."""
