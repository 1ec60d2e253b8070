"""The leader's part of Raft: proposals, changes of the membership, handing over, and what followers answer.

What a leader sends to whom is `cluster.raft.replication`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import inf

from trimaran.cluster.raft.elections import Elections
from trimaran.cluster.raft.handover import Cause, Handover
from trimaran.cluster.raft.journal import BrokenInvariantError, ContradictionError
from trimaran.cluster.raft.membership import ChangeRefusedError, Membership, check_majority_left, encode_membership
from trimaran.cluster.raft.messages import Admit, AppendResponse, TimeoutNow
from trimaran.cluster.raft.replication import Progress, Replication


class NotLeaderError(Exception):
    """Only a leader that is not handing over takes proposals."""


class LeaderRole(Elections):
    """The part of the engine that leads. `cluster.raft.engine.Engine` is the whole."""

    _replication: Replication
    _handover: Handover
    _heard: Callable[[str, int, int, bool], None]
    handovers: Counter[Cause]
    """The handovers that this replica has begun since its start, by cause."""
    _echoed_s = -inf
    """The latest time since which enough other voters for a majority have known no other leader."""
    ineligible: frozenset[str] = frozenset()
    """Replicas that must not become leader: their store is damaged."""
    last_choice: frozenset[str] = frozenset()
    """Last choice as leader: their disk is nearly full."""

    @property
    def may_propose(self) -> bool:
        """Whether `propose` would take a proposal: as leader, unless it is handing over."""
        return self.is_leader and not self._handover.is_under_way

    @property
    def was_handover_target(self) -> bool:
        """Whether this replica leads because another one has handed over to it."""
        return self.is_leader and self._forced

    def match_index(self, name: str) -> int | None:
        """Index up to which `name` is known to hold the log. None if this replica does not lead."""
        if name == self.name and self.is_leader:
            return self.durable_index
        follower = self._replication.followers.get(name)
        return follower.match_index if follower is not None else None

    def snapshot_percent(self, name: str) -> int | None:
        """Percentage of all that there is that `name` has, while it gets it from others; else None."""
        follower = self._replication.followers.get(name)
        return follower.percent if follower is not None else None

    # --- proposals ----------------------------------------------------------------------------------------------------

    def propose(self, payload: bytes) -> int:
        """Append an entry and return its index. `payload[0]` is its kind. Raises `NotLeaderError`."""
        if not self.may_propose:
            raise NotLeaderError(f"{self.name} does not take proposals: the leader is {self.leader}")
        index = self.last_index + 1
        self._append(index, self.current_term, payload)
        return index

    def replicate(self) -> None:
        """Send every follower what it lacks, as far as its window allows, and heartbeats where due, if this leads."""
        if self.is_leader:
            self._replication.replicate(self._connected, self._givers, self.commit_index, self._monotonic())

    def _givers(self, name: str) -> list[str]:
        """Who can give `name` what this log does not hold any more: followers that keep up, and this leader last."""
        return [
            *sorted(self.handover_candidates.keys() - {name}, key=lambda heir: (heir in self.last_choice, heir)),
            self.name,
        ]

    def confirm_leadership(self) -> None:
        """Send a heartbeat to everyone with the next `replicate`, so that `confirmed_since` moves on."""
        self._replication.confirm_leadership()

    def confirmed_since(self) -> float:
        """The latest time (monotonic seconds) since which a majority has certainly known no other leader.

        A query that arrived before may be answered from the applied state, as soon as that has reached the commit
        index of the moment it arrived. -inf if this replica does not lead, or has not applied the first entry of its
        term: until then that commit index may be older than what an earlier leader has answered.
        """
        if not self.is_leader or self.applied_index < self._noop_index:
            return -inf
        return self._echoed_s if len(self._voting) > 1 else self._monotonic()

    def _count_echoes(self) -> None:
        """Call this when a follower's echo or the voters have changed."""
        self._echoed_s = self._replication.echoed_s(self._voting)

    # --- answers of followers -----------------------------------------------------------------------------------------

    def _on_appended(self, node: str, message: AppendResponse) -> None:
        if message.term > self.current_term:
            self._enter_term(message.term)
        if message.term != self.current_term or not self.is_leader:
            return
        last_index = self.last_index
        if message.match_index > last_index:
            raise ContradictionError(f"{node} acknowledges entry {message.match_index} of {last_index}")
        follower = self._replication.followers.get(node)
        if follower is None:
            return  # it was removed
        now_s = self._monotonic()
        if message.ok:
            follower.accepted(message.match_index, message.part_end, now_s)
        else:
            follower.refused(message.prev_index, message.next_index)
        if message.trusted:
            follower.echo_s = max(follower.echo_s, message.echo)
            if message.echo > self._echoed_s:
                self._count_echoes()
            follower.race(last_index, now_s, self._tuning.election_min_s)
        else:
            follower.echo_s = -inf
            self._count_echoes()
            follower.is_level = False
            self._consider_welcome(node, follower)
        if node in self._match_index:
            self._match_index[node] = max(self._match_index[node], message.match_index) if message.trusted else 0
            if message.trusted:
                self._answered_s[node] = now_s
        self._heard(node, message.wall_ms, message.clock_ms, message.has_space)

    def _is_mere_answer(self, node: str, message: AppendResponse) -> bool:
        """Whether a trusted voter that is heard, and was sent everything, only says how much it has."""
        follower = self._replication.followers.get(node)
        return (
            follower is not None
            and node in self._voting
            and message.term == self.current_term
            and message.ok
            and message.trusted
            and message.match_index <= self.last_index < follower.next_index
            and self.may_propose
            and self.confirmed_since() > -inf
            and self._answered_s[node] > self._monotonic() - self._tuning.election_min_s
        )

    def _consider_welcome(self, node: str, follower: Progress) -> None:
        """Vouch for `node`, which says that it is not trusted, once it is safe (`cluster.raft.trust`)."""
        if follower.welcome_index is None:
            follower.welcome_index = self.last_index
            follower.welcome_s = self._monotonic() + self._tuning.candidacy_s
        elif (
            min(follower.match_index, self.commit_index) >= follower.welcome_index
            and self.confirmed_since() > follower.welcome_s
        ):
            self._send(node, Admit(self.current_term))

    # --- the membership -----------------------------------------------------------------------------------------------

    @property
    def may_change(self) -> bool:
        """Whether `change_membership` would take one: see `cluster.raft.membership` for why one waits for the other."""
        return (
            self.may_propose
            and self.commit_index >= self._noop_index
            and self.commit_index >= self._memberships.pending_index
        )

    def change_membership(self, membership: Membership) -> int:
        """Append a membership that differs from the one in force in one member, and return the entry's index.

        It is in force at once. A leader that is to be removed hands over first, so that no replica ever holds the entry
        that removes it. Raises `NotLeaderError`, and `ChangeRefusedError` while another change is under way, or when
        those who would be left to vote could not commit anything now, not even this.
        """
        if not self.may_propose:
            raise NotLeaderError(f"{self.name} does not take proposals: the leader is {self.leader}")
        if len(membership.voters.keys() ^ self.membership.voters.keys()) > 1 or self.name not in membership.voters:
            raise BrokenInvariantError(f"from {self.membership} to {membership} is more than one step for {self.name}")
        if not self.may_change:
            raise ChangeRefusedError("change_under_way", "another change of the membership is under way")
        check_majority_left(self.membership, membership, self.healthy_members)
        return self.propose(encode_membership(membership))

    @property
    def healthy_members(self) -> set[str]:
        """The leader itself, and the trusted followers that are connected and have answered lately."""
        since_s, followers = self._monotonic() - self._tuning.election_min_s, self._replication.followers
        return {self.name} | {name for name in self._connected & followers.keys() if followers[name].echo_s > since_s}

    def _promote(self) -> None:
        """Make a voter of a trusted learner that holds everything."""
        if not (self.membership.learners and self.is_leader and self.may_change):
            return
        for name in self.membership.learners:
            if name in self._connected and self._replication.followers[name].is_level:
                self.change_membership(self.membership.with_voter(name))
                return

    def _reconfigure(self) -> None:
        super()._reconfigure()
        if not self.is_leader:
            return
        self._replication.reconfigure([name for name in self.membership.members if name != self.name])
        for name in self._match_index.keys() - self._voting:
            del self._match_index[name]
        for name in self._replication.followers.keys() & self._voting:
            # A learner becomes a voter only while its word counts, and with it what it has acknowledged.
            self._match_index.setdefault(name, self._replication.followers[name].match_index)
            self._answered_s.setdefault(name, self._monotonic())
        self._count_echoes()

    # --- handing over -------------------------------------------------------------------------------------------------

    def transfer(self, to: str | None = None, *, cause: Cause = "stop") -> None:
        """Hand over to `to`, or to the first that has everything. If that fails, lead on.

        No proposals are taken while it is tried, for `handover_timeout_s` at most.
        """
        if self.may_propose and self._voting != {self.name}:
            self._handover.begin(to, self._monotonic() + self._tuning.handover_timeout_s)
            self.handovers[cause] += 1

    @property
    def handover_candidates(self) -> dict[str, int]:
        """Followers that could take over at once, since they keep up, and up to where each holds the log."""
        now_s, patience_s, followers = self._monotonic(), self._tuning.election_min_s, self._replication.followers
        return {n: index for n, index in self._able().items() if followers[n].keeps_up(now_s, patience_s)}

    def _hand_over(self) -> None:
        if not self._handover.is_under_way:
            return
        heir = self._handover.heir(self._able(), self.last_index, self._monotonic(), self.last_choice)
        if heir is not None:
            self._send(heir, TimeoutNow(self.current_term))

    def _able(self) -> dict[str, int]:
        """Followers that may become leader, and up to where each is known to hold the log."""
        fit = self._connected & self._voting - self.ineligible
        return {
            name: follower.match_index
            for name, follower in self._replication.followers.items()
            if name in fit and follower.echo_s > -inf
        }

    # --- the role -----------------------------------------------------------------------------------------------------

    def _begin_leading(self) -> None:
        self._replication.begin(self.current_term, self.membership.members.keys() - {self.name})
        self._count_echoes()
        self.election_steps["won"] += 1
        self._trust.appended()

    def _end_leading(self) -> None:
        self._replication.end()
        self._handover.end()
        self._election_deadline_s = self._monotonic() + self._timeout_s()

    def _floors(self) -> list[int]:
        return self._replication.floors(self._connected)
