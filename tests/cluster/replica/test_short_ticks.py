"""Short ticks move messages, and leave all else to a whole tick that they ask for in time."""

from __future__ import annotations

import pytest

from tests.cluster.memory_cluster import MemoryCluster
from tests.storage.test_access import ADMIN
from trimaran.cluster.leader.disk_space import SETTLE_S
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
def trio() -> MemoryCluster:
    trio = MemoryCluster()
    trio.start()
    trio.run(3.0)
    trio.do(PutQueue("jobs", QueueSettings()))
    trio.run(0.2)
    return trio


def followers(trio: MemoryCluster) -> list[Replica]:
    return [replica for name, replica in trio.replicas.items() if name != trio.leader]


def short_round(trio: MemoryCluster) -> float:
    """Take one entry to the followers and back, by short ticks. Returns how soon the leader wants a whole one."""
    leader = trio.replicas[trio.leader]
    leader.short_tick()
    trio._deliver()
    for follower in followers(trio):
        follower.short_tick()
    trio._deliver()
    return leader.short_tick() - trio.now_s


def test_a_send_is_answered_and_on_all_disks_without_a_whole_tick(trio: MemoryCluster) -> None:
    seq = trio.ask(Send("jobs", 1), BLOCK)
    assert short_round(trio) == pytest.approx(trio.tuning.defer_s)
    assert isinstance(trio.answer(seq), Sent)
    index = trio.replicas[trio.leader].engine.applied_index
    assert [store.crashed().last_index for store in trio.stores.values()] == [index] * 3


def test_followers_put_off_no_more_than_one_whole_tick_applies(trio: MemoryCluster) -> None:
    follower = followers(trio)[0]
    applied_index = follower.engine.applied_index
    for _ in range(2 * trio.tuning.apply_entries):
        trio.ask(Send("jobs", 1), BLOCK)
        short_round(trio)
    assert follower.engine.applied_index == applied_index
    assert follower.short_tick() == trio.now_s
    follower.tick()
    assert follower.engine.applied_index == follower.engine.commit_index > applied_index


def test_a_change_of_keys_is_applied_by_a_whole_tick_which_tells_the_gateways(trio: MemoryCluster) -> None:
    seq = trio.ask(CreateAccessKey(ADMIN, b"sealed", ["admin"], ["*"]))
    assert short_round(trio) == 0
    assert trio.answer(seq) is None


def test_a_full_leader_refuses_nothing_before_a_whole_tick_could_hand_over(trio: MemoryCluster) -> None:
    leader = trio.replicas[trio.leader]
    trio.fill(trio.leader)
    trio.run(0.15)
    seq = trio.ask(Send("jobs", 1), BLOCK)
    trio.now_s += SETTLE_S
    leader.short_tick()
    assert trio.answer(seq) is None


def test_a_lost_connection_wants_a_whole_tick(trio: MemoryCluster) -> None:
    follower = followers(trio)[0]
    follower.disconnected(trio.leader)
    assert follower.short_tick() == trio.now_s


def test_a_timer_that_a_short_tick_has_set_is_found(trio: MemoryCluster) -> None:
    waits = trio.ask(Receive("jobs", 1, 0, 5, 20_000))
    trio.ask(Send("jobs", 1, [Run(1, Options(delay_ms=50))]), BLOCK)
    short_round(trio)
    trio.run(0.1)
    received = trio.answer(waits)
    assert isinstance(received, Received)
    assert received.deliveries


def test_indexing_for_a_filter_is_not_put_off(trio: MemoryCluster) -> None:
    trio.do(Receive("jobs", 1, 0, 5, filter='{"a":[1]}'))
    trio.run(0.2)
    engine = trio.replicas[trio.leader].engine
    trio.ask(Send("jobs", 1), BLOCK)
    short_round(trio)
    assert engine.last_index == engine.applied_index + 1, "a step of indexing is under way"


def test_what_is_held_for_nobody_is_there_for_the_very_next_receive(trio: MemoryCluster) -> None:
    trio.do(PutQueue("unheld", QueueSettings(lease_ms=0)))
    trio.do(Send("unheld", 1), BLOCK)
    for token in (5, 6):
        trio.now_s += 0.001
        seq = trio.ask(Receive("unheld", 1, 0, token, 0))
        for _ in range(3):
            if short_round(trio) <= 0:
                trio.replicas[trio.leader].tick()
        received = trio.answer(seq)
        assert isinstance(received, Received)
        assert received.deliveries


def test_a_fast_rate_of_a_group_is_not_slowed_to_that_of_whole_ticks(trio: MemoryCluster) -> None:
    trio.do(PutQueue("paced", QueueSettings(group_rate=Rate(500, burst=1))))
    trio.do(Send("paced", 2, [Run(2, Options(group="g"))]), encode_block([(b"x", b"")] * 2))
    trio.ask(Receive("paced", 1, 0, 5))
    assert short_round(trio) == pytest.approx(1 / 500)
