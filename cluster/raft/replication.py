"""Replication: what a leader knows about each follower, and what it sends it next.

A follower is *probed* until one message has shown where its journal agrees with the leader's: one message at a time.
Then it is *streamed* to: many messages under way, bounded in number and bytes. A refusal, a new connection or a long
silence leads back to probing. Messages and answers arrive in the order they were sent, on one connection at a time.
An entry too large for one message is sent in parts, so that both sides hear each other however long it takes. Who lacks
what this log does not hold any more is told who has it (`cluster.raft.snapshot_receiver`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field
from math import inf

import msgspec

from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.messages import (
    AckReminder,
    AppendEntries,
    EntryPart,
    Message,
    SnapshotNeeded,
    SnapshotProgress,
)
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.raft.window import MEASURED_BYTES_MIN, Window
from trimaran.storage.base.protocols import LogEntry


class _Sent(msgspec.Struct, gc=False):
    """A message under way. It ends after `part_end` bytes of the entry that follows `last_index`."""

    last_index: int
    part_end: int
    payload_bytes: int
    under_way: int
    """Payload of this message and of all that were before it then."""
    at_s: float


@dataclass(slots=True)
class Progress:
    """One follower as its leader sees it.

    Invariant: match_index < next_index. While probing, the message under way follows the entry `next_index - 1`.
    """

    next_index: int
    match_index: int = 0
    promised_index: int = 0
    """The last entry that it has acknowledged on earlier connections."""
    probing: bool = True
    heartbeat_due: bool = True
    echo_s: float = -inf
    """Time at which the last message that it answered was sent, by the leader's clock; -inf while it is not trusted."""
    welcome_index: int | None = None
    """Index up to which it must hold the log, committed by others, before it is trusted; None if it always was."""
    welcome_s: float = inf
    is_level: bool = False
    """Whether it is trusted and keeps up. A learner that is level is made a voter."""
    window: Window = field(default_factory=Window)
    cut: LogEntry | None = None
    """The entry at `next_index`, if it is being sent in parts."""
    part_end: int = 0
    """Bytes of it that were sent."""
    percent: int | None = None
    """How much it has of what it gets from others, because this log does not go back to where its own ends."""
    resume_after: int = 0
    """It will need the log after this entry, for it is about to get a state. 0: not yet."""
    _race: tuple[int, float] = (0, -inf)
    _taken_s: float = -inf
    """Time at which it last had taken a message."""
    _sent: deque[_Sent] = field(default_factory=deque)
    _sent_bytes: int = 0

    def restart(self, next_index: int) -> None:
        """Begin anew on a new connection: all messages under way are lost, and the follower may have lost its store."""
        self._probe(next_index)
        self.promised_index = max(self.promised_index, self.match_index)
        self.match_index = 0
        self.welcome_index = None
        self.is_level = False
        self._race = (0, -inf)

    def has_room(self, messages_max: int, bytes_max: int) -> bool:
        """Whether another message with entries may be sent."""
        if self.probing:
            return not self._sent
        return len(self._sent) < messages_max and self._sent_bytes < bytes_max and self._sent_bytes < self.window.size

    def sent(self, last_index: int, part_end: int, payload_bytes: int, now_s: float) -> None:
        """Count a message as under way: with the entries up to `last_index`, or a part of the one after it."""
        self._sent_bytes += payload_bytes
        self._sent.append(_Sent(last_index, part_end, payload_bytes, self._sent_bytes, now_s))
        if not self.probing:
            self.next_index = last_index + 1

    def is_stalled(self, now_s: float, patience_s: float) -> bool:
        """Whether nothing has come of the messages under way for too long. Each waits for those before it."""
        return bool(self._sent) and now_s - max(self._sent[0].at_s, self._taken_s) > patience_s

    def resend(self) -> None:
        """Begin again after what is known to be there."""
        self._probe(self.match_index + 1 if self.match_index else self.next_index)

    def accepted(self, match_index: int, part_end: int, now_s: float) -> None:
        """Note that it holds everything up to `match_index`, and `part_end` bytes of the entry after that.

        `match_index` 0 says nothing: it answers a heartbeat after no entry.
        """
        if match_index == 0:
            return
        while self._sent and (self._sent[0].last_index, self._sent[0].part_end) <= (match_index, part_end):
            taken = self._sent.popleft()
            self._sent_bytes -= taken.payload_bytes
            self._taken_s = now_s
            if taken.under_way >= MEASURED_BYTES_MIN:
                self.window.answered(taken.payload_bytes, taken.under_way, now_s - taken.at_s)
        self.match_index = max(self.match_index, match_index)
        if match_index + 1 >= self.next_index:
            self.probing = False
            if match_index >= self.next_index:
                self.next_index = match_index + 1
                self.cut, self.part_end = None, 0

    def race(self, last_index: int, now_s: float, patience_s: float) -> None:
        """See whether it keeps up, after an answer that counts. `last_index` is the leader's.

        It is level when it has caught up with where the leader was within `patience_s` (Ongaro's thesis, 4.2.1).
        """
        goal_index, since_s = self._race
        if self.match_index >= goal_index:
            self.is_level = now_s - since_s < patience_s or self.match_index == last_index
            self._race = (last_index, now_s)

    def keeps_up(self, now_s: float, patience_s: float) -> bool:
        """Whether it is level, and was so a moment ago."""
        return self.is_level and now_s - self._race[1] < patience_s

    def caught_up(self, next_index: int) -> None:
        """Go on after what it got from others."""
        self._probe(next_index)
        self.percent, self.resume_after = None, 0

    def refused(self, prev_index: int, next_index: int) -> None:
        """Go back: it lacks the entry `prev_index`, and holds everything before `next_index`. Ignores old refusals."""
        if prev_index <= self.match_index or prev_index >= self.next_index:
            return
        if self.probing and prev_index != self.next_index - 1:
            return
        self._probe(max(self.match_index + 1, min(next_index, prev_index)))

    def _probe(self, next_index: int) -> None:
        self.next_index = next_index
        self.probing = True
        self.heartbeat_due = True
        self.cut, self.part_end = None, 0
        self._sent.clear()
        self._sent_bytes = 0


class Replication:
    """Sends to all followers what they lack. There are none while this replica does not lead."""

    def __init__(
        self,
        journal: Journal,
        tuning: Tuning,
        *,
        send: Callable[[str, Message], None],
        stamp: Callable[[], int],
    ) -> None:
        """`stamp` is the cluster time that goes with every message."""
        self._journal, self._tuning = journal, tuning
        self._send, self._stamp = send, stamp
        self._term = 0
        self.followers: dict[str, Progress] = {}

    def begin(self, term: int, others: Iterable[str]) -> None:
        """Begin to lead `others` in `term`."""
        self._term = term
        self.followers = {name: Progress(self._journal.last_index + 1) for name in sorted(others)}

    def end(self) -> None:
        """Stop leading."""
        self.followers = {}

    def reconfigure(self, others: list[str]) -> None:
        """Replace the followers: the membership has changed."""
        for name in self.followers.keys() - set(others):
            del self.followers[name]
        for name in others:
            self.followers.setdefault(name, Progress(self._journal.last_index + 1))

    def connected(self, node: str) -> None:
        """Begin anew with `node`, over a new connection, and remind it of what it has acknowledged."""
        journal, follower = self._journal, self.followers.get(node)
        if follower is None:
            return
        follower.restart(journal.last_index + 1)
        if index := follower.promised_index:
            self._send(
                node, AckReminder(self._term, index, journal.term(index) if index >= journal.first_index else None)
            )

    def is_behind(self, follower: Progress) -> bool:
        """Whether this log does not hold any more what `follower` lacks."""
        return follower.next_index < self._journal.first_index

    def catching_up(self, node: str, answer: SnapshotProgress) -> None:
        """Note how far `node` is with what it gets from others. When it has enough, go on with the entries after it."""
        follower = self.followers.get(node)
        if follower is not None and self.is_behind(follower):
            follower.percent, follower.resume_after = answer.percent, answer.resume_after
            if answer.next_index >= self._journal.first_index:
                follower.caught_up(answer.next_index)

    def confirm_leadership(self) -> None:
        """Send a heartbeat to everyone with the next `replicate`."""
        for follower in self.followers.values():
            follower.heartbeat_due = True

    def echoed_s(self, voting: Set[str]) -> float:
        """Latest time (monotonic seconds) since which enough of `voting` for a majority have known no other leader."""
        echoes = sorted([follower.echo_s for name, follower in self.followers.items() if name in voting])
        return echoes[-(len(voting) // 2)] if echoes else -inf

    def floors(self, connected: Set[str]) -> list[int]:
        """Entries from which on followers that are reached need the log."""
        floors = []
        for name in connected & self.followers.keys():
            follower = self.followers[name]
            if not self.is_behind(follower):
                # NB: where it stands is not known before its first answer, and nothing goes until then.
                floors.append(follower.match_index + 1)
            elif follower.resume_after:
                floors.append(follower.resume_after + 1)
        return floors

    def replicate(
        self, connected: Set[str], sources: Callable[[str], list[str]], commit_index: int, now_s: float
    ) -> None:
        """Send every follower that is reached what it lacks, as far as its window allows, and heartbeats where due.

        givers(name) have what `name` lacks, if this log does not hold it any more.
        """
        for name, follower in self.followers.items():
            if name not in connected:
                continue
            if follower.is_stalled(now_s, self._tuning.resend_timeout_s):
                follower.resend()  # perhaps what is gone by now
            if follower.next_index > self._journal.last_index and not follower.heartbeat_due:
                continue
            if not self.is_behind(follower):
                self._replicate(name, follower, commit_index, now_s)
            elif follower.heartbeat_due:
                self._send(name, SnapshotNeeded(self._term, self._journal.last_index, commit_index, sources(name)))
                self._append(name, follower, 0, [], commit_index, now_s)

    def _replicate(self, name: str, follower: Progress, commit_index: int, now_s: float) -> None:
        journal, tuning = self._journal, self._tuning
        last_index = journal.last_index
        while follower.next_index <= last_index and follower.has_room(tuning.window_messages, tuning.window_bytes):
            entries: list[tuple[int, bytes]] = []
            payload_bytes, next_index = 0, follower.next_index
            while follower.cut is None and next_index <= last_index and len(entries) < tuning.batch_entries:
                entry = journal.entry(next_index)
                if payload_bytes + len(entry.payload) > tuning.batch_bytes:
                    if not entries:
                        follower.cut = entry
                    break
                entries.append((entry.term, entry.payload))
                payload_bytes += len(entry.payload)
                next_index += 1
            if follower.cut is not None:
                self._append_part(name, follower, follower.cut, commit_index, now_s)
                continue
            self._append(name, follower, follower.next_index - 1, entries, commit_index, now_s)
            follower.sent(next_index - 1, 0, payload_bytes, now_s)
        if follower.heartbeat_due:
            self._append(name, follower, follower.next_index - 1, [], commit_index, now_s)

    def _append_part(self, name: str, follower: Progress, entry: LogEntry, commit_index: int, now_s: float) -> None:
        """Send the next part of a large entry."""
        start, size = follower.part_end, len(entry.payload)
        part = EntryPart(entry.term, size, start, entry.payload[start : start + self._tuning.batch_bytes])
        self._append(name, follower, entry.index - 1, [], commit_index, now_s, part)
        if part.end < size:
            follower.part_end = part.end
            follower.sent(entry.index - 1, part.end, len(part.data), now_s)
        else:
            follower.cut, follower.part_end = None, 0
            follower.sent(entry.index, 0, len(part.data), now_s)

    def _append(
        self,
        name: str,
        follower: Progress,
        prev_index: int,
        entries: list[tuple[int, bytes]],
        commit_index: int,
        now_s: float,
        part: EntryPart | None = None,
    ) -> None:
        follower.heartbeat_due = False
        prev_term = self._journal.term(prev_index)
        self._send(
            name, AppendEntries(self._term, prev_index, prev_term, entries, commit_index, self._stamp(), now_s, part)
        )
