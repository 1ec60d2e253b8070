"""Protocols of a replica's database.

`State` is all that the rules may touch: an ordered map of small records, and the log entries in which bodies lie.
`Store` is all that a replica needs around them: the log, the replica's own values, and what it gives to others.
Two implementations exist, `storage.database.disk_store.DiskStore` and its twin
`storage.database.memory_store.MemoryStore`; one suite of tests runs on both.

The log is durable with every commit. The state is *saved* now and then, and after a crash it is the saved one: older
than the log, which has all that makes it new again.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

import msgspec

from trimaran.storage.base.background import Pace
from trimaran.storage.base.digests import PROMPT, WHOLE, Span, SpanDigest

KEY_BYTES_MAX = 400
"""Bytes of a key of the state: what LMDB takes, with room to spare."""


class StorageFailure(Exception):
    """The store cannot be trusted any more: an I/O error, a full map, or, as `DamageError`, a bad checksum.

    LMDB succeeds again after a failed fdatasync, so going on after the first error would lose data silently.
    """


class DamageError(StorageFailure):
    """Stored data are not what was written: a bad checksum, a missing entry, a broken tree.

    The disk itself has not failed. The process may go on if it never uses this store as it is again.
    """

    def __init__(self, cause: str, entries: Iterable[int] = ()) -> None:
        super().__init__(cause)
        self.entries = frozenset(entries)
        """The damaged log entries, if the damage is theirs alone: they can be mended (`EntryRepair`)."""


class SnapshotError(Exception):
    """A copy cannot be made or taken in now, for lack of room. The store itself is sound."""


class State(Protocol):
    """Queue state as the rules see it. Keys are at most 400 bytes; no value is empty by meaning."""

    def get(self, key: bytes) -> bytes | None:
        """Get the value of `key`, or None."""

    def put(self, key: bytes, value: bytes) -> None:
        """Set `key`."""

    def delete(self, key: bytes) -> None:
        """Delete `key`; fine if it is unknown."""

    def first(self, prefix: bytes, start: bytes = b"") -> tuple[bytes, bytes] | None:
        """Get the record with the smallest key ≥ `prefix + start` that begins with `prefix`."""

    def floor(self, prefix: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Get the record with the greatest key ≤ `prefix + end` that begins with `prefix`."""

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the records whose keys begin with `prefix`, from `prefix + start` on. Do not write meanwhile."""

    def read(self, index: int, offset: int, size: int) -> bytes:
        """Read some bytes of the log entry at `index`, which belong to messages that are still there.

        See `storage.bodies`. Raises `DamageError` when they are missing.
        """

    def read_checked(self, index: int, offset: int, size: int) -> bytes | None:
        """Like `read`, but slow: the bytes are held against the log's own checksums. None if they are damaged."""

    def fingerprint(self, index: int) -> bytes:
        """Get what tells the log entry at `index` from all others: its term, size and checksum. It holds a message."""


class LogEntry(msgspec.Struct, frozen=True, gc=False):
    """One entry of the journal."""

    index: int
    term: int
    payload: bytes


class BodyBatch(NamedTuple):
    """Bodies on their way to another replica: what is alive of some log entries, in one piece."""

    after: int
    """The entries after this one, …"""
    upto: int
    """… up to this one."""
    saved: int
    """The giver's last applied entry: bodies that were dead by then are left out."""
    data: bytes


class DamagedEntry(NamedTuple):
    """A damaged log entry: its index, its seal, and the ranges (offset, size) that are needed of it, perhaps none."""

    entry: int
    fingerprint: bytes
    ranges: list[tuple[int, int]]


class Patch(NamedTuple):
    """Bytes for a hole, from another replica: each part with its offset, in order."""

    entry: int
    fingerprint: bytes
    parts: list[tuple[int, bytes]]

    def covers(self, hole: DamagedEntry) -> bool:
        """Whether it is of that very entry, and has all that is needed. A hole may change while it is asked for."""
        starts = [offset for offset, _ in self.parts]
        ends = [-1, *(offset + len(data) for offset, data in self.parts)]
        is_enough = all(offset + size <= ends[bisect_right(starts, offset)] for offset, size in hole.ranges)
        return is_enough and (self.entry, self.fingerprint) == (hole.entry, hole.fingerprint)


class EntryRepair(Protocol):
    """The mending of single log entries. Call it between ticks. Raises `StorageFailure`."""

    def damaged_entry(self, index: int) -> DamagedEntry:
        """Say what is needed of the entry at `index`: all of it, or, once the saved state has it, its messages."""

    def read_patch(self, hole: DamagedEntry) -> Patch | None:
        """Read and check the bytes that fill a hole. None if they are not here, or damaged: that ends nothing."""

    def apply_patches(self, patches: list[Patch]) -> list[int]:
        """Fill holes, durably; one without ranges takes any patch. Returns the entries that are in order now."""


class BodyReader(Protocol):
    """Bodies that are being read for another replica, in the background."""

    @property
    def ready(self) -> bool:
        """Whether they are there. Raises `DamageError` when something read does not match its checksum."""

    @property
    def result(self) -> BodyBatch:
        """The bodies; only when it is `ready`."""

    def close(self) -> None:
        """Stop: they are not needed any more."""


class Snapshot(Protocol):
    """A consistent copy of the state at one moment, without any bodies, to be streamed to another replica."""

    @property
    def ready(self) -> bool:
        """Whether the copy is complete; the rest may be asked only then.

        Raises `SnapshotError` if it could not be made, `StorageFailure` if what was to be copied could not be read.
        """

    @property
    def size(self) -> int:
        """Bytes of the copy."""

    @property
    def applied(self) -> tuple[int, int]:
        """(index, term) of the last entry applied in the copy."""

    def read(self, offset: int, size: int) -> bytes:
        """Read up to `size` bytes from `offset` on."""

    def close(self) -> None:
        """Drop the copy."""


class SnapshotInstaller(Protocol):
    """A transfer from other replicas that replaces this one's state: first bodies, then a state.

    Bodies never change and are named by index, so they may come from any replica, in any number of tries, and what has
    come stays when the process ends. Only the state must be of one moment.
    """

    @property
    def bodies_upto(self) -> int:
        """All bodies of entries up to this one are here that anybody may still need. At first: the saved state's
        last."""

    @property
    def min_snapshot_index(self) -> int:
        """Bodies were left out that this entry's state does not need: an older one may. 0: none were."""

    @property
    def is_busy(self) -> bool:
        """Whether writing is behind, so the caller should not add more bodies yet.

        Raises `SnapshotError` if the disk is full; all received data is then discarded.
        """

    def add(self, bodies: BodyBatch) -> None:
        """Take in the next bodies. Raises `ValueError` when they do not follow on `bodies_upto`, `SnapshotError`."""

    def begin_state(self, size: int) -> None:
        """Begin to take in a state of `size` bytes; one that is not whole is forgotten. Raises `SnapshotError`."""

    def write(self, offset: int, data: bytes) -> None:
        """Append the next chunk of the snapshot.

        Raises `ValueError` if `offset` is not the end of the previous chunk, and `SnapshotError` if the disk is full.
        """

    def check(self, applied: tuple[int, int]) -> None:
        """Begin to check the whole state, which was said to end with `applied`, in the background.

        Raises `ValueError` when it is not whole, or older than what is here, and `SnapshotError`.
        """

    @property
    def checked(self) -> bool:
        """Whether the check is done. Raises `ValueError` when the state is not what it says, or needs bodies that are
        not here: it is forgotten then, and bodies that come after `bodies_upto` may still be added. `SnapshotError`."""

    def finish(self) -> None:
        """Put the checked state in the place of this store's. Takes no time that grows with its size.

        Kept are the replica's own values, and the log after the state's last entry if this log holds that very entry
        (index and term). Atomic: after a crash there is the old state or the new one. The store must be closed and
        opened again afterwards.
        """

    def abandon(self) -> None:
        """Forget the state. Bodies stay for the next try."""

    def forget(self) -> None:
        """Forget the bodies, too."""


class BackgroundRead(Protocol):
    """A part of the store that is read again in the background."""

    @property
    def ready(self) -> bool:
        """Whether it is done. Raises `DamageError` when something read does not match its checksum."""

    @property
    def result(self) -> SpanDigest:
        """Digest and size of what was read; only when it is `ready`."""

    def close(self) -> None:
        """Stop: the result is not needed any more."""


class Store(State, Protocol):
    """Everything a replica remembers.

    The log holds the contiguous entries `first_index` … `last_index` for replication, and of older ones what the state
    needs. Invariants: `first_index ≤ checkpoint_index + 1 ≤ last_index + 1`, so the log always leads on from the saved
    state; every chunk's bodies are there.
    """

    @property
    def first_index(self) -> int:
        """Index of the first entry of the contiguous log."""

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""

    @property
    def applied(self) -> tuple[int, int]:
        """(index, term) of the last entry applied in the state; (0, 0) for none."""

    def set_applied(self, index: int, term: int) -> None:
        """Note that the state has the effects of all entries up to this one."""

    @property
    def checkpoint_index(self) -> int:
        """Index of the last entry applied in the saved state: what a crash leaves of it."""

    @property
    def committed_index(self) -> int:
        """Index up to which entries were known to be committed when the store was opened."""

    @property
    def has_lost_data(self) -> bool:
        """Whether something is gone that others may count on: the replica cannot say what it has promised."""

    @property
    def was_torn(self) -> bool:
        """Whether the log's last write was found incomplete, and dropped. It may have been damaged after its sync."""

    def begin(self) -> None:
        """Begin a tick's changes."""

    @property
    def due_s(self) -> float:
        """Monotonic time at which a commit is wanted, even if nothing has changed until then."""

    def commit(self, committed_index: int = 0) -> None:
        """Make durable the entries and own values since `begin`, all or nothing, and save the state if that is due.

        Entries up to `committed_index` are known to be committed. Raises `StorageFailure`: the process must end.
        """

    def request_checkpoint(self) -> None:
        """Have the next commit save the state, which is then that of exactly this moment."""

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add the entry after the last. `index` must be `last_index + 1`."""

    def truncate(self, index: int) -> None:
        """Drop every entry from `index` on."""

    def get_entry(self, index: int) -> LogEntry | None:
        """Get the entry at `index`, checked, or None if it is not in the contiguous log."""

    def term(self, index: int) -> int:
        """Get the term of an entry from the one before `first_index` on."""

    def keep_from(self, index: int) -> None:
        """Raise `first_index` towards `index`: nobody will ask for an older entry. What the saved state lacks stays."""

    def meta(self, name: str) -> bytes | None:
        """Get a small named value of this replica: its term and vote, its identity. Not replicated."""

    def set_meta(self, name: str, value: bytes) -> None:
        """Set a small named value of this replica."""

    def start_body_read(self, after: int, size: int) -> BodyReader:
        """Begin to read, for another replica, about `size` bytes of the entries after `after`, in the background.

        Of the contiguous log that is all up to the saved state's last entry, of older entries what that state needs.
        """

    def start_snapshot(self) -> Snapshot:
        """Begin a copy of the state as it was last saved, in the background."""

    def start_install(self) -> SnapshotInstaller:
        """Begin to take another replica's state, or go on: bodies that came before are still there."""

    def start_digest(self, span: Span = WHOLE, pace: Pace = PROMPT) -> BackgroundRead:
        """Begin to digest `span` of the state as it was last saved, in the background."""

    def start_check(self, pace: Pace) -> BackgroundRead:
        """Begin to read all that is no state, as it is by then: the log and the replica's own values."""

    def available_bytes(self) -> int:
        """Estimate how many more bytes fit before the store's limit or the disk is reached, by a cautious estimate."""

    def close(self) -> None:
        """Let go of the files. What was not committed is undone."""
