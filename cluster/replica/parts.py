"""Builds the parts of a replica, and connects them to each other.

Events come from two sources: the other replicas, and the Raft engine. `ReplicaParts` passes each event to the parts
that need it. To receive the engine's events, the class implements the engine's `Host` protocol.
`cluster.replica.replica` decides when the parts run.
"""

from collections.abc import Iterable, Mapping

from trimaran.cluster.leader.disk_space import ClusterDiskSpace
from trimaran.cluster.leader.leadership import Leadership
from trimaran.cluster.leader.outcome_buffer import OutcomeBuffer
from trimaran.cluster.raft.clock import ClockEpoch, ClusterClock
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.host import HostStatus
from trimaran.cluster.raft.journal import ConflictError
from trimaran.cluster.raft.messages import AppendEntries, AppendResponse, Digest, Message, ResetApproved, ResetRequest
from trimaran.cluster.replica.backup_source import BackupSource
from trimaran.cluster.replica.health import Health
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.levels import Levels
from trimaran.cluster.replica.scrub import Scrub
from trimaran.cluster.replica.staleness import Staleness
from trimaran.cluster.replica.timekeeping import Timekeeper
from trimaran.cluster.replica.transaction import Transaction
from trimaran.cluster.replica.upgrades import Upgrades
from trimaran.storage import machine
from trimaran.storage.base.protocols import Store
from trimaran.storage.dates import read_calendar
from trimaran.storage.lookup import read_key_record
from trimaran.storage.operations.entry import ENTRY_HEADER
from trimaran.storage.placement import read_shard_map

BACKLOG_ELECTION_DELAY_S = 0.3
"""How much longer a replica with many unapplied entries waits before it campaigns.

The delay lets a replica that can serve requests at once win the election.
"""


class ReplicaParts:
    """The parts of one replica, and the state that they share."""

    def __init__(
        self,
        name: str,
        members: Mapping[str, str] | Iterable[str],
        store: Store,
        host: ReplicaHost,
        settings: ReplicaSettings,
        *,
        cluster: str,
        damage: str | None,
        clock: ClusterClock,
    ) -> None:
        """Build the parts on an open store. `Replica` describes the arguments."""
        self.store = store
        self.host = host
        self.tuning = settings.tuning
        self.clock = clock
        self.connected_peers: set[str] = set()
        """Names of the connected replicas. The parts share this set, and only this class changes it."""
        self.leadership: Leadership | None = None
        """The leader's state for the current term, or None if this replica is not the leader."""

        self.shard_map = read_shard_map(store)
        """The applied shard map. It is empty except in shard 0."""
        self.key_record = read_key_record(store)
        """The applied record of the encryption keys for stores and for secrets. It is empty except in shard 0."""
        self.access_index = 0
        """Index of the last applied entry that changed an access key or `key_record`, as of the last full tick."""

        self.outcomes = OutcomeBuffer(host.answer, read_calendar(store))
        self.disk_space = ClusterDiskSpace(settings.disk_reserve_bytes)
        self.staleness = Staleness()
        self.engine = Engine(
            name,
            members,
            store,
            self,
            monotonic=host.monotonic,
            rng=host.rng,
            tuning=settings.tuning,
            cluster=cluster,
            is_last_entry=host.is_last_entry,
        )
        self.timekeeper = Timekeeper(name, clock, self.engine, store, self.wall_ms)
        self.transaction = Transaction(store, self.engine, self.timekeeper, host)
        self.levels = Levels(name, store, self.engine.memberships, self.connected_peers, settings, host.has_node_joined)
        self.upgrades = Upgrades(store, self.engine, self.connected_peers, self.levels, host.key_policy)
        self.health = Health(name, self.engine, post=self.send, connected=self.connected_peers, cause=damage)
        self.backups = BackupSource(
            store, self.engine, clock, settings.tuning, host.monotonic, settings.disk_reserve_bytes
        )
        self.scrub = Scrub(
            name,
            store,
            settings.scrub,
            host.scrub_counters,
            voters=lambda: self.engine.memberships.latest.voters,
            connected=lambda: self.connected_peers,
            damaged_nodes=lambda: self.health.damaged_nodes,
            send=self.send,
            term=lambda: self.engine.core.current_term,
        )

    # --- events from other replicas -----------------------------------------------------------------------------------

    def on_connected(self, node: str, initialized: bool, level_max: int, migrated_index: int | None) -> None:
        """Handle a new connection to another replica. The arguments come from that replica's handshake message."""
        self.connected_peers.add(node)
        self.upgrades.announced(node, level_max, migrated_index)
        self.engine.connected(node, initialized)
        self.scrub.connected(node)

    def on_disconnected(self, node: str) -> None:
        """Handle the loss of the connection to a replica."""
        self.connected_peers.discard(node)
        self.health.disconnected(node)
        self.engine.disconnected(node)
        self.timekeeper.wall_clocks.forget(node)
        self.disk_space.disconnected(node)

    def on_message(self, node: str, message: Message) -> None:
        """Handle a message from a replica."""
        match message:
            case Digest():
                self.scrub.on_digest(node, message, self.host.monotonic())
            case ResetRequest():
                self.health.on_reset_request(node, message)
            case ResetApproved():
                self.health.on_reset_approved(node, message)
            case _:
                self.engine.receive(node, message)
                self.track_leader_commit(node, message)

    # --- the staleness estimate (`cluster.replica.staleness`) ---------------------------------------------------------

    def track_leader_commit(self, node: str, message: Message) -> None:
        """Note the leader's commit index, which shows how stale this replica's state is.

        Call this after the engine has handled `message`. Only an `AppendEntries` from the current leader is used.
        """
        core = self.engine.core
        if type(message) is AppendEntries and message.term == core.current_term and node == core.leader:
            self.staleness.committed(message.commit_index, self.host.monotonic())

    def update_staleness(self) -> None:
        """Update the estimate of how stale this replica's state is.

        Another leader may have been elected without this leader's knowledge. A leader therefore knows only that its
        commit index was up to date when a majority last confirmed its leadership.
        """
        engine = self.engine
        if engine.core.is_leader:
            self.staleness.committed(engine.log.commit_index, engine.leader_role.confirmed_since())
        if engine.has_applied_own_term:
            self.staleness.applied(engine.log.applied_index, self.host.monotonic())

    # --- the engine's host (`cluster.raft.host`) ----------------------------------------------------------------------

    def host_status(self) -> HostStatus:
        """Return the facts about disks and backups that `Engine.tick` needs."""
        disk_space = self.disk_space
        backlog_delay_s = BACKLOG_ELECTION_DELAY_S if self.engine.log.has_backlog else 0.0
        return HostStatus(
            damaged_replicas=frozenset(self.health.damaged_nodes),
            full_replicas=disk_space.full_peers,
            election_delay_s=max(self.health.election_delay_s, disk_space.election_delay_s, backlog_delay_s),
            is_low_on_space=disk_space.is_local_space_low,
            backup_floors=self.backups.floors(is_low_on_space=disk_space.is_local_space_low),
        )

    def send(self, node: str, message: Message) -> None:
        """Send a message to another replica. A vote or an acknowledgement is held until the store is synced."""
        self.transaction.send(node, message)

    def apply(self, index: int, term: int, payload: bytes) -> None:
        """Apply a committed entry to the state machine, and reload the cached records that the entry has changed."""
        if len(payload) < ENTRY_HEADER.size:
            raise ValueError(f"entry {index} is shorter than an entry header")
        result = machine.apply(self.store, index, payload)
        self.levels.is_founding = False
        if result.is_upgrade:
            self.upgrades.reload()
        if result.is_calendar_changed:
            self.outcomes.calendar = read_calendar(self.store)
        if result.is_placement_changed:
            self.shard_map = read_shard_map(self.store)
            # After a shard split, every log file holds messages that now belong to the other shard. Only a compaction
            # frees the disk space of those messages.
            self.store.request_compaction()
        if self.leadership is not None:
            self.leadership.applied(index, term, result)

    def on_mark(self, index: int, payload: bytes) -> None:
        """Tell the scrub (the background check of the stored data) that one of its marker entries was applied."""
        self.scrub.on_marker(index, payload)

    def cluster_time_ms(self) -> int:
        """Return the cluster time, or 0 if it is unknown."""
        return self.clock.now_ms()

    def estimate_time_ms(self) -> int:
        """Return an estimate of the cluster time."""
        return self.timekeeper.estimate_ms()

    def clock_epoch(self) -> ClockEpoch:
        """Return the latest `ClockEpoch` that this replica knows. An epoch begins when all replicas have restarted."""
        return self.clock.epoch

    def on_leader_time(self, clock_ms: int, epoch: ClockEpoch | None) -> None:
        """Synchronize the cluster clock with the leader's."""
        self.timekeeper.follow(clock_ms, epoch)

    def wall_ms(self) -> int:
        """Return this machine's wall clock."""
        return self.host.wall_ms()

    def has_space(self) -> bool:
        """Return whether this replica's disk has enough free space."""
        return self.disk_space.has_local_space

    def choose_cluster(self, node: str | None) -> str | None:
        """Return the cluster ID that this replica adopts if it belongs to no cluster yet, or None to adopt no ID."""
        return self.host.choose_cluster(node)

    def on_conflict(self, node: str, error: ConflictError) -> None:
        """Report a peer whose log or term conflicts with this replica's. Without a handler, raise `error`."""
        if self.host.on_conflict is None:
            raise error
        self.host.on_conflict(node, str(error))

    def on_follower_status(self, node: str, response: AppendResponse) -> None:
        """Record the clocks and the disk state that a follower reported."""
        self.timekeeper.on_response(node, response)
        self.disk_space.update_peer(node, response.has_space, self.host.monotonic())

    def on_snapshot_rejected(self) -> None:
        """Verify the whole store now. A follower has rejected a snapshot of this store, which suggests damage."""
        self.scrub.verify_log()
        self.scrub.request_pass()
