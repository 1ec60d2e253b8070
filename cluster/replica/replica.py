"""One replica of a shard: runs the Raft engine, the state machine and the leader's work in ticks, without I/O.

The caller passes in events (`deliver`, `connected`, `requests.submit`, …), which only queue work. The caller then runs
that work through one of the four methods below. `tick` alone is enough for a correct replica. The other three methods
are shortcuts that speed up the sending and receiving of messages. A shortcut does nothing if any unusual work is
pending. `cluster.replica_process.ticks` chooses which method to call.

`tick`
    Runs when a timer is due, and whenever no shortcut applies. It does all work, in this order: handle the queued
    events, commit and apply entries, propose one entry, send that entry to the followers, respond to clients, and sync
    the store. Then it does the housekeeping: background checks of the stored data, repairs and backups.

`short_tick`
    Runs on a leader when requests or acknowledgements have arrived, and on a follower when log entries have arrived. It
    does only the work that clients are waiting for. A full `tick` does the rest within `Tuning.housekeeping_s`.

`response_tick`
    Runs on a leader before `tick` or `short_tick`, if an entry can be committed while further requests are waiting for
    the next entry. It only applies the committed entry and responds to the clients. The caller then reads its sockets
    again, so that newly arrived requests are included in the next entry. Those requests would otherwise wait for one
    more sync, which matters on slow disks.

`receive_now`
    Runs as soon as a message arrives from another replica. It handles a heartbeat or an acknowledgement at once, if
    handling the message requires no write. An idle replica thus needs no tick for heartbeats. On a leader, an
    acknowledgement leads to a short tick instead of a full tick. Without this shortcut, a client's request to send one
    message to an idle cluster takes 20% longer.

None of the four methods has to decide when an outgoing message is safe to send. They write to the store only inside
`with self._transaction`, which syncs the store before any vote or acknowledgement is sent
(`cluster.replica.transaction`).
"""

from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from math import inf

from trimaran.cluster.leader.leadership import Leadership
from trimaran.cluster.metrics import ProcessMetrics, ShardMetrics
from trimaran.cluster.network.wire import MemberReport, Report
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.messages import Message
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.leading import LeaderSteps
from trimaran.cluster.replica.parts import ReplicaParts
from trimaran.cluster.replica.reporting import build_report, member_reports, shard_metrics
from trimaran.cluster.replica.requests import Requests
from trimaran.storage.base.protocols import Store
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.lookup import read_key_record
from trimaran.storage.queries.access_keys import access_changed_index
from trimaran.storage.records.key_record import KeyRecord

POLL_S = 0.1
"""Interval at which a replica reads its clocks, and measures its free disk space."""


class Replica:
    """One replica of a shard. While its store is unusable, a `cluster.replica.stub.RepairStub` takes its place."""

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

        members, cluster: the configured membership and cluster ID. Values that the store holds take precedence.
        damage: a description of known damage to the store, or None (`cluster.replica.reset`).
        clock: the cluster clock. The default clock is based on `host.monotonic`, and treats every restart of the
            replica as a reboot of the machine.
        """
        clock = clock or ClusterClock(host.monotonic)
        self.name = name
        self.parts = ReplicaParts(name, members, store, host, settings, cluster=cluster, damage=damage, clock=clock)
        self.engine = self.parts.engine
        self.connected_peers = self.parts.connected_peers
        self.requests = Requests(self.parts)
        self._leader_steps = LeaderSteps(self.parts)
        self._transaction = self.parts.transaction
        self._host = host
        self._tuning = settings.tuning
        self._inbox: list[Callable[[], None]] = []
        """The handlers of the events from other replicas, in order of arrival."""
        self._appends = 0
        """Number of events in the inbox that only append to the log. A short tick can handle those."""
        self._polled_s = -inf
        self._housekeeping_due_s = inf
        """When a full tick must do the work that short ticks have deferred."""

    # --- events from other replicas -----------------------------------------------------------------------------------

    def connected(
        self, node: str, initialized: bool, level_max: int = LEVEL_MAX, migrated_index: int | None = None
    ) -> None:
        """Queue the event that a replica has connected. The arguments come from its hello."""
        self._inbox.append(partial(self.parts.on_connected, node, initialized, level_max, migrated_index))

    def disconnected(self, node: str) -> None:
        """Queue the event that a replica has disconnected."""
        self._inbox.append(partial(self.parts.on_disconnected, node))

    def deliver(self, node: str, message: Message) -> None:
        """Queue a message from another replica."""
        self._inbox.append(partial(self.parts.on_message, node, message))
        if self.engine.continues_log(node, message):
            self._appends += 1

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        self._appends = 0
        for handle in inbox:
            handle()

    # --- the full tick ------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Do all work that is due, and make it durable. After an exception, this replica must be replaced."""
        parts = self.parts
        now_s = self._host.monotonic()
        self._housekeeping_due_s = inf
        # Send the responses that the previous tick held back because it changed an access key (see `_respond`).
        parts.outcomes.flush()
        with self._transaction:
            if now_s - self._polled_s >= POLL_S:
                self._poll_clock_and_disk(now_s)
            self._read_inbox()
            self.engine.tick(parts.host_status())
            parts.backups.save_places()
            if (damage := parts.upgrades.migration.damage) is not None:
                parts.health.mark_damaged(damage)
            self._leader_steps.follow_role()
            leadership = None if parts.health.must_step_down else parts.leadership
            if leadership is not None:
                self._leader_steps.run_full(leadership, now_s)
            parts.update_staleness()
            self.engine.leader_role.replicate()
            self._respond()
            if leadership is not None:
                leadership.compute_next_due()
        parts.scrub.after_commit(parts.clock.now_ms(), now_s)
        parts.health.after_tick(now_s, parts.scrub.damage)
        parts.backups.step(is_damaged=parts.health.cause is not None)
        # Update the engine's status now, because the leader may fail before the next tick. The status determines how
        # soon this replica campaigns. It changes if this tick has found damage, or has applied a backlog of entries.
        self.engine.set_host_status(parts.host_status())

    def _poll_clock_and_disk(self, now_s: float) -> None:
        parts = self.parts
        self._polled_s = now_s
        parts.disk_space.measured(parts.store.available_bytes(), now_s, parts.store.size_limit, parts.store.used_bytes)
        parts.timekeeper.poll()

    def _respond(self) -> None:
        """Send the queued results of operations to the gateways, unless this tick has changed an access key.

        Gateways learn that an access key has changed from the status report that is sent after this tick. After such a
        change, the results are therefore held until the next tick. Otherwise a client could be told that a key is
        revoked while the gateways still accept the key.
        """
        parts = self.parts
        if not parts.health.must_step_down:  # a damaged store may be unreadable
            access_index = access_changed_index(parts.store)
            if access_index != parts.access_index:
                parts.access_index = access_index
                parts.key_record = read_key_record(parts.store)
                return
        parts.outcomes.flush()

    # --- the shortcuts ------------------------------------------------------------------------------------------------

    def short_tick(self) -> float:
        """Do only the work that clients are waiting for.

        Return the monotonic time at which a full tick is due. It replaces the result of the previous short tick.
        """
        now_s = self._host.monotonic()
        if self._needs_full_tick():
            return now_s
        if self._housekeeping_due_s == inf:
            self._housekeeping_due_s = now_s + self._tuning.housekeeping_s
        leadership = self.parts.leadership
        if leadership is None:
            return self._follower_short_tick(now_s)
        return self._leader_short_tick(leadership, now_s)

    def _follower_short_tick(self, now_s: float) -> float:
        """Append and acknowledge the new entries. Apply the committed ones in batches, which is cheaper."""
        if not self._inbox:
            return now_s
        with self._transaction:
            self._read_inbox()
        # Right after an acknowledgement is the best time to apply: the leader is busy responding to its clients, so it
        # is not yet waiting for this replica to acknowledge another entry.
        log = self.engine.log
        if log.commit_index - log.applied_index >= self._tuning.follower_defer_entries:
            with self._transaction:
                log.apply_committed(only_operations=True)
            if log.commit_index > log.applied_index:
                return now_s
        return self._housekeeping_due_s

    def _leader_short_tick(self, leadership: Leadership, now_s: float) -> float:
        """Apply the committed entries, respond to their clients, and propose the next entry."""
        engine = self.engine
        with self._transaction:
            engine.commit()
            self.parts.outcomes.flush()
            if engine.core.is_leader:  # `commit` makes a leader step down if it has lost its majority
                self._leader_steps.run_short(leadership, now_s)
        if engine.log.commit_index > engine.log.applied_index or not engine.core.is_leader:
            return now_s
        return min(self._housekeeping_due_s, engine.leader_role.stalled_at_s, leadership.next_wakeup())

    def response_tick(self) -> bool:
        """On a leader, apply the committed entries and respond to their clients, without proposing a new entry.

        This is done only if further requests are waiting for the next entry. Return whether it was done. If the result
        is True, the caller must read its sockets and then run another tick, which proposes the waiting requests.
        """
        leadership = self.parts.leadership
        if leadership is None or not leadership.has_lingering_requests:
            return False
        if not self.engine.core.can_commit() or self._needs_full_tick():
            return False
        with self._transaction:
            self.engine.commit()
            self.parts.outcomes.flush()
        return True

    def _needs_full_tick(self) -> bool:
        """Return whether any work is pending that `short_tick` and `response_tick` would skip."""
        parts = self.parts
        has_other_events = len(self._inbox) != self._appends
        if has_other_events or parts.health.cause is not None or parts.outcomes.has_outcomes:
            return True
        return parts.leadership is not None and not self._leader_steps.may_run_short(parts.leadership)

    def receive_now(self, node: str, message: Message) -> bool:
        """Handle a replica's message at once if it needs no transaction (`Engine.receive_now`).

        If the result is False, the caller must pass the message to `deliver`. If the result is True, the message was
        handled, and `has_work` says whether a tick is due.
        """
        parts = self.parts
        if self._inbox:
            return False  # the message must not overtake the queued events
        if parts.scrub.is_reading or not parts.clock.is_known:
            # A tick is needed, either to collect the result of a background check of the store (the scrub), or to
            # establish the cluster time.
            return False
        if not self.engine.receive_now(node, message):
            return False
        parts.track_leader_commit(node, message)
        return True

    # --- when the next tick is due ------------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        """Whether a tick could now commit entries, apply entries or answer reads.

        These are the only kinds of work that `receive_now` can leave for a tick.
        """
        engine = self.engine
        leadership = self.parts.leadership
        if leadership is None:
            return engine.log.commit_index > engine.log.applied_index
        return engine.core.can_commit() or (leadership.has_reads_due and not self.parts.upgrades.holds_requests)

    def next_wakeup(self) -> float:
        """Return the monotonic time in seconds at which `tick` must run even if nothing arrives."""
        parts = self.parts
        if parts.outcomes.has_outcomes:
            return self._host.monotonic()
        wakeup_s = min(self.engine.next_wakeup(), parts.health.next_s, parts.store.due_s, parts.backups.next_s)
        leadership = parts.leadership
        if leadership is None or parts.health.must_step_down or parts.upgrades.holds_requests:
            return wakeup_s
        # A backup can make the leader pause its proposals until `holds.until_s`. The leader's scheduled work cannot run
        # before that time.
        return min(wakeup_s, max(leadership.next_wakeup(), parts.backups.holds.until_s))

    # --- the status, which a `RepairStub` provides too ----------------------------------------------------------------

    @property
    def leadership(self) -> Leadership | None:
        """The leader's state for the current term, or None if this replica is not the leader."""
        return self.parts.leadership

    @property
    def key_record(self) -> KeyRecord:
        """The applied record of the cluster's encryption keys, both for stores and for access-key secrets."""
        return self.parts.key_record

    @property
    def migrated_index(self) -> int | None:
        """The log index at which this replica's state was migrated from store format 2, or None."""
        return self.parts.upgrades.migration.applied_index

    @property
    def is_reset_approved(self) -> bool:
        """Whether a majority has approved the reset of this damaged replica, so that its store may be quarantined."""
        return self.parts.health.is_reset_approved

    def report(self) -> Report:
        """Return the status report that this replica sends to the gateways."""
        return build_report(self.parts)

    def members(self) -> list[MemberReport]:
        """Return the current members, for the report to gateways."""
        return member_reports(self.engine)

    def measure(self, process: ProcessMetrics, connected: Container[str]) -> ShardMetrics:
        """Return the replica's metrics. `connected` has the names of the connected replicas. Raises `DamageError`."""
        return shard_metrics(self.parts, process, connected)
