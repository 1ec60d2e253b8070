"""Recovery: when a majority is lost for good, one stopped node is made a cluster of its own. This is the last resort.

Raft cannot do this, for nobody can know what the lost majority had acknowledged without this node. So an operator does
it by hand, who says that the others will never come back. It makes another cluster:

* It has another identity. So a lost node that does come back, with all it has, is a stranger and merges with nothing.
* The names of all the others count as removed. So an emptied one of them is not taken for a member.

Nothing else tells the two clusters apart. Should a majority of the lost nodes start again after all, it serves its
clients as before, as the old cluster.

What is in the journal stays, also what is not known to be committed: most of it was acknowledged, and what was not was
not refused either. The recovery is an entry after it, so it is in force at once and is committed like everything.

Why one node is recovered, and not all survivors: two that are recovered apart would each believe to be the cluster. The
node with the newest journal is the cluster; the others join it, empty and under new names.

A node has a store for each shard. All are opened before the first is changed, and all get the same new identity. An
operator who was interrupted between two of them does it again, and then all have the same one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from trimaran.cluster.raft.engine import ADOPTED_META, REMOVED_META
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import Membership, Memberships, configured, encode_membership
from trimaran.cluster.raft.trust import is_trusted, mark_initialized
from trimaran.cluster.replica.identity import Identity, read, store_name
from trimaran.cluster.replica.reset import read_damage_record, read_members, remove_damage_record, write_members
from trimaran.storage.base.disk import STORE
from trimaran.storage.base.protocols import Store
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.queries.shard import clock_ms

_CACHE_BYTES = 1024 * 1024
_HEADROOM_BYTES = 4 << 30
"""Room that a store gets beyond what it has: next to nothing is written, and address space may be scarce."""


class StoreSummary(NamedTuple):
    """The contents of a store. Of several survivors, the one with the greatest (last_term, last_index) lost least."""

    membership: Membership
    term: int
    last_term: int
    last_index: int
    applied_index: int
    clock_ms: int
    """The cluster's time when the last operation was entered here; 0 if there is none."""
    is_complete: bool
    """False: it may lack what its node once acknowledged, for its disk or some of its log was lost."""
    is_removed: bool
    """The cluster had removed this node: what it holds is old."""


class NotRecoverableError(Exception):
    """Nothing can be recovered. The message says why."""


def summarize(store: Store, founders: Membership) -> StoreSummary:
    """Read what the store holds, and change nothing. Raises `NotRecoverableError`."""
    if store.last_index <= 1:
        raise NotRecoverableError(
            "it holds nothing but an empty log: recover another node; if none holds more, nothing was ever "
            "acknowledged, and all can begin anew with empty directories"
        )
    adopted = store.meta(ADOPTED_META)
    if adopted is not None:
        founders = msgspec.structs.replace(founders, cluster=adopted.decode())
    journal = Journal(store, _CACHE_BYTES)
    applied_index = journal.applied_index
    term, _ = journal.hard()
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
    """Make `node`, which this store belongs to, the only member of a new `cluster`. Raises `NotRecoverableError`."""
    summary = summarize(store, founders)
    removed = {*summary.membership.removed, *summary.membership.members} - {node}
    membership_after = Membership(cluster, {node: address}, {}, tuple(sorted(removed)))
    store.begin()
    journal = Journal(store, _CACHE_BYTES)
    journal.append(journal.last_index + 1, summary.term + 1, encode_membership(membership_after))
    journal.set_hard(summary.term + 1, None)
    mark_initialized(store)
    store.set_meta(REMOVED_META, b"")
    store.commit()
    return membership_after


class SurvivorShard(NamedTuple):
    """One of the survivor's stores, open. `damage`: why it is known not to be what was written, or None."""

    number: int
    directory: Path
    store: DiskStore
    damage: str | None


class Survivor(NamedTuple):
    """A stopped node's data directory with all its stores open: `with survivor(directory) as node`."""

    identity: Identity
    shards: list[SurvivorShard]

    @property
    def founders(self) -> Membership:
        """The membership that was in force before any change."""
        return configured(self.identity.members, self.identity.cluster)

    @property
    def address(self) -> str | None:
        """The address at which others reached the node, if it is remembered: no entry has it before a change."""
        known = [read_members(self.shards[0].directory), summarize(self.shards[0].store, self.founders).membership]
        addresses = [membership.members.get(self.identity.node) for membership in known if membership is not None]
        return addresses[-1] or addresses[0]

    def summarize(self) -> list[StoreSummary]:
        """Read what each shard holds. Raises `NotRecoverableError`, `StorageFailure`."""
        return [summarize(shard.store, self.founders) for shard in self.shards]

    def recover(self, address: str, cluster: str) -> Membership:
        """Make the node the only member of a new `cluster`, in every shard. Raises `StorageFailure`, `OSError`."""
        for shard in self.shards:
            membership_after = recover(shard.store, self.founders, self.identity.node, address, cluster)
            write_members(shard.directory, membership_after)
            record = read_damage_record(shard.directory)
            if record is not None and record.is_diverged:
                remove_damage_record(shard.directory)  # the state is intact, and the one that was to replace it is gone
        return membership_after


@contextmanager
def survivor(data: Path) -> Iterator[Survivor]:
    """Open what a stopped node has in its directory `data`.

    Raises `IdentityError`, `NotRecoverableError`, `UnusableError` (also when the node runs), `StorageFailure`.
    """
    identity = read(data)
    directories = sorted(path for path in data.glob("shard-[0-9]*") if path.is_dir())
    if not directories or any(not (path / STORE).exists() for path in directories):
        raise NotRecoverableError("it holds no log, or not that of every shard")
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
