"""The shard process: runs one replica (`cluster.replica.replica`) on an event loop, and connects it to sockets."""

from __future__ import annotations

import asyncio
import random
import time
from math import inf
from pathlib import Path

import msgspec
import structlog

from trimaran.cluster.audit import AuditLog
from trimaran.cluster.election_log import LEADER_UNREACHABLE, ElectionLog
from trimaran.cluster.gateways import Gateways, send_change, send_outcomes
from trimaran.cluster.key_usage import KeyUsage
from trimaran.cluster.metrics import ProcessMeter, ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.leader_probe import LeaderProbe
from trimaran.cluster.network.peers import Peers
from trimaran.cluster.network.sockets import ShardListener, split_address
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import HELLO, PING, RAFT, REFUSED, REMOVED, Hello, hello_decoder
from trimaran.cluster.presence import Presence
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.membership import Membership, configured
from trimaran.cluster.raft.messages import AppendEntries, Message, decode_message
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.crash_check import ONLY_COPY_REMEDY
from trimaran.cluster.replica.handshake import Handshake
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.identity import FILE as IDENTITY_FILE
from trimaran.cluster.replica.identity import store_name
from trimaran.cluster.replica.levels import UnsupportedLevelError
from trimaran.cluster.replica.lifecycle import Lifecycle, TickResult
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.scrub import ScrubCounters, ScrubSettings
from trimaran.cluster.replica.shards.assignment import FENCED_POLL_S, Assignment
from trimaran.cluster.replica.stub import EngineStub, RepairStub
from trimaran.cluster.replica_config import ReplicaConfig
from trimaran.cluster.runtime import machine_clock
from trimaran.cluster.runtime.aligned_timers import sleep_until_aligned
from trimaran.cluster.runtime.process import (
    EXIT_DISK_FAILED,
    EXIT_FAILED,
    exit_on_unhandled_error,
    fail,
    forever,
    stop_event,
)
from trimaran.storage.base.disk import UnusableError, WrongSettingError, free_bytes
from trimaran.storage.base.key_file import read_keys
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.held_files import HeldFiles

HANDOVER_TIMEOUT_S = 1.0
"""How long a stopping leader tries to hand over before it stops anyway, if the disks are fast."""
HANDOVER_TIMEOUT_MAX_S = 5.0
HANDOVER_SYNCS = 16
"""The syncs that a handover may wait for, one after another: for pending entries, two votes, and the new term."""

FILE_CHECK_S = 1.0
FILES_PER_CHECK = 200

TIMER_S = 0.001
"""Shortest timer delay. uvloop rounds much shorter delays down to zero, which would make the shard tick in a busy
loop.
"""

STALL_S = 0.25
"""A tick that takes this long is followed by a pause."""
PAUSE_S = 0.02
"""The length of that pause. A handshake needs several iterations of the event loop, and would never meet its deadline
if each of them waited for a slow disk.
"""

_NO_RAFT_PORT = "this node has no Raft port: start it with --raft HOST:PORT, an address that other nodes can reach"

_log = structlog.get_logger()


class ReplicaProcess:
    """Connects one replica to its peers and to gateways, and schedules its ticks."""

    def __init__(self, config: ReplicaConfig, held_files_max: int = 0) -> None:
        self._config = config
        identity = [] if config.replica else [Path(config.directory).parent / IDENTITY_FILE]
        self._held = HeldFiles(held_files_max, [Path(config.directory) / "owner.lock", *identity], _wait_for_space)
        self._tuning = Tuning(
            heartbeat_s=config.heartbeat_ms / 1000,
            election_min_s=config.election_min_ms / 1000,
            election_max_s=config.election_max_ms / 1000,
        )
        self._tls = Tls(config.tls, config.node) if config.tls is not None else None
        self._keys = read_keys(Path(config.storage_key)) if config.storage_key else []
        self._meter = ProcessMeter()
        self._metrics = ReplicaMetrics()
        assignment = self._assignment = Assignment(config)
        self._name = assignment.name
        self._presence = Presence()
        self._handshake = Handshake(
            self._name,
            assignment.shard,
            assignment.peers,
            replica=lambda: self._replica,
            peers=lambda: self._peers,
            on_joined=lambda cluster: self._gateways.close_foreign(cluster, self._local),
            gateways=assignment.gateways,
            storage_key=self._storage_key,
            key_policy=lambda: assignment.key_policy(self._replica.key_record),
        )
        self._lifecycle = Lifecycle(
            self._name,
            configured(assignment.peers, assignment.cluster),
            Path(config.directory),
            open_store=lambda: assignment.open_store(self._open_store),
            create_replica=self._create_replica,
            post=lambda node, message: self._peers.send(node, message),
            monotonic=time.monotonic,
            keys=self._keys,
            check_files=self._held.check,
        )
        self._check_members()
        self._peers = Peers(
            self._handshake.hello,
            welcome=self._handshake.check_outgoing,
            removed=self._removed,
            connected=self._connected,
            disconnected=self._disconnected,
            tls=self._tls,
            locate=assignment.locate,
            silence_s=self._tuning.election_min_s - self._tuning.heartbeat_s,
            allowance_s=lambda: 0.0 if isinstance(self._replica, RepairStub) else self._replica.engine.allowance_s,
        )
        self._leader_probe = LeaderProbe(self._tuning, self._peers.connections, self._leader_unreachable)
        self._followed: tuple[Replica | RepairStub, int] | None = None
        self._gateways = Gateways(
            self._name,
            self._lifecycle,
            self._peers,
            self._presence,
            measure=self._measure,
            cause=lambda: self._handshake.rejection_reason,
            add_member_error=None if config.listen else _NO_RAFT_PORT,
            tick_soon=self._tick_soon,
            tick_by=self._tick_by,
            audit=AuditLog(Path(config.directory) / "audit.log"),
            key_usage=KeyUsage(Path(config.directory) / "key-usage.log"),
            capacity=self._capacity,
            own_gateways=0 if config.replica else config.gateways,
        )
        self._elections = ElectionLog(self._name, self._metrics)
        self._local: set[Connection] = set()
        """Connections over the Unix socket, which only this node's gateways use."""
        self._ports = (ShardListener(self._accept, self._tls), ShardListener(self._accept_local))
        self._level = self._replica.report().level
        """The level that every open connection is known to support."""
        self._key_record = self._replica.key_record
        """The record against which every open connection has been checked."""
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._wakeup_s = self._paused_until_s = -inf
        self._stopping: asyncio.Future[None] | None = None
        self._closed = self._is_listening = False

    @property
    def _replica(self) -> Replica | RepairStub:
        return self._lifecycle.replica

    @property
    def has_store(self) -> bool:
        """False while the store is unusable, or is being verified or opened, which takes longer the larger it is."""
        return self._lifecycle.store is not None

    def _storage_key(self) -> str:
        """Return the id of the key of the store, or of the store that a repair will create."""
        if (store := self._lifecycle.store) is not None:
            return store.key_id
        return self._keys[0].id if self._keys else ""

    def _open_store(self) -> DiskStore:
        config = self._config
        return DiskStore(
            Path(config.directory),
            bytes_max=config.store_bytes_max,
            reserve_bytes=config.disk_reserve_bytes,
            identity=store_name(config.shard, self._name, config.cluster),
            keys=self._keys,
            on_migration=lambda old, new: _log.info("migrating the store", from_format=old, to_format=new),
            on_migration_progress=lambda done, of: _log.info(
                "store migration progress", copied_bytes=done, of_bytes=of
            ),
            on_checkpoint=self._metrics.saves.observe,
            held=self._held,
        )

    def _create_replica(
        self, membership: Membership, store: DiskStore, counters: ScrubCounters, damage: str | None
    ) -> Replica:
        config = self._config
        host = ReplicaHost(
            post=lambda node, message: self._peers.send(node, message),
            answer=send_outcomes,
            monotonic=time.monotonic,
            wall_ms=lambda: time.time_ns() // 1_000_000,
            rng=random.Random(),
            choose_cluster=self._handshake.join_cluster,
            on_conflict=self._handshake.on_conflict,
            answer_change=send_change,
            scrub_counters=counters,
            metrics=self._metrics,
            is_last_entry=self._assignment.is_last_entry,
            is_subscribed=self._presence.has,
            is_announced=self._presence.is_announced,
        )
        settings = ReplicaSettings(
            tuning=self._tuning,
            disk_reserve_bytes=config.disk_reserve_bytes,
            scrub=ScrubSettings(config.scrub_interval_ms, config.scrub_bytes_per_s),
            auto_finish_upgrade=config.auto_finish_upgrade,
        )
        return Replica(
            self._name,
            membership.members,
            store,
            host,
            settings,
            cluster=membership.cluster,
            damage=damage,
            clock=_new_clock(),
        )

    def _check_members(self) -> None:
        """Compare the cluster's membership with the configuration.

        If they differ, a membership change in the log takes precedence. Without one, raises `WrongSettingError`.
        """
        config = self._config
        engine = self._replica.engine
        if isinstance(engine, EngineStub) or config.replica:
            return
        members = {name: address for name, address in engine.membership.members.items() if not shard_of(name)}
        if not config.listen and len(members) > 1:
            raise WrongSettingError(f"the cluster has the members {', '.join(members)}, but {_NO_RAFT_PORT}")
        if engine.memberships.is_changed:
            if members != config.peers:
                _log.warning(
                    "the configured peers differ from the cluster's membership: using the membership",
                    members=members,
                    configured=config.peers,
                )
        elif config.founders != sorted(config.peers):
            raise WrongSettingError(
                f"{config.directory} belongs to a cluster of {', '.join(config.founders)}, "
                f"but --peers lists {', '.join(sorted(config.peers))}: to change the members, use "
                "trimaran cluster add and remove"
            )

    async def run(self) -> None:
        """Serve until SIGTERM, then hand over leadership and stop. Raises `OSError` if an address cannot be bound."""
        loop = asyncio.get_running_loop()
        exit_on_unhandled_error(loop, has_store=True)
        listen = self._assignment.listen
        if listen:
            try:
                await self._ports[0].listen(*split_address(listen))
            except OSError as error:
                raise OSError(error.errno, f"{listen}: {error.strerror or error}") from error
        self._ports[1].listen_unix(self._config.socket)
        self._is_listening = True
        self._peers.start()
        self._follow_members()
        tls_watcher = forever(self._tls.watch()) if self._tls is not None else None
        self._meter.start()
        self._tick_soon()
        hello = self._handshake.hello()
        applied_index = self._replica.report().applied_index
        cluster = None if hello.blank else hello.cluster
        _log.info("shard started", listen=listen, cluster=cluster, applied_index=applied_index)
        await stop_event().wait()
        await self._hand_over()
        if not self._assignment.is_retired:
            drained = loop.create_task(self._gateways.wait_for_local_gateways())  # the supervisor's timeout bounds this
            while not (await asyncio.wait([drained], timeout=HANDOVER_TIMEOUT_S))[0]:
                await self._hand_over()  # a draining pusher takes no messages, so its node must not lead
        await self._hand_over()  # in case this replica was elected again in the meantime
        self._closed = True
        if tls_watcher is not None:
            tls_watcher.cancel()
        for port in self._ports:
            await port.close()
        await self._peers.close()
        self._lifecycle.close()
        _log.info("shard stopped")

    async def _hand_over(self) -> None:
        """Hand over leadership before stopping, so that a planned stop causes no failover."""
        if isinstance(self._replica, RepairStub):
            return
        engine = self._replica.engine
        if not engine.is_leader or len(engine.membership.voters) == 1:
            return
        engine.transfer()
        self._stopping = asyncio.get_running_loop().create_future()
        self._tick_soon()
        slow_s = max(HANDOVER_SYNCS * engine.syncs.last_us / 1e6, 2 * engine.allowance_s)
        timeout_s = min(HANDOVER_TIMEOUT_S + slow_s, HANDOVER_TIMEOUT_MAX_S)
        try:
            async with asyncio.timeout(timeout_s):
                await self._stopping
        except TimeoutError:
            _log.warning("handover timed out", waited_s=round(timeout_s, 1))

    async def watch_files(self) -> None:
        """Repair the loss of the store's files and of the Unix socket, until cancelled."""
        unchecked: list[str] = []
        while True:
            await sleep_until_aligned(FILE_CHECK_S)
            unchecked = unchecked[FILES_PER_CHECK:] or list(self._held.known)
            if not self._is_listening or self._closed:
                continue
            if self._held.lost(unchecked[:FILES_PER_CHECK]):
                self._restore_files()
            if not Path(self._config.socket).is_socket():  # noqa: ASYNC240
                _log.error("the socket for gateways was deleted: creating it again", file=self._config.socket)
                try:
                    self._ports[1].listen_unix(self._config.socket)
                except OSError as error:
                    fail("storage failed", error, code=EXIT_DISK_FAILED, with_traceback=False)

    def _restore_files(self) -> None:
        lost = [f"{path} is {change}" for path, change in self._held.lost().items()]
        remedy = "keep clean-up jobs and log rotation out of the data directory: its *.log files hold the messages"
        _log.error("files of the store are lost: restoring them", count=len(lost), files=lost[:5], remedy=remedy)
        try:
            self._lifecycle.reopen()
        except (StorageFailure, UnusableError) as error:
            fail("storage failed", error, code=exit_code(error), with_traceback=False)
        self._on_replica_replaced(TickResult.RESTARTED)
        self._tick_soon()

    # --- ticking ------------------------------------------------------------------------------------------------------

    def _tick_soon(self) -> None:
        """Schedule a full tick at the end of this event-loop iteration."""
        self._wakeup_s = -inf
        self._work_soon()

    def _work_soon(self) -> None:
        """Schedule one tick, possibly a short one, for all events of this event-loop iteration."""
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._tick_unless_paused)

    def _tick_unless_paused(self) -> None:
        begun_s = time.monotonic()
        if begun_s < self._paused_until_s:
            delay_s = max(self._paused_until_s - begun_s, TIMER_S)
            asyncio.get_running_loop().call_later(delay_s, self._tick_unless_paused)
            return
        self._tick()
        if (ended_s := time.monotonic()) - begun_s >= STALL_S:
            self._paused_until_s = ended_s + PAUSE_S

    def _tick(self) -> None:
        self._scheduled = False
        if self._closed:
            return
        try:
            if self._lifecycle.response_tick():
                self._work_soon()  # the event loop reads the sockets first
                return
            if self._short_tick():
                return
            if self._assignment.is_copy:
                self._found_if_decided()
            change = self._lifecycle.tick()
        except StorageFailure as error:
            if not self._held.lost():
                fail("storage failed", error, code=exit_code(error), remedy=remedy_for(error))
            self._restore_files()
            return
        except UnsupportedLevelError as error:
            fail("this release is too old for the cluster", error, code=1, with_traceback=False)
        if change is not TickResult.NONE:
            self._on_replica_replaced(change)
        self._follow_members()
        if not isinstance(self._replica, RepairStub):
            self._elections.update(self._replica.engine, self._peers.reached())
            self._assignment.record_layout(self._replica)
        report = self._gateways.after_tick()
        self._adopt_level(report.level)
        if report.key_record is not self._key_record:
            self._key_record = report.key_record
            refused = self._handshake.enforced_policy().refused
            self._peers.close_if(lambda peer: peer.storage_key in refused)
        if report.leader not in (None, self._name) and self._stopping is not None and not self._stopping.done():
            self._stopping.set_result(None)
        # If a tick is scheduled already, it must remain a full tick.
        if not self._scheduled:
            decision_s = time.monotonic() + FENCED_POLL_S if report.fenced is not None else inf
            self._wake_at(min(self._lifecycle.next_wakeup(), self._gateways.next_wakeup(), decision_s))

    def _found_if_decided(self) -> None:
        """Turn this copy into a replica of the new shard, once the layout has the decision of its split."""
        assignment = self._assignment
        copy = self._replica
        if not assignment.is_founded_now(isinstance(copy, Replica) and copy.engine.is_fenced):
            return
        _log.info("founding a shard", shard=assignment.shard, replicas=list(assignment.peers))
        self._handshake.change_shard(assignment.shard, assignment.peers)
        self._lifecycle.change_shard(configured(assignment.peers, assignment.cluster), assignment.prepare)
        if isinstance(self._replica, Replica):
            self._replica.engine.skip_startup_delay()
        self._gateways.close_all()
        self._on_replica_replaced(TickResult.RESTARTED)
        self._peers.follow({})  # so that the other copies are dialled again without a backoff

    def _adopt_level(self, level: int) -> None:
        """Disconnect the replicas and gateways that do not support the level which this replica has reached."""
        if level > self._level:
            _log.info("level raised", from_level=self._level, to_level=level)
            self._level = level
            self._peers.close_if(lambda peer: peer.level_max < level)
            self._gateways.close_below(level)

    def _short_tick(self) -> bool:
        """Run a short tick unless a full one is due. Return True if no full tick should follow in this iteration.

        After a slow short tick the sockets are read first. Otherwise a full tick would consider peers silent whose
        responses are still in the socket buffers. Only damage is handled without that delay.
        """
        begun_s = time.monotonic()
        if begun_s >= self._wakeup_s:
            return False
        due_s = self._lifecycle.short_tick()
        if due_s == -inf or due_s <= time.monotonic() < begun_s + self._tuning.defer_s:
            return False
        if due_s < self._wakeup_s:
            self._wake_at(due_s)
        if self._replica.engine.is_leader and self._replica.has_work:  # a sole voter can commit right away
            self._work_soon()
        return True

    def _deliver(self, node: str, message: Message) -> None:
        """Pass a message to the replica. A message that changes nothing durable needs no tick, but may make one due.

        It may also postpone the next tick. The timer is then left as it is, which costs at most one tick per
        `REPORT_S`.
        """
        if type(message) is AppendEntries:
            self._leader_probe.heard(node)
        if not self._replica.receive_now(node, message):
            self._lifecycle.deliver(node, message)
            self._work_soon()
        elif not self._scheduled and self._replica.has_work:
            self._work_soon()

    def _tick_by(self, wakeup_s: float) -> None:
        """Schedule a tick for no later than `wakeup_s`."""
        if wakeup_s <= time.monotonic():
            self._work_soon()
        elif wakeup_s < self._wakeup_s:
            self._wake_at(wakeup_s)

    def _wake_at(self, wakeup_s: float) -> None:
        """Schedule a full tick for `wakeup_s`, replacing the previous timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._wakeup_s = wakeup_s
        delay_s = wakeup_s - time.monotonic()
        if delay_s <= 0:
            self._tick_soon()
        else:
            self._timer = asyncio.get_running_loop().call_later(max(delay_s, TIMER_S), self._tick_soon)

    def _on_replica_replaced(self, change: TickResult) -> None:
        """Continue with a new replica object, after a snapshot was installed or after a restart because of damage."""
        self._gateways.reset()
        self._elections.reset()
        if change is TickResult.RESTARTED:
            self._peers.reset()
            return
        _log.info("snapshot installed", applied_index=self._replica.report().applied_index)
        for hello in self._peers.present():
            self._replica.connected(hello.name, hello.initialized, hello.level_max, hello.migrated_index)

    def _follow_members(self) -> None:
        """Keep connections to all nodes that are members, or may become members again if a change is rolled back."""
        memberships = self._replica.engine.memberships
        if self._followed == (self._replica, memberships.version):
            return
        self._followed = (self._replica, memberships.version)
        known_addresses: dict[str, dict[str, None]] = {}
        for membership in reversed(memberships.known):
            for name, address in membership.members.items():
                known_addresses.setdefault(name, {})[address] = None
        assignment = self._assignment
        for name, address in assignment.peers.items():
            # The log of a new replica starts with the members of the past, or even with those of its parent shard.
            if name in known_addresses or (self._config.replica and not self._replica.engine.is_trusted):
                known_addresses.setdefault(name, {})[address] = None
        known_addresses.pop(self._name, None)
        self._peers.follow({name: tuple(each) for name, each in known_addresses.items() if assignment.is_peer(name)})

    def _connected(self, hello: Hello) -> None:
        self._replica.connected(hello.name, hello.initialized, hello.level_max, hello.migrated_index)
        self._tick_soon()

    def _disconnected(self, name: str) -> None:
        self._replica.disconnected(name)
        self._tick_soon()

    def _leader_unreachable(self, name: str) -> None:
        replica = self._replica
        if not isinstance(replica, RepairStub) and replica.engine.leader == name:
            _log.warning(LEADER_UNREACHABLE, peer=name)
            replica.engine.expire_leader()
            self._tick_soon()

    def _measure(self) -> ShardMetrics:
        """Return the metrics of this process."""
        shard = self._lifecycle.measure(self._meter.read(), self._peers.reached())
        shard.replica = self._metrics
        shard.refused = sum(port.refused for port in self._ports)
        if (store := self._lifecycle.store) is not None:
            shard.store_bytes = store.used_bytes
            shard.file_bytes = store.file_bytes
            shard.moved_bytes = store.compacted_bytes
            shard.living_bytes = store.live_bytes
        shard.damaged_entries = self._lifecycle.damaged_entries
        return shard

    def _capacity(self) -> tuple[int, list[int]]:
        """Return the free space for one more replica, which needs its own reserve too, and the ports for it."""
        config = self._config
        shared_bytes = free_bytes(Path(config.directory)) - config.disk_reserve_bytes
        return min(shared_bytes, config.store_bytes_max) - config.disk_reserve_bytes, config.shard_ports

    # --- incoming connections -----------------------------------------------------------------------------------------

    def _accept(self) -> Connection:
        return Connection(self._on_hello, self._on_lost)

    def _accept_local(self) -> Connection:
        """Accept one of this node's gateways, which does not need to know the cluster id."""
        connection = self._accept()
        self._local.add(connection)
        return connection

    def _on_hello(self, connection: Connection, kind: int, payload: memoryview) -> None:
        """Handle the first frame of a connection: accept the peer, or send it the reason for its rejection."""
        if kind != HELLO:
            raise ValueError("a connection must start with a hello")
        hello = hello_decoder.decode(payload)
        refusal = self._handshake.check_incoming(connection, hello, is_local=connection in self._local)
        if refusal is not None:
            connection.refuse(refusal.detail, REMOVED if refusal.removed else REFUSED)
            return
        connection.introduce(hello)
        connection.send(HELLO, msgspec.json.encode(self._handshake.hello()))
        if hello.role == "replica":
            connection.on_frame = self._on_replica_frame
            self._peers.accepted(hello.name, connection)
        else:
            connection.on_frame = self._gateways.on_frame
            self._gateways.connected(connection)

    def _on_replica_frame(self, connection: Connection, kind: int, payload: memoryview) -> None:
        peer = connection.peer
        assert peer is not None
        if not self._peers.is_current(peer.name, connection):
            raise ValueError("this connection was replaced by a newer one")
        self._peers.heard(peer.name)
        if kind == RAFT:
            self._deliver(peer.name, decode_message(payload))
        elif kind == HELLO:
            self._handshake.on_second_hello(connection, hello_decoder.decode(payload))
        elif kind != PING:
            raise ValueError(f"invalid frame of kind {kind} from a replica")

    def _removed(self, reason: str) -> None:
        """Stop serving, because a member has reported that this replica was removed."""
        if not self._replica.engine.is_removed:
            # For the replica of a data shard, removal is no error: every move ends with one.
            if not self._config.replica:
                _log.error("this node was removed from the cluster and has stopped serving", cause=reason)
            self._replica.mark_removed()
            self._tick_soon()

    def _on_lost(self, connection: Connection) -> None:
        self._local.discard(connection)
        if connection.peer is None:
            return
        if connection.peer.role == "replica":
            self._peers.lost(connection.peer.name, connection)
        else:
            self._gateways.lost(connection)


def _new_clock() -> ClusterClock:
    boot_id = machine_clock.boot_id()
    return ClusterClock(machine_clock.uptime_s, boot_id=boot_id, is_synchronized=machine_clock.is_synchronized)


def _wait_for_space() -> None:
    remedy = "free space outside the data directory, and do not stop this node: it may hold the last copy"
    _log.critical("the disk is too full to write back deleted files", remedy=remedy)
    time.sleep(5 * FILE_CHECK_S)


def exit_code(error: StorageFailure | UnusableError) -> int:
    """Return the exit code for a storage error. A failed disk has its own code, because a restart would not help."""
    return EXIT_FAILED if isinstance(error, DamageError) else EXIT_DISK_FAILED


def remedy_for(error: StorageFailure) -> str:
    """Return the advice for an error that ends the process. Damage does that only if no peer can repair it."""
    if isinstance(error, DamageError):
        return f"{ONLY_COPY_REMEDY}, unless the line before this one names another remedy"
    return (
        "repair or replace the disk, and keep the old one until the node is ready again: an empty node catches up "
        "only from a healthy majority of each of its shards"
    )
