"""A disk under a store, and everything that can be wrong with one.

The store is the product's own twin in memory, whose contract says what a crash leaves: the log as of the last commit,
and an older state. Here it also takes time, ends the process or fails at any step it takes, has entries that read
wrong, and is slow to give anything to others.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.simulation.clockwork import Killed, Process
from trimaran.storage.base.background import Pace
from trimaran.storage.base.digests import SpanDigest
from trimaran.storage.base.protocols import BodyBatch, DamagedEntry, DamageError, LogEntry, Patch, StorageFailure
from trimaran.storage.database.memory_store import (
    MemoryBodyReader,
    MemoryInstaller,
    MemoryRead,
    MemorySnapshot,
    MemoryStore,
)
from trimaran.storage.keys import ENTRIES, u64


class Trouble:
    """What happens at some step from now: `steps` counts down, then `strike` raises.

    `of_entries`: only commits count that would make entries durable.
    """

    def __init__(self, steps: int, strike: Callable[[], BaseException], *, of_entries: bool = False) -> None:
        self.steps, self.strike, self.of_entries = steps, strike, of_entries

    def step(self, *, brings_entries: bool = False) -> None:
        if self.of_entries and not brings_entries:
            return
        self.steps -= 1
        if self.steps <= 0:
            raise self.strike()


class Disk:
    """What one machine's disk holds, and how it behaves. Outlives the processes that use it."""

    save_chance = 0.03
    """Share of the commits that save the state, so that a crash mostly leaves an old one."""

    def __init__(self, rng: random.Random, commit_s: tuple[float, float], copy_s: float) -> None:
        self.rng, self.commit_s, self.copy_s = rng, commit_s, copy_s
        self.slowness = 1.0
        self.room_bytes: int | None = None
        self.trouble: Trouble | None = None
        self.flipped: set[int] = set()
        """Indices of the journal entries that do not match their checksums."""
        self._note: Any = None
        self._members: Any = None
        self.founders: list[str] = []
        """Who the node was configured with when the disk was new."""
        self.store: DiskStore | None = None
        self._rest: Any = None

    def open(self, process: Process, watch: Watch) -> DiskStore:
        """The store as it is found now, for a process that has just started, or starts again on another's state."""
        if self.store is not None:
            self.stop()
        self.store = (DiskStore if not self.flipped else WornStore)(self, process, watch)
        if self._rest is not None:
            self.store._load(self._rest)
        process.spend(self.commit_s[1] * self.slowness)
        return self.store

    def stop(self) -> None:
        """The process is gone: what it had not committed is lost."""
        if self.store is not None:
            self._rest = self.store._committed()
            self.store.is_gone = True
            self.store = None

    def wipe(self) -> None:
        """A new disk."""
        self.stop()
        self._rest = self._note = self._members = self.trouble = self.room_bytes = None
        self.founders = []
        self.flipped.clear()

    def meta(self, name: str) -> bytes | None:
        """A durable value, whether anything runs or not."""
        if self.store is not None:
            return self.store._metadata.committed().get(name)
        return None if self._rest is None else self._rest.metadata.get(name)

    @property
    def checkpoint_index(self) -> int:
        """The last entry applied in the saved state, whether anything runs or not."""
        if self.store is not None:
            return self.store.checkpoint_index
        return 0 if self._rest is None else self._rest.checkpoint.applied[0]

    def flip(self, share: float) -> None:
        """Bits change in a share of the journal's entries. What has no checksum of its own is left as it is."""
        contents = self.store._committed() if self.store is not None else self._rest
        if contents is not None:
            self.spoil(index for index in sorted(contents.log) if self.rng.random() < share)

    def spoil(self, indices: Iterable[int]) -> None:
        """Bits change in these entries of the journal."""
        self.flipped.update(indices)
        if self.store is not None and self.flipped:
            self.store.__class__ = WornStore

    def committed(self) -> None:
        """A transaction is durable."""

    def lose_power(self) -> None:
        """Whatever was committed is durable: that is what a commit means."""

    @property
    def is_sound(self) -> bool:
        """Whether nothing is wrong with what is stored, known or not."""
        return not self.flipped and self._note is None

    @property
    def is_troubled(self) -> bool:
        """Whether a process may end because of this disk."""
        return self.trouble is not None

    def heal(self) -> None:
        self.slowness, self.room_bytes, self.trouble = 1.0, None, None

    @contextmanager
    def trusted(self) -> Iterator[None]:
        """For a look at what the replica believes: entries that would read wrong read as they were written."""
        flipped, self.flipped = self.flipped, set()
        yield
        self.flipped = flipped

    def read(self, index: int) -> None:
        if index in self.flipped:
            raise DamageError(f"log entry {index} does not match its checksum", [index])

    # --- beside the store: what `cluster.replica.lifecycle` asks for, each step of which may be the last
    # -------------------------

    def _step(self) -> None:
        if self.trouble is not None:
            self.trouble.step()

    def read_damage_record(self) -> Any:
        return self._note

    def write_damage_record(self, note: Any) -> None:
        self._step()
        self._note = note
        self._step()

    def remove_damage_record(self) -> None:
        self._step()
        self._note = None
        self._step()

    def read_members(self) -> Any:
        return self._members

    def write_members(self, members: Any) -> None:
        self._step()
        self._members = members

    def set_aside(self, keeps_log: bool) -> None:
        assert not keeps_log, "a state in memory always opens"
        self._step()
        self.stop()
        self._rest = None
        self.flipped.clear()
        self._step()


class Watch:
    """What the oracle wants to know of a store."""

    def appended(self, index: int, term: int, payload: bytes, term_before: int) -> None:
        """An entry was written after one of `term_before`."""

    def mended(self, indexes: list[int]) -> None:
        """Damaged entries are in order again."""

    def copied(self, store: DiskStore) -> None:
        """A copy of the saved state was begun."""

    def installed(self, store: DiskStore, log: dict[int, tuple[int, bytes]], checkpoint_index: int) -> None:
        """Another replica's state has taken the place of one that was saved at `checkpoint_index`, with this log."""


class DiskStore(MemoryStore):
    """The store of a running process on a `Disk`. `digest` is equal for equal states."""

    damage, is_stateless = None, False

    def __init__(self, disk: Disk, process: Process, watch: Watch) -> None:
        self._disk, self._process, self._watch = disk, process, watch
        self.name: str = process.machine.name
        self.is_gone = self._has_appended = False
        super().__init__()

    def _load(self, contents: Any) -> None:
        super()._load(contents)
        self.digest = 0
        for record in contents.checkpoint.records.items():
            self.digest ^= hash(record)

    def _step(self, *, brings_entries: bool = False) -> None:
        if self.is_gone:
            raise Killed("its disk belongs to another process now")
        if self._disk.trouble is not None:
            try:
                self._disk.trouble.step(brings_entries=brings_entries)
            except StorageFailure as error:
                self._gone = str(error)
                raise

    def put(self, key: bytes, value: bytes) -> None:
        if self._disk.trouble is not None:
            self._step()
        old = self._state.values.get(key)
        if old is not None:
            self.digest ^= hash((key, old))
        self.digest ^= hash((key, value))
        super().put(key, value)

    def delete(self, key: bytes) -> None:
        if self._disk.trouble is not None:
            self._step()
        old = self._state.values.get(key)
        if old is not None:
            self.digest ^= hash((key, old))
            super().delete(key)

    def append(self, index: int, term: int, payload: bytes) -> None:
        self._step()
        term_before = self.term(self._last_index)
        super().append(index, term, payload)
        self._has_appended = True
        self._watch.appended(index, term, payload, term_before)

    def truncate(self, index: int) -> None:
        self._step()
        super().truncate(index)

    def keep_from(self, index: int) -> None:
        self._step()
        super().keep_from(index)

    def set_meta(self, name: str, value: bytes) -> None:
        self._step()
        super().set_meta(name, value)

    def begin(self) -> None:
        self._step()
        super().begin()

    def _is_checkpoint_due(self) -> bool:
        return self.checkpoint_index == 0 or self._disk.rng.random() < self._disk.save_chance

    def commit(self, committed_index: int = 0) -> None:
        disk = self._disk
        self._step(brings_entries=self._has_appended)
        self._has_appended = False
        low_s, high_s = disk.commit_s
        self._process.spend((low_s + (high_s - low_s) * disk.rng.random()) * disk.slowness)
        super().commit(committed_index)
        disk.committed()
        self._step()

    def available_bytes(self) -> int:
        return super().available_bytes() if self._disk.room_bytes is None else self._disk.room_bytes

    def start_snapshot(self) -> SlowCopy:
        self._step()
        self._watch.copied(self)
        return SlowCopy(self, self._last_checkpoint())

    def start_body_read(self, after: int, size: int) -> SlowBodies:
        self._step()
        return SlowBodies(self, super().start_body_read(after, size).result)

    def start_install(self) -> DiskInstall:
        self._step()
        return DiskInstall(self)

    def damaged_entry(self, index: int) -> DamagedEntry:
        prefix = ENTRIES + u64(index)
        is_recent = self.checkpoint_index < index <= self._last_index
        if is_recent or any(key.startswith(prefix) for key in self._state.committed()):
            return DamagedEntry(index, self.fingerprint(index), [(0, len(self._entry(index)[1]))])
        return DamagedEntry(index, b"", [])

    def read_patch(self, hole: DamagedEntry) -> Patch | None:
        index = hole.entry
        if index in self._disk.flipped or index not in self._log.values or self.fingerprint(index) != hole.fingerprint:
            return None
        return Patch(index, hole.fingerprint, [(0, self._entry(index)[1])])

    def apply_patches(self, patches: list[Patch]) -> list[int]:
        mended = []
        self.begin()
        for patch in patches:
            index, hole = patch.entry, self.damaged_entry(patch.entry)
            if hole.ranges:
                if not patch.covers(hole):
                    continue
                self._log.put(index, (self._entry(index)[0], patch.fragments[0][1]))
            if index <= self.checkpoint_index:
                self.keep_from(index + 1)
            mended.append(index)
        self.request_checkpoint()
        self.commit()
        self._disk.flipped.difference_update(mended)
        self._watch.mended(mended)
        return mended

    @property
    def elapsed_s(self) -> float:
        return self._process.now_s()

    @property
    def copy_s(self) -> float:
        return self._disk.copy_s * self._disk.slowness


class Work:
    """Work beside the ticks that takes as long as so many `copies`, also on a slow disk that is healed meanwhile."""

    def __init__(self, store: DiskStore, copies: float = 1.0) -> None:
        self._store, self._copies = store, copies
        self._done_s = store.elapsed_s + store.copy_s * copies

    @property
    def is_done(self) -> bool:
        self._done_s = min(self._done_s, self._store.elapsed_s + self._store.copy_s * self._copies)
        return self._store.elapsed_s >= self._done_s


class SlowCopy(MemorySnapshot):
    """A copy that is made beside the ticks, and takes its time."""

    def __init__(self, store: DiskStore, saved: Any) -> None:
        super().__init__(saved)
        self._work = Work(store)

    @property
    def ready(self) -> bool:  # type: ignore[override]
        return self._work.is_done


class SlowBodies(MemoryBodyReader):
    """Bodies that are read beside the ticks. What does not match its checksum is found there."""

    def __init__(self, store: DiskStore, result: BodyBatch) -> None:
        super().__init__(result)
        self._store = store
        self._work = Work(store, 0.1)

    @property
    def ready(self) -> bool:  # type: ignore[override]
        for index in sorted(self._store._disk.flipped):
            if self.result.after < index <= self.result.upto:
                self._store._disk.read(index)
        return self._work.is_done


class DiskInstall(MemoryInstaller):
    """What is taken from others, each step of which may be the last; a state is checked beside the ticks."""

    _store: DiskStore
    _checking: Work | None = None

    def add(self, bodies: BodyBatch) -> None:
        self._store._step()
        super().add(bodies)

    def write(self, offset: int, data: bytes) -> None:
        self._store._step()
        super().write(offset, data)

    def check(self, applied: tuple[int, int]) -> None:
        self._store._step()
        super().check(applied)
        self._checking = Work(self._store)

    @property
    def checked(self) -> bool:
        return self._checking is not None and self._checking.is_done and super().checked

    def finish(self) -> None:
        store = self._store
        store._step()
        log, checkpoint_index = store._log.values, store.checkpoint_index
        super().finish()
        store._watch.installed(store, log, checkpoint_index)
        store._step()


class WornStore(DiskStore):
    """A store with log entries that read wrong, until they are written again."""

    def read(self, index: int, offset: int, size: int) -> bytes:
        self._disk.read(index)
        return super().read(index, offset, size)

    def get_entry(self, index: int) -> LogEntry | None:
        self._disk.read(index)
        return super().get_entry(index)

    def append(self, index: int, term: int, payload: bytes) -> None:
        super().append(index, term, payload)
        self._disk.flipped.discard(index)

    def _drop(self, index: int) -> None:
        super()._drop(index)
        self._disk.flipped.discard(index)

    def start_check(self, pace: Pace) -> MemoryRead:
        return WornSweep(self._disk)


class WornSweep(MemoryRead):
    """A look at a journal that finds wrong entries, if there are any still."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(SpanDigest((0, 0), b"", b"", 1, 1))
        self._disk = disk

    @property
    def ready(self) -> bool:  # type: ignore[override]
        if flipped := self._disk.flipped:
            raise DamageError(f"log entry {min(flipped)} does not match its checksum", flipped)
        return True
