"""The Raft engine: one replica's consensus, without I/O.

`Engine` has no sockets, threads, clock or chance of its own. Its caller opens a transaction of the store, hands it what
has arrived, and releases what it sends, in this order:

    store.begin()
    engine.receive(node, message)          for each message; connected() and disconnected() as they happen
    engine.tick()                          elections, commit, apply, compaction
    index = engine.propose(payload)        as leader
    engine.replicate()
    store.commit()
    engine.synced()                        what was written is durable: from now on this node counts as having it
    …release the messages that are not urgent

Between `synced` and the next `begin` it may offer a message to `receive_now` first: most messages between idle replicas
need no transaction. Then it asks `next_wakeup` anew.

The engine is built in layers, each a class on the one before: Raft's state and rules
(`cluster.raft.pysyncobj_adapter`), the log
(`cluster.raft.log`), elections (`cluster.raft.elections`), the leader's part (`cluster.raft.leader`), and here what the
caller does, and the follower's part.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf, nextafter

from trimaran.cluster.raft.entry_parts import EntryAssembler
from trimaran.cluster.raft.handover import Handover
from trimaran.cluster.raft.journal import ContradictionError, Journal
from trimaran.cluster.raft.leader import LeaderRole
from trimaran.cluster.raft.membership import (
    Memberships,
    configured,
)
from trimaran.cluster.raft.messages import (
    AckReminder,
    Admit,
    AppendEntries,
    AppendResponse,
    EntryPart,
    Message,
    PreVote,
    PreVoteResponse,
    RequestVote,
    SnapshotChunk,
    SnapshotNeeded,
    SnapshotProgress,
    SnapshotRejected,
    SnapshotRequest,
    TimeoutNow,
    Vote,
)
from trimaran.cluster.raft.replication import Replication
from trimaran.cluster.raft.snapshot_receiver import SnapshotReceiver
from trimaran.cluster.raft.snapshot_sender import SnapshotSender
from trimaran.cluster.raft.trust import Trust
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import Store

ADOPTED_META, REMOVED_META, _DATA_META = "cluster", "removed", "data"
"""Meta values: the cluster that the replica belongs to, until its log says so; not empty when the replica was removed;
the store's own random number."""


class SnapshotInstalledError(Exception):
    """Another replica's state has taken the place of the store's: close it, open it again, and build a new engine."""


class Engine(LeaderRole):
    """One replica's consensus. See the module for the order of calls."""

    def __init__(
        self,
        name: str,
        members: Mapping[str, str] | Iterable[str],
        store: Store,
        *,
        apply: Callable[[int, int, bytes], None],
        send: Callable[[str, Message], None],
        monotonic: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        tuning: Tuning | None = None,
        stamp: Callable[[], int] = lambda: 0,
        observe: Callable[[int], None] = lambda clock_ms: None,
        wall_ms: Callable[[], int] = lambda: 0,
        has_space: Callable[[], bool] = lambda: True,
        heard: Callable[[str, int, int, bool], None] = lambda node, wall_ms, clock_ms, has_space: None,
        cluster: str = "",
        belong: Callable[[str | None], str] | None = None,
        marked: Callable[[int, bytes], None] = lambda index, payload: None,
        doubted: Callable[[], None] = lambda: None,
        contradicted: Callable[[str, str], None] | None = None,
    ) -> None:
        """Begin where the store ends. No transaction may be open: this takes one of its own.

        name, members: this replica, and the replicas that the shard is configured with (addresses by name, or names):
            they are the voters until the journal or the state says otherwise (`cluster.raft.membership`).
        apply(index, term, payload): an entry is committed; write its effects into the open transaction. What it
            raises is fatal. Each entry is applied once, in order.
        send(node, message): hand over to the transport, now or after the commit, see `cluster.raft.messages`.
        monotonic, rng: time in seconds and chance.
        stamp() → observe(clock_ms): the leader's cluster time, told to followers with every append.
        wall_ms(), stamp(), has_space() → heard(node, wall_ms, clock_ms, has_space): what a follower tells the leader
            with every answer.
        cluster: the cluster's identity, as far as the store does not say another one.
        belong(node): called when this replica was blank, and is about to follow or to elect `node`, or to found a
            cluster (None). Returns the identity of the cluster that it belongs to from now on.
        marked(index, payload): a mark is applied (`MARK_KIND`), and nothing after it in this tick.
        doubted(): somebody got a whole copy of this store's state, and could not use it.
        contradicted(node, words): `node` says what cannot be, and is not heard until it connects anew. Without this
            callback the error is raised.
        """
        adopted = store.meta(ADOPTED_META)
        founders = configured(members, adopted.decode() if adopted is not None else cluster)
        if name not in founders.voters:
            raise ValueError(f"{name} is not among the members {', '.join(founders.voters)}")
        self._store, self._send = store, send
        self._rng = rng or random.Random()
        self._stamp, self._observe = stamp, observe
        self._wall_ms, self._has_space, self._heard = wall_ms, has_space, heard
        self._doubted = doubted
        self._belong, self._contradicted = belong, contradicted
        self._refuted: set[str] = set()
        self.handovers = Counter()
        tuning = tuning or Tuning()
        store.begin()
        journal = Journal(store, tuning.cache_bytes)
        self._trust = Trust(store, founders.voters.keys() - {name})
        memberships = Memberships(store, journal, journal.applied_index, founders)
        self.data_id = (store.meta(_DATA_META) or self._rng.getrandbits(64).to_bytes(8)).hex()
        """A random number made with the store: tells it from another one under the same name
        (`cluster.replica.identity`)."""
        store.set_meta(_DATA_META, bytes.fromhex(self.data_id))
        store.commit()
        journal.synced()
        self._replication = Replication(journal, tuning, send=send, stamp=stamp)
        self._handover, self._gathering = Handover(), EntryAssembler()
        self._connected: set[str] = set()
        self._snapshot_sender, self._snapshot_receiver = (
            SnapshotSender(store, tuning, send),
            SnapshotReceiver(store, tuning, send, self._connected),
        )
        self._is_adopted, self.is_removed = adopted is not None, bool(store.meta(REMOVED_META))
        self._unsaved: dict[str, bytes] = {}

        super().__init__(name, journal, memberships, monotonic, tuning, apply=apply, marked=marked)
        self._begin_elections(monotonic(), alone=self._voting == {name}, was_torn=store.was_torn)

    # --- what the caller sees -----------------------------------------------------------------------------------------

    @property
    def initialized(self) -> bool:
        """Whether this replica knows that its cluster was founded. Its connections say so in their hello."""
        return self._trust.initialized

    @property
    def is_trusted(self) -> bool:
        """Whether this replica remembers all it has promised, so that its word counts (`cluster.raft.trust`)."""
        return self._trust.is_trusted

    @property
    def initialized_peers(self) -> list[str]:
        """Connected replicas that know that the cluster was founded. An empty replica waits for a leader among them."""
        return sorted(self._trust.initialized_peers)

    @property
    def is_lost(self) -> bool:
        """Whether this replica has lost what it had promised, and no leader has vouched for it since."""
        return self._trust.is_lost

    @property
    def has_quorum(self) -> bool:
        """Whether a majority was heard lately. A follower that hears its leader takes that for a majority."""
        now_s = self._monotonic()
        if self.is_leader:
            since_s = now_s - self._tuning.election_min_s
            heard = {name for name, at_s in self._answered_s.items() if at_s > since_s}
            return self._is_majority(heard | {self.name})
        return self._hears_leader(now_s) or self._is_majority(self._connected | {self.name})

    @property
    def is_blank(self) -> bool:
        """Whether this replica holds nothing, has promised nothing, and belongs to no cluster yet."""
        return not (self._trust.is_trusted or self._is_adopted or self.last_index > 1)

    @property
    def snapshot_error(self) -> str | None:
        """The reason why this replica cannot get what the leader's log does not hold any more, or None."""
        return self._snapshot_receiver.error

    @property
    def needs_old_space(self) -> bool:
        """Whether the snapshot that this replica needs does not fit beside its old store."""
        return self._snapshot_receiver.needs_old_space

    @property
    def needs_snapshot(self) -> bool:
        """Whether this replica is behind the start of the leader's log, and is fetching a snapshot."""
        return self._snapshot_receiver.is_active

    def next_wakeup(self) -> float:
        """Monotonic time in seconds at which `tick` must run even if nothing arrives."""
        if self.commit_index > self.applied_index or self.can_commit() or self._handover.is_new:
            return self._monotonic()
        if self.is_leader:
            wakeup_s = self._next_heartbeat_s
        elif self._is_handed_over_to:
            return self._monotonic()
        else:
            wakeup_s = max(self._election_deadline_s, self._rest_until_s)
        return nextafter(min(wakeup_s, self._snapshot_sender.next_s, self._snapshot_receiver.next_s), inf)

    # --- what the caller does -----------------------------------------------------------------------------------------

    def connected(self, node: str, initialized: bool) -> None:
        """Begin to speak with `node`, over a new connection. Whatever was under way on an earlier one is lost.

        It may be a node that this replica's journal knows nothing of yet: a leader of later times, for example.
        """
        self._connected.add(node)
        self._refuted.discard(node)
        self._trust.connected(node, initialized)
        self._replication.connected(node)
        if self.leader is None:
            self._hurry()

    def disconnected(self, node: str) -> None:
        """Stop speaking with `node`: the connection is gone. If it led, an election begins almost at once."""
        self._connected.discard(node)
        self._trust.disconnected(node)
        self._snapshot_receiver.disconnected(node)
        if self.leader == node:
            self.leader = None
            self._gathering.forget()
            deadline_s = self._monotonic() + self._jitter_s()
            self._election_deadline_s = min(self._election_deadline_s, deadline_s)
            self._rest_until_s = 0.0

    def receive(self, node: str, message: Message) -> None:
        """Handle a message that came over the present connection to `node`."""
        if node in self._refuted or (node not in self._connected and node not in self.membership.members):
            return
        try:
            self._receive(node, message)
        except ContradictionError as error:
            if self._contradicted is None:
                raise
            self.disconnected(node)
            self._refuted.add(node)
            self._contradicted(node, str(error))

    def _receive(self, node: str, message: Message) -> None:
        match message:
            case AppendEntries():
                self._on_append(node, message)
            case AppendResponse():
                self._on_appended(node, message)
            case PreVote():
                self._on_pre_vote(node, message)
            case PreVoteResponse():
                self._on_pre_voted(node, message)
            case RequestVote():
                self._on_request_vote(node, message)
            case Vote():
                self._on_vote(node, message)
            case TimeoutNow() if message.term == self.current_term:
                self._take_timeout_now(node, message.term)
            case Admit() if message.term == self.current_term and self.leader == node and not self._trust.is_trusted:
                self._trust.admitted()
                self._set_term(self.current_term, node)
                self._votes_from_s = self._monotonic() + self._tuning.election_max_s
            case AckReminder() if message.term >= self.current_term and self._trust.is_trusted:
                self._on_reminder(node, message)
            case SnapshotNeeded() if message.term >= self.current_term:
                self._on_behind(node, message)
            case SnapshotProgress() if message.term == self.current_term and self.is_leader:
                self._replication.catching_up(node, message)
            case SnapshotRequest():
                self._snapshot_sender.asked(node, message, self._monotonic())
            case SnapshotChunk():
                self._snapshot_receiver.on_chunk(node, message, self.commit_index, self._monotonic())
            case SnapshotRejected():
                self._snapshot_sender.doubted(node)
                self._doubted()

    def receive_now(self, node: str, message: Message) -> bool:
        """Handle a message between two ticks, if nothing durable comes of it. Returns whether it did.

        No transaction is open, so nothing may be written, and what is sent leaves before any commit. So a heartbeat is
        taken only when all that its answer says is durable: the term, whether this replica is trusted, the end of the
        journal. An answer to the leader only changes what the leader keeps in memory. It is taken when that makes
        nothing due but a commit, and `next_wakeup` tells of that.

        Nothing may be offered while an earlier message waits for a tick. Either side must have heard the other lately,
        so that what `has_quorum` says does not change.
        """
        match message:
            case AppendEntries():
                is_idle = self._is_mere_heartbeat(node, message)
            case AppendResponse():
                is_idle = self._is_mere_answer(node, message)
            case _:
                is_idle = False
        if is_idle:
            self.receive(node, message)
        return is_idle

    def tick(self) -> None:
        """Do what is due: begin an election, commit, apply, compact. Raises what `apply` raises."""
        while self._unsaved:
            self._store.set_meta(*self._unsaved.popitem())
        self._hand_over()
        self._let_time_pass()
        self._compact()
        self._promote()
        now_s = self._monotonic()
        if self.is_leader:
            self._snapshot_receiver.stop()
        else:
            self._snapshot_receiver.step(self.current_term, self.commit_index, now_s)
        refusal = f"the store of {self.name} is damaged" if self.name in self.ineligible else ""
        self._snapshot_sender.step(self.current_term, refusal, now_s)

    def commit(self) -> None:
        """Commit and apply what a majority holds, as leader: the part of `tick` for which clients wait."""
        if self.can_commit():
            self._let_time_pass()

    def continues_log(self, node: str, message: Message) -> bool:
        """Whether the leader that is followed sends what comes next. That needs `receive`, but no `tick`."""
        return (
            type(message) is AppendEntries
            and message.term == self.current_term
            and node == self.leader
            and message.prev_index >= self._journal.last_index
            and not (self._unsaved or self._snapshot_receiver.is_verifying)
        )

    def synced(self) -> None:
        """Count as durable what the store has committed. Raises `SnapshotInstalledError` if another state took its
        place."""
        self._journal.synced()
        if self._snapshot_receiver.finish_install(self.current_term, self.commit_index, self._monotonic()):
            raise SnapshotInstalledError(f"{self.name} begins again on another replica's state")

    def mark_removed(self) -> None:
        """Never campaign again: members say that this replica was removed."""
        self._unsaved[REMOVED_META] = b"1"
        self.is_removed = True

    # --- following ----------------------------------------------------------------------------------------------------

    def _is_mere_heartbeat(self, node: str, message: AppendEntries) -> bool:
        """Whether the leader that is followed and heard says only that it leads, of a journal that is durable here."""
        journal = self._journal
        return (
            self.leader == node
            and message.term == self.current_term
            and not message.entries
            and (message.part is None or message.part.end < message.part.size)
            and (message.prev_index, message.prev_term) == (journal.last_index, journal.last_term)
            and journal.durable_index == journal.last_index
            and not self._unsaved
            and self._hears_leader(self._monotonic())
        )

    def _on_append(self, node: str, message: AppendEntries) -> None:
        if message.term < self.current_term:
            self._answer(node, message, ok=False)
            return
        prev = message.prev_index
        differs = self._differs(prev, message.prev_term)  # nobody is followed who contradicts what is committed
        self._follow(node, message.term)
        self._observe(message.clock_ms)
        if differs:
            self._answer(node, message, ok=False)
            return
        self._take_entries(prev + 1, message.entries)
        verified, part_end = prev + len(message.entries), 0
        if message.part is not None:
            verified, part_end = self._take_part(prev + 1, message.part)
        if verified:
            self._snapshot_receiver.stop()
        self._advance_commit(message.commit_index, verified)
        self._answer(node, message, ok=True, match_index=verified, part_end=part_end)

    def _take_part(self, index: int, part: EntryPart) -> tuple[int, int]:
        """Gather the entry at `index`. Returns up to where this has shown the journal to be the leader's, and how much
        of the entry after that is here."""
        if index > self.last_index or self._differs(index, part.term):
            part_end = self._gathering.take(index, part)
            if part_end < part.size:
                return index - 1, part_end
            self._take_entries(index, [(part.term, self._gathering.whole())])
        return index, 0

    def _take_entries(self, index: int, entries: list[tuple[int, bytes]]) -> None:
        """Append what is new from `index` on. Only an entry of another term is truncated, with all that follow it."""
        for term, payload in entries:
            if index <= self.last_index and self._differs(index, term):
                self._truncate(index)
            if index > self.last_index:
                self._append(index, term, payload)
                self._trust.appended()
            index += 1

    def _answer(self, node: str, message: AppendEntries, *, ok: bool, match_index: int = 0, part_end: int = 0) -> None:
        answer = AppendResponse(
            self.current_term,
            ok,
            message.prev_index,
            match_index,
            self.commit_index + 1,
            message.echo,
            self._wall_ms(),
            self._has_space(),
            self._trust.is_trusted,
            self._stamp(),
            part_end,
        )
        self._send(node, answer)

    def _on_reminder(self, node: str, message: AckReminder) -> None:
        """Be lost if an acknowledged entry is gone: only the leader of a later term could have taken it back."""
        index, term = message.index, message.index_term
        if index > self.last_index or (term is not None and self._differs(index, term)):
            self._follow(node, message.term)
            self._trust.forgot()

    def _on_behind(self, node: str, message: SnapshotNeeded) -> None:
        self._follow(node, message.term)
        self._snapshot_receiver.start(message.sources, message.last_index)
        self._snapshot_receiver.committed(message.commit_index, self._monotonic())
        taking = self._snapshot_receiver
        self._send(node, SnapshotProgress(message.term, self.commit_index + 1, taking.percent, taking.resume_after))

    def _floors(self) -> list[int]:
        return super()._floors() + self._snapshot_sender.floors

    def _join_cluster(self, node: str | None) -> None:
        """Make a blank replica belong to a cluster, before it follows or elects `node`, or founds one (None)."""
        if self._belong is not None and self.is_blank:
            cluster = self._belong(node)
            self._store.set_meta(ADOPTED_META, cluster.encode())
            self._is_adopted = True
            self._memberships.adopt(cluster)

    def _follow(self, leader: str, term: int) -> None:
        """Follow `leader`, which leads in `term`: that is not below the current one."""
        self._join_cluster(leader)
        if term == self.current_term and self.is_leader:
            raise ContradictionError(f"{leader} and {self.name} both lead in term {term}")
        if term > self.current_term:
            self._enter_term(term)
        if self.leader != leader:
            self._gathering.forget()
            self._begin_following(leader)
        self._leader_heard_s = self._monotonic()
        self._granted = None
        if not self._is_handed_over_to:
            self._election_deadline_s = self._leader_heard_s + self._timeout_s()
