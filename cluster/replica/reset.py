"""Reset: a replica with a damaged store quarantines it and starts empty, once a majority has approved that.

A reset is the last resort. The replica first tries to fetch only the damaged entries (`cluster.replica.entry_repair`)
or a snapshot (`cluster.replica.resync`).

A replica is *damaged* once it has found a wrong checksum, or that its state differs from the majority's
(`cluster.replica.scrub`). From then on it serves no requests. If it is the leader, it only brings another replica up to
date and hands over. It keeps following, voting and acknowledging for as long as its store allows: its log has a
checksum for every entry and still backs those promises, and the other replicas may need it for a majority.

The damaged replica polls all peers, in rounds, for approval of its reset. A peer approves if

* it is not damaged itself, and counts towards the quorum,
* it knows a leader and has applied an entry of that leader's term, so that its log is a prefix of the leader's, and
* it has every entry that the damaged replica had committed.

When a majority of the voters, not counting the damaged replica, has approved within one round, the replica may
*quarantine* its store: it moves the store into a folder of its own, and starts a new one. The replica is then *lost*
(`cluster.raft.voting_eligibility`): like a wiped replica, it neither votes nor counts towards the quorum until a leader
readmits it, and it gets all its data from its peers.

Two replicas never reset by relying on each other. Let Q(X) be the majority that approved X's reset, and Q(Y) the one
that approved Y's. Suppose that Y is in Q(X) and X is in Q(Y). Y approved X before Y was damaged, hence before Y polled,
hence before X approved Y. By symmetry, X approved Y before Y approved X. That is a contradiction. So of any two
replicas that reset, at least one did not rely on the other, and each was backed by a healthy majority. In a cluster of
three, a replica resets only if both others are healthy.

The whole store is discarded even if just one entry cannot be repaired, because a log with a gap is not the same as a
shorter log. This replica has acknowledged the missing entry, and a leader may have committed it on the strength of
that. A replica that has lost any of its data must be treated like one that has lost all of it, which
`cluster.raft.voting_eligibility` proves to be safe.

A follower that needs a snapshot, but has no free space for it next to its old store, polls in the same way. The
argument above only requires that a replica approves no other reset once it has started polling, and that holds for this
follower too. Its store is deleted as soon as it has been quarantined. It writes no damage record, for which there may
be no space: after a crash it has either its old store or an empty one, and `cluster.raft.voting_eligibility` covers
both cases.

If a store does not open, or a replica that is already marked as damaged hits the damage again, no replica can run on
it. A stub (`cluster.replica.stub`) then takes the replica's place and does nothing but poll. I/O errors of the disk
itself are not repaired: the process exits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from trimaran.cluster.raft.messages import Message, ResetApproved, ResetRequest

ROUND_S = 1.0
"""Interval between polling rounds. Approvals from an earlier round are ignored."""

ELECTION_DELAY_S = 2.0
"""Extra election delay of a damaged replica. It is longer than the election timeout of any healthy one."""

REPLICA_DAMAGED = "replica_damaged"
"""Refusal code for local reads on a replica whose store is damaged."""


class ResetPoll:
    """Polls the peers for approval of one replica's reset, and counts the approvals."""

    def __init__(
        self,
        name: str,
        cause: str,
        *,
        voters: Callable[[], Iterable[str]],
        broadcast: Callable[[Message], None],
        index: Callable[[], int] = lambda: 0,
        term: Callable[[], int] = lambda: 0,
    ) -> None:
        """`broadcast` sends a message to all peers. `index` returns the log index that an approving peer must have."""
        self._name = name
        self.cause = cause
        self._voters = voters
        self._send_to_all = broadcast
        self._index = index
        self._term = term
        self.round = 0
        self.next_s = -inf
        self._approvals: set[str] = set()

    def step(self, now_s: float) -> None:
        """Start the next round if it is due."""
        if now_s >= self.next_s:
            self.next_s = now_s + ROUND_S
            self.round += 1
            self._approvals = set()
            self._send_to_all(ResetRequest(self._term(), self.round, self._index(), self.cause))

    def on_approval(self, node: str, approval: ResetApproved) -> None:
        """Count the approval of `node` if it belongs to the current round."""
        if approval.round == self.round:
            self._approvals.add(node)

    @property
    def is_reset_approved(self) -> bool:
        """Whether a majority of the voters, not counting this replica, has approved in the current round."""
        voters = set(self._voters())
        return 2 * len(self._approvals & voters - {self._name}) > len(voters)
