"""Repair: a replica whose store is damaged sets it aside and gets everything anew, if the others can spare it.

That is the last resort. First it asks for just the damaged entries (`cluster.replica.entry_repair`), or for a state
(`cluster.replica.resync`).

A replica is *ailing* once it knows that its store is damaged: a checksum was wrong, or its state differs from that of a
majority (`cluster.replica.scrub`). From then on it serves nothing. If it leads, it only brings another replica up to
date and hands over. It goes on to follow, to vote and to acknowledge as long as its store lets it: its journal, which
has a checksum for every entry, still keeps that promise, and others may need it for a majority.

It asks all others, round by round, whether they can spare it. Another replica says so when

* it is not ailing itself, and is trusted,
* it knows a leader and has applied an entry of its term, so that its journal is the leader's as far as it goes, and
* it holds all that the ailing one had committed.

When a majority of the voters, itself not counted, has said so in one round, the ailing replica may set its store aside.
It is *lost* then (`cluster.raft.trust`): like a wiped replica it neither votes nor counts until a leader vouches for
it, and it gets everything from its peers.

Why two replicas that are both needed never do this at once. Say X goes by the word of the majority Q(X), and Y by that
of Q(Y). Suppose that Y is in Q(X), and X in Q(Y). Y spared X before Y was ailing, so before Y asked, so before X spared
Y. In the same way X spared Y before Y spared X. That cannot be. So of any two that set their stores aside, one at least
did without the other, and behind each stands a majority that is sound. In a cluster of three nobody does it unless both
others are sound.

Why the whole store goes, if one entry cannot be had. A journal with a hole in it is not a shorter journal: this
replica has acknowledged what is in the hole, and others may have committed it by its word. A replica that has lost any
of its memory must count as one that has lost all of it, which `cluster.raft.trust` proves to be safe.

A follower that needs a snapshot, and has no free space for it beside its old store, asks in the same way. The argument
above needs only that a replica spares no other once it has begun to ask, and that holds for this one too. Its store is
deleted as soon as it is set aside. It writes no note, for which there may be no space: after a crash it has either its
old store or an empty one, and `cluster.raft.trust` covers both.

If a store cannot even be opened, or fails an ailing replica again, no replica can be built on it. A stub stands in
for it, which says nothing but its question. An error of the disk itself is not repaired here: the process ends.

    ailing.json  = the cause and the damaged entries, from when damage is found until it is mended or set aside
    members.json = the membership in force, for when the store cannot be read: the configuration may be older, and a
                   node that joined was founded under another identity, under which nobody would let it in
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from math import inf
from pathlib import Path
from typing import NamedTuple

import msgspec

from trimaran import __version__
from trimaran.cluster.metrics import PeerMetrics, ProcessMetrics, ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.wire import MemberChangeRequest, MemberReport, Report
from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.raft.messages import Message, ResetApproved, ResetRequest
from trimaran.cluster.replica.scrub import ScrubCounters
from trimaran.storage.base.disk import sync_directory
from trimaran.storage.base.private_files import write_atomically
from trimaran.storage.levels import LEVEL_MAX

ROUND_S = 1.0
"""How often an ailing replica asks: answers of an earlier round count for nothing."""

ELECTION_DELAY_S = 2.0
"""How much later than others an ailing replica campaigns: longer than any of them waits."""

REPLICA_DAMAGED = "replica_damaged"
"""Refusal of local reads by a replica that does not trust its own store."""

_DAMAGE_FILE = "ailing.json"
_MEMBERS_FILE = "members.json"


class DamageRecord(msgspec.Struct, frozen=True):
    """A note about a damaged store, kept beside it."""

    cause: str
    entries: frozenset[int] = frozenset()
    """The damaged log entries, if nothing else is known to be damaged."""
    is_diverged: bool = False
    """Whether the state is intact, and only differs from the one that was chosen for the cluster."""
    source: str = ""
    """The only replica whose state may replace this one, if the operator has named one."""


def read_damage_record(directory: Path) -> DamageRecord | None:
    """Read the note about the store in `directory`; None if it is not known to be damaged."""
    try:
        return msgspec.json.decode((directory / _DAMAGE_FILE).read_bytes(), type=DamageRecord)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        return DamageRecord(f"{_DAMAGE_FILE} is damaged: {error}")


def write_damage_record(directory: Path, record: DamageRecord) -> None:
    """Remember, through crashes too, that the store in `directory` is damaged. Raises `OSError`."""
    write_atomically(directory / _DAMAGE_FILE, msgspec.json.encode(record))


def remove_damage_record(directory: Path) -> None:
    """Remove the note: the damaged store was mended, or set aside."""
    (directory / _DAMAGE_FILE).unlink(missing_ok=True)
    sync_directory(directory)


def read_members(directory: Path) -> Membership | None:
    """Read the membership that was in force when the store could last be read; None if it is not known."""
    try:
        return msgspec.json.decode((directory / _MEMBERS_FILE).read_bytes(), type=Membership)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def write_members(directory: Path, membership: Membership) -> None:
    """Remember whom to ask should the store not open one day. Raises `OSError`."""
    write_atomically(directory / _MEMBERS_FILE, msgspec.json.encode(membership))


class ResetPoll:
    """Asks whether one ailing replica can be spared, and counts the answers."""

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
        """`broadcast` sends to all others; `index` is what they must hold at least."""
        self._name, self.cause = name, cause
        self._voters, self._send_to_all, self._index, self._term = voters, broadcast, index, term
        self.round = 0
        self.next_s = -inf
        self._approvals: set[str] = set()

    def step(self, now_s: float) -> None:
        """Ask again if it is time."""
        if now_s >= self.next_s:
            self.next_s = now_s + ROUND_S
            self.round += 1
            self._approvals = set()
            self._send_to_all(ResetRequest(self._term(), self.round, self._index(), self.cause))

    def on_approval(self, node: str, approval: ResetApproved) -> None:
        """Count `node` among those that can spare this replica, if it answers the present round."""
        if approval.round == self.round:
            self._approvals.add(node)

    @property
    def is_reset_approved(self) -> bool:
        """Whether a majority of the voters, this replica not counted, has said so in the present round."""
        voters = set(self._voters())
        return 2 * len(self._approvals & voters - {self._name}) > len(voters)


class EngineStub:
    """Stands in for the engine of a store that cannot be used. It only knows who the members are."""

    is_leader = is_blank = False
    initialized = True  # its cluster was founded, or there would be nothing that is damaged
    data_id = ""

    class _Memberships(NamedTuple):
        applied: Membership
        known: list[Membership]
        version: int = 0
        is_changed: bool = True

    def __init__(self, membership: Membership) -> None:
        self.is_removed = False
        self.membership = membership
        self.memberships = self._Memberships(membership, [membership])

    def learn(self, membership: Membership) -> None:
        """Replace the members by later ones."""
        self.membership = membership
        self.memberships = self._Memberships(membership, [membership], self.memberships.version + 1)


class RepairStub:
    """Stands in for a replica whose store cannot be used. It has the replica's methods, and only asks to be spared."""

    has_work = False
    migrated_index = None

    def __init__(
        self,
        name: str,
        cause: str,
        membership: Membership,
        counters: ScrubCounters,
        *,
        post: Callable[[str, Message], None],
        monotonic: Callable[[], float],
    ) -> None:
        self.name, self._cause, self._counters = name, cause, counters
        self.engine = EngineStub(membership)
        self.initialized = self.engine.initialized
        self.connected_peers: set[str] = set()
        """The replicas that can be asked now."""
        self._post, self._monotonic = post, monotonic
        self._reset_poll = ResetPoll(
            name, cause, voters=lambda: self.engine.membership.voters, broadcast=self._broadcast
        )

    def _broadcast(self, message: Message) -> None:
        for node in sorted(self.engine.membership.members.keys() - {self.name}):
            self._post(node, message)

    @property
    def is_reset_approved(self) -> bool:
        """Whether the store may be set aside."""
        return self._reset_poll.is_reset_approved

    def tick(self) -> None:
        """Ask to be spared."""
        self._reset_poll.step(self._monotonic())

    def receive_now(self, node: str, message: Message) -> bool:
        """Take nothing between ticks."""
        return False

    def deliver(self, node: str, message: Message) -> None:
        """Take an answer to the question, and nothing else. It also tells which members have come or gone."""
        if type(message) is ResetApproved:
            theirs, known = message.membership, self.engine.membership
            if theirs is not None and theirs.cluster == known.cluster and theirs.age > known.age:
                self.engine.learn(theirs)
            self._reset_poll.on_approval(node, message)

    def connected(
        self, node: str, initialized: bool, level_max: int = LEVEL_MAX, migrated_index: int | None = None
    ) -> None:
        """Note that another replica can be asked."""
        self.connected_peers.add(node)

    def disconnected(self, node: str) -> None:
        """Note that another replica has gone: it is asked again when it is back."""
        self.connected_peers.discard(node)

    @property
    def requests_due_s(self) -> float:
        """Never: it takes none."""
        return inf

    def request(self, gateway: object, items: memoryview) -> bool:
        """Refuse operations."""
        return False

    def change_members(self, gateway: object, request: MemberChangeRequest) -> bool:
        """Refuse changes of the membership."""
        return False

    def mark_removed(self) -> None:
        """Remember that this replica was removed."""
        self.engine.is_removed = True

    def measure(self, process: ProcessMetrics, connected: Container[str]) -> ShardMetrics:
        """Return the numbers for operators."""
        others = self.engine.membership.members.keys() - {self.name}
        return ShardMetrics(process, ReplicaMetrics(), {name: PeerMetrics(name in connected) for name in others})

    def members(self) -> list[MemberReport]:
        """Return the members, for the report."""
        membership = self.engine.membership
        return [MemberReport(name, at, name in membership.voters) for name, at in membership.members.items()]

    def cancel(self, session: int, seq: int) -> None:
        """Do nothing: no receive waits here."""

    def forget_gateway(self, gateway: object) -> None:
        """Do nothing: no gateway is waited for here."""

    def report(self) -> Report:
        """Return the report for gateways."""
        trouble = f"this replica's store cannot be used, and waits for the others to repair it: {self._cause}"
        scrub = self._counters.report(None, {self.name: self._cause})
        cluster = self.engine.membership.cluster
        report = Report(self.name, None, 0, 0, 0, False, True, trouble, cluster, scrub=scrub)
        return msgspec.structs.replace(report, release=__version__, level_max=LEVEL_MAX)

    def next_wakeup(self) -> float:
        """Monotonic time in seconds at which `tick` must run."""
        return self._reset_poll.next_s
