"""The allowance for slow commits, and the verdict that a disk is slow."""

import pytest

from tests.cluster.raft.exact import follower
from trimaran.cluster.raft.sync_times import MEMORY_S, SLOW_COMMITS, SLOW_MEMORY_S, SLOW_S, Allowance, SyncTimes


@pytest.mark.parametrize(
    ("commit_s", "at_s", "seconds"),
    [(0.5, 1, 0), (0.625, 1, 6), (0.5, MEMORY_S + 1, 1)],
    ids=["much faster", "comparable", "after the expiry"],
)
def test_allowance_is_capped_and_renewed_by_comparable_commits(commit_s, at_s, seconds):
    allowance = Allowance(0.5)
    allowance.observe(60, 0)
    allowance.observe(commit_s, at_s)
    allowance.expire(at_s + MEMORY_S)
    assert allowance.seconds == seconds


@pytest.mark.parametrize("end", ["fast commit", "idleness"])
def test_slow_disk_is_judged_afresh_in_each_run_of_slow_commits(end):
    syncs, now_s = SyncTimes(), 100
    assert syncs.last_us == 0
    for commit_s in (0.375, 0.5):
        syncs.observe(9, now_s, has_entries=False)
        for _ in range(SLOW_COMMITS):
            assert syncs.slow_s == 0
            now_s += commit_s
            syncs.observe(commit_s, now_s, has_entries=True)
        now_s += SLOW_MEMORY_S
        syncs.expire(now_s)
        assert syncs.slow_s == commit_s
        now_s += 1
        if end == "idleness":
            syncs.expire(now_s)
        else:
            syncs.observe(0, now_s, has_entries=True)


@pytest.mark.parametrize(("commit_s", "last_us"), [(SLOW_S / 2, 1), (SLOW_S, 50_001)])
def test_commit_without_entries_is_reported_only_if_slow(commit_s, last_us):
    node = follower()
    node.stall(commit_s)
    assert node.engine.syncs.last_us == last_us
