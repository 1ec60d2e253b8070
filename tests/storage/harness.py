"""What the tests of stores share: a place that opens, reopens and crashes either kind of store."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

from trimaran.storage import records
from trimaran.storage.base.protocols import BackgroundRead, BodyReader, LogEntry, Snapshot, SnapshotInstaller, Store
from trimaran.storage.block import ROW_BYTES
from trimaran.storage.database.checkpoint_policy import CheckpointPolicy
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.keys import LEVEL_KEY, chunk_key, entry_key, read_entry_key, u32
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN
from trimaran.storage.records import BlockSlice, Chunk, Segment

_Store = TypeVar("_Store", bound=Store)
_Work = TypeVar("_Work", Snapshot, BackgroundRead, BodyReader)

KINDS = ("memory", "disk")
PIECE_BYTES = 10_000


class LaggingStore(MemoryStore):
    """Saves the state only when it must."""

    def _is_checkpoint_due(self) -> bool:
        return False


class LaggingSaving(CheckpointPolicy):
    """The same for the disk."""

    def record_changes(self, changes: int, now_s: float) -> None:
        pass


class Place:
    """Where one store lives. `store` is the open one. With `lags` its state is saved only when it must."""

    def __init__(self, kind: str, directory: Path, bytes_max: int = 64 * 1024 * 1024, *, lags: bool = False) -> None:
        self.kind, self.directory, self.bytes_max, self._lags = kind, directory, bytes_max, lags
        memory = LaggingStore if lags else MemoryStore
        self.store: Store = memory(bytes_max=bytes_max) if kind == "memory" else self._open()

    def _open(self) -> DiskStore:
        store = DiskStore(self.directory, bytes_max=self.bytes_max)
        if self._lags:
            store._checkpoint_policy = LaggingSaving()
        return store

    def reopen(self) -> Store:
        """End the process as planned, between or within transactions, and start another."""
        self.store.close()
        return self._found()

    def crash(self) -> Store:
        """End the process here and now, and start another: the state is the one that was saved last."""
        if isinstance(self.store, DiskStore):
            self.store._fail(RuntimeError("the process ends"))  # so that nothing is saved
            self.store.close()
        return self._found()

    def _found(self) -> Store:
        self.store = self.store.crashed() if isinstance(self.store, MemoryStore) else self._open()
        return self.store

    def close(self) -> None:
        self.store.close()


def quick_directory() -> TemporaryDirectory[str]:
    """A directory in memory where there is one: for long lives, in which what a sync costs is not the question."""
    return TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)


@contextmanager
def tick(store: Store) -> Iterator[Store]:
    store.begin()
    yield store
    store.commit()


def at_level(store: _Store, level: int = LEVEL_MAX) -> _Store:
    """Put an empty store at `level`, as a new cluster's first entry does."""
    if level > LEVEL_MIN:
        with tick(store):
            store.put(LEVEL_KEY, u32(level))
            store.request_checkpoint()
    return store


def set_applied(store: Store, index: int, term: int) -> None:
    store.set_applied(index, term)


# --- messages without the rules ---------------------------------------------------------------------------------------

QUEUE = 7


def body(data: bytes) -> bytes:
    """An entry with one message: what stands before it is like a row of a block."""
    return bytes(ROW_BYTES) + data


def keep(store: Store, index: int, size: int, place: int = ROW_BYTES, chunk_id: int = 0) -> None:
    """Have a chunk that needs `size` bytes of an entry, from `place` on: the message in a `body`."""
    chunk_id = chunk_id or index
    chunk = Chunk(index, 0, [BlockSlice(0, 1, 0, 1, place, size)], struct.pack("<I", size), [Segment(0, 1)])
    store.put(chunk_key(QUEUE, chunk_id), records.encode(chunk))
    store.put(entry_key(index, QUEUE, chunk_id), store.fingerprint(index))


def let_go(store: Store, index: int) -> None:
    """Have that chunk gone."""
    store.delete(chunk_key(QUEUE, index))
    store.delete(entry_key(index, QUEUE, index))


def kept(store: Store) -> dict[int, bytes]:
    """What is read for the chunks of each entry: their messages."""
    found = dict[int, bytes]()
    for key, seal in store.scan(b"e"):
        index, number, chunk_id = read_entry_key(key)
        assert store.fingerprint(index) == seal
        stored = store.get(chunk_key(number, chunk_id))
        assert stored is not None
        for block in records.decode_chunk(stored).blocks:
            found[index] = found.get(index, b"") + store.read(index, block.place, block.size)
    return found


# --- background work, and what goes to other replicas -----------------------------------------------------------------


def finished(work: _Work) -> _Work:
    """A copy, a digest or bodies, once they are ready."""
    join = getattr(work, "join", None)
    if join is not None:
        join()
    assert work.ready
    return work


def whole(copy: Snapshot, piece_bytes: int = PIECE_BYTES) -> list[tuple[int, bytes]]:
    """The copy in pieces, as it travels."""
    return [(offset, copy.read(offset, piece_bytes)) for offset in range(0, copy.size, piece_bytes)]


def take_bodies(store: Store, giver: Store, upto: int, size: int = PIECE_BYTES) -> SnapshotInstaller:
    """Have a store take what another one has of the entries up to `upto`."""
    incoming = store.start_install()
    while incoming.bodies_upto < upto:
        while incoming.is_busy:
            os.sched_yield()
        bodies = finished(giver.start_body_read(incoming.bodies_upto, size)).result
        assert bodies.upto > bodies.after, "the other store has no more"
        incoming.add(bodies)
    return incoming


def install(store: Store, pieces: list[tuple[int, bytes]], applied: tuple[int, int]) -> None:
    """Have a store take a state for which it has all bodies."""
    incoming = store.start_install()
    incoming.begin_state(sum(len(data) for _, data in pieces))
    for offset, data in pieces:
        incoming.write(offset, data)
    checked(incoming, applied).finish()


def take_all(store: Store, giver: Store) -> None:
    """Have a store take bodies and state of another one."""
    take_bodies(store, giver, giver.checkpoint_index)
    copy = finished(giver.start_snapshot())
    take_bodies(store, giver, copy.applied[0])
    install(store, whole(copy), copy.applied)
    copy.close()


def checked(incoming: SnapshotInstaller, applied: tuple[int, int]) -> SnapshotInstaller:
    """The state, once it is checked."""
    incoming.check(applied)
    while not incoming.checked:
        os.sched_yield()
    return incoming


def dump(store: Store, since: int = 0) -> dict[str, Any]:
    """All that can be seen of a store. Of the log, what it has from entry `since` on."""
    first, last = max(store.first_index, since), store.last_index
    journal: list[LogEntry | None] = [store.get_entry(index) for index in range(first, last + 1)]
    return {
        "last": (last, store.term(last)),
        "journal": journal,
        "applied": store.applied,
        "saved": store.checkpoint_index,
        "kept": kept(store),
        "state": list(store.scan(b"")),
        "meta": {name: store.meta(name) for name in ("hard", "born")},
    }
