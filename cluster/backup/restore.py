"""Checks a restore point, and builds a node's data directory from it.

A restore installs the snapshot in an empty store and applies the log entries up to the point. It then applies, in a new
term, a membership with a new cluster id, and `MarkRestored`. Every node does the same with the same `Restoration`, so
all start with the same log and state, which is a valid Raft state. Nothing is left to replay when a node starts: it is
paused from its first moment, and never dials a member of the old cluster.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from trimaran.cluster.backup.catalog import Catalog, ObjectRef, Point, Progress, Snapshot, in_parallel
from trimaran.cluster.backup.errors import BackupError, DamagedObjectError
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import MEMBERSHIP_KIND, Membership, encode_membership
from trimaran.cluster.raft.trust import mark_initialized
from trimaran.cluster.replica.identity import STAGING, IdentityError, claim_directory, initial_identity, store_name
from trimaran.cluster.replica.side_files import write_members
from trimaran.storage import machine
from trimaran.storage.base.digests import WHOLE, digest_span
from trimaran.storage.base.disk import STATE, STORE, UnusableError, free_bytes, sync_directory
from trimaran.storage.base.private_files import ensure_private_folder
from trimaran.storage.base.protocols import BodyBatch, SnapshotError, StorageFailure
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.lmdb_state import trimming
from trimaran.storage.database.lmdb_tables import FILE
from trimaran.storage.keys import MEMBERSHIP_KEY
from trimaran.storage.levels import LEVEL_MAX, read_level
from trimaran.storage.log.body_export import encode_partial_entries
from trimaran.storage.operations.backup import MarkRestored
from trimaran.storage.operations.entry import ENTRY_KIND, Operation, encode_entry, encode_item
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.refusals import Refused

RESTORED_LEVEL = 8
"""The level that `MarkRestored` needs."""

IDS_PER_MS = 1000
"""Message ids that are skipped for each millisecond since the point. No queue issues them that fast."""

CLOCK_MARGIN_MS = 3_600_000
"""Added to the time since the point, in case this machine's clock is behind the old cluster's."""

ALLOWED_FILES = frozenset({STAGING, "lost+found", "seal.key"})
"""Names that a data directory may contain and still count as empty."""

POLL_S = 0.001
ENTRIES_PER_COMMIT = 256

_decode_entries = msgspec.msgpack.Decoder(list[tuple[int, bytes]]).decode


class Restoration(NamedTuple):
    """Everything that must be equal on all nodes of a restored cluster. `began_ms` is the time of the first restore."""

    catalog: Catalog
    point: Point
    peers: dict[str, str]
    without_keys: bool
    began_ms: int

    @property
    def cluster(self) -> str:
        """The new cluster's id. Nodes that were restored differently get different ids, and refuse each other."""
        facts = (self.catalog.cluster, self.point.number, self.point.at_ms, self.without_keys, self.began_ms)
        return hashlib.blake2b(msgspec.json.encode((facts, sorted(self.peers.items()))), digest_size=8).hexdigest()

    @property
    def restore_id(self) -> str:
        """The text from which the other nodes rebuild this restoration."""
        return f"{self.point.number}-{self.began_ms}-{self.cluster}"

    @property
    def term(self) -> int:
        """The term in which the restored nodes start. Their first election is in a later one."""
        return self.point.shards[0].term + 1


def find_damage(catalog: Catalog, point: Point) -> list[DamagedObjectError]:
    """Return an error for each object of a point that is missing or has the wrong size. Raises `BackupError`."""
    try:
        refs = _objects(catalog.snapshot(point), catalog.log_of(point))
    except DamagedObjectError as error:
        return [error]
    sizes: dict[str, int] = {}
    for folder in {ref.path.rpartition("/")[0] for ref in refs}:
        sizes |= catalog.destination.sizes(folder)
    return [found for ref in refs if (found := catalog.check_size(ref, sizes.get(ref.path))) is not None]


def _objects(snapshot: Snapshot, log: list[ObjectRef]) -> list[ObjectRef]:
    return [*(bodies.stored for bodies in snapshot.bodies), *snapshot.state, *log]


def check_empty(data: Path) -> None:
    """Raise `BackupError` unless `data` is missing or empty."""
    try:
        names = sorted(set(os.listdir(data)) - ALLOWED_FILES)
    except FileNotFoundError:
        return
    except OSError as error:
        raise BackupError(f"cannot restore into {data}: {error.strerror}; choose another --data") from error
    if names:
        raise BackupError(
            f"{data} is not empty (it contains {names[0]}), and a restore overwrites nothing: stop the node and move "
            "the directory's contents away, or choose another --data"
        )


def restore(
    restoration: Restoration, data: Path, node: str, store_bytes_max: int, progress: Progress, *, rereads: bool = False
) -> None:
    """Make the empty directory `data` that of `node` in the new cluster. After a `BackupError` it is still empty.

    With `rereads`, every needed body is read back. Otherwise only the fingerprints of their entries are compared.
    """
    check_empty(data)
    staging = data / STAGING
    owner = store_name(0, node, initial_identity(node, restoration.peers).cluster)
    with _explained(data), unless_pruned(restoration.catalog, restoration.point):
        if damage := find_damage(restoration.catalog, restoration.point):
            raise damage[0]
        new_folders = [folder for folder in (data, *data.parents) if not folder.exists()]
        ensure_private_folder(data)
        for folder in new_folders:
            sync_directory(folder.parent)
        lock = _lock(data)
        try:
            shutil.rmtree(staging, ignore_errors=True)  # left by a restore that was killed
            _build(restoration, staging, owner, store_bytes_max, progress, rereads)
            staging.rename(data / "shard-0")
            sync_directory(data)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
            os.close(lock)
        claim_directory(data, node, restoration.peers)


@contextmanager
def unless_pruned(catalog: Catalog, point: Point) -> Iterator[None]:
    """Report a missing object as damage only if its point still exists. Pruning deletes the manifest first."""
    try:
        yield
    except DamagedObjectError as error:
        if point.number in catalog.numbers():
            raise
        raise BackupError(
            f"point {point.number} was deleted meanwhile, because it is older than the --keep of a running backup: "
            "stop that process, and choose a later point"
        ) from error


def _lock(data: Path) -> int:
    """Keep a second restore out of `data`, without creating a file there."""
    descriptor = os.open(data, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise BackupError(f"another restore into {data} is running: wait for it") from None
    return descriptor


@contextmanager
def _explained(data: Path) -> Iterator[None]:
    try:
        yield
    except (UnusableError, IdentityError) as error:
        raise BackupError(str(error)) from error
    except (SnapshotError, StorageFailure, OSError) as error:
        raise BackupError(
            f"cannot restore into {data}: {error}. Check that its disk works and has free space, and that "
            "store_bytes_max is large enough; then run this again"
        ) from error


def _build(
    restoration: Restoration, directory: Path, owner: str, bytes_max: int, progress: Progress, rereads: bool
) -> None:
    catalog, point = restoration.catalog, restoration.point
    _check_level(point.level)
    snapshot, log = catalog.snapshot(point), catalog.log_of(point)
    needed_bytes = sum(bodies.stored.size for bodies in snapshot.bodies) + snapshot.state_bytes
    if (available := free_bytes(directory.parent)) < needed_bytes:
        raise SnapshotError(f"the backup needs at least {needed_bytes} bytes, but {available} are free")
    total_bytes, done_bytes = sum(ref.size for ref in _objects(snapshot, log)), 0

    def fetch(refs: list[ObjectRef]) -> Iterator[bytes]:
        nonlocal done_bytes
        for ref, content in zip(refs, in_parallel(catalog.read, refs), strict=True):
            done_bytes += ref.size
            progress("restoring", 100 * done_bytes // total_bytes)
            yield content

    with closing(DiskStore(directory, bytes_max=bytes_max, identity=owner)) as store:
        try:
            _install(store, snapshot, fetch(_objects(snapshot, [])), progress, rereads)
        except ValueError as error:
            raise BackupError(f"point {point.number} is inconsistent: {error}. Choose another with --at") from error
    with closing(DiskStore(directory, bytes_max=bytes_max, identity=owner)) as store:
        trim = trimming(directory / STORE / STATE / FILE)
        if digest_span(store.scan(b""), WHOLE, store.applied, trim).digest != snapshot.digest:
            raise BackupError(f"the state of point {point.number} has the wrong digest. Choose another with --at")
        for content in fetch(log):
            entries = _decode_entries(content)
            for start in range(0, len(entries), ENTRIES_PER_COMMIT):
                _replay(store, entries[start : start + ENTRIES_PER_COMMIT])
        if store.applied != (point.shards[0].index, point.shards[0].term):
            raise BackupError(f"the log of point {point.number} is incomplete. Choose an earlier one with --at")
        write_members(directory, _found_cluster(store, restoration))


def _check_level(level: int) -> None:
    if level > LEVEL_MAX:
        raise BackupError(
            f"the backup is at level {level}, and this release supports levels up to {LEVEL_MAX}: restore it with the "
            "release that wrote it, or a later one"
        )


def _install(
    store: DiskStore, snapshot: Snapshot, contents: Iterator[bytes], progress: Progress, rereads: bool
) -> None:
    """Install a snapshot from the contents of its body objects and then its state objects. Raises `ValueError`."""
    installer = store.start_install()
    installer.allows_missing_bodies = rereads  # it then reads them, to list those that are missing
    for bodies in snapshot.bodies:
        data = next(contents)
        while installer.is_busy:
            time.sleep(POLL_S)
        installer.add(BodyBatch(installer.bodies_upto, bodies.upto, 0, data))  # it also covers the dead range before it
    installer.add(BodyBatch(installer.bodies_upto, snapshot.index, 0, encode_partial_entries([])))
    installer.begin_state(snapshot.state_bytes)
    offset = 0
    for part in contents:
        installer.write(offset, part)
        offset += len(part)
    installer.check((snapshot.index, snapshot.term))
    while not installer.checked:
        progress("verifying the state", 100)
        time.sleep(10 * POLL_S)
    if installer.missing_entries:
        raise ValueError(f"the bodies of entry {min(installer.missing_entries)} are incomplete")
    installer.finish()


def _replay(store: DiskStore, entries: list[tuple[int, bytes]]) -> None:
    """Append and apply committed entries, and release the log before them."""
    store.begin()
    for term, payload in entries:
        _apply(store, term, payload)
    store.keep_from(store.last_index + 1)
    store.commit(store.last_index)


def _apply(store: DiskStore, term: int, payload: bytes) -> machine.Result | None:
    index, result = store.last_index + 1, None
    store.append(index, term, payload)
    if payload[0] == ENTRY_KIND:
        result = machine.apply(store, index, payload)
        if result.is_upgrade:
            _check_level(read_level(store))
    elif payload[0] == MEMBERSHIP_KIND:
        store.put(MEMBERSHIP_KEY, payload[1:])
    store.set_applied(index, term)
    return result


def _found_cluster(store: DiskStore, restoration: Restoration) -> Membership:
    """Turn the restored state into that of a new, paused cluster, and return its membership."""
    at_ms, term = restoration.point.at_ms, restoration.term
    membership = Membership(restoration.cluster, dict(sorted(restoration.peers.items())))
    id_gap = IDS_PER_MS * (max(0, restoration.began_ms - at_ms) + CLOCK_MARGIN_MS)
    operations: list[Operation] = [RaiseLevel(RESTORED_LEVEL), MarkRestored(id_gap, restoration.without_keys, at_ms)]
    store.begin()
    _apply(store, term, encode_membership(membership))
    for operation in operations:  # one entry each, because a level takes effect with the next entry
        result = _apply(store, term, encode_entry(at_ms, [encode_item(0, 0, operation)]))
        assert result is not None
        if isinstance(outcome := result.applied[0].outcome, Refused):
            raise BackupError(f"the restored state cannot be paused ({outcome.code}): check this machine's clock")
    Journal(store, 0).set_hard_state(term, None)
    mark_initialized(store)
    store.request_checkpoint()
    store.commit(store.last_index)
    return membership
