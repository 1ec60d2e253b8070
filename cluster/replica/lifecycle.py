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
from trimaran.cluster.replica.entry_repair import Mending, answer
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import (
    REPLICA_DAMAGED,
    Note,
    Patient,
    read_members,
    read_note,
    remove_note,
    write_members,
    write_note,
)
from trimaran.cluster.replica.resync import Renewal
from trimaran.cluster.replica.scrub import Tally
from trimaran.storage.base.disk import DAMAGED_FOLDER, remove_damaged_store, set_aside
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.block import BadChecksumError
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.preallocation import is_disk_full
from trimaran.storage.operations.refusals import Refused

DOUBT_S = 60.0
"""Time after the store was read anew because of a bad message, in which another one ends the process."""

RENEWAL_REST_S = 60.0
"""Time after a state was taken, or could not be, in which no other is: what is damaged still needs more than that."""

_log = structlog.get_logger()


class Change(Enum):
    """The outcome of a tick: the replica is the same, has the state of another one, or begins again after damage."""

    NONE = auto()
    INSTALLED = auto()
    FORGOTTEN = auto()


class Lifecycle:
    """Holds the replica, or the stand-in for it, and its store."""

    def __init__(
        self,
        name: str,
        membership: Membership,
        directory: Path,
        *,
        open_store: Callable[[], DiskStore],
        make: Callable[[Membership, DiskStore, Tally, str | None], Replica],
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
        self._configured, self._remembered = membership, read_members(directory)
        self._membership = self._remembered or membership
        self._open_store, self._make, self._post, self._monotonic = open_store, make, post, monotonic
        self.tally = Tally()
        self.store: DiskStore | None = None
        self._note = read_note(directory)
        self._was_lost = False
        self._doubted_s: float | None = None
        self._suspicion: DamageError | BadChecksumError | None = None
        self._cure: Mending | Renewal | None = None
        self._inbox: list[tuple[str, Message]] = []
        self._obstacles = frozenset[int]()
        """The damaged entries because of which a stand-in has the replica's place."""
        self._renewals, self._renews_from_s = 0, -inf
        self._is_state_aside = False
        self.replica = self._open()

    # --- opening ------------------------------------------------------------------------------------------------------

    def _open(self, obstacle: DamageError | None = None) -> Replica | Patient:
        """Open the store and build the replica on it. A stand-in is returned if that fails, or for an `obstacle`."""
        self._close()
        try:
            store = self.store = self._open_store()
            self._admit(store)
        except DamageError as error:
            self._close()
            return self._stand_in(error)
        if (damage := store.damage) is not None:
            self._notice(str(damage), damage.entries)
            unapplied = [index for index in damage.entries if index > store.checkpoint_index]
            if unapplied or not damage.entries:
                obstacle = DamageError(str(damage), unapplied)
        if obstacle is not None:
            return self._stand_in(obstacle)
        try:
            replica = self._make(self._known, store, self.tally, self._note.cause if self._note is not None else None)
        except DamageError as error:
            return self._open(error)
        self._was_lost, self._is_state_aside = replica.engine.is_lost, False
        return replica

    def _admit(self, store: DiskStore) -> None:
        """Write down that the replica may have lost what it had promised, if so. Raises `DamageError` if it is alone
        with its damage."""
        if self._is_alone and (store.has_lost_data or store.damage is not None):
            raise store.damage or DamageError("the log has lost entries that were acknowledged")
        is_empty = self._note is not None and store.checkpoint_index == 0 and store.last_index <= 1
        is_new = is_empty or (store.is_stateless and not self._is_alone)
        if not (is_new or store.has_lost_data):
            return
        if self._note is None and store.damage is None:
            self.tally.damages += 1
            event = "the log has lost entries" if store.has_lost_data else "the state is gone"
            _log.critical(event, remedy="the others vouch for this replica when it has all again")
        store.begin()
        mark_lost(store)
        store.commit(store.committed_index)
        if is_new and store.damage is None:
            self._drop_note()

    @property
    def _is_alone(self) -> bool:
        return self._membership.voters.keys() == {self._name}

    @property
    def _known(self) -> Membership:
        """The latest known membership with this node in it. All the configured nodes may have gone."""
        return self._membership if self._name in self._membership.members else self._configured

    def _stand_in(self, error: DamageError) -> Patient:
        """Make a stand-in that asks the others to be spared. Raises `error` when there are no others."""
        note = self._notice(str(error), error.entries)
        if self._is_alone:
            self._close()
            raise error
        self._obstacles = error.entries
        return Patient(self._name, note.cause, self._membership, self.tally, post=self._post, monotonic=self._monotonic)

    def _notice(self, cause: str, entries: frozenset[int]) -> Note:
        """Write down that the store is damaged, before anything is done about it. Damage to the state comes first."""
        note = self._note
        if note is None:
            self.tally.damages += 1
            _log.critical("the store is damaged", cause=cause, remedy="it is repaired from the others")
        elif not note.entries or (entries and entries <= note.entries):
            return note
        elif entries:
            entries |= note.entries
        return self._set_note(Note(cause, entries))

    def _set_note(self, note: Note) -> Note:
        self._note, self._cure = note, None
        if not self._write_note(note):
            _log.error("the disk is too full to note the damage", remedy="make room: a repair needs some")
        return note

    def _write_note(self, note: Note) -> bool:
        """Returns False on a full disk. That ends nothing: after a restart the damage is found again."""
        try:
            write_note(self._directory, note)
        except OSError as error:
            if not is_disk_full(error):
                raise StorageFailure(f"damage cannot be noted: {error}") from error
            return False
        return True

    def _drop_note(self) -> None:
        remove_note(self._directory)
        self._note = None

    # --- ticking ------------------------------------------------------------------------------------------------------

    def deliver(self, node: str, message: Message) -> None:
        """Handle a message of another replica in the next tick."""
        kind = type(message)
        if kind is PatchRequest or kind is PatchResponse or (kind is SnapshotChunk and isinstance(self._cure, Renewal)):
            self._inbox.append((node, message))
        else:
            self.replica.deliver(node, message)

    def next_wakeup(self) -> float:
        """Monotonic time in seconds at which `tick` must run even if nothing arrives."""
        wakeup_s = self.replica.next_wakeup()
        return wakeup_s if self._cure is None else min(wakeup_s, self._cure.next_s)

    def short_tick(self) -> float:
        """See `Replica.short_tick`. -inf: there may be damage, and a whole tick must follow before anything else."""
        if isinstance(self.replica, Replica) and not self._inbox and self._suspicion is None and self._note is None:
            try:
                return self.replica.short_tick()
            except (BadChecksumError, DamageError) as error:
                self.suspect(error)
        return -inf

    def tick(self) -> Change:
        """Have the replica tick, and replace it if it must be. Raises `StorageFailure` when the disk has failed."""
        try:
            if self._suspicion is not None:
                raise self._suspicion
            self.replica.tick()
            if isinstance(self.replica, Replica):
                self._look_after(self.replica)
            if self._inbox:
                self._read_inbox()
            if not (self._make_space() if self._note is None else self._treat(self._note)):
                return Change.NONE
        except SnapshotInstalledError:
            # The others count a replica that has asked to be spared as damaged until it reconnects.
            has_asked = isinstance(self.replica, Replica) and self.replica.space_request is not None
            self.replica = self._open()
            return Change.FORGOTTEN if has_asked else Change.INSTALLED
        except BadChecksumError as error:
            self._doubt(error)
        except DamageError as error:
            self._retire(error)
        return Change.FORGOTTEN

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for node, message in inbox:
            if type(message) is PatchRequest:
                self._post(node, answer(self.store, message))
            elif self._cure is not None:
                self._cure.take(node, message, self._monotonic())

    def _look_after(self, replica: Replica) -> None:
        if replica.scrub.damage is not None:
            self._notice(replica.scrub.damage, replica.scrub.damaged_entries)
        elif replica.ailing is not None and self._note is None:
            self._diverge(replica.ailing)
        is_lost = replica.engine.is_lost
        if is_lost and not self._was_lost:
            self._was_lost = True
            self.tally.damages += 1
            _log.critical(
                "the log lacks entries that this replica had acknowledged",
                remedy="the others vouch for it when it has all again; see whether its disk keeps what is synced",
            )
        elif self._was_lost and not is_lost:
            self._was_lost = False
            self.tally.repairs += 1
            _log.warning("the replica is repaired", applied_index=replica.engine.applied_index)
        if replica.engine.is_trusted and self._membership is not replica.engine.membership:
            self._remember(replica.engine.membership)

    def _remember(self, membership: Membership) -> None:
        """Write down the membership in force, as a replica knows it that has forgotten nothing."""
        self._membership = membership
        if membership == self._remembered:
            return
        self._remembered = membership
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
        if not isinstance(replica, Replica) or replica.space_request is None:
            return False
        if replica.engine.needs_old_space:
            if not replica.space_request.is_spared:
                return False
            _log.warning("deleting the outdated store to make space for a snapshot: the other nodes have all its data")
            self._close()
            set_aside(self._directory)
            remove_damaged_store(self._directory)
            self._note = Note(replica.space_request.cause)  # so that the empty store is marked as lost
        self.replica = self._open()
        return True

    # --- damage -------------------------------------------------------------------------------------------------------

    def _doubt(self, error: BadChecksumError) -> None:
        """Go on after a message was read that is not what was logged.

        Its entry is mended. If that is right at a second look, or nobody can be asked, the whole store is read anew.
        """
        if not self._is_alone and (damage := self._damage_of(error.entry)) is not None:
            self._retire(damage)
            return
        now_s = self._monotonic()
        if self._doubted_s is not None and now_s - self._doubted_s < DOUBT_S:
            raise error
        self._doubted_s = now_s
        _log.error("a message does not match its checksum: the store is read anew", cause=str(error))
        self._open_and_check()

    def _damage_of(self, index: int | None) -> DamageError | None:
        if index is None or self.store is None:
            return None
        try:
            hole = self.store.damaged_entry(index)
            is_sound = not hole.ranges or self.store.read_patch(hole) is not None
        except DamageError as error:
            return error
        return None if is_sound else DamageError(f"log entry {index} does not match its checksum", [index])

    def _open_and_check(self) -> None:
        self.replica = self._open()
        if isinstance(self.replica, Replica):
            self.replica.scrub.check()

    def _retire(self, error: DamageError) -> None:
        """Go on after damage was met within a tick, which is undone. Each time that the same is met, do with less: as
        an ailing replica, as a stand-in, and without the store."""
        if self._is_alone:
            raise error
        known = self._note
        if self._notice(str(error), error.entries) is not known:
            self.replica = self._open()
        elif isinstance(self.replica, Replica):
            self.replica = self._open(error)
        else:
            self._close()
            self.replica = self._stand_in(error)

    def _treat(self, note: Note) -> bool:
        """Take the next step against the damage. Returns whether the replica was replaced."""
        replica, now_s = self.replica, self._monotonic()
        if self._cure is None and self.store is not None:
            if note.entries:
                self._cure = Mending(self.store, note.entries, self._post)
            elif now_s >= self._renews_from_s and isinstance(replica, Patient):
                self._cure = Renewal(self.store, self._renewals, self._post, now_s, note)
            elif now_s >= self._renews_from_s and isinstance(replica, Replica) and replica.may_pause:
                self.replica = self._open(DamageError(note.cause))
                return True
        cure = self._cure
        is_cured = cure is not None and cure.step(replica.reached, now_s)
        if isinstance(cure, Renewal) and (is_cured or cure.has_failed):
            self._renewals, self._renews_from_s = self._renewals + 1, now_s + RENEWAL_REST_S
        if is_cured and isinstance(cure, Renewal) and cure.missing_entries:
            self._set_note(Note("the new state needs message bodies that this replica lacks", cure.missing_entries))
            self.replica = self._open()
        elif is_cured:
            self._recover(note)
        elif isinstance(cure, Renewal) and cure.has_failed:
            self.replica = self._open()
        elif isinstance(cure, Mending) and self._obstacles and self._obstacles.isdisjoint(cure.entries):
            self._note = Note(note.cause, frozenset(cure.entries))
            self.replica = self._open()  # as a follower it may learn that nobody needs the rest
        elif replica.is_spared and (cure is None or cure.has_failed) and self._write_note(note):
            self._set_aside()
        return self.replica is not replica

    def _recover(self, note: Note) -> None:
        """Begin again as a sound replica, and read the log: where there was some damage there may be more."""
        self._drop_note()
        self._open_and_check()
        if not self._was_lost:  # else it is repaired when a leader vouches for it
            self.tally.repairs += 1
            _log.warning("the replica is repaired", mended_entries=len(note.entries), new_state=not note.entries)

    def _set_aside(self) -> None:
        keeps_log = self._is_state_aside = self.store is None and not self._is_state_aside
        _log.critical(
            "the others can spare this replica: its store is set aside", kept_as=DAMAGED_FOLDER, keeps_log=keeps_log
        )
        last = self.replica.engine.membership
        if last.cluster == self._membership.cluster and last.age > self._membership.age:
            self._remember(last)
        self._close()
        set_aside(self._directory, keeps_log)
        self.replica = self._open()

    def resync(self, source: str) -> None:
        """Stop serving, and replace the state with a snapshot from `source`, as the operator has asked."""
        if source == self._name or (self._note is not None and self._note.source == source):
            return
        cause = f"the operator has chosen the state of {source}"
        self._diverge(cause, source)
        if isinstance(self.replica, Replica):
            self.replica.damaged(cause)

    def _diverge(self, cause: str, source: str = "") -> None:
        """Note that the state is not the one that was chosen for the cluster."""
        self.tally.damages += self._note is None
        _log.warning("the state will be replaced with a snapshot", cause=cause)
        self._set_note(Note(cause, is_diverged=True, source=source))
        self._renews_from_s = -inf

    def suspect(self, error: DamageError | BadChecksumError) -> None:
        """Have the next tick deal with damage that was met between ticks."""
        self._suspicion = error

    # --- between ticks ------------------------------------------------------------------------------------------------

    def read_local(self, question: LocalReadRequest) -> LocalReadResponse:
        """Answer a query from what the replica has applied, unless it is damaged."""
        if isinstance(self.replica, Replica):
            try:
                return self.replica.read_local(question)
            except (BadChecksumError, DamageError) as error:
                self.suspect(error)
        return LocalReadResponse(question.number, Refused(REPLICA_DAMAGED), b"", 0, None)

    @property
    def damaged_entries(self) -> int:
        """Number of log entries that are known to be damaged, and not mended yet."""
        known = self._cure if isinstance(self._cure, Mending) else self._note
        return 0 if known is None else len(known.entries)

    def measure(self, process: ProcessMetrics, connected: Container[str]) -> ShardMetrics:
        """Return the replica's numbers for operators. Of a damaged one, only those of the process."""
        try:
            return self.replica.measure(process, connected)
        except DamageError as error:
            self.suspect(error)
            return ShardMetrics(process, ReplicaMetrics(), {})

    def close(self) -> None:
        """Close the store."""
        self._close()

    def _close(self) -> None:
        if self.store is not None:
            self.store.close()
        self.store = self._cure = self._suspicion = None
        self._obstacles = frozenset()
