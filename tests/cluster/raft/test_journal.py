"""`Journal` and `Log` without an engine: the cache, restarts, and the limits of applying and compacting."""

from unittest.mock import Mock, call

import pytest

from tests.cluster.raft.exact import open_store
from trimaran.cluster.raft.host import Context
from trimaran.cluster.raft.journal import MARK_KIND, NO_OP, BrokenInvariantError, ConflictError, Journal
from trimaran.cluster.raft.log import Log
from trimaran.cluster.raft.membership import Memberships, configured
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import DamageError, LogEntry
from trimaran.storage.operations.entry import ENTRY_HEADER, ENTRY_KIND

ENTRY, MARK = bytes((ENTRY_KIND, 9)), bytes((MARK_KIND, 9))


class Stored:
    """A log with `payloads` from index 2 on. Each entry's term is its index."""

    def __init__(self, payloads=(ENTRY,) * 4, cache_bytes=0, members="ab", **limits):
        self.store, self.host, self.now_s = open_store(), Mock(), 100
        self.journal = Journal(self.store, cache_bytes)
        context = Context("a", self.host, lambda: self.now_s, Tuning(**limits), set())
        self.log = Log(context, self.journal, Memberships(self.store, self.journal, 1, configured(members)))
        for index, payload in enumerate(payloads, 2):
            self.log.append(index, index, payload)

    def apply(self):
        self.log.advance_commit(99, self.journal.last_index)
        self.log.apply_committed()
        self.store.commit()
        self.store.begin()

    def compact(self, *floors, after_s=0, is_low_on_space=False):
        self.apply()
        self.now_s += after_s
        self.log.compact(floors, is_low_on_space=is_low_on_space)
        return self.journal.first_index


def test_journal_starts_with_the_shared_entry():
    journal = Journal(store := open_store(), 0)
    assert (journal.last_entry(), store.applied) == (LogEntry(1, 0, bytes((NO_OP,))), (1, 0))
    assert (journal.hard_state(), journal.durable_index, journal.term(0)) == ((0, None), 0, 0)
    with pytest.raises(BrokenInvariantError):
        journal.entry(2)
    store.set_applied(2, 1)
    with pytest.raises(BrokenInvariantError):
        Journal(store, 0)


@pytest.mark.parametrize(("vote", "committed", "expected"), [("b", 4, 4), (None, 0, 2)])
def test_journal_resumes_from_the_store(vote, committed, expected):
    stored = Stored()
    stored.journal.set_hard_state(7, vote)
    stored.journal.set_applied(2, 2)
    stored.store.commit(committed)
    journal = Journal(stored.store.crashed(), 0)
    assert (journal.hard_state(), journal.committed_index, journal.cached_index) == ((7, vote), expected, 6)
    assert [journal.term(index) for index in (1, 5, 3, 0)] == [0, 5, 3, 0]
    assert journal.last_entry() == LogEntry(5, 5, ENTRY)


def test_journal_cache_spares_reads_of_the_store():
    stored = Stored(cache_bytes=4)
    journal = stored.journal
    assert (journal.cached_index, journal.appended_bytes, journal.term(2)) == (4, 9, 2)
    stored.store.term = stored.store.get_entry = None
    assert [journal.term(2), journal.term(4), journal.entry(4).term, journal.last_entry().term] == [2, 4, 4, 5]


@pytest.mark.parametrize(("index", "cached"), [(3, [3, 3, 4]), (4, [4, 4, 5]), (5, [4, 5, 6])])
def test_journal_truncation_leaves_nothing_in_the_cache(index, cached):
    journal = Stored(cache_bytes=4).journal
    journal.term(index)
    journal.truncate(index)
    assert (journal.last_index, journal.last_term, journal.durable_index) == (index - 1, index - 1, 0)
    for new, cached_index in enumerate(cached, index):
        with pytest.raises(BrokenInvariantError):
            journal.entry(new)
        journal.append(new, 9, ENTRY)
        assert journal.cached_index == cached_index
    assert journal.term(index) == 9


def test_fingerprints_conflict_only_if_both_are_known():
    stored = Stored()
    journal = stored.journal
    stored.compact(3, is_low_on_space=True)
    assert [index for index in range(7) if journal.fingerprint(index)] == [3, 4, 5]
    with pytest.raises(ConflictError):
        journal.check_same(3, b"other")
    journal.check_same(3, b"")
    stored.store.fingerprint = Mock(side_effect=[bytes(16), DamageError("bad checksum")])
    for _ in range(2):
        journal.check_same(3, b"other")


@pytest.mark.parametrize(("applied", "clock_ms"), [(1, 30), (2, 30), (3, 0)])
def test_journal_reports_the_time_of_the_last_unapplied_operation(applied, clock_ms):
    journal = Stored([ENTRY_HEADER.pack(ENTRY_KIND, 20), ENTRY_HEADER.pack(ENTRY_KIND, 30), MARK]).journal
    journal.set_applied(applied, applied)
    assert journal.clock_ms() == clock_ms


def test_log_matches_compacted_entries_and_defends_committed_ones():
    stored = Stored()
    stored.compact(3, is_low_on_space=True)
    stored.log.advance_commit(1, 1)
    assert [stored.log.lacks(index, 5) for index in (2, 5, 6)] == [False, False, True]
    for index in (3, 5):
        with pytest.raises(ConflictError):
            stored.log.lacks(index, 9)


@pytest.mark.parametrize(
    ("limit", "value", "index"),
    [("apply_entries", 2, 3), ("apply_bytes", 4, 3), ("apply_bytes", 5, 4), ("apply_s", 1, 3)],
)
def test_applying_stops_at_each_limit(limit, value, index):
    stored = Stored(**{"apply_s": 99, limit: value})
    stored.host.apply = lambda *_: setattr(stored, "now_s", stored.now_s + 1)
    stored.apply()
    assert (stored.log.applied_index, stored.store.applied) == (index, (index, index))


def test_applying_stops_at_a_mark():
    stored = Stored([ENTRY, MARK, ENTRY])
    stored.apply()
    assert (stored.host.mock_calls, stored.store.applied) == ([call.apply(2, 2, ENTRY), call.on_mark(3, MARK)], (3, 3))


@pytest.mark.parametrize(("members", "is_low", "first_index"), [("ab", False, 1), ("ab", True, 6), ("a", False, 6)])
def test_compaction_retains_recent_entries_only_with_peers_and_space(members, is_low, first_index):
    assert Stored(members=members).compact(is_low_on_space=is_low) == first_index


def test_compaction_releases_entries_after_the_retention_time():
    stored, found = Stored([], log_retention_s=8), []
    for index in range(2, 14):
        stored.log.append(index, 1, ENTRY)
        found.append(stored.compact(after_s=1))
    assert found == [1] * 8 + [3, 4, 5, 6]
    assert stored.compact(after_s=8) == 13


def test_journal_finds_the_terms_of_uncached_entries_in_any_order():
    journal = Stored([]).journal
    for index in range(2, 6):
        journal.append(index, index - 1, ENTRY)
    assert [journal.term(index) for index in (4, 3, 3, 2, 4)] == [3, 2, 2, 1, 3]


def test_journal_caches_the_last_entry_whatever_its_size():
    assert Stored(cache_bytes=0).journal.cached_index == 5
