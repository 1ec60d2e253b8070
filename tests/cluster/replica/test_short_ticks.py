"""Short ticks only move messages. They schedule a full tick in time for everything else."""

import pytest

from tests.cluster.memory_cluster import MemoryCluster
from tests.storage.test_access_keys import ADMIN
from trimaran.cluster.leader.disk_space import SETTLE_S
from trimaran.cluster.raft.journal import MARK_KIND
from trimaran.cluster.raft.messages import Digest
from trimaran.cluster.replica.replica import Replica
from trimaran.storage.block import encode_block
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.options import Options, Run
from trimaran.storage.settings import QueueSettings, Rate

BLOCK = encode_block([(b"x", b"")])


@pytest.fixture
def cluster() -> MemoryCluster:
    cluster = MemoryCluster()
    cluster.start()
    cluster.run(3.0)
    cluster.do(PutQueue("jobs", QueueSettings()))
    cluster.run(0.2)
    return cluster


def followers(cluster: MemoryCluster) -> list[Replica]:
    return [replica for name, replica in cluster.replicas.items() if name != cluster.leader]


def short_round(cluster: MemoryCluster) -> float:
    """Replicate one entry using only short ticks. Return how soon the leader needs a full tick."""
    leader = cluster.replicas[cluster.leader]
    leader.short_tick()
    cluster._deliver()
    for follower in followers(cluster):
        follower.short_tick()
    cluster._deliver()
    return leader.short_tick() - cluster.now_s


def test_short_ticks_replicate_and_answer_a_send(cluster: MemoryCluster) -> None:
    cluster.now_s += 2 * cluster.tuning.defer_s
    seq = cluster.ask(Send("jobs", 1), BLOCK)
    assert short_round(cluster) == pytest.approx(cluster.tuning.housekeeping_s)
    assert isinstance(cluster.answer(seq), Sent)
    index = cluster.replicas[cluster.leader].engine.log.applied_index
    assert [store.crashed().last_index for store in cluster.stores.values()] == [index] * 3


def unapplied_after_each(cluster: MemoryCluster, sends: int) -> list[tuple[int, float]]:
    """Return a follower's unapplied entries, and its wait for a full tick, after it has acknowledged each send."""
    leader, follower, found = cluster.replicas[cluster.leader], followers(cluster)[0], []
    for _ in range(sends):  # each entry brings the commit of the previous one
        cluster.ask(Send("jobs", 1), BLOCK)
        leader.tick()
        for mail in [mail for mail in cluster._mail if type(mail[2]) is Digest]:
            cluster._mail.remove(mail)  # it would cause a full tick
        cluster._deliver()
        wait_s = follower.short_tick() - cluster.now_s
        assert cluster._mail[-1][2].match_index == leader.engine.journal.last_index
        cluster._deliver()
        found.append((follower.engine.log.commit_index - follower.engine.log.applied_index, round(wait_s, 6)))
    return found


def test_follower_applies_small_batches_without_a_full_tick(cluster: MemoryCluster) -> None:
    batch = cluster.tuning.follower_defer_entries
    expected = [(number % batch, cluster.tuning.housekeeping_s) for number in range(2 * batch + 1)]
    assert unapplied_after_each(cluster, 2 * batch + 1) == expected


def test_follower_leaves_a_mark_of_the_scrub_to_a_full_tick(cluster: MemoryCluster) -> None:
    leader, batch = cluster.replicas[cluster.leader], cluster.tuning.follower_defer_entries
    leader.parts.scrub.request_pass(leader.parts.clock.now_ms())
    *_, (unapplied, wait_s) = unapplied_after_each(cluster, batch)
    engine = followers(cluster)[0].engine
    assert (wait_s, engine.journal.entry(engine.log.applied_index + 1).payload[0]) == (0, MARK_KIND)
    assert unapplied < batch, "the entries before the mark are applied"


def test_frequent_entries_reach_one_follower_at_once_and_the_other_in_a_full_tick(cluster: MemoryCluster) -> None:
    leader = cluster.replicas[cluster.leader]

    def lags() -> list[int]:
        return sorted(
            leader.engine.journal.last_index - each.engine.journal.durable_index for each in followers(cluster)
        )

    cluster.now_s += 2 * cluster.tuning.defer_s
    for _ in range(4):
        seq = cluster.ask(Send("jobs", 1), BLOCK)
        assert short_round(cluster) == pytest.approx(cluster.tuning.housekeeping_s)
        assert isinstance(cluster.answer(seq), Sent)
    assert lags() == [0, 3]
    leader.tick()
    short_round(cluster)
    assert lags() == [0, 0]


def test_access_key_change_needs_a_full_tick(cluster: MemoryCluster) -> None:
    seq = cluster.ask(CreateAccessKey(ADMIN, b"sealed", ["admin"], ["*"]))
    assert short_round(cluster) == 0
    assert cluster.answer(seq) is None


def test_leader_with_a_full_disk_refuses_nothing_before_a_full_tick(cluster: MemoryCluster) -> None:
    leader = cluster.replicas[cluster.leader]
    cluster.fill(cluster.leader)
    cluster.run(0.15)
    seq = cluster.ask(Send("jobs", 1), BLOCK)
    cluster.now_s += SETTLE_S
    leader.short_tick()
    assert cluster.answer(seq) is None


def test_lost_connection_needs_a_full_tick(cluster: MemoryCluster) -> None:
    follower = followers(cluster)[0]
    follower.disconnected(cluster.leader)
    assert follower.short_tick() == cluster.now_s


def test_timer_set_in_a_short_tick_fires(cluster: MemoryCluster) -> None:
    waits = cluster.ask(Receive("jobs", 1, 0, 5, 20_000))
    cluster.ask(Send("jobs", 1, [Run(1, Options(delay_ms=50))]), BLOCK)
    short_round(cluster)
    cluster.run(0.1)
    received = cluster.answer(waits)
    assert isinstance(received, Received)
    assert received.deliveries


def test_filter_indexing_is_not_deferred_by_short_ticks(cluster: MemoryCluster) -> None:
    cluster.do(Receive("jobs", 1, 0, 5, filter='{"a":[1]}'))
    cluster.run(0.2)
    engine = cluster.replicas[cluster.leader].engine
    cluster.ask(Send("jobs", 1), BLOCK)
    short_round(cluster)
    assert engine.journal.last_index == engine.log.applied_index + 1, "a step of indexing is under way"


def test_message_held_for_no_consumer_is_available_to_the_next_receive(cluster: MemoryCluster) -> None:
    cluster.do(PutQueue("unheld", QueueSettings(lease_ms=0)))
    cluster.do(Send("unheld", 1), BLOCK)
    for token in (5, 6):
        cluster.now_s += 0.001
        seq = cluster.ask(Receive("unheld", 1, 0, token, 0))
        for _ in range(3):
            if short_round(cluster) <= 0:
                cluster.replicas[cluster.leader].tick()
        received = cluster.answer(seq)
        assert isinstance(received, Received)
        assert received.deliveries


def test_group_rate_limit_is_not_slowed_to_the_pace_of_full_ticks(cluster: MemoryCluster) -> None:
    cluster.do(PutQueue("paced", QueueSettings(group_rate=Rate(500, burst=1))))
    cluster.do(Send("paced", 2, [Run(2, Options(group="g"))]), encode_block([(b"x", b"")] * 2))
    cluster.ask(Receive("paced", 1, 0, 5))
    assert short_round(cluster) == pytest.approx(1 / 500)
