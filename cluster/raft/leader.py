"""The leader's side of Raft: proposals, followers' responses, membership changes and leadership transfer.

`cluster.raft.replication` decides which entries to send to each follower. PySyncObj commits them, using the match
indexes that are recorded here.
"""

from collections import Counter
from math import inf

from trimaran.cluster.raft.handover import Cause, Handover
from trimaran.cluster.raft.host import Context
from trimaran.cluster.raft.journal import BrokenInvariantError, ConflictError
from trimaran.cluster.raft.log import Log
from trimaran.cluster.raft.membership import (
    VOTERS_MAX,
    ChangeRefusedError,
    Membership,
    check_majority_left,
    encode_membership,
)
from trimaran.cluster.raft.messages import Admit, AppendResponse, SnapshotProgress, TimeoutNow
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.raft.progress import Progress
from trimaran.cluster.raft.pysyncobj_adapter import RaftCore
from trimaran.cluster.raft.replication import Replication
from trimaran.cluster.raft.sync_times import HANDOVER_BACKOFF_S, SLOW_S, SLOWER_FACTOR, Allowance
from trimaran.cluster.raft.voting_eligibility import VotingEligibility


class NotLeaderError(Exception):
    """A proposal was made on a replica that is not the leader, or that is handing over leadership."""


class LeaderRole:
    """Does the leader's work, and implements `LeaderHooks`. It has no followers while this replica is not leading."""

    def __init__(
        self, context: Context, core: RaftCore, log: Log, voting: VotingEligibility, replication: Replication
    ) -> None:
        self._name = context.name
        self._host = context.host
        self._connected = context.connected
        self._monotonic = context.monotonic
        self._tuning = context.tuning
        self._core = core
        self._log = log
        self._journal = log.journal
        self._memberships = log.memberships
        self._voting = voting
        self._replication = replication
        self.handover = Handover()
        self.handovers: Counter[Cause] = Counter()
        """Number of handovers that this replica has started, by cause."""
        self.damaged_replicas: frozenset[str] = frozenset()
        """From the latest `HostStatus`: replicas that must not become the leader."""
        self.full_replicas: frozenset[str] = frozenset()
        """From the latest `HostStatus`: replicas that become the leader only if no other replica can."""
        self.allowance = Allowance(self._tuning.election_min_s / 2)
        """Extra time that the leader waits for responses, after a slow disk sync on the leader or on a follower."""
        self._syncs = context.syncs
        self._next_slow_handover_s = -inf
        self._quorum_echo_s = -inf
        """Cached result of `Replication.quorum_echo_s`."""

    def on_elected(self) -> None:
        """Start replicating to the other members."""
        self._replication.start(self._core.current_term, self._memberships.latest.members.keys() - {self._name})
        self._update_quorum_echo()
        self._voting.appended()

    def on_step_down(self) -> None:
        """Stop replicating, and cancel any handover."""
        self._replication.stop()
        self.handover.cancel()

    # --- proposals ----------------------------------------------------------------------------------------------------

    @property
    def may_propose(self) -> bool:
        """Whether this replica is the leader and is not handing over."""
        return self._core.is_leader and not self.handover.is_active

    def propose(self, payload: bytes) -> int:
        """Append an entry and return its index. `payload[0]` is the entry's kind. Raises `NotLeaderError`."""
        if not self.may_propose:
            raise self._not_leader()
        index = self._journal.last_index + 1
        if self._log.append(index, self._core.current_term, payload):
            self._reconfigure()
        return index

    def _not_leader(self) -> NotLeaderError:
        return NotLeaderError(f"{self._name} does not accept proposals: the leader is {self._core.leader}")

    def replicate(self) -> None:
        """Send the entries and heartbeats that are due, if this replica is the leader."""
        if self._core.is_leader:
            self._replication.replicate(self._snapshot_sources, self._log.commit_index, self._monotonic())

    def replicate_to_majority(self) -> None:
        """On the leader, send the new entries only to as many followers as are needed for a majority.

        The other followers get them from `replicate`, which must be called by `stalled_at_s`.
        """
        voters = self._core.voters
        now_s = self._monotonic()
        # The follower with the longest log wins the next election, so it must be one that can lead.
        candidates = (voters & self._connected) - self.damaged_replicas - self.full_replicas
        needed = self._replication.fastest(candidates, len(voters) // 2, now_s)
        self._replication.replicate(self._snapshot_sources, self._log.commit_index, now_s, needed)

    @property
    def stalled_at_s(self) -> float:
        """The time at which a commit has waited too long for the followers that `replicate_to_majority` chose."""
        return self._replication.stalled_at_s

    def _snapshot_sources(self, name: str) -> list[str]:
        """Return the replicas from which `name` can fetch a snapshot: caught-up followers first, the leader last."""
        followers = self.handover_candidates.keys() - {name}
        return [*sorted(followers, key=lambda follower: (follower in self.full_replicas, follower)), self._name]

    # --- confirming leadership ----------------------------------------------------------------------------------------

    def request_heartbeats(self) -> None:
        """Make the next `replicate` send a heartbeat to every follower. The responses advance `confirmed_since`."""
        self._replication.request_heartbeats()

    def confirmed_since(self) -> float:
        """Return the latest monotonic time at which a majority certainly had not accepted a newer leader.

        A query that arrived before this time may be answered from the applied state, once that state has reached the
        commit index as of the query's arrival (Raft's ReadIndex). Return -inf if this replica is not the leader or has
        not applied the first entry of its term: until then, its commit index may lag what an earlier leader exposed.
        """
        core = self._core
        if not core.is_leader or self._log.applied_index < core.noop_index:
            return -inf
        return self._quorum_echo_s if len(core.voters) > 1 else self._monotonic()

    def _update_quorum_echo(self) -> None:
        """Refresh the cache. Call this whenever a follower's `echo_s` or the set of voters changes."""
        self._quorum_echo_s = self._replication.quorum_echo_s(self._core.voters)

    def has_quorum(self, now_s: float) -> bool:
        """Return whether a majority has responded within the minimum election timeout."""
        since_s = now_s - self._tuning.election_min_s
        responsive = {name for name, at_s in self._core.last_response_s.items() if at_s > since_s}
        return self._core.is_majority(responsive | {self._name})

    def extend_timeouts(self, by_s: float) -> None:
        """Give the followers more time to respond."""
        for name in self._core.last_response_s:
            self._core.last_response_s[name] += by_s

    def observe_commit(self, commit_s: float) -> None:
        """Give the followers more time to respond, because some replica needed `commit_s` to sync its store.

        The extra time also applies to the timeouts that have already started.
        """
        before_s = self.allowance.seconds
        self.allowance.observe(commit_s, self._monotonic())
        self.extend_timeouts(max(0.0, self.allowance.seconds - before_s))

    # --- responses from followers -------------------------------------------------------------------------------------

    def on_append_response(self, node: str, message: AppendResponse) -> None:
        """Update the follower's progress. Only responses of eligible voters count towards a quorum."""
        core = self._core
        if message.term > core.current_term:
            core.enter_term(message.term)
        if message.term != core.current_term or not core.is_leader:
            return
        last_index = self._journal.last_index
        if message.match_index > last_index:
            raise ConflictError(f"{node} acknowledges entry {message.match_index}, but the log ends at {last_index}")
        follower = self._replication.followers.get(node)
        if follower is None:
            return  # the node is no longer a member
        now_s = self._monotonic()
        if message.commit_us > SLOW_S * 1e6 and message.commit_us != follower.commit_us:
            self.observe_commit(message.commit_us / 1e6)
        follower.commit_us = message.commit_us
        follower.is_slow = message.is_slow
        follower.has_backlog = message.has_backlog
        if message.ok:
            follower.accepted(message.match_index, message.part_end, now_s)
        else:
            follower.rejected(message.prev_index, self._replication.next_probe(node, message))
        if message.is_eligible:
            follower.echo_s = max(follower.echo_s, message.echo)
            if message.echo > self._quorum_echo_s:
                self._update_quorum_echo()
            follower.update_caught_up(last_index, now_s, self._tuning.election_min_s)
        else:
            follower.echo_s = -inf
            self._update_quorum_echo()
            follower.is_caught_up = False
            self._admit_when_safe(node, follower)
        if node in core.match_index:
            core.match_index[node] = max(core.match_index[node], message.match_index) if message.is_eligible else 0
            if message.is_eligible:
                core.last_response_s[node] = now_s + self.allowance.seconds
        self._host.on_follower_status(node, message)

    def is_plain_ack(self, node: str, message: AppendResponse) -> bool:
        """Return whether `message` only advances a follower's match index, and so can be handled without a tick.

        The message must be a successful acknowledgement from an eligible voter that has also responded recently. In
        addition, the leader must have no entry that is due to be sent to that voter.
        """
        core = self._core
        follower = self._replication.followers.get(node)
        return (
            follower is not None
            and node in core.voters
            and message.term == core.current_term
            and message.ok
            and message.is_eligible
            and message.match_index <= self._journal.last_index
            and (follower.next_index > self._journal.last_index or follower.is_deferred)
            and self.may_propose
            and self.confirmed_since() > -inf
            and core.last_response_s[node] > self._monotonic() - self._tuning.election_min_s
        )

    def on_snapshot_progress(self, node: str, message: SnapshotProgress) -> None:
        """Record a follower's progress with its snapshot, if the report is from the current term."""
        if message.term == self._core.current_term and self._core.is_leader:
            self._replication.on_snapshot_progress(node, message)

    def match_index(self, name: str) -> int | None:
        """Return the last index that `name` is known to hold, or None if this replica is not the leader."""
        if name == self._name and self._core.is_leader:
            return self._journal.durable_index
        follower = self._replication.followers.get(name)
        return follower.match_index if follower is not None else None

    def snapshot_percent(self, name: str) -> int | None:
        """Return how much of a snapshot the follower `name` has fetched, or None if it is not fetching one."""
        follower = self._replication.followers.get(name)
        return follower.snapshot_percent if follower is not None else None

    def _admit_when_safe(self, node: str, follower: Progress) -> None:
        """Send `Admit`, the permission to vote, to a follower that started empty or lost data, once that is safe.

        The follower must hold every entry that it may have lost. A majority must also have confirmed this leader after
        the follower reported that it cannot vote. `cluster.raft.voting_eligibility` states the exact conditions, as (1)
        and (2).
        """
        if follower.admit_index is None:
            follower.admit_index = self._journal.last_index
            follower.admit_after_s = self._monotonic() + self._tuning.candidacy_s
        elif (
            min(follower.match_index, self._log.commit_index) >= follower.admit_index
            and self.confirmed_since() > follower.admit_after_s
        ):
            self._host.send(node, Admit(self._core.current_term))

    # --- membership changes -------------------------------------------------------------------------------------------

    @property
    def may_change(self) -> bool:
        """Whether an entry of this term and the previous change are committed, as `cluster.raft.membership` needs."""
        commit_index = self._log.commit_index
        return (
            self.may_propose
            and commit_index >= self._core.noop_index
            and commit_index >= self._memberships.pending_index
        )

    def change_membership(self, membership: Membership) -> int:
        """Append a membership that differs from the current one in one member, and return the entry's index.

        The change takes effect immediately. A leader that is to be removed must hand over first, so that no replica
        ever holds the entry that removes it. Raises `NotLeaderError`. Raises `ChangeRefusedError` if another change is
        in progress, or if the remaining voters could not commit anything now, including this change.
        """
        if not self.may_propose:
            raise self._not_leader()
        current = self._memberships.latest
        if len(membership.voters.keys() ^ current.voters.keys()) > 1 or self._name not in membership.voters:
            raise BrokenInvariantError(
                f"changing {current} to {membership} takes more than one step or removes the leader {self._name}"
            )
        if not self.may_change:
            raise ChangeRefusedError("change_under_way", "another membership change is in progress: try again shortly")
        check_majority_left(current, membership, self.healthy_members)
        return self.propose(encode_membership(membership))

    @property
    def healthy_members(self) -> set[str]:
        """The leader itself, and the eligible followers that are connected and have responded recently."""
        since_s = self._monotonic() - self._tuning.election_min_s - self.allowance.seconds
        followers = self._replication.followers
        return {self._name} | {name for name in self._connected & followers.keys() if followers[name].echo_s > since_s}

    def promote_learner(self) -> None:
        """Make one learner a voter, if a learner has caught up.

        A learner that belongs to another shard is never promoted, because it only copies this shard for a split.
        """
        membership = self._memberships.latest
        if not (membership.learners and len(membership.voters) < VOTERS_MAX and self.may_change):
            return
        for name in membership.learners:
            is_own = shard_of(name) == shard_of(self._name)
            if is_own and name in self._connected and self._replication.followers[name].is_caught_up:
                self.change_membership(membership.with_voter(name))
                return

    def _reconfigure(self) -> None:
        """Bring the voters and the followers into line with the membership that was just appended."""
        core = self._core
        replication = self._replication
        core.reload_voters()
        replication.reconfigure([name for name in self._memberships.latest.members if name != self._name])
        for name in core.match_index.keys() - core.voters:
            del core.match_index[name]
        for name in replication.followers.keys() & core.voters:
            # A learner that has just become a voter keeps the match index that it reached as a learner. That is safe,
            # because a learner is promoted only if it is known to still hold every entry that it has acknowledged.
            core.match_index.setdefault(name, replication.followers[name].match_index)
            core.last_response_s.setdefault(name, self._monotonic())
        self._update_quorum_echo()

    # --- leadership transfer ------------------------------------------------------------------------------------------

    def transfer(self, to: str | None = None, *, cause: Cause = "stop") -> None:
        """Start a handover of the leadership. The target is `to`, or else the first follower to hold the whole log.

        Proposals are refused during the handover. If the handover has not succeeded after `Tuning.handover_timeout_s`,
        this replica keeps leading. The call does nothing if this replica is not the leader, is already handing over, or
        is the only voter.
        """
        if cause == "balance" and not self._is_good_balance_target(to):
            return
        if self.may_propose and self._core.voters != {self._name}:
            self.handover.start(to, self._monotonic() + self._tuning.handover_timeout_s + self.allowance.seconds)
            self.handovers[cause] += 1

    def _is_good_balance_target(self, name: str | None) -> bool:
        """Return whether `name` is fit to take over in an optional handover, which spreads leaders across nodes."""
        target = self._replication.followers.get(name or "")
        # The shard controller, which asks for this handover, may not know yet that the target has failed.
        if target is None or target.echo_s < self._monotonic() - self._tuning.election_min_s / 2:
            return False
        # A target with many unapplied entries would keep clients waiting until it has applied those entries.
        if target.has_backlog:
            return False
        # A target with a slow disk would hand the leadership straight back, unless this replica's disk is slow too.
        return not target.is_slow or self._syncs.slow_s > 0

    def hand_over_if_slow(self) -> None:
        """Hand over to the fastest follower if this replica's disk is much slower. Every commit waits for that disk."""
        slow_us = self._syncs.slow_s * 1e6
        now_s = self._monotonic()
        if not slow_us or now_s < self._next_slow_handover_s or not self.may_propose:
            return
        candidates = (self._possible_successors().keys() & self.healthy_members) - self.full_replicas
        faster = [
            (follower.commit_us, name)
            for name, follower in self._replication.followers.items()
            if name in candidates and follower.is_caught_up and 0 < follower.commit_us * SLOWER_FACTOR < slow_us
        ]
        if faster:
            self._next_slow_handover_s = now_s + HANDOVER_BACKOFF_S
            self.transfer(min(faster)[1], cause="slow_disk")

    @property
    def handover_candidates(self) -> dict[str, int]:
        """The followers that could take over as leader at once, with their match indexes."""
        now_s = self._monotonic()
        lag_s = self._tuning.election_min_s
        followers = self._replication.followers
        return {
            name: index for name, index in self._possible_successors().items() if followers[name].keeps_up(now_s, lag_s)
        }

    def advance_handover(self) -> None:
        """Tell the handover's target to campaign, once it holds the whole log."""
        if not self.handover.is_active:
            return
        last_index = self._journal.last_index
        now_s = self._monotonic()
        successors = self._possible_successors()
        followers = self._replication.followers
        without_backlog = {name: index for name, index in successors.items() if not followers[name].has_backlog}
        target = self.handover.choose_target(without_backlog or successors, last_index, now_s, self.full_replicas)
        if target is not None:
            self._host.send(target, TimeoutNow(self._core.current_term))

    def _possible_successors(self) -> dict[str, int]:
        """Return the match index of each follower that may become leader."""
        voters = self._connected & (self._core.voters - self.damaged_replicas)
        return {
            name: follower.match_index
            for name, follower in self._replication.followers.items()
            if name in voters and follower.echo_s > -inf
        }
