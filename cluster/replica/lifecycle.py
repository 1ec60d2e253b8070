"""The lifecycle of a replica: opens its store, again when it has got the state of another one, and repairs damage.

Each kind of damage has its cure, and what that does not cure goes by the rules of `cluster.replica.reset`:

    log entries                  are mended (`cluster.replica.entry_repair`), beside the replica if it can run
    the state                    is replaced (`cluster.replica.resync`), while a stand-in takes the replica's place
    a state that does not open   is set aside once the replica is spared, which is lost then; the log stays
    whatever is left             the whole store is set aside once the replica is spared

A sound store that leaves no free space for a snapshot is deleted once the replica is spared.

The note that a store is damaged is written before anything is done about it. It is removed when the cure is durable, or
when the store that was opened in the place of the old one knows that it is lost.
On a full disk cures are tried without the note, but nothing is set aside.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from enum import Enum, auto
from math import inf
from pathlib import Path

import structlog

from trimaran.cluster.metrics import ProcessMetrics, ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse
from trimaran.cluster.raft.engine import SnapshotInstalledError
from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.raft.messages import Message, PatchRequest, PatchResponse, SnapshotChunk
from trimaran.cluster.raft.trust import mark_lost
from trimaran.cluster.replica.entry_repair import EntryRepairer, read_patches
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import (
    REPLICA_DAMAGED,
    DamageRecord,
    RepairStub,
    read_damage_record,
    read_members,
    remove_damage_record,
    write_damage_record,
    write_members,
)
from trimaran.cluster.replica.resync import StateResync
from trimaran.cluster.replica.scrub import ScrubCounters
from trimaran.storage.base.disk import DAMAGED_FOLDER, remove_damaged_store, set_aside
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.block import BadChecksumError
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.preallocation import is_disk_full
from trimaran.storage.operations.refusals import Refused

CHECKSUM_RETRY_WINDOW_S = 60.0
"""Time after the store was read anew because of a bad message, in which another one ends the process."""

RESYNC_BACKOFF_S = 60.0
"""Time after a state was taken, or could not be, in which no other is: what is damaged still needs more than that."""

_log = structlog.get_logger()


class TickResult(Enum):
    """The outcome of a tick: the replica is the same, has the state of another one, or begins again after damage."""

    NONE = auto()
    INSTALLED = auto()
    RESTARTED = auto()


class Lifecycle:
    """Holds the replica, or the stand-in for it, and its store."""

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
    ) -> None:
        """Open the store and build the replica on it.

        make(membership, store, tally, ailing) builds a replica. membership: the one in the node's configuration. It
        counts until another one is known to have been in force. It tells whom to ask should the store not open, and
        with what a replica begins that has forgotten everything.

        Raises what `open_store` raises, but `DamageError` only when there are no others to get everything from.
        """
        self._name, self._directory = name, directory
        self._configured, self._persisted = membership, read_members(directory)
        self._membership = self._persisted or membership
        self._open_store, self._create_replica, self._post, self._monotonic = (
            open_store,
            create_replica,
            post,
            monotonic,
        )
        self.counters = ScrubCounters()
        self.store: DiskStore | None = None
        self._record = read_damage_record(directory)
        self._was_lost = False
        self._checksum_error_s: float | None = None
        self._pending_error: DamageError | BadChecksumError | None = None
        self._repair: EntryRepairer | StateResync | None = None
        self._inbox: list[tuple[str, Message]] = []
        self._blocking_entries = frozenset[int]()
        """The damaged entries because of which a stand-in has the replica's place."""
        self._resync_attempts, self._next_resync_s = 0, -inf
        self._is_state_aside = False
        self.replica = self._open()

    # --- opening ------------------------------------------------------------------------------------------------------

    def _open(self, blocking_error: DamageError | None = None) -> Replica | RepairStub:
        """Open the store and build the replica on it. Return a stub if that fails, or for a `blocking_error`."""
        self._close()
        try:
            store = self.store = self._open_store()
            self._mark_lost_if_needed(store)
        except DamageError as error:
            self._close()
            return self._create_stub(error)
        if (damage := store.damage) is not None:
            self._record_damage(str(damage), damage.entries)
            unapplied = [index for index in damage.entries if index > store.checkpoint_index]
            if unapplied or not damage.entries:
                blocking_error = DamageError(str(damage), unapplied)
        if blocking_error is not None:
            return self._create_stub(blocking_error)
        try:
            replica = self._create_replica(
                self._latest_membership, store, self.counters, self._record.cause if self._record is not None else None
            )
        except DamageError as error:
            return self._open(error)
        self._was_lost, self._is_state_aside = replica.engine.is_lost, False
        return replica

    def _mark_lost_if_needed(self, store: DiskStore) -> None:
        """Write down that the replica may have lost what it had promised, if so. Raises `DamageError` if it is alone
        with its damage."""
        if self._is_alone and (store.has_lost_data or store.damage is not None):
            raise store.damage or DamageError("the log has lost entries that were acknowledged")
        is_empty = self._record is not None and store.checkpoint_index == 0 and store.last_index <= 1
        is_new = is_empty or (store.is_stateless and not self._is_alone)
        if not (is_new or store.has_lost_data):
            return
        if self._record is None and store.damage is None:
            self.counters.damages += 1
            event = "the log has lost entries" if store.has_lost_data else "the state is gone"
            _log.critical(event, remedy="the others vouch for this replica when it has all again")
        store.begin()
        mark_lost(store)
        store.commit(store.committed_index)
        if is_new and store.damage is None:
            self._remove_record()

    @property
    def _is_alone(self) -> bool:
        return self._membership.voters.keys() == {self._name}

    @property
    def _latest_membership(self) -> Membership:
        """The latest known membership with this node in it. All the configured nodes may have gone."""
        return self._membership if self._name in self._membership.members else self._configured

    def _create_stub(self, error: DamageError) -> RepairStub:
        """Make a stand-in that asks the others to be spared. Raises `error` when there are no others."""
        record = self._record_damage(str(error), error.entries)
        if self._is_alone:
            self._close()
            raise error
        self._blocking_entries = error.entries
        return RepairStub(
            self._name, record.cause, self._membership, self.counters, post=self._post, monotonic=self._monotonic
        )

    def _record_damage(self, cause: str, entries: frozenset[int]) -> DamageRecord:
        """Write down that the store is damaged, before anything is done about it. Damage to the state comes first."""
        record = self._record
        if record is None:
            self.counters.damages += 1
            _log.critical("the store is damaged", cause=cause, remedy="it is repaired from the others")
        elif not record.entries or (entries and entries <= record.entries):
            return record
        elif entries:
            entries |= record.entries
        return self._set_record(DamageRecord(cause, entries))

    def _set_record(self, record: DamageRecord) -> DamageRecord:
        self._record, self._repair = record, None
        if not self._write_record(record):
            _log.error("the disk is too full to note the damage", remedy="make room: a repair needs some")
        return record

    def _write_record(self, record: DamageRecord) -> bool:
        """Returns False on a full disk. That ends nothing: after a restart the damage is found again."""
        try:
            write_damage_record(self._directory, record)
        except OSError as error:
            if not is_disk_full(error):
                raise StorageFailure(f"damage cannot be noted: {error}") from error
            return False
        return True

    def _remove_record(self) -> None:
        remove_damage_record(self._directory)
        self._record = None

    # --- ticking ------------------------------------------------------------------------------------------------------

    def deliver(self, node: str, message: Message) -> None:
        """Handle a message of another replica in the next tick."""
        kind = type(message)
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
        """See `Replica.short_tick`. -inf: there may be damage, and a whole tick must follow before anything else."""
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
        """Have the replica tick, and replace it if it must be. Raises `StorageFailure` when the disk has failed."""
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
            # The others count a replica that has asked to be spared as damaged until it reconnects.
            has_polled = isinstance(self.replica, Replica) and self.replica.space_reset_poll is not None
            self.replica = self._open()
            return TickResult.RESTARTED if has_polled else TickResult.INSTALLED
        except BadChecksumError as error:
            self._on_bad_checksum(error)
        except DamageError as error:
            self._on_damage(error)
        return TickResult.RESTARTED

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for node, message in inbox:
            if type(message) is PatchRequest:
                self._post(node, read_patches(self.store, message))
            elif self._repair is not None:
                self._repair.on_message(node, message, self._monotonic())

    def _monitor(self, replica: Replica) -> None:
        if replica.scrub.damage is not None:
            self._record_damage(replica.scrub.damage, replica.scrub.damaged_entries)
        elif replica.damage is not None and self._record is None:
            self._record_divergence(replica.damage)
        is_lost = replica.engine.is_lost
        if is_lost and not self._was_lost:
            self._was_lost = True
            self.counters.damages += 1
            _log.critical(
                "the log lacks entries that this replica had acknowledged",
                remedy="the others vouch for it when it has all again; see whether its disk keeps what is synced",
            )
        elif self._was_lost and not is_lost:
            self._was_lost = False
            self.counters.repairs += 1
            _log.warning("the replica is repaired", applied_index=replica.engine.applied_index)
        if replica.engine.is_trusted and self._membership is not replica.engine.membership:
            self._persist_membership(replica.engine.membership)

    def _persist_membership(self, membership: Membership) -> None:
        """Write down the membership in force, as a replica knows it that has forgotten nothing."""
        self._membership = membership
        if membership == self._persisted:
            return
        self._persisted = membership
        try:
            write_members(self._directory, membership)
        except OSError as error:
            _log.error(
                "the members could not be remembered beside the store",
                cause=error.strerror,
                remedy="make room; should the store be damaged now, this node asks those it knew before",
            )

    def _make_space(self) -> bool:
        """Delete the store if a snapshot needs its space and the others can spare it.

        Returns whether the replica was replaced. It also is when the space is no longer needed, to end its request.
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
        """Go on after a message was read that is not what was logged.

        Its entry is mended. If that is right at a second look, or nobody can be asked, the whole store is read anew.
        """
        if not self._is_alone and (damage := self._damage_of(error.entry)) is not None:
            self._on_damage(damage)
            return
        now_s = self._monotonic()
        if self._checksum_error_s is not None and now_s - self._checksum_error_s < CHECKSUM_RETRY_WINDOW_S:
            raise error
        self._checksum_error_s = now_s
        _log.error("a message does not match its checksum: the store is read anew", cause=str(error))
        self._open_and_verify()

    def _damage_of(self, index: int | None) -> DamageError | None:
        if index is None or self.store is None:
            return None
        try:
            hole = self.store.damaged_entry(index)
            is_intact = not hole.ranges or self.store.read_patch(hole) is not None
        except DamageError as error:
            return error
        return None if is_intact else DamageError(f"log entry {index} does not match its checksum", [index])

    def _open_and_verify(self) -> None:
        self.replica = self._open()
        if isinstance(self.replica, Replica):
            self.replica.scrub.verify_log()

    def _on_damage(self, error: DamageError) -> None:
        """Go on after damage was met within a tick, which is undone. Each time that the same is met, do with less: as
        an ailing replica, as a stand-in, and without the store."""
        if self._is_alone:
            raise error
        known = self._record
        if self._record_damage(str(error), error.entries) is not known:
            self.replica = self._open()
        elif isinstance(self.replica, Replica):
            self.replica = self._open(error)
        else:
            self._close()
            self.replica = self._create_stub(error)

    def _step_repair(self, record: DamageRecord) -> bool:
        """Take the next step against the damage. Returns whether the replica was replaced."""
        replica, now_s = self.replica, self._monotonic()
        if self._repair is None and self.store is not None:
            if record.entries:
                self._repair = EntryRepairer(self.store, record.entries, self._post)
            elif now_s >= self._next_resync_s and isinstance(replica, RepairStub):
                self._repair = StateResync(self.store, self._resync_attempts, self._post, now_s, record)
            elif now_s >= self._next_resync_s and isinstance(replica, Replica) and replica.may_resync:
                self.replica = self._open(DamageError(record.cause))
                return True
        repair = self._repair
        is_repaired = repair is not None and repair.step(replica.connected_peers, now_s)
        if isinstance(repair, StateResync) and (is_repaired or repair.has_failed):
            self._resync_attempts, self._next_resync_s = self._resync_attempts + 1, now_s + RESYNC_BACKOFF_S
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
            self.replica = self._open()  # as a follower it may learn that nobody needs the rest
        elif replica.is_reset_approved and (repair is None or repair.has_failed) and self._write_record(record):
            self._set_aside()
        return self.replica is not replica

    def _finish_repair(self, record: DamageRecord) -> None:
        """Begin again as a sound replica, and read the log: where there was some damage there may be more."""
        self._remove_record()
        self._open_and_verify()
        if not self._was_lost:  # else it is repaired when a leader vouches for it
            self.counters.repairs += 1
            _log.warning("the replica is repaired", mended_entries=len(record.entries), new_state=not record.entries)

    def _set_aside(self) -> None:
        keeps_log = self._is_state_aside = self.store is None and not self._is_state_aside
        _log.critical(
            "the others can spare this replica: its store is set aside", kept_as=DAMAGED_FOLDER, keeps_log=keeps_log
        )
        last = self.replica.engine.membership
        if last.cluster == self._membership.cluster and last.age > self._membership.age:
            self._persist_membership(last)
        self._close()
        set_aside(self._directory, keeps_log)
        self.replica = self._open()

    def resync(self, source: str) -> None:
        """Stop serving, and replace the state with a snapshot from `source`, as the operator has asked."""
        if source == self._name or (self._record is not None and self._record.source == source):
            return
        cause = f"the operator has chosen the state of {source}"
        self._record_divergence(cause, source)
        if isinstance(self.replica, Replica):
            self.replica.mark_damaged(cause)

    def _record_divergence(self, cause: str, source: str = "") -> None:
        """Note that the state is not the one that was chosen for the cluster."""
        self.counters.damages += self._record is None
        _log.warning("the state will be replaced with a snapshot", cause=cause)
        self._set_record(DamageRecord(cause, is_diverged=True, source=source))
        self._next_resync_s = -inf

    def report_damage(self, error: DamageError | BadChecksumError) -> None:
        """Have the next tick deal with damage that was met between ticks."""
        self._pending_error = error

    # --- between ticks ------------------------------------------------------------------------------------------------

    def read_local(self, request: LocalReadRequest) -> LocalReadResponse:
        """Answer a query from what the replica has applied, unless it is damaged."""
        if isinstance(self.replica, Replica):
            try:
                return self.replica.read_local(request)
            except (BadChecksumError, DamageError) as error:
                self.report_damage(error)
        return LocalReadResponse(request.number, Refused(REPLICA_DAMAGED), b"", 0, None)

    @property
    def damaged_entries(self) -> int:
        """Number of log entries that are known to be damaged, and not mended yet."""
        known = self._repair if isinstance(self._repair, EntryRepairer) else self._record
        return 0 if known is None else len(known.entries)

    def measure(self, process: ProcessMetrics, connected: Container[str]) -> ShardMetrics:
        """Return the replica's numbers for operators. Of a damaged one, only those of the process."""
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
