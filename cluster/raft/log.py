"""The log as the consensus code sees it: what is appended, what of it is committed, and what is applied.

What is committed is never replaced: whoever says that it is another entry is not heard any more. Everything is applied
once, in order. An entry counts as held by this replica once it is durable, and not before.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from trimaran.cluster.raft.journal import MARK_KIND, ContradictionError, Journal
from trimaran.cluster.raft.membership import MEMBERSHIP_KIND, Membership, Memberships
from trimaran.cluster.raft.pysyncobj_adapter import Core
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.operations.entry import ENTRY_KIND


class Log(Core):
    """The part of the engine that keeps the log. `cluster.raft.engine.Engine` is the whole."""

    is_low_on_space = False
    """Whether room on the disk is so scarce that no log is kept for members that are away."""

    def __init__(
        self,
        name: str,
        journal: Journal,
        memberships: Memberships,
        monotonic: Callable[[], float],
        tuning: Tuning,
        *,
        apply: Callable[[int, int, bytes], None],
        marked: Callable[[int, bytes], None],
    ) -> None:
        """Begin as a follower, where the journal ends."""
        self._memberships, self._apply, self._marked = memberships, apply, marked
        self._marks = deque([(monotonic(), journal.first_index)])
        """Where the log ended at some moments of the last seconds (`Tuning.log_retention_s`)."""
        super().__init__(name, memberships.latest.voters, journal, monotonic, tuning)

    @property
    def last_index(self) -> int:
        """Index of the last entry of the journal."""
        return self._journal.last_index

    @property
    def durable_index(self) -> int:
        """Index of the last entry that a crash would not take away."""
        return self._journal.durable_index

    @property
    def first_index(self) -> int:
        """Index of the first entry that can still be replicated."""
        return self._journal.first_index

    def last_clock_ms(self) -> int:
        """The cluster's time when the last operation was entered, or 0 if that is applied: then the state knows it."""
        return self._journal.clock_ms()

    @property
    def membership(self) -> Membership:
        """The membership in force: the last one in the journal, committed or not."""
        return self._memberships.latest

    @property
    def memberships(self) -> Memberships:
        """The applied membership, and those that may follow it."""
        return self._memberships

    @property
    def has_applied_own_term(self) -> bool:
        """Whether an entry of the present term is applied here. Until one is committed, its leader does not know all
        that earlier ones have committed."""
        return self._journal.applied_term == self.current_term

    # --- appending ----------------------------------------------------------------------------------------------------

    def _append(self, index: int, term: int, payload: bytes) -> None:
        self._journal.append(index, term, payload)
        if self._memberships.appended(index, payload):
            self._reconfigure()

    def _differs(self, index: int, term: int) -> bool:
        """Whether the leader's entry at `index` is not here. What is committed here must be the same there."""
        if index < self._journal.first_index:
            return False
        if index <= self.last_index and self._journal.term(index) == term:
            return False
        if index <= self.commit_index:
            raise ContradictionError(f"entry {index} is committed, but the leader has another one of term {term}")
        return True

    def _truncate(self, index: int) -> None:
        self._journal.truncate(index)
        if self._memberships.truncated(index):
            self._reconfigure()

    def _reconfigure(self) -> None:
        """Count by the membership that is in force now."""
        self._set_voters(self.membership.voters)

    # --- committing and applying --------------------------------------------------------------------------------------

    def _advance_commit(self, leader_commit_index: int, verified_index: int) -> None:
        """Commit what the leader has committed, as far as this message has shown that it is the same here."""
        self.commit_index = max(self.commit_index, min(leader_commit_index, verified_index))

    def can_commit(self) -> bool:
        """Whether the next tick will commit something: an own entry became durable after others had it."""
        durable_index = self._journal.durable_index
        if durable_index <= self.commit_index or not self.is_leader:
            return False
        held = sorted((durable_index, *self._match_index.values()), reverse=True)
        index = min(held[len(self._voting) // 2], durable_index)
        return index > self.commit_index and index >= self._noop_index

    def _apply_committed(self) -> None:
        index, payload_bytes, give_up_s = self.applied_index, 0, self._monotonic() + self._tuning.apply_s
        last = min(self.commit_index, index + self._tuning.apply_entries)
        if index == last:
            return
        while index < last and payload_bytes < self._tuning.apply_bytes:
            index += 1
            entry = self._journal.entry(index)
            payload_bytes += len(entry.payload)
            if entry.payload[0] == ENTRY_KIND:
                self._apply(index, entry.term, entry.payload)
            elif entry.payload[0] == MEMBERSHIP_KIND:
                self._memberships.apply(index, entry.payload)
            self.applied_index = index
            if entry.payload[0] == MARK_KIND:
                self._marked(index, entry.payload)
                break
            if self._monotonic() > give_up_s:  # only now: a process may be kept waiting before the first entry, too
                break
        self._journal.set_applied(index, entry.term)

    def _compact(self) -> None:
        """Let go of the log that nobody will ask for."""
        journal = self._journal
        index = min([journal.last_index + 1, *self._floors()])
        if not self.is_low_on_space and len(self.membership.members) > 1:
            index = min(index, self._recent_index(), journal.cached_index)
        journal.keep_from(index)

    def _recent_index(self) -> int:
        """Index from which on entries are kept for members that are away for a moment, or are about to lead."""
        marks, log_retention_s, now_s = self._marks, self._tuning.log_retention_s, self._monotonic()
        if now_s - marks[-1][0] >= log_retention_s / 8:
            marks.append((now_s, self.last_index + 1))
        while len(marks) > 1 and now_s - marks[1][0] >= log_retention_s:
            marks.popleft()
        return marks[0][1]

    def _floors(self) -> list[int]:
        """Indices from which on others need the log now."""
        raise NotImplementedError
