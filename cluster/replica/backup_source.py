"""Serves backup processes (`cluster.backup`): a snapshot, as for a lagging follower, and the applied log after it.

A backup must never stop the cluster. Its reads are therefore paced, and the log is retained for it only up to
`Tuning.backup_log_bytes`, and not at all while disk space is low. A backup that loses its place takes a new snapshot.

A backup's place outlasts its connection by `RETURN_S`. That time counts only while the replica runs. The store records
each place with the time that it has left, so a restart neither ends nor renews it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import count

import msgspec

from trimaran.cluster.leader.holds import CONFIRM_POLL_S, Holds
from trimaran.cluster.network.wire import (
    BackupHoldRequest,
    BackupHoldResponse,
    BackupLogRequest,
    BackupLogResponse,
    BackupRequest,
    BackupResponse,
    BackupSnapshotResponse,
)
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.messages import Message, SnapshotChunk
from trimaran.cluster.raft.retention import SizeLimit
from trimaran.cluster.raft.snapshot_sender import SnapshotSender
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import Store
from trimaran.storage.dates import read_calendar
from trimaran.storage.lookup import read_key_record
from trimaran.storage.operations.entry import ENTRY_HEADER, ENTRY_KIND
from trimaran.storage.placement import find_ownership, read_shard_map

ENTRY_OVERHEAD_BYTES = 1024
"""Added to the size of each entry, because a small entry occupies more of the log and of a tick than its payload."""

RETURN_S = 60.0
"""How long the log is retained for a backup that is not connected."""

_PLACES_META = "backup-places"
"""Meta key of the indexes after which backups need the log, each with the whole seconds for which it is retained."""


def refusal_of(node: str, request: BackupRequest) -> BackupResponse:
    """Return the response of a replica whose store is damaged."""
    if isinstance(request, BackupLogRequest):
        return BackupLogResponse(request.number, node, None)
    if isinstance(request, BackupHoldRequest):
        return BackupHoldResponse(request.number, "has a damaged leader")
    number = request.number
    return BackupSnapshotResponse(number, node, SnapshotChunk(0, number, refusal=_damaged(node)))


def _damaged(node: str) -> str:
    return f"the store of {node} is damaged"


@dataclass(slots=True)
class _Reader:
    """One backup process. `name` identifies it to the snapshot sender."""

    name: str
    respond: Callable[[BackupResponse], None]
    keep_after: int | None = None
    log_request: BackupLogRequest | None = None
    hold_request: BackupHoldRequest | None = None


class BackupSource:
    """One replica's side of all backups that read from it."""

    def __init__(
        self,
        store: Store,
        engine: Engine,
        clock: ClusterClock,
        tuning: Tuning,
        monotonic: Callable[[], float],
        reserve_bytes: int,
    ) -> None:
        """A copy of the state must leave `reserve_bytes` free, or the node would refuse sends."""
        self._engine = engine
        self._clock = clock
        self._tuning = tuning
        self._monotonic = monotonic
        self._store = store
        self.holds = Holds(engine, monotonic)
        paced = replace(tuning, snapshot_tick_bytes=tuning.backup_tick_bytes)
        self._sender = SnapshotSender(store, paced, self._send, reserve_bytes)
        self._readers: dict[object, _Reader] = {}
        self._numbers = count()
        self._limit = SizeLimit(tuning.backup_log_bytes, ENTRY_OVERHEAD_BYTES)
        self._saved = msgspec.json.decode(store.meta(_PLACES_META) or b"[]", type=list[tuple[int, int]])
        self._absent = [(index, monotonic() + left_s) for index, left_s in self._saved]
        """For each backup that may return, the index after which it needs the log, and until when it may."""

    @property
    def next_s(self) -> float:
        """Monotonic time at which `step` must run."""
        if self._readers and any(reader.hold_request is not None for reader in self._readers.values()):
            return min(self._sender.next_s, self._monotonic() + CONFIRM_POLL_S)
        return self._sender.next_s

    def on_request(self, connection: object, request: BackupRequest, respond: Callable[[BackupResponse], None]) -> None:
        """Accept a request. It is answered after the next tick, through the `respond` of the connection's first one."""
        if connection not in self._readers:
            self._readers[connection] = _Reader(str(next(self._numbers)), respond)
        reader = self._readers[connection]
        if isinstance(request, BackupLogRequest):
            reader.log_request = request
            reader.keep_after = request.keep_after
            return
        if isinstance(request, BackupHoldRequest):
            reader.hold_request = request
            if request.is_release:
                self.holds.release(reader.name)
            return
        if request.request.of_state and request.keeps_log:
            after = request.request.after
            reader.keep_after = after if reader.keep_after is None else min(after, reader.keep_after)
        self._sender.on_request(reader.name, request.request, self._monotonic())

    def forget(self, connection: object) -> None:
        """Release what was held for a connection. The log is released later."""
        if (reader := self._readers.pop(connection, None)) is not None:
            self._sender.forget(reader.name)
            self.holds.forget(reader.name)
            if reader.keep_after is not None:
                self._absent.append((reader.keep_after, self._monotonic() + RETURN_S))

    def _places(self) -> list[tuple[int, float]]:
        """Return the indexes after which backups need the log, each with its seconds left. Forget the expired ones."""
        now_s = self._monotonic()
        self._absent = [(index, until_s) for index, until_s in self._absent if until_s > now_s]
        present = [(reader.keep_after, RETURN_S) for reader in self._readers.values() if reader.keep_after is not None]
        return present + [(index, until_s - now_s) for index, until_s in self._absent]

    def save_places(self) -> None:
        """Record in the store which log the backups need. Requires a transaction."""
        if not (self._readers or self._absent or self._saved):
            return
        # The seconds are rounded down, so that even the shortest run of the replica uses some of them.
        places = sorted((index, int(left_s)) for index, left_s in self._places())
        if later := places[1:]:  # one place covers all later ones, because the record must be small
            places[1:] = [(later[0][0], max(left_s for _, left_s in later))]
        if places != self._saved:
            self._saved = places
            self._store.set_meta(_PLACES_META, msgspec.json.encode(places))

    def floors(self, *, is_low_on_space: bool) -> list[int]:
        """Return the indexes from which the log is retained for backups."""
        if not (self._readers or self._absent) or is_low_on_space:
            self._limit.reset()
            return []
        wanted = [index + 1 for index, _ in self._places()]
        oldest = self._limit.oldest_index(self._engine.journal.last_index, self._engine.journal.appended_bytes)
        return [max(index, oldest) for index in wanted + self._sender.floors]

    def step(self, *, is_damaged: bool) -> None:
        """Send the responses that are due. Raises `StorageFailure` if the store cannot be read."""
        name = self._engine.name
        self._sender.step(0, _damaged(name) if is_damaged else "", self._monotonic())
        for reader in list(self._readers.values()):
            if (request := reader.log_request) is not None:
                reader.log_request = None
                reader.respond(refusal_of(name, request) if is_damaged else self._read_log(request))
            if (hold := reader.hold_request) is not None:
                response = refusal_of(name, hold) if is_damaged else self._hold(reader.name, hold)
                if response is not None:
                    reader.hold_request = None
                    reader.respond(response)

    def _hold(self, owner: str, request: BackupHoldRequest) -> BackupHoldResponse | None:
        """Begin a hold, or confirm a released one. Return None while the confirmation is pending."""
        if (ownership := find_ownership(self._store)) is not None and ownership.is_fenced:
            return BackupHoldResponse(request.number, "is handing names over to another shard")
        if not request.is_release:
            index = self.holds.begin(owner)
            return BackupHoldResponse(request.number, "has changed its leader" if index is None else "", index or 0)
        is_confirmed = self.holds.is_confirmed(owner)
        if is_confirmed is None:
            return None
        self.holds.forget(owner)
        refusal = "" if is_confirmed else "has changed its leader, or was released too late"
        return BackupHoldResponse(request.number, refusal, data_shards=self._data_shards())

    def _data_shards(self) -> list[int]:
        return sorted(read_shard_map(self._store).shards)

    def _read_log(self, request: BackupLogRequest) -> BackupLogResponse:
        engine = self._engine
        entries: list[tuple[int, bytes]] | None = None
        if self._continues(request):
            entries = []
            left = min(request.size, self._tuning.backup_tick_bytes)
            for index in range(request.after + 1, engine.log.applied_index + 1):
                if left <= 0:
                    break
                entry = engine.journal.entry(index)
                entries.append((entry.term, entry.payload))
                left -= len(entry.payload) + ENTRY_OVERHEAD_BYTES
        is_current = engine.core.is_leader and engine.has_applied_own_term and self._clock.is_known
        calendar = read_calendar(self._store)
        shards = self._data_shards()
        is_encrypted = self._store.is_encrypted
        status = (engine.log.applied_index, is_current, calendar.date_of(self._clock.now_ms()), shards, is_encrypted)
        is_required = bool(read_key_record(self._store).requires_encryption)
        downtime_ms = self._clock.epoch.downtime_ms
        return BackupLogResponse(request.number, engine.name, entries, *status, calendar, is_required, downtime_ms)

    def _continues(self, request: BackupLogRequest) -> bool:
        """Whether the log continues the backup's. After a rollback of the disks it is shorter, or differs.

        Terms repeat after a rollback, but the entries that were written again are later than the backup. After a
        restart, the replica may not have applied the backup's last entry again yet.
        """
        engine = self._engine
        last_index = engine.log.applied_index if request.expected is None else engine.journal.last_index
        if not engine.journal.first_index - 1 <= request.after <= last_index:
            return False
        if request.expected is None or request.after < engine.journal.first_index:
            return True
        (term, at_ms) = request.expected
        entry = engine.journal.entry(request.after)
        stamp_ms = ENTRY_HEADER.unpack_from(entry.payload)[1] if entry.payload[0] == ENTRY_KIND else 0
        return entry.term == term and read_calendar(self._store).date_of(stamp_ms) <= at_ms

    def _send(self, name: str, chunk: Message) -> None:
        assert isinstance(chunk, SnapshotChunk)
        reader = next(reader for reader in self._readers.values() if reader.name == name)
        reader.respond(BackupSnapshotResponse(chunk.number, self._engine.name, chunk))
