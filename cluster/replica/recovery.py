"""Forced recovery: turns one stopped node into a new single-node cluster after a majority was lost permanently.

This is the last resort. Raft cannot do it safely, because there is no way to know what the lost majority had
acknowledged without this node. An operator therefore runs it by hand, and confirms that the other nodes will never
return. The result is a different cluster:

* It has a new cluster id. A lost node that returns with its data is rejected, so the two histories never merge.
* All other node names are recorded as removed. A lost node that returns empty is not mistaken for a member.

Nothing else separates the two clusters. If a majority of the lost nodes does start again, it serves its clients as the
old cluster.

The whole log is kept, including entries that are not known to be committed: most of them were acknowledged, and none of
the others was reported as refused. The recovery is a membership entry that is appended after them, so it takes effect
immediately and is committed like any other entry.

Only one node is recovered, because two survivors that were recovered separately would form two clusters. The node with
the newest log becomes the cluster. The others join it with empty directories and new names.

A node has one store per shard. All stores are opened before the first is changed, and all get the same new cluster id.
If the recovery is interrupted between two stores, running it again gives all of them the same id.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from trimaran.cluster.raft.enrollment import ADOPTED_META, REMOVED_META
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import Membership, Memberships, configured, encode_membership
from trimaran.cluster.raft.trust import is_trusted, mark_initialized
from trimaran.cluster.replica.identity import Identity, read, store_name
from trimaran.cluster.replica.side_files import read_damage_record, read_members, remove_damage_record, write_members
from trimaran.storage.base.disk import STORE
from trimaran.storage.base.protocols import Store
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.queries.shard import clock_ms

_CACHE_BYTES = 1024 * 1024
_HEADROOM_BYTES = 4 << 30
"""Size that a store may grow by. Recovery writes almost nothing, and address space may be limited."""


class StoreSummary(NamedTuple):
    """Summary of a store. Among several survivors, the one with the greatest (last_term, last_index) lost the least."""

    membership: Membership
    term: int
    last_term: int
    last_index: int
    applied_index: int
    clock_ms: int
    """Cluster time of the last operation in this store; 0 if there is none."""
    is_complete: bool
    """False if the store may lack entries that its node acknowledged, because its disk or part of its log was lost."""
    is_removed: bool
    """Whether this node had been removed from the cluster, in which case its data is outdated."""


class NotRecoverableError(Exception):
    """The data directory has nothing to recover. The message explains why."""


def summarize(store: Store, founders: Membership) -> StoreSummary:
    """Summarize a store without changing it. Raises `NotRecoverableError`."""
    if store.last_index <= 1:
        raise NotRecoverableError(
            "its log is empty: recover another node; if every node's log is empty, nothing was ever "
            "acknowledged, and all nodes can start again with empty data directories"
        )
    adopted = store.meta(ADOPTED_META)
    if adopted is not None:
        founders = msgspec.structs.replace(founders, cluster=adopted.decode())
    journal = Journal(store, _CACHE_BYTES)
    applied_index = journal.applied_index
    term, _ = journal.hard_state()
    return StoreSummary(
        Memberships(store, journal, applied_index, founders).latest,
        max(term, journal.last_term),
        journal.last_term,
        journal.last_index,
        applied_index,
        journal.clock_ms() or clock_ms(store),
        is_trusted(store) and not store.has_lost_data,
        bool(store.meta(REMOVED_META)),
    )


def recover(store: Store, founders: Membership, node: str, address: str, cluster: str) -> Membership:
    """Make `node`, the owner of this store, the only member of a new `cluster`. Raises `NotRecoverableError`."""
    summary = summarize(store, founders)
    removed = {*summary.membership.removed, *summary.membership.members} - {node}
    membership_after = Membership(cluster, {node: address}, {}, tuple(sorted(removed)))
    store.begin()
    journal = Journal(store, _CACHE_BYTES)
    journal.append(journal.last_index + 1, summary.term + 1, encode_membership(membership_after))
    journal.set_hard_state(summary.term + 1, None)
    mark_initialized(store)
    store.set_meta(REMOVED_META, b"")
    store.commit()
    return membership_after


class SurvivorShard(NamedTuple):
    """One open store of the surviving node. `damage` describes its recorded damage, or is None."""

    number: int
    directory: Path
    store: DiskStore
    damage: str | None


class Survivor(NamedTuple):
    """The data directory of a stopped node, with all its stores open. Use `with survivor(directory) as node`."""

    identity: Identity
    shards: list[SurvivorShard]

    @property
    def founders(self) -> Membership:
        """The initial membership, before any change."""
        return configured(self.identity.members, self.identity.cluster)

    @property
    def address(self) -> str | None:
        """The node's Raft address, if it was recorded. The log contains addresses only after a membership change."""
        known = [read_members(self.shards[0].directory), summarize(self.shards[0].store, self.founders).membership]
        addresses = [membership.members.get(self.identity.node) for membership in known if membership is not None]
        return addresses[-1] or addresses[0]

    def summarize(self) -> list[StoreSummary]:
        """Summarize each shard's store. Raises `NotRecoverableError` or `StorageFailure`."""
        return [summarize(shard.store, self.founders) for shard in self.shards]

    def recover(self, address: str, cluster: str) -> Membership:
        """Make the node the only member of a new `cluster`, in every shard. Raises `StorageFailure`, `OSError`."""
        for shard in self.shards:
            membership_after = recover(shard.store, self.founders, self.identity.node, address, cluster)
            write_members(shard.directory, membership_after)
            record = read_damage_record(shard.directory)
            if record is not None and record.is_diverged:
                remove_damage_record(shard.directory)  # the state is intact, and its intended replacement is gone
        return membership_after


@contextmanager
def survivor(data: Path) -> Iterator[Survivor]:
    """Open the stores in `data`, the data directory of a stopped node.

    Raises `IdentityError`, `NotRecoverableError`, `UnusableError` (also if the node is running) or `StorageFailure`.
    """
    identity = read(data)
    directories = sorted(path for path in data.glob("shard-[0-9]*") if path.is_dir())
    if not directories or any(not (path / STORE).exists() for path in directories):
        raise NotRecoverableError("it has no store, or the store of a shard is missing")
    if any("." in path.name for path in directories) or (data / "shards.json").exists():
        raise NotRecoverableError("this release cannot recover a cluster with shards")
    with ExitStack() as stack:
        shards = []
        for directory in directories:
            number = int(directory.name.removeprefix("shard-"))
            store = DiskStore(
                directory,
                bytes_max=sum(path.stat().st_size for path in (directory / STORE).glob("*/*")) + _HEADROOM_BYTES,
                identity=store_name(number, identity.node, identity.cluster),
            )
            stack.callback(store.close)
            if store.damage is not None:
                raise store.damage
            record = read_damage_record(directory)
            shards.append(SurvivorShard(number, directory, store, record.cause if record is not None else None))
        yield Survivor(identity, shards)
