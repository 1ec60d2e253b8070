"""Elections: when a replica campaigns, and whom it votes for.

A campaign begins with a *pre-vote*: a round of questions that binds nobody, so that a replica that was cut off disturbs
no living leader. Only who would surely win begins a term. A replica whose leader's connection broke need not wait for
silence, and asks at once.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from math import inf

from trimaran.cluster.raft.log import Log
from trimaran.cluster.raft.messages import Message, PreVote, PreVoteResponse, RequestVote, Vote
from trimaran.cluster.raft.trust import Trust


class Elections(Log):
    """The part of the engine that elects. `cluster.raft.engine.Engine` is the whole."""

    is_removed: bool
    _rng: random.Random
    _send: Callable[[str, Message], None]
    _trust: Trust
    _connected: set[str]
    _join_cluster: Callable[[str | None], None]
    election_delay_s = 0.0
    """Delay with which this replica campaigns after others, so that it leads only if nobody else can."""
    _campaigning = False  # PySyncObj's constructor asks for a timeout already

    def _begin_elections(self, now_s: float, alone: bool, was_torn: bool) -> None:
        """Wait for a leader, or for the time to campaign. `alone`: this replica is the only voter."""
        self._leader_heard_s = -inf
        # A campaign: the pre-vote's round and who has granted it, then who has voted (voters only).
        self._round = 0
        self._granted: set[str] | None = None
        self._voters: set[str] = set()
        self._forced = False
        self.election_steps: Counter[str] = Counter()
        """Counts how often this replica has asked for pre-votes, campaigned, and won."""
        self._rest_until_s = now_s
        waits = self._trust.is_trusted and not alone
        # After a restart nobody knows whom this node was following a moment ago, so it does not help to depose them.
        self._votes_from_s = now_s + (self._tuning.election_min_s if waits else 0.0)
        # Nothing to lose for a new or a single node by trying at once.
        self._election_deadline_s = now_s + (self._timeout_s() if waits else self._jitter_s())
        # What looked torn may have been acknowledged. So whoever still has it gets the first chance.
        self._torn_until_s = -inf
        if waits and was_torn:
            self._election_deadline_s += self._tuning.torn_write_delay_s
            self._torn_until_s = self._election_deadline_s

    def _campaigns(self) -> bool:
        """An election is due: whether to begin a term now. Asks for pre-votes first, unless the leader wants it."""
        now_s, forced = self._monotonic(), self._is_handed_over_to
        if self.is_removed or self.name not in self._voting or not self._trust.may_vote():
            self._is_handed_over_to = False
            self._rest(now_s)
            return False
        if forced or self._is_majority({self.name, *(self._granted or ())}):
            self._campaigning, self._forced, self._granted = True, forced, None
            self._voters = set()
            self._join_cluster(None)
            self._trust.promise()
            self.election_steps["campaigned"] += 1
            return True
        if now_s > self._rest_until_s:
            self._round += 1
            self._granted = set()
            self._rest(now_s)
            self.election_steps["asked"] += 1
            question = PreVote(self.current_term + 1, self.last_index, self._journal.last_term, self._round)
            for name in sorted(self._connected & self._voting):
                self._send(name, question)
        return False

    def _on_pre_vote(self, candidate: str, message: PreVote) -> None:
        now_s = self._monotonic()
        theirs = (message.last_term, message.last_index)
        ours = (self._journal.last_term, self.last_index)
        granted = (
            message.term > self.current_term
            and (theirs > ours if now_s < self._torn_until_s else theirs >= ours)
            and self._may_help(now_s)
            # Two that ask each other at once would both win and then split the votes: only one does.
            and (self._granted is None or (*theirs, candidate) > (*ours, self.name))
        )
        if granted:
            self._granted = None
            self._rest(now_s)
        self._send(candidate, PreVoteResponse(self.current_term, message.round, granted))

    def _on_pre_voted(self, voter: str, message: PreVoteResponse) -> None:
        if message.term > self.current_term and not self.is_leader:
            self._enter_term(message.term)
        elif message.granted and message.round == self._round and self._granted is not None:
            self._granted.add(voter)

    def _on_request_vote(self, candidate: str, message: RequestVote) -> None:
        if not self._trust.may_vote() or not (message.forced or self._may_help(self._monotonic())):
            return
        self._take_vote_request(candidate, message.term, message.last_index, message.last_term)

    def _on_vote(self, voter: str, message: Vote) -> None:
        # A candidacy ends with its time: from then on nobody is elected by a vote that its giver may have forgotten.
        if self._monotonic() > self._election_deadline_s:
            return
        if message.term == self.current_term and voter in self._voting - self._voters:
            self._voters.add(voter)
            self._take_vote(voter, message.term)

    def _may_help(self, now_s: float) -> bool:
        """Whether another election would be welcome. A leader that has lost its majority gives up by itself."""
        return (
            not self.is_leader
            and not self._hears_leader(now_s)
            and now_s >= self._votes_from_s
            and self._trust.may_vote()
        )

    def _request_vote(self, voter: str, term: int, last_index: int, last_term: int) -> None:
        self._send(voter, RequestVote(term, last_index, last_term, self._forced))

    def _vote_for(self, candidate: str, term: int) -> None:
        self._join_cluster(candidate)
        self._trust.promise()
        self._send(candidate, Vote(term))

    def _election_timeout_s(self) -> float:
        if self._campaigning:
            self._campaigning = False
            return self._rng.uniform(0.5, 1) * self._tuning.candidacy_s
        return self._timeout_s()

    def _timeout_s(self) -> float:
        return self._rng.uniform(self._tuning.election_min_s, self._tuning.election_max_s) + self.election_delay_s

    def _jitter_s(self) -> float:
        return self._rng.uniform(0.0, self._tuning.jitter_s) + self.election_delay_s

    def _rest(self, now_s: float) -> None:
        self._rest_until_s = now_s + self._rng.uniform(1, 2) * self._tuning.election_retry_s

    def _hurry(self) -> None:
        self._rest_until_s = min(self._rest_until_s, self._monotonic() + self._jitter_s())

    def _is_majority(self, names: set[str]) -> bool:
        return 2 * len(self._voting & names) > len(self._voting)

    def _hears_leader(self, now_s: float) -> bool:
        # A leader whose connection broke is None here, so that its followers need not wait for one another.
        return self.leader is not None and now_s - self._leader_heard_s < self._tuning.election_min_s
