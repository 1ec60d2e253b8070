"""Safety after the loss of a disk: when a replica's votes and acknowledgements may count.

A replica whose disk was replaced returns under its old name, but has forgotten its votes and acknowledgements. If it
counted immediately, a second leader could be elected in a term in which it had already voted, or a majority could form
without an entry that it had acknowledged. Yet in a new cluster all replicas are equally empty, and they must be able to
elect a first leader. The rules are:

  * An *uninitialized* replica, whose store is empty, is not *eligible* to vote: it neither votes nor campaigns, and its
    acknowledgements do not count. There is one exception. It may vote while every other member is connected to it
    and none of them is initialized. That vote makes it a *founder* in the same transaction. A founder is eligible,
    because from then on it remembers its votes and acknowledgements. It becomes *initialized* when it holds the
    first entry from a leader. The very first election therefore needs all members, and no later one does.
  * Any other uninitialized replica, whether wiped or newly added, becomes initialized and eligible when a leader
    *admits* it. Let t be the time of the first response in which the replica told that leader it is ineligible. The
    leader admits it when

    (1) a majority of the voters, not counting the replica, has responded to a message sent at least one round of a
        candidacy (`Tuning.candidacy_s`) after t, and
    (2) the replica holds, and the others have committed, every entry that was in the leader's log at t.

    An admission counts as a vote for that leader in its term.

Why admission is safe. Let W be wiped and then admitted by the leader L in term T, and let Q be the majority in (1).

First, the votes that W has forgotten. No leader was elected in a term above T before the rounds of those votes
expired. Suppose one was, and take the lowest such term. All memberships in that leader's log come from leaders of terms
up to T. A membership changes by one voter at a time, and only after the previous change and an entry of its leader's
own term are committed (`cluster.raft.membership`). So that leader's membership equals L's or differs from it by one
voter. Hence the majority that elected it shares a member with Q, and that member is not W. The member then voted in a
term above T before it responded to L in term T, which is impossible. So W's forgotten votes have elected no leader
above T. They never will, because a vote counts only within the round that requested it (`Elections.on_vote`).
In T itself the admission is W's vote, whatever it voted before: L has already been elected in T, and W supports no
other candidate in it. In terms below T, W no longer votes.

Second, the entries that W had acknowledged, by the leader that received the acknowledgement:

  * Leaders of terms above T: there were none.
  * Leaders of terms below T that committed an entry with it: one of the voters that elected L held the entry (that
    voter can be W only if it still had it), so the entry is in L's log.
  * L itself: any entry that L commits with W's forgotten acknowledgement is covered by (2), because W's next
    response says that it is ineligible.

Why a new cluster is never founded while data exists. Data is acknowledged once a majority holds it, and an eligible
replica that holds an entry is initialized. Wiped replicas are assumed to be a minority. So among the nodes in an empty
replica's configuration there is one that was not wiped, and that was initialized before the wiped ones returned. The
empty replica may vote only when all of those nodes are connected, and then it learns that the cluster exists. Requiring
only a majority of them would not suffice: it could consist of a wiped replica and one that never took part, while the
third is down. Nor is founding ever needed once there has been a leader, because a majority voted for that leader and
remains eligible.

With membership changes, this requires one thing of the operator, which `trimaran cluster remove` points out: an empty
replica must not be started with a configuration that lists only nodes that were removed and wiped. A configuration that
lists the current members, as it should, always includes one that has the data. A joining node is safe for the same
reason: it lists the members and itself, and founds no cluster as long as one of them has its data.

A single-node cluster founds itself immediately.

A replica whose damaged store was reset (`cluster.replica.reset`) is *lost*. It is ineligible like an uninitialized
replica, but has a record that its cluster was founded. So it never founds a cluster, and no other replica does while it
is present. If all replicas lose their stores, they wait for an operator (`cluster.replica.recovery`) instead of
starting an empty cluster.

A replica also becomes lost when its leader reminds it of an entry that it acknowledged and no longer has. Its disk has
then dropped a write or been rolled back, and votes may have been lost along with the entry.

    meta "born" = absent: uninitialized | "0": founder | "1": initialized | "2": lost
"""

from __future__ import annotations

from collections.abc import Set

from trimaran.storage.base.protocols import Store

_FOUNDER = b"0"
_INITIALIZED = b"1"
_LOST = b"2"


def mark_lost(store: Store) -> None:
    """Mark a new store as lost, because it replaces a damaged one. Requires an open transaction."""
    store.set_meta("born", _LOST)


def is_eligible(store: Store) -> bool:
    """Return whether the store records its replica as eligible."""
    return store.meta("born") in (_FOUNDER, _INITIALIZED)


def mark_initialized(store: Store) -> None:
    """Mark the store as initialized and eligible, on an operator's authority. Requires an open transaction."""
    store.set_meta("born", _INITIALIZED)


class VotingEligibility:
    """Tracks whether this replica is eligible to vote, and which connected peers are initialized.

    Changes of this replica's status require an open transaction.
    """

    def __init__(self, store: Store, others: Set[str]) -> None:
        """`others`: the other nodes that found the cluster together with this one, if it is new."""
        self._store = store
        self._others = others
        self._value = store.meta("born")
        self._uninitialized_peers: set[str] = set()
        self.initialized_peers: set[str] = set()
        """The connected peers that are initialized or lost."""
        # Whether there is evidence that the cluster exists: entries from a leader, here or at a peer.
        self._is_founded = store.last_index > 1 or self.is_lost
        if self._is_founded:
            self.appended()  # a founder may have received its first entries through a snapshot

    @property
    def initialized(self) -> bool:
        """Whether this replica is initialized or lost, which proves that its cluster exists. Sent in every hello."""
        return self._value in (_INITIALIZED, _LOST)

    @property
    def is_lost(self) -> bool:
        """Whether this replica has lost data, and no leader has admitted it since."""
        return self._value == _LOST

    @property
    def is_eligible(self) -> bool:
        """Whether this replica remembers all its votes and acknowledgements, and so counts towards a majority."""
        return self._value in (_FOUNDER, _INITIALIZED)

    def may_vote(self) -> bool:
        """Return whether this replica may vote or campaign now: it is eligible, or it is founding a new cluster."""
        if self.is_eligible:
            return True
        return not self._is_founded and self._others <= self._uninitialized_peers

    def connected(self, node: str, initialized: bool) -> None:
        """Record whether a newly connected peer is initialized."""
        self._is_founded |= initialized
        self.disconnected(node)
        if initialized:
            self.initialized_peers.add(node)
        else:
            self._uninitialized_peers.add(node)

    def disconnected(self, node: str) -> None:
        """Forget a disconnected peer."""
        self._uninitialized_peers.discard(node)
        self.initialized_peers.discard(node)

    def voted(self) -> None:
        """Record a vote. An uninitialized replica becomes a founder."""
        if self._value is None:
            self._set(_FOUNDER)

    def appended(self) -> None:
        """Record that the log holds an entry from a leader. A founder becomes initialized."""
        self._is_founded = True
        if self._value == _FOUNDER:
            self._set(_INITIALIZED)

    def lost(self) -> None:
        """Become lost, because an acknowledged entry is missing."""
        self._is_founded = True
        self._set(_LOST)

    def admitted(self) -> None:
        """Become initialized and eligible, because the leader has admitted this replica."""
        self._set(_INITIALIZED)

    def _set(self, value: bytes) -> None:
        self._value = value
        self._store.set_meta("born", value)
