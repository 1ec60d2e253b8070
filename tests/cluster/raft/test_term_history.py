"""The term starts by which a replica recognises a conflicting history after the log has been compacted."""

import random

import pytest

from tests.cluster.raft.exact import follower, open_store
from trimaran.cluster.raft.messages import SnapshotNeeded
from trimaran.cluster.raft.term_history import TERMS_MAX, TermHistory, TermStart
from trimaran.storage.log.format import METADATA_BYTES_MAX


def history_of(*starts):
    history = TermHistory(open_store())
    for start in starts:
        history.add(TermStart(*start))
    return history


@pytest.mark.parametrize(
    ("leader", "is_conflict"),
    [
        ((10, 3, b"a"), False),
        ((10, 3, b""), False),
        ((5, 2, b"x"), False),
        ((21, 4, b"x"), False),
        ((10, 3, b"other"), True),
        ((9, 3, b"a"), True),
        ((11, 3, b"a"), True),
        ((21, 3, b"a"), True),
        ((10, 2, b"a"), True),
        ((15, 2, b"a"), True),
        ((20, 4, b"a"), True),
    ],
)
def test_term_start_of_the_leader_is_compared_with_the_committed_log(leader, is_conflict):
    """This replica has committed term 3 from entry 10 to entry 20."""
    start = TermStart(*leader)
    assert history_of((10, 3, b"a")).contradicted([start], 20, 3) == (start if is_conflict else None)


@pytest.mark.seeds(200)
def test_parts_of_one_history_never_conflict(seed):
    rng = random.Random(seed)
    indexes, terms = (sorted(rng.sample(range(2, 60), 12)) for _ in range(2))
    starts = [TermStart(index, term, rng.randbytes(4)) for index, term in zip(indexes, terms, strict=True)]
    history = TermHistory(open_store())
    history.adopt(rng.sample(starts, 6))
    for commit_index in range(1, 70):
        commit_term = max([0, *(each.term for each in starts if each.index <= commit_index)])
        assert history.contradicted(rng.sample(starts, 6), commit_index, commit_term) is None


def test_adopted_starts_are_dropped_when_the_log_takes_another_course():
    history = history_of((2, 1, b"a"))
    history.adopt([TermStart(50, 2, b"b"), TermStart(90, 3, b"c")])
    history.add(TermStart(60, 4, b"d"))
    assert [(each.index, each.term) for each in history.starts] == [(2, 1), (50, 2), (60, 4)]


def test_latest_starts_survive_a_restart_and_leave_space_for_other_metadata():
    store = open_store()
    history = TermHistory(store)
    starts = [TermStart(2**40 + number, 2**20 + number, bytes(16)) for number in range(100)]
    for start in starts:
        history.add(start)
    store.commit()
    assert TermHistory(store.crashed()).starts == starts[-TERMS_MAX:]
    assert len(store.meta("terms")) < METADATA_BYTES_MAX / 2


def test_follower_passes_on_the_starts_that_it_skips_with_a_snapshot():
    node, starts = follower(), [TermStart(2, 1, b"a"), TermStart(5, 2, b"b")]
    node.tick(("b", SnapshotNeeded(2, 9, 9, ["b"], term_starts=starts)))
    assert node.engine.snapshot_receiver.is_active
    assert TermHistory(node.store.crashed()).starts == starts


def test_follower_stops_a_snapshot_transfer_at_a_conflict():
    conflicts = []
    node = follower(contradicted=lambda name, cause: conflicts.append(name))
    node.engine.log.advance_commit(2, 2)
    node.tick(("b", SnapshotNeeded(2, 9, 9, ["c", "b"])))
    node.tick(("b", SnapshotNeeded(2, 9, 9, ["c", "b"], term_starts=[TermStart(2, 2, b"a")])))
    assert conflicts == ["b"]
    assert not node.engine.snapshot_receiver.is_active
