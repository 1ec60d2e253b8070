"""One replica of a shard: runs the Raft engine, the state machine and the leader's work in ticks, without I/O.

The caller passes in events (`deliver`, `connected`, `request`, …) and calls `tick`. A message that changes nothing
durable needs no tick (`receive_now`). A tick is one store transaction:

    handle queued events → run the engine → propose one entry → send it to the followers
    → respond to committed requests → commit with fsync → only then send acknowledgements and votes

Under load, most ticks are *short* (`short_tick`): they run these steps and skip all housekeeping. If requests
are waiting for the next entry, a leader responds in a tick of its own before it proposes (`response_tick`).

A replica that is not the leader drops requests. The gateway learns the leader from the replica's report, and resends
them there.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Set
from math import inf

from trimaran import __version__
from trimaran.cluster.leader.disk_space import ClusterDiskSpace
from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.leader.leadership import Leadership
from trimaran.cluster.leader.send_buffer import SendBuffer
from trimaran.cluster.metrics import ProcessMetrics, ShardMetrics
from trimaran.cluster.network.wire import (
    LocalReadRequest,
    LocalReadResponse,
    MemberChangeRequest,
    MemberReport,
    Report,
    ScrubResponse,
)
from trimaran.cluster.raft.clock import ClusterClock, Resumption
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.journal import ConflictError
from trimaran.cluster.raft.messages import AppendEntries, AppendResponse, Digest, Message, ResetApproved, ResetRequest
from trimaran.cluster.replica.backup_source import BackupSource
from trimaran.cluster.replica.health import Health
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.levels import Levels
from trimaran.cluster.replica.readiness import not_ready_reason, store_state
from trimaran.cluster.replica.reporting import member_reports, shard_metrics
from trimaran.cluster.replica.reset import REPLICA_DAMAGED, ResetPoll
from trimaran.cluster.replica.scrub import Scrub
from trimaran.cluster.replica.staleness import Staleness
from trimaran.cluster.replica.timekeeping import Timekeeper
from trimaran.cluster.replica.upgrades import Upgrades
from trimaran.storage import machine
from trimaran.storage.base.protocols import Store
from trimaran.storage.dates import read_calendar
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.lookup import read_key_record
from trimaran.storage.operations.checks import is_intact
from trimaran.storage.operations.entry import ENTRY_HEADER, decode_items
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.search import BrowseByState, ListLeases
from trimaran.storage.placement import read_shard_map
from trimaran.storage.queries.access_keys import access_changed_index
from trimaran.storage.queries.answer import answer

POLL_S = 0.1
"""Interval at which a replica reads its clocks, and measures its free disk space."""

BACKLOG_ELECTION_DELAY_S = 0.3
"""Extra election delay of a replica that has much to apply. It lets a replica that can serve at once win first."""


class Replica:
    """One replica of a shard."""

    def __init__(
        self,
        name: str,
        members: Mapping[str, str] | Iterable[str],
        store: Store,
        host: ReplicaHost,
        settings: ReplicaSettings,
        *,
        cluster: str = "",
        damage: str | None = None,
        clock: ClusterClock | None = None,
    ) -> None:
        """Build a replica on an open store.

        `damage` describes known damage to the store (`cluster.replica.reset`). The default `clock` knows no boot.
        """
        monotonic = host.monotonic
        tuning = settings.tuning
        reserve_bytes = settings.disk_reserve_bytes
        self.name = name
        self.metrics = host.metrics
        self._host = host
        self._store = store
        self._monotonic = monotonic
        self._tuning = tuning
        self.clock = clock or ClusterClock(monotonic)
        self.shard_map = read_shard_map(store)
        """The applied shard map. It is empty except in shard 0."""
        self.key_record = read_key_record(store)
        """The applied record of storage keys and seal keys. It is empty except in shard 0."""
        self._send_buffer = SendBuffer(host.post, host.answer, host.answer_change)
        self._send_buffer.calendar = read_calendar(store)
        self._disk_space = ClusterDiskSpace(reserve_bytes)
        self._staleness = Staleness()
        self._connected: set[str] = set()
        self._inbox: list[Callable[[], None]] = []
        self._appends = 0
        """Number of events in the inbox that only append to the log."""
        self._leadership: Leadership | None = None
        self._access_index = 0
        self._polled_s = -inf
        self.engine = Engine(
            name,
            members,
            store,
            self,
            monotonic=monotonic,
            rng=host.rng,
            tuning=tuning,
            cluster=cluster,
            is_last_entry=host.is_last_entry,
        )
        self._timekeeper = Timekeeper(name, self.clock, self.engine, store, self.wall_ms)
        self._levels = Levels(
            store, self.engine, self._connected, level_max=settings.level_max, auto_finish=settings.auto_finish_upgrade
        )
        self._upgrades = Upgrades(store, self.engine, self._connected, self._levels)
        self._migration = self._upgrades.migration
        self._health = Health(name, self.engine, post=host.post, connected=self._connected, cause=damage)
        self.backups = BackupSource(store, self.engine, self.clock, tuning, monotonic, reserve_bytes)
        self.scrub = Scrub(
            name,
            store,
            settings.scrub,
            host.scrub_counters,
            voters=lambda: self.engine.membership.voters,
            connected=lambda: self._connected,
            damaged_nodes=lambda: self._health.damaged_nodes,
            send=host.post,
            term=lambda: self.engine.current_term,
        )

    # --- incoming events ----------------------------------------------------------------------------------------------

    def connected(
        self, node: str, initialized: bool, level_max: int = LEVEL_MAX, migrated_index: int | None = None
    ) -> None:
        """Queue the event that a replica has connected. The arguments come from its hello."""

        def on_connect() -> None:
            self._connected.add(node)
            self._upgrades.announced(node, level_max, migrated_index)
            self.engine.connected(node, initialized)
            self.scrub.connected(node)

        self._inbox.append(on_connect)

    def disconnected(self, node: str) -> None:
        """Queue the event that a replica has disconnected."""

        def on_disconnect() -> None:
            self._connected.discard(node)
            self._health.disconnected(node)
            self.engine.disconnected(node)
            self._timekeeper.wall_clocks.forget(node)
            self._disk_space.disconnected(node)

        self._inbox.append(on_disconnect)

    def mark_removed(self) -> None:
        """Record that this replica was removed from the cluster, as reported by a member."""
        self.engine.mark_removed()

    def mark_damaged(self, cause: str) -> None:
        """Stop serving from this state, and start a repair."""
        self._health.mark_damaged(cause)

    def receive_now(self, node: str, message: Message) -> bool:
        """Handle a replica's message immediately if it needs no tick (`Engine.receive_now`).

        Return False if the message must be passed to `deliver` instead. That is also the case when other events are
        queued, which it must not overtake, and when ticks must keep running because the clock is not anchored or a
        scrub is reading in the background. After a return value of True a tick may be due: see `has_work`.
        """
        if (
            self._inbox
            or self.scrub.is_reading
            or not self.clock.anchored
            or not self.engine.receive_now(node, message)
        ):
            return False
        if self._leadership is None:
            self._send_buffer.release()
            self._track_commit_index(node, message)
        self._update_staleness()
        return True

    def deliver(self, node: str, message: Message) -> None:
        """Queue a message from another replica for the next tick."""

        def handle() -> None:
            match message:
                case Digest():
                    self.scrub.on_digest(node, message, self._monotonic())
                    return
                case ResetRequest():
                    self._health.on_reset_request(node, message)
                    return
                case ResetApproved():
                    self._health.on_reset_approved(node, message)
                    return
            self.engine.receive(node, message)
            self._track_commit_index(node, message)

        self._inbox.append(handle)
        self._appends += self.engine.continues_log(node, message)

    def _track_commit_index(self, node: str, message: Message) -> None:
        """Record the leader's commit index, for the staleness estimate."""
        if type(message) is AppendEntries and message.term == self.engine.current_term and node == self.engine.leader:
            self._staleness.committed(message.commit_index, self._monotonic())

    def request(self, gateway: object, items: memoryview) -> bool:
        """Accept a gateway's operations. Return False and drop them if this replica is not serving as leader.

        Raises `ValueError` if `items` is malformed.
        """
        arrived_s = self._monotonic()
        index = self.engine.commit_index
        requests = [
            GatewayRequest(
                *(gateway, item.session, item.seq, item.operation, raw, arrived_s, index),
                is_damaged=not is_intact(item.operation, item.block),
            )
            for item, raw in decode_items(items)
        ]
        if self._leadership is None or self._health.must_step_down:
            return False
        self._leadership.heard_from(gateway)
        self._leadership.submit(requests)
        return True

    @property
    def leadership(self) -> Leadership | None:
        """The leader's state for this term, or None if this replica is not the leader."""
        return self._leadership

    @property
    def requests_due_s(self) -> float:
        """Monotonic time at which the accepted requests need a tick."""
        return -inf if self._leadership is None else self._leadership.lingers_until_s

    def read_local(self, request: LocalReadRequest) -> LocalReadResponse:
        """Answer a query from the locally applied state, on leader or follower. This is cheap, but may be stale."""
        # These queries skip the level check, so that the console can list messages during an upgrade. That is safe,
        # because the local gateway runs the same release as this replica.
        refusal = None if type(request.query) in (BrowseByState, ListLeases) else self._levels.check(request.query)
        if self._health.cause is not None:
            refusal = Refused(REPLICA_DAMAGED)
        if refusal is not None:
            return LocalReadResponse(request.number, refusal, b"", 0, None)
        outcome, block = answer(self._store, request.query)
        outcome = self._send_buffer.calendar.convert(outcome)
        since_s = self._staleness.since_s
        staleness_ms = None if since_s == -inf else max(0, round(1000 * (self._monotonic() - since_s)))
        return LocalReadResponse(request.number, outcome, block, self.engine.applied_index, staleness_ms)

    def cancel(self, session: int, seq: int) -> None:
        """Drop a waiting request that its gateway has cancelled."""
        if self._leadership is not None:
            self._leadership.cancel(session, seq)

    def begin_scrub(self, number: int) -> ScrubResponse:
        """Start a scrub pass as soon as any current one has ended, if this replica is the leader."""
        if not self.report().serving:
            return ScrubResponse(number, "this replica is not the leader")
        asked_ms = self.clock.now_ms()
        self.scrub.request_pass(asked_ms)
        return ScrubResponse(number, None, asked_ms)

    def change_members(self, gateway: object, request: MemberChangeRequest, is_vacated: bool = False) -> bool:
        """Accept a membership change. Return False and drop it if this replica is not the leader."""
        if self._leadership is None:
            return False
        self._leadership.changes.add(gateway, request, is_vacated)
        return True

    def forget_gateway(self, gateway: object) -> None:
        """Drop the waiting requests of a gateway that has disconnected."""
        self.backups.forget(gateway)
        if self._leadership is not None:
            self._leadership.changes.forget_gateway(gateway)
            self._leadership.receives.forget_gateway(gateway)
            self._leadership.completion_waiters.forget_gateway(gateway)

    # --- the tick -----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Do all work that is due, and make it durable. Storage errors and broken invariants exit the process."""
        engine = self.engine
        now_s = self._monotonic()
        self._send_buffer.release_outcomes()
        self._store.begin()
        if now_s - self._polled_s >= POLL_S:
            self._poll_clock_and_disk(now_s)
        self._read_inbox()
        engine.backup_floors = self.backups.floors()
        engine.tick()
        if (damage := self._migration.damage) is not None:
            self._health.mark_damaged(damage)
        is_healthy = not self._health.must_step_down
        leadership = self._update_leadership()
        if leadership is not None and is_healthy:
            self._lead(leadership, now_s)
        self._update_staleness()
        engine.replicate()
        access_index = access_changed_index(self._store) if is_healthy else self._access_index
        # Gateways learn of changed access keys from the report that follows this tick. The response to the change is
        # held until the next tick, so that it does not arrive before that report.
        if access_index == self._access_index:
            self._send_buffer.release_outcomes()
        else:
            self.key_record = read_key_record(self._store)
        self._access_index = access_index
        if leadership is not None and is_healthy:
            leadership.compute_next_due()
        self._commit()
        self.scrub.after_commit(self.clock.now_ms(), now_s)
        self._health.after_tick(now_s, self.scrub.damage)
        self.backups.step(is_damaged=self._health.cause is not None)
        backlog_delay_s = BACKLOG_ELECTION_DELAY_S if engine.has_backlog else 0.0
        engine.election_delay_s = max(self._health.election_delay_s, self._disk_space.election_delay_s, backlog_delay_s)

    def short_tick(self) -> float:
        """Do only the work that clients are waiting for, or nothing if other events are pending.

        Return the time at which a full tick is due. A follower makes entries durable and acknowledges them. It applies
        them later, several at a time, which is cheaper. A leader applies entries, responds and proposes.
        """
        engine = self.engine
        leadership = self._leadership
        now_s = self._monotonic()
        if self._needs_full_tick():
            return now_s
        if leadership is None:
            return self._follow_short_tick(now_s)
        self._store.begin()
        engine.commit()
        self._send_buffer.release_outcomes()
        if engine.is_leader:
            self._lead_short_tick(leadership, now_s)
        self._commit()
        if engine.commit_index > engine.applied_index or not engine.is_leader:
            return now_s
        return min(now_s + self._tuning.defer_s, leadership.next_wakeup())

    def response_tick(self) -> bool:
        """Apply a leader's committed entries and respond, if requests linger behind them. Return whether it did.

        The caller must then read its input, and run another tick. The requests that arrived meanwhile thus join the
        next entry, instead of waiting for its sync.
        """
        leadership = self._leadership
        if leadership is None or not leadership.has_lingering_requests:
            return False
        if not self.engine.can_commit() or self._needs_full_tick():
            return False
        self._store.begin()
        self.engine.commit()
        self._send_buffer.release_outcomes()
        self._commit()
        return True

    def _needs_full_tick(self) -> bool:
        if len(self._inbox) != self._appends or self._health.cause is not None or self._send_buffer.has_outcomes:
            return True
        # A leader without free space must try a handover before it refuses anything, which needs a full tick.
        return self._leadership is not None and (
            self._upgrades.holds_requests
            or not (self._is_serving and self._leadership.has_only_data_entries and self._disk_space.has_local_space)
        )

    def _follow_short_tick(self, now_s: float) -> float:
        if not self._inbox:
            return now_s
        self._store.begin()
        self._read_inbox()
        self._commit()
        # Applying right after an acknowledgement overlaps with the leader's work, instead of delaying the next entry.
        is_batch_full = self.engine.commit_index - self.engine.applied_index >= self._tuning.follower_defer_entries
        return now_s if is_batch_full else now_s + self._tuning.follower_defer_s

    def _lead_short_tick(self, leadership: Leadership, now_s: float) -> None:
        if now_s >= self.backups.holds.until_s:
            leadership.propose(now_s)
        leadership.answer_reads()
        self.engine.replicate_to_majority()
        self._send_buffer.release_outcomes()
        leadership.compute_next_due()

    @property
    def _is_serving(self) -> bool:
        """Whether this leader may timestamp and propose entries."""
        return self.clock.anchored and self.engine.may_propose and self.engine.confirmed_since() > -inf

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        self._appends = 0
        for handle in inbox:
            handle()

    def _commit(self) -> None:
        """Make the tick durable, and only then send the messages that depend on it."""
        if self.clock.boot_offset_ms > self._timekeeper.boot_offset_ms_max:
            self._timekeeper.poll()
        engine = self.engine
        begun_s = self._monotonic()
        self._store.commit(engine.commit_index)
        commit_s = self._monotonic() - begun_s
        if engine.last_index != engine.durable_index:  # a tick without entries does not measure the disk
            self.metrics.commits.observe(commit_s)
        engine.synced(commit_s)
        self._send_buffer.release()

    def _update_leadership(self) -> Leadership | None:
        """Return the `Leadership` of the current term if this replica is the leader. Drop that of an earlier term."""
        engine = self.engine
        term = self._leadership.term if self._leadership is not None else 0
        if term != (engine.current_term if engine.is_leader else 0):
            self.scrub.stop_leading()
            self._timekeeper.start_term()
            self._leadership = None
            if engine.is_leader:
                self._disk_space.start_term(self._connected, self._monotonic())
                self._leadership = Leadership(
                    engine,
                    self._store,
                    self.clock,
                    self._send_buffer,
                    self._disk_space,
                    monotonic=self._monotonic,
                    metrics=self.metrics,
                    tuning=self._tuning,
                    check_level=self._levels.check,
                    is_subscribed=self._host.is_subscribed,
                    is_announced=self._host.is_announced,
                )
        return self._leadership

    def _lead(self, leadership: Leadership, now_s: float) -> None:
        if not self.clock.anchored:
            self._timekeeper.resume(self._connected)
        if self._is_serving:
            self._upgrades.propose(self.clock.now_ms(), now_s)
        if self._upgrades.holds_requests:
            return
        leadership.hand_over_if_disk_full(now_s)
        leadership.refresh_scheduled_work()
        if self._is_serving and now_s >= self.backups.holds.until_s:
            self._timekeeper.propose()
            leadership.propose(now_s)
            if (marker := self.scrub.due(self.clock.now_ms(), now_s)) is not None:
                self.scrub.proposed(self.engine.propose(marker), marker)
        leadership.answer_reads()
        self._send_buffer.reply_to_changes(leadership.changes.advance())

    def _update_staleness(self) -> None:
        """Update the staleness estimate. A leader's commit index is current as of its last confirmation."""
        engine = self.engine
        if engine.is_leader:
            self._staleness.committed(engine.commit_index, engine.confirmed_since())
        if engine.has_applied_own_term:
            self._staleness.applied(engine.applied_index, self._monotonic())

    def _poll_clock_and_disk(self, now_s: float) -> None:
        self._polled_s = now_s
        free_bytes = self._store.available_bytes()
        self._disk_space.measured(free_bytes, now_s, self._store.size_limit)
        self.engine.is_low_on_space = free_bytes < 2 * self._disk_space.reserve_bytes
        self._timekeeper.poll()

    # --- the engine's host (`cluster.raft.host.Host`) -----------------------------------------------------------------

    def send(self, node: str, message: Message) -> None:
        """Send an urgent message now, and any other after the next commit."""
        self._send_buffer.send(node, message)

    def apply(self, index: int, term: int, payload: bytes) -> None:
        """Apply a committed entry to the state machine."""
        if len(payload) < ENTRY_HEADER.size:
            raise ValueError(f"entry {index} is shorter than an entry header")
        result = machine.apply(self._store, index, payload)
        self._levels.is_founding = False
        if result.is_upgrade:
            self._upgrades.reload()
        if result.is_calendar_changed:
            self._send_buffer.calendar = read_calendar(self._store)
        if result.is_placement_changed:
            self.shard_map = read_shard_map(self._store)
            self._store.request_compaction()  # a split leaves a part of every file dead, and is meant to free space
        if self._leadership is not None:
            self._leadership.applied(index, term, result)

    def on_mark(self, index: int, payload: bytes) -> None:
        """Pass an applied marker entry to the scrub."""
        self.scrub.on_marker(index, payload)

    def cluster_time_ms(self) -> int:
        """Return the cluster time, or 0 if it is unknown."""
        return self.clock.now_ms()

    def estimate_time_ms(self) -> int:
        """Return an estimate of the cluster time."""
        return self._timekeeper.estimate_ms()

    def resumption(self) -> Resumption:
        """Return the latest resumption of cluster time that this replica knows."""
        return self.clock.resumption

    def on_leader_time(self, clock_ms: int, resumption: Resumption | None = None) -> None:
        """Synchronize the cluster clock with the leader's."""
        self._timekeeper.follow(clock_ms, resumption)

    def wall_ms(self) -> int:
        """Return this machine's wall clock."""
        return self._host.wall_ms()

    def has_space(self) -> bool:
        """Return whether this replica's disk has enough free space."""
        return self._disk_space.has_local_space

    def choose_cluster(self, node: str | None) -> str | None:
        """Return the cluster ID that this blank replica adopts, if any."""
        return self._host.choose_cluster(node)

    def on_conflict(self, node: str, error: ConflictError) -> None:
        """Report a conflicting peer, or raise `error` if no handler was given."""
        if self._host.on_conflict is None:
            raise error
        self._host.on_conflict(node, str(error))

    def on_follower_status(self, node: str, response: AppendResponse) -> None:
        """Record the clocks and the disk state that a follower reported."""
        self._timekeeper.on_response(node, response)
        self._disk_space.update_peer(node, response.has_space, self._monotonic())
        self.engine.last_choice = self._disk_space.full_peers

    def on_snapshot_rejected(self) -> None:
        """Verify the whole store now, so that no follower is sent a snapshot of a damaged one."""
        self.scrub.verify_log()
        self.scrub.request_pass()

    # --- status -------------------------------------------------------------------------------------------------------

    @property
    def initialized(self) -> bool:
        """Whether this replica knows that its cluster was founded. Sent in its hello."""
        return self.engine.initialized

    @property
    def migrated_index(self) -> int | None:
        """The log index at which this replica's state was migrated from store format 2, or None."""
        return self._migration.applied_index

    @property
    def damage(self) -> str | None:
        """Description of the damage to this replica's store, or None."""
        return self._health.cause

    @property
    def is_reset_approved(self) -> bool:
        """Whether a majority has approved the reset of this damaged replica, so that its store may be moved aside."""
        return self._health.is_reset_approved

    @property
    def space_reset_poll(self) -> ResetPoll | None:
        """The poll for approval to delete the store to free up space for a snapshot, if one has started."""
        return self._health.space_reset_poll

    @property
    def may_resync(self) -> bool:
        """Whether the cluster stays available while this damaged replica stops to install a snapshot."""
        return self._health.may_resync

    @property
    def connected_peers(self) -> Set[str]:
        """Names of the connected replicas."""
        return self._connected

    def report(self) -> Report:
        """Return the report for gateways. It does not read the store, so it cannot hit damage."""
        engine = self.engine
        health = self._health
        disk_space = self._disk_space
        has_time = self.clock.anchored
        scrub = self.scrub.counters.report(self.scrub.disagreement, health.damaged_nodes)
        serving = engine.is_leader and not health.must_step_down and engine.confirmed_since() > -inf and has_time
        return Report(
            self.name,
            engine.leader,
            engine.current_term,
            engine.commit_index,
            engine.applied_index,
            serving and not self._upgrades.holds_requests,
            engine.has_quorum,
            not_ready_reason(engine, health.cause, self._staleness, is_migrating=self._migration.is_undecided),
            engine.membership.cluster,
            engine.memberships.version,
            is_removed=engine.is_removed,
            scrub=self._send_buffer.calendar.convert(scrub),
            access_index=self._access_index,
            full_reason=disk_space.full_reason,
            release=__version__,
            level=self._levels.level,
            level_max=self._levels.level_max,
            has_old_idempotency_keys=self._migration.has_old_idempotency_keys(self.clock.now_ms()),
            map_version=self.shard_map.version,
            fenced=(engine.last_index, engine.data_id) if engine.is_fenced else None,
            snapshot_error=engine.snapshot_error,
            store_state=store_state(engine, health.cause, self._staleness),
            is_at_size_limit=disk_space.size_limit is not None,
            clock_skews_s=self._timekeeper.wall_clocks.skews_s,
            slow_sync_ms=round(1000 * engine.syncs.slow_s),
            key_record=self.key_record,
            clock_ms=self.clock.now_ms() if serving else 0,
            calendar_offset_ms=self._send_buffer.calendar.offset_ms,
            may_clock_be_behind=self._timekeeper.may_be_behind,
        )

    def measure(self, process: ProcessMetrics, connected: Container[str]) -> ShardMetrics:
        """Return the replica's metrics. `connected` has the names of the connected replicas. Raises `DamageError`."""
        metrics = shard_metrics(self.engine, self._store, process, self.metrics, connected)
        if self._leadership is not None:
            metrics.waiting_receives = len(self._leadership.receives.dispatcher)
        return metrics

    def members(self) -> list[MemberReport]:
        """Return the current members, for the report to gateways."""
        return member_reports(self.engine)

    @property
    def has_work(self) -> bool:
        """Whether entries can be committed or applied, or reads answered. `receive_now` causes no other work."""
        engine = self.engine
        if self._leadership is None:
            return engine.commit_index > engine.applied_index
        return engine.can_commit() or (self._leadership.has_reads_due and not self._upgrades.holds_requests)

    def next_wakeup(self) -> float:
        """Monotonic time in seconds at which `tick` must run even if nothing arrives."""
        if self._send_buffer.has_outcomes:
            return self._monotonic()
        wakeup_s = min(self.engine.next_wakeup(), self._health.next_s, self._store.due_s, self.backups.next_s)
        if self._leadership is None or self._health.must_step_down or self._upgrades.holds_requests:
            return wakeup_s
        return min(wakeup_s, max(self._leadership.next_wakeup(), self.backups.holds.until_s))
