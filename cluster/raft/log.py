"""The replicated log: which entries are appended, committed and applied, and which can be discarded.

A committed entry is never replaced. A leader that sends a different entry for its index raises `ConflictError`. Every
committed entry is applied once, in order. `cluster.raft.journal` stores the entries.
"""

from collections import deque
from collections.abc import Callable, Iterable

from trimaran.cluster.raft.host import Context
from trimaran.cluster.raft.journal import MARK_KIND, NO_OP, ConflictError, Journal
from trimaran.cluster.raft.membership import MEMBERSHIP_KIND, Memberships
from trimaran.cluster.raft.term_history import TermStart
from trimaran.storage.operations.entry import ENTRY_KIND

BACKLOG_ENTRIES = 1000
"""A replica with more than this number of committed but unapplied entries is not ready, and should not lead."""


class Log:
    """The journal, the memberships in it, and the commit and applied indexes."""

    def __init__(
        self,
        context: Context,
        journal: Journal,
        memberships: Memberships,
        is_last_entry: Callable[[bytes], bool] | None = None,
    ) -> None:
        """Start from the indexes in the journal.

        `is_last_entry` is given only to a replica that copies a shard in order to split it. The function returns True
        for the payload of the *fence*, which is the last log entry that the replica copies
        (`cluster.replica.shards.founding`).
        """
        self._host = context.host
        self._monotonic = context.monotonic
        self._tuning = context.tuning
        self.journal = journal
        self.memberships = memberships
        self.commit_index = journal.committed_index
        """Index of the last entry known to be committed. On a leader, PySyncObj's commit rule advances it."""
        self.applied_index = journal.applied_index
        """Index of the last applied entry."""
        self._started_term = 0
        """The term of the last applied entry if that entry began its term, and otherwise 0."""
        self.is_indexing = not journal.index_keys()
        """Whether the store is still building its in-memory index of idempotency keys and deduplication IDs.

        The store builds this index after it is opened. Until the index is complete, entries are appended and committed,
        but not applied.
        """
        self._end_samples = deque([(self._monotonic(), journal.first_index)])
        """Samples of (time, next index to append) that cover the last `Tuning.log_retention_s`."""
        self._is_last_entry = is_last_entry
        self.is_fenced = False
        """Whether the log ends with a fence: the last entry that a replica copies from a shard that is being split.

        No further entry is appended, unless the leader first truncates the fence from the log.
        """
        if is_last_entry is not None and (last := journal.last_entry()) is not None:
            self.is_fenced = is_last_entry(last.payload)

    @property
    def has_backlog(self) -> bool:
        """Whether this replica has so much left to apply that it would keep clients waiting if it became the leader."""
        return self.is_indexing or self.commit_index - self.applied_index > BACKLOG_ENTRIES

    @property
    def has_applied_fence(self) -> bool:
        """Whether this replica copies a shard for a split, and has applied the last entry to copy (the fence)."""
        return self.is_fenced and self.applied_index == self.journal.last_index

    def append(self, index: int, term: int, payload: bytes) -> bool:
        """Append an entry. Return whether that changed the membership in effect."""
        self.journal.append(index, term, payload)
        if self._is_last_entry is not None:
            self.is_fenced = self._is_last_entry(payload)
        return self.memberships.appended(index, payload)

    def truncate(self, index: int) -> bool:
        """Delete the entries from `index` on. Return whether that changed the membership in effect."""
        self.journal.truncate(index)
        self.is_fenced = False
        return self.memberships.truncated(index)

    def lacks(self, index: int, term: int) -> bool:
        """Return whether the leader's entry `(index, term)` is missing here or has a different term.

        Compacted entries were committed, so they count as matching. Raises `ConflictError` if a different entry is
        committed at `index`.
        """
        journal = self.journal
        if index < journal.first_index:
            return False
        if index <= journal.last_index and journal.term(index) == term:
            return False
        if index <= self.commit_index:
            raise ConflictError(f"entry {index} is committed, but the leader has a different entry of term {term}")
        return True

    def advance_commit(self, leader_commit_index: int, verified_index: int) -> None:
        """Adopt the leader's commit index, but only up to `verified_index`, where both logs are known to match."""
        self.commit_index = max(self.commit_index, min(leader_commit_index, verified_index))

    def apply_committed(self, *, only_operations: bool = False) -> None:
        """Apply committed entries until the tick's limit on entries, bytes or time is reached, or a mark is applied.

        With `only_operations`, stop before marks and before Raft's own entries, which need a full tick.
        """
        if self.is_indexing:
            self.is_indexing = not self.journal.index_keys()
            return
        index = self.applied_index
        payload_bytes = 0
        deadline_s = self._monotonic() + self._tuning.apply_s
        last = min(self.commit_index, index + self._tuning.apply_entries)
        while index < last and payload_bytes < self._tuning.apply_bytes:
            entry = self.journal.entry(index + 1)
            if only_operations and entry.payload[0] != ENTRY_KIND:
                break
            index += 1
            payload_bytes += len(entry.payload)
            if self._started_term:
                start = TermStart(index - 1, self._started_term, self.journal.fingerprint(index))
                self.journal.term_history.add(start)
                self._started_term = 0
            if entry.payload[0] == ENTRY_KIND:
                self._host.apply(index, entry.term, entry.payload)
            elif entry.payload[0] == NO_OP:
                self._started_term = entry.term
            elif entry.payload[0] == MEMBERSHIP_KIND:
                self.memberships.apply(index, entry.payload)
            self.applied_index = index
            if entry.payload[0] == MARK_KIND:
                self._host.on_mark(index, entry.payload)
                break
            # Checked last, so that at least one entry is applied even if the process was descheduled before the loop.
            if self._monotonic() > deadline_s:
                break
        if payload_bytes:
            self.journal.set_applied(index, self.journal.term(index))

    def compact(self, floors: Iterable[int], *, is_low_on_space: bool) -> None:
        """Release the entries that no replica is expected to need.

        floors: indexes from which other replicas need the log now. Unless disk space is low, recent and cached entries
        are kept too, for members that are briefly disconnected and for the followers that this replica may soon have.
        So is the last entry, without which a leader with a conflicting history would go unnoticed.
        """
        journal = self.journal
        index = min([journal.last_index + 1, *floors])
        if not is_low_on_space and len(self.memberships.latest.members) > 1:
            index = min(index, self._recent_index(), journal.cached_index, journal.last_index)
        journal.keep_from(index)

    def _recent_index(self) -> int:
        """Return an index at or before the first entry appended within the last `Tuning.log_retention_s`."""
        samples = self._end_samples
        retention_s = self._tuning.log_retention_s
        now_s = self._monotonic()
        if now_s - samples[-1][0] >= retention_s / 8:
            samples.append((now_s, self.journal.last_index + 1))
        while len(samples) > 1 and now_s - samples[1][0] >= retention_s:
            samples.popleft()
        return samples[0][1]
