"""The lifecycle of a replica: opens its store, reopens it after a snapshot is installed, and repairs damage.

Each kind of damage has its own repair. If that fails, the replica falls back to a reset (`cluster.replica.reset`).

    damaged log entries     fetched from peers (`cluster.replica.entry_repair`), while the replica runs if it can
    damaged state           replaced with a snapshot (`cluster.replica.resync`), while a stub replaces the replica
    state does not open     moved aside once a reset is approved; the log is kept and the replica is marked as lost
    anything else           the whole store is moved aside once a reset is approved

Damage that every replica has is not repaired again: the replica serves in spite of it (`cluster.replica.known_damage`).
A healthy store that leaves no free space for a snapshot is deleted once a reset is approved.

The damage record is written before any repair starts. It is removed when the repair is durable, or when the replacement
store has been marked as lost. On a full disk, repairs are attempted without the record, but nothing is moved aside.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from math import inf
from pathlib import Path

import structlog

from trimaran.cluster.metrics import ProcessMetrics, ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse
from trimaran.cluster.raft.engine import SnapshotInstalledError
from trimaran.cluster.raft.membership import Membership, configured
from trimaran.cluster.raft.messages import Message, PatchRequest, PatchResponse, ResetRequest, SnapshotChunk
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.raft.trust import mark_lost
from trimaran.cluster.replica.crash_check import verify_after_crash
from trimaran.cluster.replica.entry_repair import EntryRepairer, read_patches
from trimaran.cluster.replica.known_damage.lost_writes import describe_loss
from trimaran.cluster.replica.known_damage.tracker import KnownDamage
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.cluster.replica.resync import StateResync
from trimaran.cluster.replica.scrub import ScrubCounters
from trimaran.cluster.replica.side_files import (
    DamageRecord,
    read_damage_record,
    read_members,
    remove_damage_record,
    write_damage_record,
    write_members,
)
from trimaran.cluster.replica.stub import RepairStub
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.disk import DAMAGED_FOLDER, remove_damaged_store, set_aside
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.block import BadChecksumError
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.preallocation import is_disk_full
from trimaran.storage.operations.refusals import Refused

CHECKSUM_RETRY_WINDOW_S = 60.0
"""After a bad message checksum has caused the store to be reopened, a second one within this time exits the process."""

RESYNC_BACKOFF_S = 60.0
"""Minimum time between two state resyncs. If damage remains after one, it probably needs a different repair."""

OBSOLETE_CAUSE = "the newly compacted file does not match its checksums when read back"
"""Releases up to 0.2.0 record this as damage to the state, although the file is discarded and the store is intact."""

LOSS_REMEDY = (
    "there is no other voter to repair it from: keep a copy of the data directory, and put the log's files back if "
    "they still exist. Otherwise restore a backup, or continue without those writes with trimaran recover"
)

_log = structlog.get_logger()


class TickResult(Enum):
    """Whether a tick kept the replica, replaced it after installing a snapshot, or restarted it because of damage."""

    NONE = auto()
    INSTALLED = auto()
    RESTARTED = auto()


def _shard(membership: Membership) -> int:
    """Return the shard of a membership. Copies that it lists belong to later shards."""
    return min(map(shard_of, membership.members))


class Lifecycle:
    """Owns the store and the replica, or the stub that replaces the replica during a repair."""

    def __init__(
        self,
        name: str,
        membership: Membership,
        directory: Path,
        *,
        open_store: Callable[[], DiskStore],
        create_replica: Callable[[Membership, DiskStore, ScrubCounters, str | None], Replica],
        post: Callable[[str, Message], None],
        monotonic: Callable[[], float],
        keys: Sequence[StorageKey] = (),
    ) -> None:
        """Open the store and build the replica on it.

        `create_replica(membership, store, counters, damage)` builds a replica. `membership` comes from the node's
        configuration, and applies until a later one is known to have been in effect. It determines which peers are
        asked for help if the store does not open, and which members a replica starts with after a reset.

        Raises the errors of `open_store`. `DamageError` is raised only if there are no peers to repair from.
        """
        self._name = name
        self._directory = directory
        self._keys = keys
        self._configured = membership
        self._persisted = read_members(directory)
        if self._persisted is not None and _shard(self._persisted) != _shard(membership):
            self._persisted = None  # it is that of the parent, from before this shard was split off
        self._membership = self._persisted or membership
        self._open_store = open_store
        self._create_replica = create_replica
        self._post = post
        self._monotonic = monotonic
        self.counters = ScrubCounters()
        self._known = KnownDamage(directory, self.counters)
        self.store: DiskStore | None = None
        self._record = read_damage_record(directory)
        self._was_lost = False
        self._checksum_error_s: float | None = None
        self._pending_error: DamageError | BadChecksumError | None = None
        self._repair: EntryRepairer | StateResync | None = None
        self._inbox: list[tuple[str, Message]] = []
        self._blocking_entries = frozenset[int]()
        """The damaged entries that prevent the replica from running, so that a stub has replaced it."""
        self._resync_attempts = 0
        self._next_resync_s = -inf
        self._is_state_aside = False
        self.replica = self._open()
        self._restore_founders()
        if self._known.tolerance.finding and isinstance(self.replica, Replica):
            self.replica.scrub.verify_log()  # an upgrade may have corrected the check

    # --- opening ------------------------------------------------------------------------------------------------------

    def _open(self, blocking_error: DamageError | None = None) -> Replica | RepairStub:
        """Open the store and build the replica on it. Return a stub if that fails, or for a `blocking_error`."""
        self._close()
        try:
            # Without peers there is no repair, so a finding could only prevent the start.
            known_cause = self._known.tolerance.state_cause
            finding = None if self._is_alone else verify_after_crash(self._directory, known_cause, self._keys)
            store = self.store = self._open_store()
            store.tolerate(self._known.tolerance)
            loss = describe_loss(store) if store.has_lost_data and self._is_alone else ""
            if not loss:
                self._mark_lost_if_needed(store)
        except DamageError as error:
            self._close()
            return self._create_stub(error)
        if loss:  # it needs no damage record, which would outlast the return of the files
            self._close()
            _log.critical("the log has lost entries", cause=loss, remedy=LOSS_REMEDY)
            raise DamageError(loss)
        if self._record is not None and self._record.cause == OBSOLETE_CAUSE:
            self._remove_record()
        if (damage := store.damage) is not None:
            self._record_damage(str(damage), damage.entries)
            unapplied = [index for index in damage.entries if index > store.checkpoint_index]
            if unapplied or not damage.entries:
                blocking_error = DamageError(str(damage), unapplied)
        if (blocking_error := finding or blocking_error) is not None:
            return self._create_stub(blocking_error)
        try:
            replica = self._create_replica(
                self._latest_membership, store, self.counters, self._record.cause if self._record is not None else None
            )
        except DamageError as error:
            return self._open(error)
        self._was_lost = replica.engine.is_lost
        self._is_state_aside = False
        return replica

    def _restore_founders(self) -> None:
        """Use the configured members if `members.json` lists others, although the cluster has never changed them.

        Releases up to 0.2.0 can leave a reverted first change in that file. The process checks before its first tick
        that the configured members are those with which this data directory was created.
        """
        engine = self.replica.engine
        founders = self._configured.members
        if self.store is None or shard_of(self._name) or not engine.is_trusted or engine.memberships.is_changed:
            return
        if engine.membership.members.keys() != founders.keys():
            self._membership = configured(founders, engine.membership.cluster)
            damage = self._record.cause if self._record is not None else None
            self.replica = self._create_replica(self._membership, self.store, self.counters, damage)

    def _mark_lost_if_needed(self, store: DiskStore) -> None:
        """Mark the replica as lost if it may have forgotten votes or acknowledged entries.

        Raises `DamageError` if the store is damaged beyond salvage and there are no other voters.
        """
        if self._is_alone and store.damage and not store.repair.is_salvageable_alone(store.damage):
            raise store.damage
        is_empty = self._record is not None and store.checkpoint_index == 0 and store.last_index <= 1
        is_new = is_empty or (store.is_stateless and not self._is_alone)
        if not (is_new or store.has_lost_data):
            return
        if self._record is None and store.damage is None:
            self.counters.damages += 1
            event = "the log has lost entries" if store.has_lost_data else "the state database is missing"
            remedy = "this replica rejoins the quorum once it has caught up; start any stopped node, and keep its data"
            _log.critical(event, cause=store.loss or None, remedy=remedy)
        store.begin()
        mark_lost(store)
        store.commit(store.committed_index)
        if is_new and store.damage is None:
            self._remove_record()

    @property
    def _is_alone(self) -> bool:
        return self._membership.voters.keys() == {self._name}

    @property
    def _other_voters(self) -> set[str]:
        """The other voters, in the current membership and in the last one that was known to be in effect."""
        return {*self._membership.voters, *self.replica.engine.membership.voters} - {self._name}

    @property
    def _latest_membership(self) -> Membership:
        """The latest known membership that includes this node. The configured nodes may all have been replaced."""
        return self._membership if self._name in self._membership.members else self._configured

    def _create_stub(self, error: DamageError) -> RepairStub:
        """Create a stub that polls the peers for a reset. Raises `error` if there are no other voters."""
        record = self._record_damage(str(error), error.entries)
        if self._is_alone:
            self._close()
            raise error
        self._blocking_entries = error.entries
        return RepairStub(
            self._name, record.cause, self._membership, self.counters, post=self._post, monotonic=self._monotonic
        )

    def _record_damage(self, cause: str, entries: frozenset[int]) -> DamageRecord:
        """Record damage before any repair starts. Damage to the state takes precedence over damaged entries."""
        record = self._record
        if record is None:
            self.counters.damages += 1
            remedy = (
                "there is no other voter to repair it from: check the disk, and restore a backup if messages are lost"
                if self._is_alone
                else "it will be repaired from the other nodes"
            )
            _log.critical("the store is damaged", cause=cause, remedy=remedy)
        elif not record.entries or (entries and entries <= record.entries):
            return record
        elif entries:
            entries |= record.entries
        return self._set_record(DamageRecord(cause, entries))

    def _set_record(self, record: DamageRecord) -> DamageRecord:
        self._record = record
        self._repair = None
        self._known.on_new_record()
        if not self._write_record(record):
            _log.error("cannot record the damage: the disk is full", remedy="free up disk space for the repair")
        return record

    def _write_record(self, record: DamageRecord) -> bool:
        """Write the damage record. Return False if the disk is full.

        A missing record is harmless, because the damage is detected again after a restart.
        """
        try:
            write_damage_record(self._directory, record)
        except OSError as error:
            if not is_disk_full(error):
                raise StorageFailure(f"cannot record the damage: {error}") from error
            return False
        return True

    def _remove_record(self) -> None:
        remove_damage_record(self._directory)
        self._record = None

    # --- ticking ------------------------------------------------------------------------------------------------------

    def deliver(self, node: str, message: Message) -> None:
        """Queue a message from another replica for the next tick."""
        kind = type(message)
        if type(message) is ResetRequest and self._known.has_seen(message.cause, self._record):
            self._post(node, PatchResponse(0, [], shared_cause=message.cause))
            if message.cause == self._known.tolerance.state_cause:
                return  # this replica could not supply an intact state, so it must not approve the reset
        if (
            kind is PatchRequest
            or kind is PatchResponse
            or (kind is SnapshotChunk and isinstance(self._repair, StateResync))
        ):
            self._inbox.append((node, message))
        else:
            self.replica.deliver(node, message)

    def next_wakeup(self) -> float:
        """Monotonic time in seconds at which `tick` must run even if nothing arrives."""
        wakeup_s = self.replica.next_wakeup()
        return wakeup_s if self._repair is None else min(wakeup_s, self._repair.next_s)

    def short_tick(self) -> float:
        """Run `Replica.short_tick`. Return -inf if the store may be damaged: a full tick must then run first."""
        if (
            isinstance(self.replica, Replica)
            and not self._inbox
            and self._pending_error is None
            and self._record is None
        ):
            try:
                return self.replica.short_tick()
            except (BadChecksumError, DamageError) as error:
                self.report_damage(error)
        return -inf

    def tick(self) -> TickResult:
        """Run a tick, and replace the replica if necessary. Raises `StorageFailure` if the disk has failed."""
        try:
            if self._pending_error is not None:
                raise self._pending_error
            self.replica.tick()
            if isinstance(self.replica, Replica):
                self._monitor(self.replica)
            if self._inbox:
                self._read_inbox()
            if not (self._make_space() if self._record is None else self._step_repair(self._record)):
                return TickResult.NONE
        except SnapshotInstalledError:
            # Peers treat a replica that has requested a reset as damaged until it reconnects.
            has_polled = isinstance(self.replica, Replica) and self.replica.space_reset_poll is not None
            self.replica = self._open()
            return TickResult.RESTARTED if has_polled else TickResult.INSTALLED
        except BadChecksumError as error:
            self._on_bad_checksum(error)
        except DamageError as error:
            self._on_damage(error)
        except AssertionError as error:
            # A damaged state can hide records. An exit would also stop the node's other replicas.
            if self._record is None or self._record.entries or self._is_alone or isinstance(self.replica, RepairStub):
                raise
            _log.warning("the damaged state is unusable until it is repaired", cause=str(error))
            self._on_damage(DamageError(self._record.cause))
        return TickResult.RESTARTED

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for node, message in inbox:
            if type(message) is PatchRequest:
                self._post(node, read_patches(None if self.store is None else self.store.repair, message))
            elif type(message) is PatchResponse and message.shared_cause:
                if self._record is not None and self._record.cause == message.shared_cause:
                    self._known.on_shared(node)
            elif self._repair is not None:
                self._repair.on_message(node, message, self._monotonic())

    def _monitor(self, replica: Replica) -> None:
        if replica.scrub.damage is not None:
            self._record_damage(replica.scrub.damage, replica.scrub.damaged_entries)
        elif replica.damage is not None and self._record is None:
            self._record_divergence(replica.damage)
        if self.store is not None:
            self._known.step(self.store, self._monotonic())
        is_lost = replica.engine.is_lost
        if is_lost and not self._was_lost:
            self._was_lost = True
            self.counters.damages += 1
            _log.critical(
                "the log lacks entries that this replica had acknowledged",
                remedy="it rejoins the quorum once it has caught up; check that its disk honours fsync",
            )
        elif self._was_lost and not is_lost:
            self._was_lost = False
            if self.counters.damages or not shard_of(self._name):  # every new replica of a data shard starts as lost
                self.counters.repairs += 1
                _log.warning("the replica is repaired", applied_index=replica.engine.applied_index)
        if replica.engine.is_trusted and self._membership is not replica.engine.membership:
            self._persist_membership(self._settled_membership())

    def _settled_membership(self) -> Membership:
        """Return the membership to record, which excludes a change that may still be truncated.

        Neither a stub nor a replica without an earlier membership entry could revert such a change.
        """
        *earlier, latest = self.replica.engine.memberships.known
        # No other leader can truncate the change of the only voter, or the entry that founds a data shard.
        if not earlier or earlier[-1].voters.keys() == {self._name} or _shard(earlier[-1]) != _shard(latest):
            return latest
        return self._persisted or earlier[-1]  # the record is newer after a restart or a forced recovery

    def _persist_membership(self, membership: Membership) -> None:
        """Persist a membership next to the store. It must come from a replica that has lost no data."""
        self._membership = membership
        if membership == self._persisted:
            return
        self._persisted = membership
        try:
            write_members(self._directory, membership)
        except OSError as error:
            _log.error(
                "cannot write members.json",
                cause=error.strerror,
                remedy="free up disk space; until then, a repair would contact the previous members",
            )

    def _make_space(self) -> bool:
        """Delete the store if a snapshot needs its space and a reset has been approved.

        Return whether the replica was replaced. It is also replaced when the space is no longer needed, which ends its
        poll.
        """
        replica = self.replica
        if not isinstance(replica, Replica) or replica.space_reset_poll is None:
            return False
        if replica.engine.needs_old_space:
            if not replica.space_reset_poll.is_reset_approved:
                return False
            _log.warning("deleting the outdated store to make space for a snapshot: the other nodes have all its data")
            self._close()
            set_aside(self._directory)
            remove_damaged_store(self._directory)
            self._record = DamageRecord(replica.space_reset_poll.cause)  # so that the empty store is marked as lost
        self.replica = self._open()
        return True

    # --- damage -------------------------------------------------------------------------------------------------------

    def _on_bad_checksum(self, error: BadChecksumError) -> None:
        """Recover after reading a message whose checksum does not match.

        The log entry that holds the message is repaired. If the entry is intact on a second read, the store is reopened
        and verified.
        """
        if (damage := self._damage_of(error.entry)) is not None:
            self._on_damage(damage)
            return
        now_s = self._monotonic()
        if self._checksum_error_s is not None and now_s - self._checksum_error_s < CHECKSUM_RETRY_WINDOW_S:
            raise error
        self._checksum_error_s = now_s
        _log.error("a message does not match its checksum: reopening and verifying the store", cause=str(error))
        self._open_and_verify()

    def _damage_of(self, index: int | None) -> DamageError | None:
        if index is None or self.store is None:
            return None
        try:
            hole = self.store.repair.damaged_entry(index)
            is_intact = not hole.ranges or self.store.repair.read_patch(hole) is not None
        except DamageError as error:
            return error
        return None if is_intact else DamageError(f"log entry {index} does not match its checksum", [index])

    def _open_and_verify(self) -> None:
        self.replica = self._open()
        if isinstance(self.replica, Replica):
            self.replica.scrub.verify_log()

    def _on_damage(self, error: DamageError) -> None:
        """Recover after a tick was rolled back because it hit damage.

        Each time the same damage recurs, fall back one step: first to a replica that is marked as damaged, then to a
        stub, then to a stub without a store.
        """
        if error is self._pending_error and str(error) == self._known.tolerance.state_cause:
            self.replica = self._open()  # only a local read has failed
            return
        if self._is_alone:
            self._salvage_alone(error)
            return
        known = self._record
        if self._record_damage(str(error), error.entries) is not known:
            self.replica = self._open()
        elif isinstance(self.replica, Replica):
            self.replica = self._open(error)
        else:
            self._close()
            self.replica = self._create_stub(error)

    def _salvage_alone(self, error: DamageError) -> None:
        """Reopen the store of the only voter, so that the next tick salvages the entries. Otherwise raise `error`."""
        if error.entries:
            self._record_damage(str(error), error.entries)
            self.replica = self._open()
        if self.store is None or not error.entries or not self.store.repair.is_salvageable_alone(error):
            raise error

    def _step_repair(self, record: DamageRecord) -> bool:
        """Run the next step of the repair. Return whether the replica was replaced."""
        replica = self.replica
        now_s = self._monotonic()
        is_usable = self.store is not None and self.store.damage is None
        if is_usable and self._known.accept_if_shared(record, self._other_voters, now_s):
            self._remove_record()
            self.replica = self._open()
            return True
        if self._repair is None and self.store is not None:
            if record.entries:
                on_patched = partial(self._known.on_patched, self.store)
                self._repair = EntryRepairer(
                    self._name, self.store.repair, record.entries, post=self._post, on_patched=on_patched
                )
            elif now_s >= self._next_resync_s and isinstance(replica, RepairStub):
                self._repair = StateResync(self.store, self._resync_attempts, self._post, now_s, record)
            elif now_s >= self._next_resync_s and isinstance(replica, Replica) and replica.may_resync:
                self.replica = self._open(DamageError(record.cause))
                return True
        repair = self._repair
        if isinstance(repair, EntryRepairer):
            learners = replica.engine.membership.learners.keys() - {self._name}
            is_repaired = repair.step(replica.connected_peers, self._other_voters, learners, now_s)
        else:
            is_repaired = repair is not None and repair.step(replica.connected_peers, now_s)
        if isinstance(repair, StateResync) and (is_repaired or repair.has_failed):
            self._resync_attempts = self._resync_attempts + 1
            self._next_resync_s = now_s + RESYNC_BACKOFF_S
        if is_repaired and isinstance(repair, StateResync) and repair.missing_entries:
            self._set_record(
                DamageRecord("the new state needs message bodies that this replica lacks", repair.missing_entries)
            )
            self.replica = self._open()
        elif is_repaired:
            self._finish_repair(record)
        elif isinstance(repair, StateResync) and repair.has_failed:
            self.replica = self._open()
        elif (
            isinstance(repair, EntryRepairer)
            and self._blocking_entries
            and self._blocking_entries.isdisjoint(repair.entries)
        ):
            self._record = DamageRecord(record.cause, frozenset(repair.entries))
            self.replica = self._open()  # as a follower it may learn that the remaining entries are no longer needed
        elif replica.is_reset_approved and (repair is None or repair.has_failed) and self._write_record(record):
            self._set_aside()
        return self.replica is not replica

    def _finish_repair(self, record: DamageRecord) -> None:
        """Restart as a healthy replica, and verify the whole log, since there may be more damage."""
        self._known.on_repaired(record, self._monotonic())
        self._remove_record()
        self._open_and_verify()
        if not self._was_lost:  # a lost replica counts as repaired only when a leader has readmitted it
            self.counters.repairs += 1
            _log.warning("the replica is repaired", repaired_entries=len(record.entries), new_state=not record.entries)

    def _set_aside(self) -> None:
        keeps_log = self._is_state_aside = self.store is None and not self._is_state_aside
        _log.critical(
            "reset approved by a majority: moving the store aside", kept_as=DAMAGED_FOLDER, keeps_log=keeps_log
        )
        last = self._settled_membership()
        if last.cluster == self._membership.cluster and last.age > self._membership.age:
            self._persist_membership(last)
        self._close()
        set_aside(self._directory, keeps_log)
        self.replica = self._open()

    def change_shard(self, membership: Membership, found: Callable[[DiskStore], bool]) -> None:
        """Continue as a replica of the new shard that this copy was made for (`cluster.replica.shards.founding`).

        Clients are waiting, so `found` converts the open store if it can. Otherwise `open_store` has to.
        """
        self._configured = self._membership = membership
        self._persisted = None
        self._inbox.clear()
        with suppress(DamageError):  # opening the store finds it again
            if self.store is not None and self._record is None and self._pending_error is None and found(self.store):
                self.replica = self._create_replica(membership, self.store, self.counters, None)
                return
        self.replica = self._open()

    def resync(self, source: str) -> None:
        """Stop serving and replace the state with a snapshot from `source`, at the operator's request."""
        if source == self._name or (self._record is not None and self._record.source == source):
            return
        cause = f"the operator requested a resync from {source}"
        self._record_divergence(cause, source)
        if isinstance(self.replica, Replica):
            self.replica.mark_damaged(cause)

    def _record_divergence(self, cause: str, source: str = "") -> None:
        """Record that this replica's state differs from the one that was chosen for the cluster."""
        self.counters.damages += self._record is None
        _log.warning("the state will be replaced with a snapshot", cause=cause)
        self._set_record(DamageRecord(cause, is_diverged=True, source=source))
        self._next_resync_s = -inf

    def report_damage(self, error: DamageError | BadChecksumError) -> None:
        """Report damage that was found between ticks. The next tick handles it, unless it is known and harmless."""
        if str(error) != self._known.tolerance.state_cause or self.store is None or self.store.is_stopped:
            self._pending_error = error

    # --- between ticks ------------------------------------------------------------------------------------------------

    def read_local(self, request: LocalReadRequest) -> LocalReadResponse:
        """Answer a query from the replica's applied state, unless the replica is damaged."""
        if isinstance(self.replica, Replica):
            try:
                return self.replica.read_local(request)
            except (BadChecksumError, DamageError) as error:
                self.report_damage(error)
        return LocalReadResponse(request.number, Refused(REPLICA_DAMAGED), b"", 0, None)

    @property
    def damaged_entries(self) -> int:
        """Number of log entries that are known to be damaged and have not been repaired yet."""
        known = self._repair if isinstance(self._repair, EntryRepairer) else self._record
        return 0 if known is None else len(known.entries)

    def measure(self, process: ProcessMetrics, connected: Container[str]) -> ShardMetrics:
        """Return the replica's metrics. If its store is damaged, return only those of the process."""
        try:
            return self.replica.measure(process, connected)
        except DamageError as error:
            self.report_damage(error)
            return ShardMetrics(process, ReplicaMetrics(), {})

    def close(self) -> None:
        """Close the store."""
        self._close()

    def _close(self) -> None:
        if self.store is not None:
            self.store.close()
        self.store = self._repair = self._pending_error = None
        self._blocking_entries = frozenset()
