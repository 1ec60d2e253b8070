"""The Raft engine: the consensus logic of one replica, without I/O.

`Engine` has no sockets or threads, and gets its clock and random numbers from the caller. The caller, its `Host`,
drives it one tick at a time:

    store.begin()
    engine.receive(node, message)          for each message; connected() and disconnected() as they happen
    engine.tick()                          elect, commit, apply, compact
    index = engine.propose(payload)        on the leader
    engine.replicate()
    store.commit()
    engine.synced(commit_s)                the writes are durable, so this replica now counts as holding them
    ...send the messages that are not urgent

Between `synced` and the next `begin`, the host may first offer a message to `receive_now`, because most messages
between idle replicas need no transaction. It must then call `next_wakeup` again.

`Engine` itself only builds its parts and routes calls to them. Each part uses only those listed before it, except that
`RaftCore` calls back into `Elections` and `LeaderRole` through two small protocols:

    Trust, Enrollment                      whether this replica may vote, and which cluster it belongs to
    Log                                    entries, commit index, applying and compaction
    Retention                              which entries are kept for other members
    RaftCore                               PySyncObj: role, term, vote and the commit rule
    SnapshotSender, SnapshotReceiver       snapshot transfer
    Elections                              election timer and pre-vote
    Replication, LeaderRole                the leader's side
    FollowerRole                           the follower's side
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf, nextafter

from trimaran.cluster.raft import messages
from trimaran.cluster.raft.elections import Elections
from trimaran.cluster.raft.enrollment import ADOPTED_META, Enrollment
from trimaran.cluster.raft.follower import FollowerRole
from trimaran.cluster.raft.handover import Cause
from trimaran.cluster.raft.host import Context, Host
from trimaran.cluster.raft.journal import ConflictError, Journal
from trimaran.cluster.raft.leader import LeaderRole
from trimaran.cluster.raft.log import Log
from trimaran.cluster.raft.membership import Membership, Memberships, configured
from trimaran.cluster.raft.messages import AppendEntries, AppendResponse, Message
from trimaran.cluster.raft.pysyncobj_adapter import RaftCore
from trimaran.cluster.raft.replication import Replication
from trimaran.cluster.raft.retention import Retention
from trimaran.cluster.raft.snapshot_receiver import SnapshotReceiver
from trimaran.cluster.raft.snapshot_sender import SnapshotSender
from trimaran.cluster.raft.sync_times import SLOW_S
from trimaran.cluster.raft.timeouts import Timeouts
from trimaran.cluster.raft.trust import Trust
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import LogEntry, Store


class SnapshotInstalledError(Exception):
    """A snapshot has replaced the store's state. Close and reopen the store, then build a new engine."""


class Engine:
    """The consensus logic of one replica. The module docstring gives the order of calls."""

    def __init__(
        self,
        name: str,
        members: Mapping[str, str] | Iterable[str],
        store: Store,
        host: Host,
        *,
        monotonic: Callable[[], float],
        rng: random.Random,
        tuning: Tuning,
        cluster: str = "",
        is_last_entry: Callable[[bytes], bool] | None = None,
    ) -> None:
        """Resume from `store` as a follower. This runs its own transaction, so none may be open.

        members: the configured replicas, as addresses by name or as names. They are the voters until the log or the
            state holds a membership (`cluster.raft.membership`).
        cluster: the cluster ID to use unless the store holds one.
        is_last_entry: for a copy in a split, recognises the entry after which it stops following.
        """
        adopted = store.meta(ADOPTED_META)
        founders = configured(members, adopted.decode() if adopted is not None else cluster)
        if name not in founders.voters:
            raise ValueError(f"{name} is not among the members {', '.join(founders.voters)}")
        self.name = name
        self._host = host
        self._monotonic = monotonic
        self.is_low_on_space = False
        """Set by the host when disk space is too low to retain entries for disconnected members."""
        self.backup_floors: list[int] = []
        """Set by the host: the indexes from which backups need the log."""
        self._connected: set[str] = set()
        self._conflicting: set[str] = set()
        """Peers that are ignored until they reconnect, because they caused a `ConflictError`."""
        context = Context(name, host, monotonic, tuning, self._connected)
        self.syncs = context.syncs

        store.begin()
        journal = self._journal = Journal(store, tuning.cache_bytes)
        trust = self._trust = Trust(store, founders.voters.keys() - {name})
        self.memberships = Memberships(store, journal, journal.applied_index, founders)
        """The applied membership, and the later ones in the log."""
        enrollment = self._enrollment = Enrollment(store, host, trust, self.memberships, rng)
        store.commit()
        journal.synced()

        timeouts = self._timeouts = Timeouts(tuning, rng)
        log = self._log = Log(context, journal, self.memberships, is_last_entry)
        retention = self._retention = Retention(context, journal)
        core = self._core = RaftCore(context, log, timeouts)
        self._snapshot_sender = SnapshotSender(store, tuning, host.send, connected=self._connected)
        self._snapshot_receiver = SnapshotReceiver(store, tuning, host.send, self._connected)
        self._elections = Elections(context, core, journal, trust, enrollment, timeouts, was_torn=store.was_torn)
        self._replication = Replication(context, journal, retention)
        self._leader = LeaderRole(context, core, log, trust, self._replication)
        self._follower = FollowerRole(
            context, core, log, trust, enrollment, self._elections, self._snapshot_receiver, retention
        )
        core.attach(self._elections, self._leader)

    # --- input --------------------------------------------------------------------------------------------------------

    def connected(self, node: str, initialized: bool) -> None:
        """Handle a new connection to `node`. Messages in flight on an earlier connection are lost.

        `node` may be missing from this replica's membership, for example if it joined later and is now the leader.
        """
        self._connected.add(node)
        self._conflicting.discard(node)
        self._trust.connected(node, initialized)
        self._replication.connected(node)
        self._snapshot_sender.on_connected()
        self._elections.on_peer_connected()

    def disconnected(self, node: str) -> None:
        """Handle the loss of the connection to `node`. If it was the leader, an election starts almost immediately."""
        self._connected.discard(node)
        self._trust.disconnected(node)
        self._snapshot_receiver.disconnected(node)
        self._follower.on_disconnected(node)

    def receive(self, node: str, message: Message) -> None:
        """Handle a message that arrived on the current connection to `node`."""
        if node in self._conflicting or (node not in self._connected and node not in self.membership.members):
            return
        if self._log.is_fenced and self._log.commit_index == self._journal.last_index:
            return  # the log is final, and not even a snapshot may replace it
        try:
            self._dispatch(node, message)
        except ConflictError as error:
            self._host.on_conflict(node, error)
            self.disconnected(node)
            self._conflicting.add(node)

    def _dispatch(self, node: str, message: Message) -> None:
        match message:
            case AppendEntries():
                self._follower.on_append_entries(node, message)
            case AppendResponse():
                self._leader.on_append_response(node, message)
            case messages.PreVote():
                self._elections.on_pre_vote(node, message)
            case messages.PreVoteResponse():
                self._elections.on_pre_vote_response(node, message)
            case messages.RequestVote():
                self._elections.on_request_vote(node, message)
            case messages.Vote():
                self._leader.observe_commit(message.commit_us / 1e6)
                self._elections.on_vote(node, message)
            case messages.TimeoutNow() if message.term == self.current_term:
                self._core.on_timeout_now(node, message.term)
            case messages.Admit():
                self._follower.on_admit(node, message)
            case messages.AckReminder():
                self._follower.on_ack_reminder(node, message)
            case messages.SnapshotNeeded():
                self._follower.on_snapshot_needed(node, message)
            case messages.SnapshotProgress():
                self._leader.on_snapshot_progress(node, message)
            case messages.SnapshotRequest():
                self._snapshot_sender.on_request(node, message, self._monotonic())
            case messages.SnapshotChunk():
                self._snapshot_receiver.on_chunk(node, message, self._monotonic())
            case messages.SnapshotRejected():
                self._snapshot_sender.on_rejected(node)
                self._host.on_snapshot_rejected()

    def receive_now(self, node: str, message: Message) -> bool:
        """Handle a message between ticks if it changes nothing durable. Return whether it was handled.

        No transaction is open, so nothing may be written, and a response is sent without waiting for a commit. A
        heartbeat therefore qualifies only if everything in its response is already durable: the term, whether this
        replica is trusted, and the end of the log. A follower's response changes only the leader's memory. It
        qualifies if it can make nothing due except a commit, which `next_wakeup` then reports.

        Do not call this while an earlier message is waiting for a tick. A message qualifies only if its sender was
        already responsive, so that `has_quorum` does not change.
        """
        match message:
            case AppendEntries():
                qualifies = self._follower.is_plain_heartbeat(node, message)
            case AppendResponse():
                qualifies = self._leader.is_plain_ack(node, message)
            case _:
                qualifies = False
        if qualifies:
            self.receive(node, message)
        return qualifies

    def continues_log(self, node: str, message: Message) -> bool:
        """Return whether `message` only extends the log from the current leader. It then needs no `tick`."""
        return type(message) is AppendEntries and self._follower.continues_log(node, message)

    def expire_leader(self) -> None:
        """End the election timeout early, because the leader is unreachable. This needs no transaction."""
        self._elections.expire_leader()

    def mark_removed(self) -> None:
        """Never campaign again, because a member has reported that this replica was removed."""
        self._enrollment.mark_removed()

    def skip_startup_delay(self) -> None:
        """Elect the first leader of a new shard as soon as a majority is connected."""
        self._elections.skip_startup_delay()

    # --- ticks --------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Campaign, commit, apply, compact and transfer snapshots, as due. Errors from `Host.apply` propagate."""
        core = self._core
        leader = self._leader
        self._enrollment.flush()
        leader.hand_over_if_slow()
        leader.advance_handover()
        core.advance()
        self._compact()
        leader.promote_learner()
        now_s = self._monotonic()
        self._timeouts.allowance.expire(now_s)
        leader.allowance.expire(now_s)
        self.syncs.expire(now_s)
        if core.is_leader:
            self._snapshot_receiver.stop()
        else:
            self._snapshot_receiver.step(core.current_term, self._log.commit_index, now_s)
        refusal = f"the store of {self.name} is damaged" if self.name in leader.ineligible else ""
        self._snapshot_sender.step(core.current_term, refusal, now_s)

    def _compact(self) -> None:
        is_low_on_space = self.is_low_on_space
        followers = self._replication.followers
        floor = self._retention.floor(followers, self._snapshot_sender.floors, is_low_on_space=is_low_on_space)
        self._log.compact([floor, *self.backup_floors], is_low_on_space=is_low_on_space)

    def commit(self) -> None:
        """On the leader, commit and apply what a majority holds. This is the part of `tick` that clients wait for."""
        if self._core.can_commit():
            self._core.advance()

    def can_commit(self) -> bool:
        """Return whether `commit` or `tick` would advance this leader's commit index."""
        return self._core.can_commit()

    def synced(self, commit_s: float = 0.0) -> None:
        """Count a commit that took `commit_s` as durable. Raises `SnapshotInstalledError` after an install."""
        journal = self._journal
        now_s = self._monotonic()
        has_entries = journal.last_index != journal.durable_index
        is_slow = commit_s >= SLOW_S
        if has_entries or is_slow:
            self.syncs.observe(commit_s, now_s, has_entries=has_entries)
        if is_slow:
            self._timeouts.allowance.observe(commit_s, now_s)
            self._leader.observe_commit(commit_s)
            self._leader.extend_timeouts(commit_s)
        self._elections.on_commit(commit_s if is_slow else 0.0)
        journal.synced()
        if self._snapshot_receiver.finish_install(self._core.current_term, self._log.commit_index, now_s):
            raise SnapshotInstalledError(f"{self.name} has installed a snapshot and must reopen its store")

    def next_wakeup(self) -> float:
        """Return the monotonic time at which `tick` must run even if no message arrives."""
        core = self._core
        log = self._log
        if log.is_indexing or log.commit_index > log.applied_index:
            return self._monotonic()
        if core.can_commit() or self._leader.handover.is_new:
            return self._monotonic()
        if core.is_leader:
            wakeup_s = core.next_heartbeat_s
        elif core.is_handover_target:
            return self._monotonic()
        else:
            wakeup_s = self._elections.next_s
        return nextafter(min(wakeup_s, self._snapshot_sender.next_s, self._snapshot_receiver.next_s), inf)

    # --- leading ------------------------------------------------------------------------------------------------------

    def propose(self, payload: bytes) -> int:
        """Append an entry and return its index. `payload[0]` is the entry's kind. Raises `NotLeaderError`."""
        return self._leader.propose(payload)

    def replicate(self) -> None:
        """On the leader, send each follower the entries that its window allows, and any heartbeats that are due."""
        self._leader.replicate()

    def replicate_to_majority(self) -> None:
        """Replicate only to the followers that a commit needs. `replicate` must follow within `Tuning.defer_s`."""
        self._leader.replicate_to_majority()

    def confirm_leadership(self) -> None:
        """Make the next `replicate` send heartbeats, whose responses advance `confirmed_since`."""
        self._leader.request_heartbeats()

    def confirmed_since(self) -> float:
        """Return the time up to which a majority has confirmed this leader. See `LeaderRole.confirmed_since`."""
        return self._leader.confirmed_since()

    def change_membership(self, membership: Membership) -> int:
        """Append a membership change and return its index. See `LeaderRole.change_membership`."""
        return self._leader.change_membership(membership)

    def transfer(self, to: str | None = None, *, cause: Cause = "stop") -> None:
        """Hand leadership over to `to`, or to the first follower that holds the whole log.

        Proposals are refused meanwhile. After `Tuning.handover_timeout_s` without success, this replica keeps leading.
        """
        self._leader.transfer(to, cause)

    def match_index(self, name: str) -> int | None:
        """Return the last index that `name` is known to hold, or None if this replica is not the leader."""
        if name == self.name and self.is_leader:
            return self.durable_index
        follower = self._replication.followers.get(name)
        return follower.match_index if follower is not None else None

    def snapshot_percent(self, name: str) -> int | None:
        """Return how much of a snapshot the follower `name` has fetched, or None if it is not fetching one."""
        follower = self._replication.followers.get(name)
        return follower.snapshot_percent if follower is not None else None

    def entry(self, index: int) -> LogEntry:
        """Return an entry between `first_index` and `last_index`."""
        return self._journal.entry(index)

    def last_clock_ms(self) -> int:
        """Return the cluster time of the last operation in the log. See `Journal.clock_ms`."""
        return self._journal.clock_ms()

    @property
    def has_quorum(self) -> bool:
        """Whether this replica is in contact with a majority. For a follower, a live leader counts as one."""
        now_s = self._monotonic()
        if self.is_leader:
            return self._leader.has_quorum(now_s)
        return self._elections.has_live_leader(now_s) or self._core.is_majority(self._connected | {self.name})

    # --- state of the parts -------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this replica considers itself the leader. A newer leader may already exist."""
        return self._core.is_leader

    @property
    def leader(self) -> str | None:
        """The current leader, if known."""
        return self._core.leader

    @property
    def current_term(self) -> int:
        """The highest term that this replica has seen."""
        return self._core.current_term

    @property
    def first_index(self) -> int:
        """Index of the first entry that can still be replicated."""
        return self._journal.first_index

    @property
    def last_index(self) -> int:
        """Index of the last entry in the log."""
        return self._journal.last_index

    @property
    def appended_bytes(self) -> int:
        """Total payload appended to the log since the engine was built."""
        return self._journal.appended_bytes

    @property
    def durable_index(self) -> int:
        """Index of the last entry that would survive a crash."""
        return self._journal.durable_index

    @property
    def commit_index(self) -> int:
        """Index of the last entry known to be committed."""
        return self._log.commit_index

    @property
    def applied_index(self) -> int:
        """Index of the last applied entry."""
        return self._log.applied_index

    @property
    def is_indexing(self) -> bool:
        """Whether the store is still indexing its keys, so that no entry can be applied yet."""
        return self._log.is_indexing

    @property
    def has_backlog(self) -> bool:
        """Whether it will take some time until all committed entries are applied."""
        return self._log.has_backlog

    @property
    def is_fenced(self) -> bool:
        """Whether this copy has applied the entry after which it stops following."""
        return self._log.is_fenced and self._log.applied_index == self._journal.last_index

    @property
    def has_applied_own_term(self) -> bool:
        """Whether an entry of the current term is applied, and with it all that earlier leaders committed."""
        return self._journal.applied_term == self._core.current_term

    @property
    def membership(self) -> Membership:
        """The membership in effect: the last one in the log, committed or not."""
        return self.memberships.latest

    @property
    def allowance_s(self) -> float:
        """The time that timeouts between replicas must add, because commits were slow (`cluster.raft.sync_times`)."""
        return self._leader.allowance.seconds

    @property
    def may_propose(self) -> bool:
        """Whether `propose` would succeed: this replica is the leader and is not handing over."""
        return self._leader.may_propose

    @property
    def may_change(self) -> bool:
        """Whether a membership change may start now."""
        return self._leader.may_change

    @property
    def handover_candidates(self) -> dict[str, int]:
        """The match index of each follower that could take over immediately."""
        return self._leader.handover_candidates

    @property
    def handovers(self) -> Counter[Cause]:
        """Number of handovers that this replica has started, by cause."""
        return self._leader.handovers

    @property
    def was_handover_target(self) -> bool:
        """Whether this replica is the leader because the previous one handed over to it."""
        return self._core.is_leader and self._elections.was_forced

    @property
    def election_steps(self) -> Counter[str]:
        """How often this replica has requested pre-votes ("asked"), "campaigned" and "won" since it started."""
        return self._elections.steps

    @property
    def initialized(self) -> bool:
        """Whether this replica has evidence that its cluster was founded (`cluster.raft.trust`)."""
        return self._trust.initialized

    @property
    def initialized_peers(self) -> list[str]:
        """The connected peers that are initialized. An empty replica waits for one of them to lead."""
        return sorted(self._trust.initialized_peers)

    @property
    def is_trusted(self) -> bool:
        """Whether this replica remembers all its votes and acknowledgements, and so counts towards a quorum."""
        return self._trust.is_trusted

    @property
    def is_lost(self) -> bool:
        """Whether this replica has lost data, and no leader has admitted it since."""
        return self._trust.is_lost

    @property
    def is_blank(self) -> bool:
        """Whether this replica has no entries, has never voted, and belongs to no cluster yet."""
        return self._enrollment.is_blank

    @property
    def is_removed(self) -> bool:
        """Whether this replica has learned that it was removed from the cluster."""
        return self._enrollment.is_removed

    @property
    def data_id(self) -> str:
        """The store's random ID, which tells apart two stores used under one name (`cluster.replica.identity`)."""
        return self._enrollment.data_id

    @property
    def needs_snapshot(self) -> bool:
        """Whether this replica is behind the start of the leader's log, and is fetching a snapshot."""
        return self._snapshot_receiver.is_active

    @property
    def snapshot_cause(self) -> str:
        """If the leader released the log while this replica was catching up, why. Empty unless `needs_snapshot`."""
        return self._follower.snapshot_cause if self.needs_snapshot else ""

    @property
    def needs_old_space(self) -> bool:
        """Whether the snapshot that this replica needs does not fit beside its old store."""
        return self._snapshot_receiver.needs_old_space

    @property
    def snapshot_error(self) -> str | None:
        """The reason why fetching a snapshot is failing, or None."""
        return self._snapshot_receiver.error

    @property
    def ineligible(self) -> frozenset[str]:
        """Set by the host: replicas that must not lead or serve snapshots, because their store is damaged."""
        return self._leader.ineligible

    @ineligible.setter
    def ineligible(self, value: frozenset[str]) -> None:
        self._leader.ineligible = value

    @property
    def last_choice(self) -> frozenset[str]:
        """Set by the host: replicas that should lead only if no other one can, because their disk is nearly full."""
        return self._leader.last_choice

    @last_choice.setter
    def last_choice(self, value: frozenset[str]) -> None:
        self._leader.last_choice = value

    @property
    def election_delay_s(self) -> float:
        """Set by the host: extra wait before campaigning, so that this replica leads only if no other one can."""
        return self._timeouts.election_delay_s

    @election_delay_s.setter
    def election_delay_s(self, value: float) -> None:
        self._timeouts.election_delay_s = value
