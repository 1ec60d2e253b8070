"""Trust: the rule that a wiped replica cannot undo what it once promised.

A replica whose disk was replaced comes back under its old name, but without its votes and acknowledgements. If its word
counted at once, a second leader could be elected in a term in which it had voted, or a majority be formed without an
entry that it had acknowledged. But in a new cluster every replica is just as empty, and somebody has to begin. So:

* An *unborn* replica (its store is empty) is not trusted: it neither votes nor campaigns, and its acknowledgements do
  not count. There is one exception. While every other member is connected to it and none of them was born, it may vote.
  The vote makes it a *founder*, in the same transaction: from here on it remembers its promises like any other replica,
  and its word counts. A founder is *born* when it holds the first entry of a leader. So the first election ever needs
  all members, and no later one does.
* Any other unborn replica is born when a leader welcomes it: one that was wiped, and one that has just been added. The
  leader does so when

  (1) a majority of the voters, the replica itself not counted, has answered a message that was sent a candidacy
      (`Tuning.candidacy_s`) or more after the leader first heard the replica say that its word does not count, and
  (2) the replica holds, and the others have committed, all that was in the leader's journal at that first moment.

  A welcome counts as a vote for that leader in its term.

Why that is enough. Let W be wiped and welcomed by the leader L in term T, and let Q be the majority of (1).

The votes that W has forgotten. Nobody was elected in a term above T before the candidacies of these votes were over.
Suppose that somebody was, and take the lowest such term. All memberships in that leader's journal are from leaders up
to T. Memberships change one voter at a time, each after the last was committed and after an entry of its leader's own
term was (`cluster.raft.membership`). So that leader's membership is L's, or differs from it by one voter. Hence its
electors and Q share a member, which is not W. That member voted in a term above T before it answered L in term T, which
cannot be. So W's forgotten votes elected nobody above T. They never will: a vote that arrives after its candidacy
counts for nothing (`Elections._on_vote`). In T the welcome is W's vote, whatever it voted before: L has been elected in
T already, and W helps nobody else in it. Below T it votes no more.

The entries that W had acknowledged, by the leader that it told:

* Leaders of terms above T: there were none.
* Leaders below T, who committed something by it: L was elected by voters among whom one held it (W only if it still
  remembered), so it is in L's journal.
* L itself: what L commits by W's forgotten word is below the mark of (2), for W's next word says that it does not
  count.

Why no cluster is founded beside living data. Data is acknowledged when a majority holds it, and whoever holds an entry
and has promised is born. Replicas that were wiped are a minority. So among the nodes that an empty replica is
configured with there is one that was not wiped, and was born before the wiped ones came back. All these nodes must be
connected to the empty replica before it may vote, and then it knows. A majority of them would not do in place of
"every": it may consist of a wiped replica and one that never took part, while the third is away. And no founding is
needed once there was a leader: a majority has voted for it, and its votes count ever after.

NB: with changing members this asks one thing of the operator, which `trimaran cluster remove` says: an empty replica
must not be started with a configuration that names only nodes that were removed and wiped. One that names the members
as they are, as it should, always has a living one among them. A node that joins a cluster is safe in the same way: it
names the members and itself, and founds nothing as long as one of them remembers.

A cluster of one is founded by itself at once.

A replica whose store was set aside because it was damaged (`cluster.replica.reset`) is *lost*: it is like an unborn
one that knows that its cluster was founded. So it never founds, and nobody does while it is there. Should all replicas
lose their stores, they wait for an operator (`cluster.replica.recovery`), and do not begin as an empty cluster.

A replica is lost, too, when its leader reminds it of an entry that it has acknowledged and does not have: its disk has
dropped a write, or was put back to an earlier time. Votes may have gone with the entry.

    meta "born" = absent: unborn | "0": founder | "1": born | "2": lost
"""

from __future__ import annotations

from collections.abc import Set

from trimaran.storage.base.protocols import Store

_FOUNDER = b"0"
_BORN = b"1"
_LOST = b"2"


def mark_lost(store: Store) -> None:
    """Mark a new store as lost: a damaged one was set aside for it. Needs its open transaction."""
    store.set_meta("born", _LOST)


def is_trusted(store: Store) -> bool:
    """Whether the replica of this store remembers everything it has promised, by what the store says of itself."""
    return store.meta("born") in (_FOUNDER, _BORN)


def mark_initialized(store: Store) -> None:
    """Mark the replica of this store as born, because an operator says so. Needs its open transaction."""
    store.set_meta("born", _BORN)


class Trust:
    """Knows whether this replica is trusted, and which peers know that the cluster was founded.

    Changes need the store's open transaction.
    """

    def __init__(self, store: Store, others: Set[str]) -> None:
        """`others`: the other nodes with which the cluster is founded, if it is new."""
        self._store = store
        self._others = others
        self._value = store.meta("born")
        self._unborn_peers: set[str] = set()
        self.initialized_peers: set[str] = set()
        """Connected peers that know that the cluster was founded."""
        # Entries of a leader, or a peer that has some: the cluster was founded long ago.
        self._is_founded = store.last_index > 1 or self.is_lost
        if self._is_founded:
            self.appended()  # by a state that was taken from another replica

    @property
    def initialized(self) -> bool:
        """Whether this replica knows that the cluster was founded. It tells its peers when it connects."""
        return self._value in (_BORN, _LOST)

    @property
    def is_lost(self) -> bool:
        """Whether this replica has lost what it had promised, and no leader has vouched for it since."""
        return self._value == _LOST

    @property
    def is_trusted(self) -> bool:
        """Whether this replica remembers everything it has promised."""
        return self._value in (_FOUNDER, _BORN)

    def may_vote(self) -> bool:
        """Whether this replica may vote or campaign now."""
        if self.is_trusted:
            return True
        return not self._is_founded and self._others <= self._unborn_peers

    def connected(self, node: str, initialized: bool) -> None:
        """Note what a peer says when it connects: whether it was born."""
        self._is_founded |= initialized
        self.disconnected(node)
        (self.initialized_peers if initialized else self._unborn_peers).add(node)

    def disconnected(self, node: str) -> None:
        """Forget a peer that is not connected any more."""
        self._unborn_peers.discard(node)
        self.initialized_peers.discard(node)

    def promise(self) -> None:
        """Remember that this replica votes: an unborn one becomes a founder."""
        if self._value is None:
            self._set(_FOUNDER)

    def appended(self) -> None:
        """Note that the journal has an entry of a leader: a founder is born."""
        self._is_founded = True
        if self._value == _FOUNDER:
            self._set(_BORN)

    def forgot(self) -> None:
        """Be lost: something is gone that this replica had promised."""
        self._is_founded = True
        self._set(_LOST)

    def admitted(self) -> None:
        """Be born: the leader vouches for this replica."""
        self._set(_BORN)

    def _set(self, value: bytes) -> None:
        self._value = value
        self._store.set_meta("born", value)
