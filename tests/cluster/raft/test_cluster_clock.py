"""Cluster time with wrong wall clocks.

If one node's clock is off or jumps by an hour, no lease ends early and no delayed message is late. If most clocks are
wrong after a power failure, no message expires and none is delayed by weeks.
"""

from __future__ import annotations

import pytest

from tests.cluster.memory_cluster import START_MS, MemoryCluster
from trimaran.cluster.raft.clock import BRAKE, FOLLOWER_SLEW, LATE_MS, LEAP_MS, SLEW, STABLE_S, STARTUP_S, ClusterClock
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.block import encode_block
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Claim, Nack, Settled
from trimaran.storage.settings import QueueSettings

HOUR_MS = 3_600_000
LEASE_MS, DELAY_MS = 10_000, 6_000
JUMPS = [HOUR_MS, -HOUR_MS]


def busy(trio: MemoryCluster) -> tuple[str, list[str]]:
    """Start the cluster, lease one message for LEASE_MS and delay another by DELAY_MS. Return the leader and
    followers.
    """
    trio.start()
    trio.run(1.0)
    trio.do(PutQueue("q", QueueSettings()))
    trio.do(Send("q", 2), encode_block([(b"x", b"")] * 2))
    for token in (1, 2):
        assert isinstance(trio.do(Receive("q", 1, LEASE_MS, token)), Received)
    assert trio.do(Nack("q", [Claim(2, 2, 1)], DELAY_MS)) == Settled([])
    assert counts(trio) == (0, 1, 1)
    return trio.leader, [name for name in trio.names if name != trio.leader]


def counts(trio: MemoryCluster) -> tuple[int, int, int]:
    queue = trio.do(GetQueue("q"))
    assert isinstance(queue, QueueInfo)
    return queue.ready, queue.leased, queue.delayed


def check_times(trio: MemoryCluster, passed_s: float = 0.0) -> None:
    """Check that the delay and the lease end on time, within the slew plus 100 ms."""
    slack_s = 0.1 + SLEW * LEASE_MS / 1000
    began_s = trio.now_s - passed_s

    def counts_after(seconds: float) -> tuple[int, int, int]:
        trio.run(began_s + seconds - trio.now_s)  # counting takes time too
        return counts(trio)

    assert counts_after(DELAY_MS / 1000 - slack_s) == (0, 1, 1), "the delay ended early"
    assert counts_after(DELAY_MS / 1000 + slack_s) == (1, 1, 0), "the delay ended late"
    assert counts_after(LEASE_MS / 1000 - slack_s) == (1, 1, 0), "the lease ended early"
    assert counts_after(LEASE_MS / 1000 + slack_s) == (2, 0, 0), "the lease ended late"


@pytest.mark.parametrize("jump_ms", JUMPS)
@pytest.mark.parametrize("who", ["the leader", "a follower"])
def test_wall_clock_jump_does_not_affect_leases(who: str, jump_ms: int) -> None:
    trio = MemoryCluster()
    leader, followers = busy(trio)
    trio.wrong_ms[leader if who == "the leader" else followers[0]] = jump_ms
    check_times(trio)


@pytest.mark.parametrize("jump_ms", JUMPS)
def test_failover_to_node_with_wrong_wall_clock(jump_ms: int) -> None:
    trio = MemoryCluster()
    leader, followers = busy(trio)
    # Whichever of the others is elected, its clock is off; the dead leader's was right.
    for follower in followers:
        trio.wrong_ms[follower] = jump_ms
    trio.crash(leader)
    trio.run(1.0)
    assert trio.leader in followers
    trio.start(leader)
    check_times(trio, passed_s=1.0)


@pytest.mark.parametrize("jump_ms", JUMPS)
@pytest.mark.parametrize("wrong", "abc")
def test_full_restart_ignores_one_wrong_wall_clock(wrong: str, jump_ms: int) -> None:
    trio = MemoryCluster()
    busy(trio)
    for name in trio.names:
        trio.crash(name)
    trio.wrong_ms[wrong] = jump_ms
    trio.start()
    trio.run(3.0)
    check_times(trio, passed_s=3.0)


@pytest.mark.parametrize("jump_ms", JUMPS)
@pytest.mark.parametrize("wrong", "abc")
def test_new_cluster_starts_at_median_wall_clock(wrong: str, jump_ms: int) -> None:
    trio = MemoryCluster()
    trio.wrong_ms[wrong] = jump_ms
    trio.start()
    trio.run(1.0)
    trio.do(PutQueue("q", QueueSettings()))
    sent = trio.do(Send("q", 1), encode_block([(b"x", b"")]))
    assert isinstance(sent, Sent)
    assert abs(sent.at_ms - START_MS - (trio.now_s - 1000.0) * 1000) < 100


def test_slew_does_not_accumulate_while_following() -> None:
    now_s = 0.0
    clock = ClusterClock(lambda: now_s)
    for now_s in range(0, 36_000, 10):
        clock.observe(START_MS + 1000 * now_s)
    for node in "ab":
        clock.record_wall_clock(node, START_MS + 1000 * now_s - HOUR_MS)
    before_ms = clock.now_ms()
    now_s += 0.1
    clock.steer(2, 0)
    assert clock.now_ms() == pytest.approx(before_ms + 100, abs=5)


def test_slew_does_not_accumulate_while_waiting_for_quorum() -> None:
    """A node that has waited alone for hours learns the time from the others, and becomes leader."""
    now_s = 0.0
    clock = ClusterClock(lambda: now_s)
    now_s = 36_000.0
    clock.catch_up(START_MS)
    for node in "ab":
        clock.record_wall_clock(node, START_MS - HOUR_MS)
    now_s += 0.1
    clock.steer(2, 0)
    assert clock.now_ms() == pytest.approx(START_MS + 100, abs=5)


def test_cluster_time_is_monotonic_and_slews_by_one_percent() -> None:
    trio = MemoryCluster()
    leader, followers = busy(trio)
    clock = trio.replicas[leader].clock
    before_ms = clock.now_ms()
    for name in trio.names:
        trio.wrong_ms[name] = -HOUR_MS
    for _ in range(100):
        trio.run(0.1)
        assert clock.now_ms() > before_ms
        before_ms = clock.now_ms()
    passed_ms = (trio.now_s - 1000.0) * 1000
    assert clock.now_ms() - START_MS == pytest.approx(passed_ms - 10_000 * SLEW, abs=20)
    assert followers


def test_leader_without_cluster_time_sends_no_timestamp() -> None:
    """Otherwise its followers would adopt a time in 1970, and continue from there after a failover."""
    now_s = 5.0
    leader, follower = ClusterClock(lambda: now_s), ClusterClock(lambda: now_s)
    now_s += 1.0
    follower.observe(leader.stamp_ms())
    assert not follower.anchored
    leader.record_wall_clock("a", START_MS)
    leader.steer(1, 0)
    follower.observe(leader.stamp_ms())
    assert follower.now_ms() == leader.now_ms() == START_MS


def test_delayed_timestamps_do_not_hold_back_follower() -> None:
    now_s = 0.0
    clock = ClusterClock(lambda: now_s)
    clock.observe(START_MS)
    for now_s in range(1, 10):
        clock.observe(START_MS + 1000 * now_s - 3000)
    assert clock.now_ms() == pytest.approx(START_MS + 9000, abs=200)


@pytest.mark.parametrize("was_leader", [False, True])
@pytest.mark.parametrize("leaderless_s", [0, 5])
@pytest.mark.parametrize("paused_s", [11, 60, 3600])
def test_timestamps_that_waited_for_a_paused_replica_do_not_hold_it_back(
    paused_s: int, leaderless_s: int, was_leader: bool
) -> None:
    """If the replica is elected next, leases would start in the past, and end early after a restart of all replicas."""
    now_s = 0.0
    clock = ClusterClock(lambda: now_s)
    clock.observe(START_MS)
    now_s = 7200.0
    if was_leader:
        clock.record_wall_clock("a", START_MS + 7_200_000)
        clock.steer(1, 0)
    else:
        clock.observe(START_MS + 7_200_000)
    now_s += leaderless_s + paused_s
    for waited_ms in range(0, 500, 50):
        clock.observe(START_MS + 7_200_000 + 1000 * leaderless_s + waited_ms)
    behind_ms = START_MS + 1000 * now_s - clock.now_ms()
    assert 0 <= behind_ms <= FOLLOWER_SLEW * 1000 * (leaderless_s + paused_s) + 1


def test_follower_that_was_cut_off_returns_to_the_time_of_a_leader_at_half_speed() -> None:
    now_s = 0.0
    clock = ClusterClock(lambda: now_s)
    clock.observe(START_MS)
    now_s = 3600.0
    clock.observe(stamp_ms := int(START_MS + HOUR_MS * (1 - BRAKE)))
    assert clock.now_ms() == stamp_ms


def test_follower_tracks_leader_that_slews_back() -> None:
    now_s = 0.0
    clock = ClusterClock(lambda: now_s)
    for now_s in range(1000):
        stamp_ms = START_MS + 1000 * now_s * (1 - SLEW)
        clock.observe(int(stamp_ms))
    assert clock.now_ms() == pytest.approx(stamp_ms, abs=5)


def test_new_leader_resumes_from_majority_time() -> None:
    """This holds even if the new leader itself has received few timestamps."""
    trio = MemoryCluster()
    leader, (successor, other) = busy(trio)
    ahead_ms = trio.replicas[leader].clock.now_ms() + 60_000
    trio.replicas[other].clock.observe(ahead_ms)
    trio.replicas[leader].engine.transfer(successor)
    trio.run(0.5)
    assert trio.leader == successor
    assert trio.replicas[successor].clock.now_ms() >= ahead_ms


def test_full_restart_from_old_checkpoint_leaves_no_future_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """The time comes from the last log entry, which the new leader has not reapplied yet."""
    monkeypatch.setattr(MemoryStore, "_is_checkpoint_due", lambda store: store.checkpoint_index == 0)
    trio = MemoryCluster()
    busy(trio)
    for _ in range(100):
        trio.do(Send("q", 1), encode_block([(b"x", b"")]))
    last_ms = trio.replicas[trio.leader].clock.now_ms()
    for name in trio.names:
        trio.crash(name)
        trio.wrong_ms[name] = -HOUR_MS
    trio.tuning = Tuning(apply_entries=1, heartbeat_s=0.02, election_min_s=0.1, election_max_s=0.2)
    trio.start()
    assert all(replica.engine.applied_index <= 3 for replica in trio.replicas.values())
    while not any(replica.clock.anchored for replica in trio.replicas.values()):
        trio.run(0.02)
    assert all(replica.engine.applied_index < 100 for replica in trio.replicas.values()), "it was too slow to show it"
    trio.run(1.0)
    assert trio.replicas[trio.leader].clock.now_ms() >= last_ms


def test_wall_clocks_days_ahead_after_power_failure_expire_nothing() -> None:
    trio = MemoryCluster()
    busy(trio)
    for name in trio.names:
        trio.crash(name)
    trio.wrong_ms.update(a=30 * 24 * HOUR_MS, b=30 * 24 * HOUR_MS)
    trio.start()
    trio.run(3.0)
    trio.wrong_ms.update(a=0, b=0)
    trio.run(3.0)
    assert sum(counts(trio)) == 2
    behind_ms = START_MS + (trio.now_s - 1000.0) * 1000 - trio.replicas[trio.leader].clock.now_ms()
    assert 0 <= behind_ms < 3000, "it goes on where it stopped"


class Led:
    """A leader's and a follower's cluster clock, with one wall clock for all nodes."""

    def __init__(self, floor_ms: int = 0) -> None:
        self.now_s, self.wrong_ms = 0.0, 0
        self.clock, self.follower = ClusterClock(lambda: self.now_s), ClusterClock(lambda: self.now_s)
        self.floor_ms = floor_ms

    def run(self, seconds: float, step_s: float = 1.0) -> None:
        for _ in range(round(seconds / step_s)):
            before_ms, self.now_s = self.clock.stamp_ms(), self.now_s + step_s
            self.clock.record_wall_clock("a", START_MS + round(1000 * self.now_s) + self.wrong_ms)
            self.clock.steer(1, self.floor_ms)
            assert self.clock.now_ms() > before_ms, "it never runs back"
            self.follower.observe(self.clock.stamp_ms())

    @property
    def ahead_ms(self) -> float:
        return self.clock.now_ms() - START_MS - 1000 * self.now_s


def test_stopped_wall_clocks_are_followed_once_corrected() -> None:
    led = Led(floor_ms=START_MS - 10 * HOUR_MS)
    led.wrong_ms = -10 * HOUR_MS
    led.run(60.0)
    assert led.ahead_ms == pytest.approx(-10 * HOUR_MS, abs=1000)
    led.wrong_ms = 0
    led.run(STABLE_S - 1)
    assert led.ahead_ms < -9 * HOUR_MS, "it may be wrong for a moment"
    led.run(3.0)
    assert abs(led.ahead_ms) < 1


def test_time_zone_error_is_corrected_within_a_day_without_going_back() -> None:
    led = Led()
    led.wrong_ms = 9 * HOUR_MS
    led.run(60.0)
    led.wrong_ms = 0
    led.run(STABLE_S + 9 * 3600 / BRAKE, step_s=10.0)
    assert led.ahead_ms < HOUR_MS, "the rest is approached slowly"
    assert led.follower.now_ms() - led.clock.now_ms() <= LATE_MS


@pytest.mark.parametrize("age_s", [0.0, STARTUP_S])
def test_long_downtime_is_accepted_only_shortly_after_startup(age_s: float) -> None:
    led = Led(floor_ms=START_MS)
    led.run(1 + age_s)
    led.wrong_ms = LEAP_MS + HOUR_MS
    led.run(STABLE_S + 2)
    assert led.ahead_ms == pytest.approx(0 if age_s else led.wrong_ms, abs=3000)


def test_weekend_downtime_is_accepted_immediately() -> None:
    led = Led(floor_ms=START_MS - 63 * HOUR_MS)
    led.run(1.0)
    assert abs(led.ahead_ms) < 1
