"""No promise about time is made on a clock that is about to jump, and the leader waits only when it has to."""

from __future__ import annotations

import pytest

from tests.cluster.memory_cluster import START_MS, MemoryCluster
from trimaran.cluster.leader.clock_wait import is_clock_refusal
from trimaran.cluster.raft import clock
from trimaran.cluster.raft.clock import FAR_MS, IDLE_ENTRY_MS, IMPLAUSIBLE_MS, LEAP_MS, LEAP_WAITS, ClockMismatch
from trimaran.storage.block import encode_block
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN
from trimaran.storage.operations.backup import MarkRestored, ResumeCluster
from trimaran.storage.operations.entry import Keyed, Operation, Outcome
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo, QueuePut
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack, Settled
from trimaran.storage.operations.shards.operations import CleanUpSplit, ShardPlacement
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.settings import QueueSettings

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
STABLE_S = 6.0
BLOCK = encode_block([(b"", b"")])
FOUR_DAYS = QueueSettings(retention_ms=4 * DAY_MS)


@pytest.fixture(autouse=True)
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "STABLE_S", STABLE_S)


def with_old_message(names: str = "abc") -> MemoryCluster:
    """Start a cluster whose queue "old" holds a message with four days of retention, and whose "new" is empty."""
    cluster = MemoryCluster(names)
    cluster.start()
    cluster.run(1.5)
    for queue in ("old", "new"):
        cluster.do(PutQueue(queue, FOUR_DAYS))
    assert isinstance(cluster.do(Send("old", 1), BLOCK), Sent)
    return cluster


def shift(cluster: MemoryCluster, by_ms: int, names: str = "") -> None:
    for name in names or cluster.names:
        cluster.wrong_ms[name] += by_ms


def restart(cluster: MemoryCluster, *, after_ms: int = 0, only: str = "") -> None:
    """Stop all replicas, advance the wall clocks, and start the replicas until one leads."""
    for name in list(cluster.replicas):
        cluster.crash(name)
    shift(cluster, after_ms)
    cluster.start(*only)
    await_leader(cluster)


def await_leader(cluster: MemoryCluster) -> None:
    for _ in range(200):
        if any(replica.report().serving for replica in cluster.replicas.values()):
            return
        cluster.run(0.02)
    raise AssertionError("no leader serves")


def mismatch(cluster: MemoryCluster) -> ClockMismatch | None:
    return cluster.replicas[cluster.leader].report().clock_mismatch


def is_refused_for_clock(outcome: Outcome | None) -> bool:
    return isinstance(outcome, Refused) and is_clock_refusal(outcome)


def is_waiting(cluster: MemoryCluster) -> bool:
    return is_refused_for_clock(cluster.do(Send("new", 1), BLOCK))


def counts(cluster: MemoryCluster, queue: str) -> tuple[int, int]:
    info = cluster.do(GetQueue(queue))
    assert isinstance(info, QueueInfo)
    return info.ready, info.leased


def check_promises_hold(cluster: MemoryCluster) -> None:
    """Check that a send is accepted now at the wall clocks' time, and that it and its lease outlast any later jump."""
    sent = cluster.do(Send("new", 1), BLOCK)
    assert isinstance(sent, Sent)
    wall_ms = START_MS + (cluster.now_s - 1000) * 1000 + cluster.wrong_ms[cluster.leader]
    assert sent.at_ms == pytest.approx(wall_ms, abs=500)
    assert isinstance(cluster.do(Receive("new", 1, 60_000, 1)), Received)
    cluster.run(STABLE_S + 1)
    assert counts(cluster, "new") == (0, 1)
    assert mismatch(cluster) is None


# --- at startup -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("down_ms", [LEAP_MS + 1000, 5 * DAY_MS, 1000 * DAY_MS])
def test_clock_wait_after_long_downtime_ends_before_the_first_promise(names: str, down_ms: int) -> None:
    cluster = with_old_message(names)
    restart(cluster, after_ms=down_ms)
    assert is_waiting(cluster)
    reported = mismatch(cluster)
    assert reported is not None
    assert reported.ahead_s == pytest.approx(down_ms / 1000, abs=5)
    assert 0 < (reported.wait_s or 0) <= STABLE_S
    assert counts(cluster, "old") == (1, 0)
    cluster.run(STABLE_S)
    check_promises_hold(cluster)
    assert counts(cluster, "old") == (down_ms < 4 * DAY_MS, 0)


@pytest.mark.parametrize("evidence", ["uptime", "synchronized", "restored", "weekend"])
def test_clock_wait_is_skipped_with_evidence(evidence: str) -> None:
    cluster = with_old_message()
    if evidence == "restored":
        cluster.do(MarkRestored(1, False, START_MS))
    elif evidence == "uptime":
        cluster.booted_s = dict.fromkeys(cluster.names, cluster.now_s - STABLE_S)
    elif evidence == "synchronized":
        cluster.synchronized = set(cluster.names)
    restart(cluster, after_ms=LEAP_MS - 10_000 if evidence == "weekend" else 5 * DAY_MS)
    if evidence == "restored":
        cluster.run(1.0)
        assert counts(cluster, "old") == (1, 0), "nothing expires before the cluster is resumed"
        cluster.do(ResumeCluster())
    check_promises_hold(cluster)


@pytest.mark.parametrize("wrong_ms", [30 * DAY_MS, 3650 * DAY_MS, -2 * FAR_MS, -START_MS + 1])
def test_clock_wait_ends_without_harm_when_clocks_are_corrected(wrong_ms: int) -> None:
    cluster = with_old_message()
    if wrong_ms > IMPLAUSIBLE_MS:  # no evidence is good enough for years
        cluster.booted_s, cluster.synchronized = dict.fromkeys(cluster.names, 0.0), set(cluster.names)
    restart(cluster, after_ms=wrong_ms)
    cluster.run(STABLE_S / 2)
    assert is_waiting(cluster)
    shift(cluster, -wrong_ms)
    check_promises_hold(cluster)
    assert counts(cluster, "old") == (1, 0)


def test_clock_wait_ignores_evidence_from_a_leader_that_disagrees_with_the_median() -> None:
    cluster = with_old_message()
    restart(cluster, after_ms=30 * DAY_MS)
    shift(cluster, -30 * DAY_MS, cluster.leader)
    cluster.synchronized = {cluster.leader}
    cluster.run(STABLE_S / 2)
    assert is_waiting(cluster)
    assert counts(cluster, "old") == (1, 0)


def test_clock_wait_starts_over_when_the_clock_is_set_again() -> None:
    cluster = with_old_message("a")
    restart(cluster, after_ms=30 * DAY_MS)
    cluster.run(STABLE_S - 2)
    shift(cluster, DAY_MS)
    cluster.run(STABLE_S - 2)
    assert is_waiting(cluster), "the uptime says nothing about a clock that has just been set"


def test_clock_wait_lasts_while_two_clocks_disagree_and_the_third_is_missing() -> None:
    """One clock has resumed where it stopped. The median jumps by five days once the third node starts."""
    cluster = with_old_message()
    shift(cluster, 5 * DAY_MS, "bc")
    restart(cluster, only="ab")
    assert is_waiting(cluster)
    cluster.start("c")
    cluster.run(STABLE_S + 1)
    shift(cluster, 5 * DAY_MS, "a")
    check_promises_hold(cluster)


@pytest.mark.parametrize("is_restarted", [True, False])
def test_clock_wait_continues_under_a_new_leader(is_restarted: bool) -> None:
    cluster = with_old_message()
    restart(cluster, after_ms=5 * DAY_MS) if is_restarted else shift(cluster, 2 * DAY_MS)
    assert is_waiting(cluster)
    cluster.crash(cluster.leader)
    await_leader(cluster)
    assert is_waiting(cluster)
    cluster.run(STABLE_S + 0.5)
    check_promises_hold(cluster)


def test_clock_wait_ends_when_a_replica_that_kept_running_reports_the_time() -> None:
    cluster = with_old_message()
    restart(cluster, after_ms=5 * DAY_MS, only="ab")
    cluster.start("c")
    cluster.replicas["c"].clock.observe(round(START_MS + (cluster.now_s - 1000) * 1000) + 5 * DAY_MS)
    cluster.run(0.5)
    check_promises_hold(cluster)


def test_clock_wait_lets_an_operator_raise_the_retention() -> None:
    cluster = with_old_message()
    restart(cluster, after_ms=5 * DAY_MS)
    assert not isinstance(cluster.do(PutQueue("old", QueueSettings(retention_ms=6 * DAY_MS))), Refused)
    assert is_waiting(cluster)
    cluster.run(STABLE_S)
    check_promises_hold(cluster)
    assert counts(cluster, "old") == (1, 0)


@pytest.mark.parametrize(
    ("before_ms", "after_ms", "is_accepted"),
    [(DAY_MS, DAY_MS, True), (DAY_MS, 2 * DAY_MS, True), (DAY_MS, HOUR_MS, False), (None, DAY_MS, False)],
)
def test_clock_wait_lets_an_operator_change_a_queue_unless_it_is_then_deleted_sooner(
    before_ms: int | None, after_ms: int, is_accepted: bool
) -> None:
    cluster = with_old_message("a")
    before = QueueSettings(retention_ms=4 * DAY_MS, **({"delete_unused_after_ms": before_ms} if before_ms else {}))
    cluster.do(PutQueue("old", before))
    restart(cluster, after_ms=5 * DAY_MS)
    after = QueueSettings(retention_ms=6 * DAY_MS, delete_unused_after_ms=after_ms)
    outcome = cluster.do(PutQueue("old", after, instead_of=before))
    assert isinstance(outcome, QueuePut) if is_accepted else is_refused_for_clock(outcome)


def test_clock_wait_postpones_the_automatic_end_of_an_upgrade() -> None:
    cluster = MemoryCluster()
    cluster.level_max = dict.fromkeys(cluster.names, LEVEL_MIN)
    cluster.start()
    cluster.run(1.5)
    cluster.do(PutQueue("new", FOUR_DAYS))
    cluster.level_max, cluster.auto_finish_upgrade = dict.fromkeys(cluster.names, LEVEL_MAX), True
    restart(cluster, after_ms=5 * DAY_MS)
    cluster.run(STABLE_S / 2)
    assert cluster.replicas[cluster.leader].report().level == LEVEL_MIN
    cluster.run(STABLE_S)
    check_promises_hold(cluster)
    assert cluster.replicas[cluster.leader].report().level == LEVEL_MAX


@pytest.mark.parametrize("names", ["a", "abc"])
def test_idle_days_are_not_taken_for_downtime(names: str) -> None:
    cluster = with_old_message(names)
    cluster.now_s += 5 * DAY_MS / 1000
    cluster.run(3.0)
    cluster.now_s += 5 * DAY_MS / 1000  # by now no timer is left that would log an entry
    cluster.run(3.0)
    restart(cluster, after_ms=5000)
    check_promises_hold(cluster)


def test_idle_leader_logs_one_entry_per_interval() -> None:
    cluster = with_old_message("a")
    cluster.now_s += 30 * DAY_MS / 1000
    cluster.run(1.0)
    engine = cluster.replicas["a"].engine
    before = engine.last_index
    for _ in range(6):
        cluster.now_s += IDLE_ENTRY_MS / 2000
        cluster.run(0.2)
    assert engine.last_index - before == 3


# --- while running ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize(
    ("step_ms", "waits"),
    [(FAR_MS + 5000, 1), (LEAP_MS - 5000, 1), (LEAP_MS + 5000, LEAP_WAITS), (IMPLAUSIBLE_MS - 5000, LEAP_WAITS)],
)
def test_clock_wait_begins_with_the_first_request_after_a_step(
    monkeypatch: pytest.MonkeyPatch, names: str, step_ms: int, waits: int
) -> None:
    """The monotonic clock of a paused virtual machine stands still, and its wall clock is set when it resumes."""
    monkeypatch.setattr(clock, "STARTUP_S", 0.0)
    cluster = with_old_message(names)
    shift(cluster, step_ms)
    assert is_waiting(cluster)
    cluster.run(waits * STABLE_S - 1)
    assert is_waiting(cluster)
    assert counts(cluster, "old") == (1, 0)
    cluster.run(1.5)
    check_promises_hold(cluster)


def test_clock_wait_is_skipped_after_a_step_of_synchronized_clocks() -> None:
    cluster = with_old_message()
    cluster.synchronized = set(cluster.names)
    shift(cluster, 5 * DAY_MS)
    check_promises_hold(cluster)


@pytest.mark.parametrize(("who", "step_ms"), [("leader", 5 * DAY_MS), ("leader", -5 * DAY_MS), ("all", FAR_MS - 5000)])
def test_clock_wait_is_not_caused_by_one_clock_or_a_small_step(who: str, step_ms: int) -> None:
    cluster = with_old_message()
    cluster.synchronized = set(cluster.names)
    shift(cluster, step_ms, cluster.leader if who == "leader" else "")
    assert not is_waiting(cluster)
    cluster.run(STABLE_S + 1)
    assert mismatch(cluster) is None
    assert counts(cluster, "old") == counts(cluster, "new") == (1, 0)


def test_wrong_clock_is_not_counted_again_for_a_copy_on_the_same_machine() -> None:
    """The copy of a split follows the leader as a learner, and responds sooner than the voters on other machines."""
    cluster = with_old_message()
    name = cluster.leader
    leader, cluster.synchronized = cluster.replicas[name], {name}
    before_ms = leader.clock.now_ms()
    shift(cluster, 5 * DAY_MS, name)
    leader.tick()
    leader.on_follower_status(f"{name}.1.7", leader.wall_ms(), before_ms, True)
    leader.tick()
    cluster.run(1.0)
    assert leader.clock.now_ms() - before_ms == pytest.approx(1000, abs=100)
    assert counts(cluster, "old") == (1, 0)


@pytest.mark.parametrize("step_ms", [365 * DAY_MS, -2 * FAR_MS])
def test_running_cluster_serves_and_reports_clocks_that_it_will_not_jump_to(
    monkeypatch: pytest.MonkeyPatch, step_ms: int
) -> None:
    monkeypatch.setattr(clock, "STARTUP_S", 0.0)
    cluster = with_old_message("a")
    shift(cluster, step_ms)
    assert not is_waiting(cluster)
    cluster.run(LEAP_WAITS * STABLE_S + 1)
    assert mismatch(cluster) == ClockMismatch(pytest.approx(step_ms / 1000, abs=30))
    assert counts(cluster, "old") == counts(cluster, "new") == (1, 0)


PROMISES: dict[str, Operation] = {
    "keyed send": Keyed(bytes(16), bytes(16), Send("new", 1)),
    "receive": Receive("old", 1, 1000, 2),
    "long poll": Receive("new", 1, 1000, 2, 20_000),
    "extension": Extend("old", [Claim(1, 1, 1)], 60_000),
    "delay": Nack("old", [Claim(1, 1, 1)], 60_000),
    "note": Ack("old", [Claim(1, 1, 1)], notes={1: "done"}),
    "transaction": Transaction([Send("new", 1)]),
    "queue that is deleted when unused": PutQueue("reply", QueueSettings(delete_unused_after_ms=HOUR_MS)),
    "level raise": RaiseLevel(LEVEL_MAX),
}


@pytest.mark.parametrize("name", PROMISES)
def test_clock_wait_refuses_every_promise_about_time_and_accepts_acks(name: str) -> None:
    cluster = with_old_message("a")
    cluster.do(Receive("old", 1, 1000, 1))
    shift(cluster, DAY_MS)
    assert is_refused_for_clock(cluster.do(PROMISES[name], BLOCK if name in ("keyed send", "transaction") else b""))
    cluster.run(2.0)
    assert counts(cluster, "old") == (0, 1), "timers do not run: they would start retentions and fire schedules"
    assert cluster.do(Ack("old", [Claim(1, 1, 1)])) == Settled([])


def test_clock_wait_gives_no_lease_to_a_receive_that_was_already_waiting() -> None:
    cluster = with_old_message("a")
    cluster.do(PutQueue("ordered", QueueSettings(concurrency_max=1)))
    cluster.do(Send("ordered", 2), encode_block([(b"", b"")] * 2))
    cluster.do(Receive("ordered", 1, 60_000, 1))
    waiting = cluster.ask(Receive("ordered", 1, 60_000, 2, 20_000))
    cluster.run(0.2)
    shift(cluster, DAY_MS)
    assert cluster.do(Ack("ordered", [Claim(1, 1, 1)])) == Settled([])
    cluster.run(0.2)
    assert is_refused_for_clock(cluster.answer(waiting))
    shift(cluster, -DAY_MS)
    received = cluster.do(Receive("ordered", 1, 60_000, 3))
    assert isinstance(received, Received)
    assert received.deliveries, "the refused receive has released its claim"


def test_clock_wait_lets_a_split_go_on() -> None:
    cluster = with_old_message("a")
    shift(cluster, DAY_MS)
    assert isinstance(cluster.do(CleanUpSplit()), ShardPlacement)
    assert is_waiting(cluster)


def test_new_shard_waits_for_the_jump_that_its_parent_was_waiting_for() -> None:
    """A copy hands the clock with which it followed the parent to the new shard."""
    inherited = clock.ClusterClock(lambda: 0.0)
    inherited.observe(START_MS)
    assert not inherited.is_compared
    inherited.record_own_wall_clock("a", START_MS + DAY_MS)
    inherited.steer(1, START_MS)
    assert inherited.is_waiting
