"""A follower behind a link that takes longer for the leader's window than the leader is patient."""

from __future__ import annotations

from trimaran.cluster.raft.progress import Progress

PATIENCE_S = 3.0
MESSAGE_BYTES = 128 * 1024


def test_nothing_is_sent_again_as_long_as_answers_come() -> None:
    follower = Progress(2)
    follower.accepted(1, 0, 0.0)
    for index in range(2, 12):
        follower.sent(index, 0, 1000, 0.0)
    for index in range(2, 12):
        now_s = float(index)
        assert not follower.is_stalled(now_s, PATIENCE_S)
        follower.accepted(index, 0, now_s)
    follower.sent(12, 0, 1000, 12.0)
    follower.sent(13, 0, 1000, 12.0)
    assert not follower.is_stalled(14.0, PATIENCE_S)
    follower.accepted(12, 0, 15.0)
    assert not follower.is_stalled(16.0, PATIENCE_S)
    assert follower.is_stalled(19.5, PATIENCE_S), "silence is silence"


def taken_in_10_s(bytes_per_s: float, sync_s: float = 0.0) -> tuple[float, int]:
    """How much of 10 seconds' worth a follower has taken after them, and the most that was under way when it was full.

    It answers a message `sync_s` after its link has carried it.
    """
    follower, now_s, free_s, taken, most = Progress(2, match_index=1, probing=False), 0.0, 0.0, 0, 0
    link: list[tuple[float, int]] = []
    while now_s < 10.0:
        while follower.can_send(1000, 1 << 30):
            free_s = max(free_s, now_s) + MESSAGE_BYTES / bytes_per_s
            link.append((free_s + sync_s, follower.next_index))
            follower.sent(follower.next_index, 0, MESSAGE_BYTES, now_s)
        most = max(most, len(link) * MESSAGE_BYTES) if now_s > 5.0 else 0
        now_s, index = link.pop(0)
        follower.accepted(index, 0, now_s)
        taken += MESSAGE_BYTES
    return taken / bytes_per_s / 10, most


def test_no_more_is_under_way_than_a_narrow_link_carries_in_a_moment_and_it_is_never_idle() -> None:
    share, most = taken_in_10_s(10e6)
    assert share > 0.99
    assert 1.5e6 < most < 3e6, "200 ms of it are 2 MB"


def test_a_fast_link_is_used_whatever_a_sync_takes() -> None:
    share, _ = taken_in_10_s(100e6, sync_s=0.02)
    assert share > 0.95
