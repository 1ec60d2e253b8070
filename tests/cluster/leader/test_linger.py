"""Requests that come while an entry is under way share the next one, and outcomes wait for no further sync."""

from __future__ import annotations

from math import inf

import pytest

from tests.cluster.memory_cluster import MemoryCluster
from tests.storage.test_access import ADMIN
from trimaran.storage.block import encode_block
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.settings import QueueSettings


@pytest.fixture
def trio() -> MemoryCluster:
    trio = MemoryCluster()
    trio.start()
    trio.run(3.0)
    trio.do(PutQueue("jobs", QueueSettings()))
    return trio


def send(trio: MemoryCluster, size: int = 1) -> int:
    """Have the leader take a send, and tick. No follower hears of it yet."""
    seq = trio.ask(Send("jobs", 1), encode_block([(b"x" * size, b"")]))
    trio.replicas[trio.leader].tick()
    return seq


def under_way(trio: MemoryCluster) -> int:
    engine = trio.replicas[trio.leader].engine
    return engine.last_index - engine.commit_index


def acknowledge(trio: MemoryCluster) -> None:
    """Have the followers answer what they were sent, and the leader tick. No time passes."""
    trio._deliver()
    for name in sorted(trio.replicas.keys() - {trio.leader}):
        trio.replicas[name].tick()
    trio._deliver()
    trio.replicas[trio.leader].tick()


def test_the_first_goes_at_once_and_the_others_together_when_it_is_committed(trio: MemoryCluster) -> None:
    first, *others = [send(trio) for _ in range(5)]
    assert under_way(trio) == 1
    acknowledge(trio)
    assert isinstance(trio.answer(first), Sent)
    assert under_way(trio) == 1
    acknowledge(trio)
    assert [type(trio.answer(seq)) for seq in others] == [Sent] * 4


def test_on_slow_links_several_entries_are_under_way(trio: MemoryCluster) -> None:
    leader = trio.replicas[trio.leader]
    send(trio)
    send(trio)
    assert trio.now_s < leader.next_wakeup() <= leader.requests_due_s == trio.now_s + trio.tuning.linger_s
    trio.now_s = leader.requests_due_s
    leader.tick()
    assert under_way(trio) == 2


def test_a_large_request_does_not_linger(trio: MemoryCluster) -> None:
    send(trio)
    send(trio, trio.tuning.batch_bytes)
    assert under_way(trio) == 2


def test_a_query_does_not_linger(trio: MemoryCluster) -> None:
    send(trio)
    trio.ask(GetQueue("jobs"))
    assert trio.replicas[trio.leader].requests_due_s == -inf


def test_an_outcome_does_not_wait_for_the_sync_of_the_next_entry(
    trio: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    seqs, store = [send(trio), send(trio)], trio.stores[trio.leader]
    commit, answered = store.commit, []

    def look_and_commit(index: int) -> None:
        answered.extend(trio.answer(seq) is not None for seq in seqs)
        commit(index)

    monkeypatch.setattr(store, "commit", look_and_commit)
    acknowledge(trio)
    assert answered == [True, False]


def test_gateways_can_be_told_of_a_new_key_before_its_maker_is_answered(trio: MemoryCluster) -> None:
    leader, seq = trio.replicas[trio.leader], trio.ask(CreateAccessKey(ADMIN, b"sealed", ["admin"], ["*"]))
    leader.tick()
    acknowledge(trio)
    assert leader.report().access_index
    assert trio.answer(seq) is None
    assert leader.next_wakeup() == trio.now_s
    leader.tick()
    assert trio.answer(seq) is not None
