"""The journal: the replica's log entries, its term and its vote, in the store.

Entries, term and vote go straight into the store's next commit. The last entries stay in memory, bounded by bytes, so
that replicating and applying what has just arrived reads nothing back; older entries come from the store.

    meta "hard" = term u64 | name of the member voted for in that term (UTF-8, empty for none)

The state may be older than the journal after a crash: entries that were applied before are applied again.
"""

from __future__ import annotations

import struct

from trimaran.storage.base.protocols import LogEntry, Store
from trimaran.storage.operations.entry import ENTRY_HEADER, ENTRY_KIND

NO_OP = 1
"""Kind of an entry that only marks the beginning of a term."""

MARK_KIND = 3
"""Kind of an entry after which a replica ends its tick, so that its commit is the state at exactly this index."""

CACHED_ENTRIES_MAX = 32_768
"""Entries in memory, however small: each takes 200 bytes beside its payload, and one with an ack has 60."""

_TERM = struct.Struct("<Q")


class BrokenInvariantError(Exception):
    """An invariant is broken. The process must end before the error spreads."""


class ContradictionError(Exception):
    """Another replica contradicts what is certain here. One of the two is no part of this cluster, or has lost its
    memory. They part, and the one with a majority goes on."""


class Journal:
    """Entries `first_index` … `last_index` with their terms, the term and the vote."""

    def __init__(self, store: Store, cache_bytes: int) -> None:
        """Read what is there. An empty store gets the entry every replica begins with. Needs a transaction."""
        self._store = store
        self._cache_bytes_max = cache_bytes
        self._cache: dict[int, LogEntry] = {}
        self._cached_bytes = 0
        self._asked = (0, 0)
        """The last index whose term was asked for, and that term: each part of a large entry names the one before."""
        self.last_index = store.last_index
        self.cached_index = self.last_index + 1
        """Index from which on all entries are in memory, so that it costs little to keep them."""
        self.last_term = 0
        self.durable_index = 0
        """Index of the last entry that a crash would not take away."""
        self.applied_index, self.applied_term = store.applied
        if self.last_index == 0:
            self.append(1, 0, bytes((NO_OP,)))
            self.set_applied(1, 0)
        else:
            self.last_term = store.term(self.last_index)
            if self.applied_index > self.last_index:
                raise BrokenInvariantError(f"entry {self.applied_index} was applied but is not in the journal")
        self.committed_index = max(self.applied_index, store.committed_index)
        """Index up to which entries were known to be committed at the start."""

    # --- entries ------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Index of the first entry that can still be replicated."""
        return self._store.first_index

    def entry(self, index: int) -> LogEntry:
        """The entry at `index`. Raises `BrokenInvariantError` when it is not in the contiguous journal."""
        found = self._cache.get(index) or self._store.get_entry(index)
        if found is None:
            raise BrokenInvariantError(f"entry {index} is needed but not in the journal")
        return found

    def term(self, index: int) -> int:
        """The term of the entry at `index`; 0 for index 0."""
        if index == self.last_index:
            return self.last_term
        if (cached := self._cache.get(index)) is not None:
            return cached.term
        if index != self._asked[0]:
            self._asked = (index, self._store.term(index) if index else 0)
        return self._asked[1]

    def append(self, index: int, term: int, payload: bytes) -> None:
        """Add the entry after the last."""
        self._store.append(index, term, payload)
        self.last_index, self.last_term = index, term
        self._cache[index] = LogEntry(index, term, payload)
        self._cached_bytes += len(payload)
        # NB: to ask the dictionary for its first key would pass over all that were deleted since it last grew.
        while self.cached_index < index and (
            self._cached_bytes > self._cache_bytes_max or len(self._cache) > CACHED_ENTRIES_MAX
        ):
            self._cached_bytes -= len(self._cache.pop(self.cached_index).payload)
            self.cached_index += 1

    def truncate(self, index: int) -> None:
        """Drop every entry from `index` on."""
        self._store.truncate(index)
        self._asked = (0, 0)
        for dropped in range(self.last_index, index - 1, -1):
            cached = self._cache.pop(dropped, None)
            if cached is not None:
                self._cached_bytes -= len(cached.payload)
        self.cached_index = min(self.cached_index, index)
        self.last_term = self.term(index - 1)
        self.last_index = index - 1
        self.durable_index = min(self.durable_index, self.last_index)

    def keep_from(self, index: int) -> None:
        """Let go of the entries before `index`. What the saved state lacks stays."""
        if index > self.first_index:
            self._store.keep_from(index)

    def clock_ms(self) -> int:
        """The cluster's time when the last operation was entered, or 0 if that is applied: then the state knows it."""
        for index in range(self.last_index, self.applied_index, -1):
            payload = self.entry(index).payload
            if payload[0] == ENTRY_KIND:
                return int(ENTRY_HEADER.unpack_from(payload)[1])
        return 0

    # --- hard state ---------------------------------------------------------------------------------------------------

    def hard(self) -> tuple[int, str | None]:
        """The durable term, and who got this replica's vote in it."""
        value = self._store.meta("hard")
        if value is None:
            return 0, None
        return _TERM.unpack_from(value)[0], value[_TERM.size :].decode() or None

    def set_hard(self, term: int, voted_for: str | None) -> None:
        """Keep the term, and who got this replica's vote in it."""
        self._store.set_meta("hard", _TERM.pack(term) + (voted_for or "").encode())

    def set_applied(self, index: int, term: int) -> None:
        """Note that everything up to entry `index` has had its effect."""
        self.applied_index, self.applied_term = index, term
        self._store.set_applied(index, term)

    def synced(self) -> None:
        """Count everything as durable: it is committed."""
        self.durable_index = self.last_index
