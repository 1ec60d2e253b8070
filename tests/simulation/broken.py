"""Variants of the product that each break one rule, to show that the simulation detects the resulting bug.

Most are detected within a few seeds. These need a specific history, so select their faults:

    --broken                            --faults
    acks-before-sync                    crash_before_sync
    admits-immediately                  wipe_sole_follower
    commits-log-at-startup              isolate,kill,kill_many
    commits-unverified                  isolate,kill,crash_before_sync
    compacts-past-checkpoint            rejoin_under_load
    counts-stale-acks                   reelected_leader
    ends-changed-leases                 returning_consumer
    ignores-checksums                   corrupt_leader_log
    indexing-stalls-after-reelection    transfer,isolate
    installs-unverified-snapshot        wipe
    keeps-own-time                      vm_pause,transfer
    keeps-stale-filter-results          slow_disk
    leads-with-full-disk                full_disk
    leads-with-slow-disk                slow_leader
    mislabels-snapshot-index            isolate,kill_at_step
    mixes-parts, duplicates-parts       interrupted_large_entry
    never-syncs                         power_cut
    reads-before-own-term               read_after_failover
    reads-stale-connections             stale_acks_after_wipe
    releases-keyed-lease                keyed_receive_retry
    repeats-no-vote                     slow_syncs
    resets-without-approval             damaged_quorum_member
    skips-pre-vote                      kill
    snapshot-drops-log-suffix           snapshot_behind_log
    takes-steps-for-downtime            clock_step,restart_all
    truncates-matching-entries          slow_link
    trusts-truncated-log                truncated_log
    uses-fastest-clock                  wrong_clock_at_start
    walks-back-by-one                   isolate,kill,transfer

Whole nodes cannot show `counts-unsynced-entry` or `counts-votes-twice`, because a tick is synced before the next begins
and no vote is sent twice on a connection. Directed tests in `tests/cluster/raft/` cover them.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

import trimaran.api.stream.departures
import trimaran.cluster.client.client
import trimaran.cluster.replica.timekeeping
import trimaran.storage.machine
import trimaran.storage.rules.filter_indexes
import trimaran.storage.rules.settle
from tests.simulation.broken_engines import PARTS, engine_with
from tests.simulation.disk import CorruptedStore, Disk, DiskStore, SlowCopy
from tests.simulation.oracle import ObservedReplica
from trimaran.cluster.client.client import ShardClient
from trimaran.cluster.leader.dispatcher import Dispatcher
from trimaran.cluster.leader.leadership import Leadership
from trimaran.cluster.leader.wall_clocks import WallClocks
from trimaran.cluster.network.peers import Peers
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.leader import LeaderRole
from trimaran.cluster.raft.messages import Message
from trimaran.cluster.raft.progress import Progress
from trimaran.cluster.raft.pysyncobj_adapter import RaftCore
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.levels import Levels
from trimaran.cluster.replica.reset import ResetPoll
from trimaran.cluster.replica.transaction import Transaction
from trimaran.storage import keys
from trimaran.storage.base.protocols import LogEntry
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MIN, read_level
from trimaran.storage.limits import ID_END
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.settle import Extend
from trimaran.storage.work.segments import isolate
from trimaran.storage.work.sessions import OpenSession
from trimaran.storage.work.unit_of_work import UnitOfWork


@dataclass(frozen=True)
class Variant:
    """The classes to substitute. `patches` maps a module or class to replacements for its attributes."""

    engine: Callable[..., Engine] = Engine
    replica: type[ObservedReplica] = ObservedReplica
    disk: type[Disk] = Disk
    tuning: Callable[[Tuning], Tuning] = lambda tuning: tuning
    patches: dict[Any, dict[str, Any]] = field(default_factory=dict)


UNBROKEN = Variant()


# --- durability -------------------------------------------------------------------------------------------------------


def _send_early(transaction: Transaction, node: str, message: Message) -> None:
    """Send acknowledgements and votes before the commit."""
    transaction._host.post(node, message)


class UnsyncedDisk(Disk):
    """A disk that makes only every fifth commit durable."""

    COMMITS = 5

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._commits, self._synced = 0, None

    def committed(self) -> None:
        self._commits += 1
        if self._commits % self.COMMITS == 0 and self.store is not None:
            self._synced = self.store._committed()

    def lose_power(self) -> None:
        self._rest = self._synced

    def wipe(self) -> None:
        super().wipe()
        self._synced = None

    def quarantine_store(self, keeps_log: bool) -> None:
        super().quarantine_store(keeps_log)
        self._synced = None


class TornDisk(Disk):
    """A disk that keeps state changes after the checkpoint, but loses the applied index that belongs to them."""

    def stop(self) -> None:
        store = self.store
        super().stop()
        if store is not None and store._writing:
            self._rest.checkpoint.records = dict(store._state.values)


class SilentlyTruncatedDisk(Disk):
    """A disk on which the store does not notice that its log was cut short."""

    def cut_log(self, last_index: int) -> None:
        loss = self._rest.loss
        super().cut_log(last_index)
        self._rest.loss = loss


def _read_unchecked(store: CorruptedStore, index: int, offset: int, size: int) -> bytes:
    data = DiskStore.read(store, index, offset, size)
    return _flipped(data) if index in store._disk.flipped else data


def _logged_unchecked(store: CorruptedStore, index: int) -> LogEntry | None:
    found = DiskStore.get_entry(store, index)
    if found is None or index not in store._disk.flipped:
        return found
    return LogEntry(index, found.term, _flipped(found.payload))


def _flipped(payload: bytes) -> bytes:
    return payload[:-1] + bytes([payload[-1] ^ 1])


def _copy_of_later(store: DiskStore, reserve_bytes: int = 0) -> SlowCopy:
    """Return a snapshot of the checkpoint that claims the current applied index."""
    saved = store._last_checkpoint()
    saved.applied = store.applied
    return SlowCopy(store, saved)


_replace, _start_bodies = MemoryStore._replace, DiskStore.start_body_read


def _replace_all(store: MemoryStore, saved: Any) -> None:
    """Install a snapshot, and wrongly discard the log entries after it."""
    store._log.values = {index: entry for index, entry in store._log.values.items() if index <= saved.applied[0]}
    store._last_index = min(store._last_index, saved.applied[0])
    _replace(store, saved)


def _give_half(store: DiskStore, after: int, size: int) -> Any:
    """Omit every second entry from a batch of bodies."""
    read = _start_bodies(store, after, size)
    entries = msgspec.msgpack.decode(read.result.data, type=dict[int, Any])
    kept = {index: entry for index, entry in entries.items() if index % 2}
    read.result = read.result._replace(data=msgspec.msgpack.encode(kept))
    return read


# --- connections and leadership ---------------------------------------------------------------------------------------

_accepted = Peers.accepted


def _accept_beside(peers: Peers, node: str, connection: Any) -> None:
    """Accept a connection without closing the previous one."""
    peers._inbound.pop(node, None)
    _accepted(peers, node, connection)


def _refused_by_one(follower: Progress, prev_index: int, next_index: int) -> None:
    """Back up by one entry on every rejection, even a stale one."""
    follower._probe(max(1, follower.next_index - 1))
    follower.probing = False


# --- time -------------------------------------------------------------------------------------------------------------

_set_clock = ClusterClock.set


def _highest_of_majority(values: list[float], voters: int) -> float:
    return max(values) if len(values) > voters // 2 else float("-inf")


def estimate_from_wall_clock(clock: ClusterClock, reference: Any, wall_ms: int, last_entry_ms: int, **_: bool) -> int:
    return max(wall_ms, last_entry_ms)


def _set_only_forwards(clock: ClusterClock, now_ms: int) -> None:
    _set_clock(clock, now_ms and max(now_ms, clock.now_ms()))


# --- rules above the log ----------------------------------------------------------------------------------------------

_settle_chunk = trimaran.storage.rules.settle._settle_chunk


def _settle_anybodys(work: Any, chunk: Any, operation: Any, claim: Any, *span: int) -> Any:
    """Let a former holder of a message settle it, regardless of the current lease."""
    for segment in isolate(list(chunk.segments), span[0] - chunk.id, span[1] - chunk.id):
        if segment.token:
            claim = msgspec.structs.replace(claim, token=segment.token)
    return _settle_chunk(work, chunk, operation, claim, *span)


# --- filters of consumers ---------------------------------------------------------------------------------------------

_step_indexing, _add_matches = (
    trimaran.storage.rules.filter_indexes.step_indexing,
    trimaran.storage.rules.filter_indexes._add_matches,
)


def _add_old(work: UnitOfWork, queue: Any, matched: Any) -> None:
    """Store a filter result even if the message was edited after it was evaluated."""
    for chunk, _, _ in work.chunks_between(queue, matched.first_id, matched.count):
        if chunk is not None and matched.index and chunk.unindexed_since:
            work.state.put(keys.unindexed_key(queue.number, chunk.id), keys.u64(matched.index))
    _add_matches(work, queue, matched)


def _index_untold(work: UnitOfWork, operation: Any) -> Any:
    """Index messages without waking the waiting receives."""
    more_ready = set(work.more_ready)
    outcome = _step_indexing(work, operation)
    work.more_ready.intersection_update(more_ready)
    return outcome


class StallsIndexing(ObservedReplica):
    """A leader that is deposed during an indexing step, and still waits for that step when it is re-elected."""

    is_in_flight = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        follow_role = self._leader_steps.follow_role

        def keep_step_in_flight() -> None:
            before = self.leadership
            follow_role()
            now = self.leadership
            if before is not None and before is not now:
                self.is_in_flight |= before._indexing._is_in_flight
            if now is not None and before is not now:
                now._indexing._is_in_flight = self.is_in_flight

        self._leader_steps.follow_role = keep_step_in_flight


_abandon = ShardClient._abandon


def _abandon_all_alike(client: ShardClient, call: Any, *, was_cancelled: bool) -> None:
    if type(call.operation.inner) is Receive:
        call.operation = call.requests[0].operation = call.operation.inner
    _abandon(client, call, was_cancelled=was_cancelled)


# --- levels -----------------------------------------------------------------------------------------------------------

_check_level = Levels.check


def _check_only_raises(levels: Levels, operation: Any) -> Any:
    return _check_level(levels, operation) if type(operation) is RaiseLevel else None


BROKEN: dict[str, Variant] = {
    **{name: Variant(engine=engine_with(part)) for name, part in PARTS.items()},
    "snapshot-drops-log-suffix": Variant(patches={MemoryStore: {"_replace": _replace_all}}),
    "non-atomic-commit": Variant(disk=TornDisk),
    "never-syncs": Variant(disk=UnsyncedDisk),
    "acks-before-sync": Variant(patches={Transaction: {"send": _send_early}}),
    "installs-unverified-snapshot": Variant(
        patches={DiskStore: {"start_body_read": _give_half}, MemoryStore: {"_lacks_bodies": lambda self, saved: False}}
    ),
    "mislabels-snapshot-index": Variant(patches={DiskStore: {"start_snapshot": _copy_of_later}}),
    "reads-stale-connections": Variant(
        patches={Peers: {"accepted": _accept_beside, "is_current": lambda self, node, connection: True}}
    ),
    "ignores-checksums": Variant(patches={CorruptedStore: {"read": _read_unchecked, "get_entry": _logged_unchecked}}),
    "resets-without-approval": Variant(patches={ResetPoll: {"is_reset_approved": True}}),
    "sends-no-patches": Variant(patches={DiskStore: {"read_patch": lambda self, hole: None}}),
    "walks-back-by-one": Variant(patches={Progress: {"rejected": _refused_by_one}}),
    "forgets-outcomes": Variant(patches={OpenSession: {"remembered": lambda self, seq: b""}}),
    "ignores-idempotency-keys": Variant(
        patches={
            trimaran.storage.machine: {
                "_apply_keyed": lambda work, keyed, b: trimaran.storage.machine._dispatch(work, keyed.operation, b)
            }
        }
    ),
    "accepts-stale-receipts": Variant(patches={trimaran.storage.rules.settle: {"_settle_chunk": _settle_anybodys}}),
    "releases-keyed-lease": Variant(patches={ShardClient: {"_abandon": _abandon_all_alike}}),
    "uses-fastest-clock": Variant(
        patches={trimaran.cluster.replica.timekeeping: {"reached_by_majority": _highest_of_majority}}
    ),
    "takes-steps-for-downtime": Variant(patches={ClusterClock: {"estimate_ms": estimate_from_wall_clock}}),
    "keeps-own-time": Variant(patches={ClusterClock: {"set": _set_only_forwards}}),
    "never-steps-calendar": Variant(patches={WallClocks: {"compare": lambda *_: 0}}),
    "repeats-no-vote": Variant(patches={RaftCore: {"voted_for": None}}),
    "leads-with-slow-disk": Variant(patches={LeaderRole: {"hand_over_if_slow": lambda self: None}}),
    "trusts-truncated-log": Variant(disk=SilentlyTruncatedDisk),
    "ends-changed-leases": Variant(
        patches={trimaran.api.stream.departures: {"EndLeases": lambda queue, claims, _: Extend(queue, claims, 0)}}
    ),
    "keeps-stale-filter-results": Variant(patches={trimaran.storage.rules.filter_indexes: {"_add_matches": _add_old}}),
    "skips-unindexed-messages": Variant(
        patches={trimaran.storage.rules.filter_indexes: {"end_of_indexed": lambda state, queue, filter_index: ID_END}}
    ),
    "no-wakeup-after-indexing": Variant(patches={trimaran.storage.machine: {"step_indexing": _index_untold}}),
    "indexing-stalls-after-reelection": Variant(replica=StallsIndexing),
    "leads-with-full-disk": Variant(patches={Leadership: {"hand_over_if_disk_full": lambda self, now_s: None}}),
    "raises-unchecked": Variant(patches={Levels: {"_not_ready": lambda self, level: []}}),
    "no-leader-gate": Variant(patches={Levels: {"check": _check_only_raises}}),
    "no-gateway-gate": Variant(patches={trimaran.cluster.client.client: {"level_of": lambda operation: LEVEL_MIN}}),
    "ignores-a-newer-level": Variant(patches={Levels: {"_read": lambda self: read_level(self._store)}}),
    "no-receive-wakeup": Variant(patches={Dispatcher: {"wake": lambda *_, **__: []}}),
}
