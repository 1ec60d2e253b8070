"""Levels: when a cluster raises its level, and what happens to requests and to older releases."""

from pathlib import Path

import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from trimaran.cluster.network.wire import LocalReadRequest, MemberChangeRequest
from trimaran.cluster.replica.levels import UnsupportedLevelError
from trimaran.storage.database.lmdb_tables import get_format
from trimaran.storage.levels import LEVEL_MAX, read_level
from trimaran.storage.operations.levels import CurrentLevel, RaiseLevel
from trimaran.storage.operations.migration import AdoptMigration, FindIdempotencyKey, IdempotencyKeyFound
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.refusals import MEMBERS_NOT_READY, UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.settings import QueueSettings

LEVEL_8_QUERY = FindIdempotencyKey(bytes(16))


def started_on_old_release(trio=None, *, with_queue=True):
    trio = trio or MemoryCluster()
    trio.level_max = dict.fromkeys(trio.names, 7)
    trio.start()
    trio.run(1.0)
    if with_queue:
        trio.do(PutQueue("q", QueueSettings()))
    return trio


def install(trio, level_max, *names):
    for name in names:
        trio.crash(name)
        trio.level_max[name] = level_max
        trio.start(name)
        trio.run(2.0)


def levels(trio):
    trio.run(0.3)
    return {replica.report().level for replica in trio.replicas.values()}


def follower(trio):
    return next(name for name in trio.names if name != trio.leader)


def test_level_of_a_new_cluster_is_the_highest_before_it_serves():
    trio = MemoryCluster()
    trio.start()
    for _ in range(100):
        trio.run(STEP_S)
        assert all(r.report().level == LEVEL_MAX for r in trio.replicas.values() if r.report().serving)
    assert trio.leader
    assert levels(trio) == {LEVEL_MAX}


def test_level_of_a_new_cluster_is_one_that_all_founders_support():
    trio = MemoryCluster()
    trio.level_max["c"] = 7
    trio.start()
    trio.run(1.0)
    assert not isinstance(trio.do(PutQueue("q", QueueSettings())), Refused)
    assert levels(trio) == {7}


@pytest.mark.parametrize("with_queue", [True, False])
def test_level_stays_after_an_upgrade_so_that_a_node_can_go_back(with_queue):
    trio = started_on_old_release(with_queue=with_queue)
    install(trio, 8, *trio.names)
    assert levels(trio) == {7}
    install(trio, 7, "b")
    assert trio.replicas["b"].report().trouble is None


def test_raise_level_names_the_members_that_are_old_or_disconnected():
    trio = started_on_old_release()
    install(trio, 8, "a", "b")
    trio.lead_again("a")
    assert trio.do(RaiseLevel(8)) == Refused(MEMBERS_NOT_READY, 8, detail="c")
    install(trio, 8, "c")
    trio.crash("b")
    trio.run(0.1)
    assert trio.do(RaiseLevel(8)) == Refused(MEMBERS_NOT_READY, 8, detail="b")
    trio.start("b")
    trio.run(0.5)
    assert trio.do(RaiseLevel(9)) == Refused(MEMBERS_NOT_READY, 9, detail="a, b, c")
    assert levels(trio) == {7}
    assert trio.do(RaiseLevel(8)) == CurrentLevel(8)
    assert levels(trio) == {8}


def test_raise_level_waits_for_learners_too():
    trio = started_on_old_release()
    install(trio, 8, *trio.names)
    trio.replicas[trio.leader].change_members("gateway", MemberChangeRequest(1, "add", "d", "d:1"))
    trio.run(0.5)
    assert trio.do(RaiseLevel(8)) == Refused(MEMBERS_NOT_READY, 8, detail="d")


def test_raise_level_may_be_repeated_with_a_member_down_and_never_lowers():
    trio = started_on_old_release()
    install(trio, 8, *trio.names)
    trio.do(RaiseLevel(8))
    trio.crash(follower(trio))
    assert [trio.do(RaiseLevel(level)) for level in (8, 7)] == [CurrentLevel(8)] * 2


def test_level_gate_refuses_operations_and_queries_until_the_raise():
    trio = started_on_old_release()
    install(trio, 8, *trio.names)
    leader, refusal = trio.replicas[trio.leader], Refused(UPGRADE_NOT_FINISHED, 8)
    last_index = leader.engine.last_index
    assert trio.do(AdoptMigration(1)) == trio.do(LEVEL_8_QUERY) == refusal
    assert leader.read_local(LocalReadRequest(1, LEVEL_8_QUERY)).outcome == refusal
    assert leader.engine.last_index == last_index
    trio.do(RaiseLevel(8))
    assert trio.do(LEVEL_8_QUERY) == IdempotencyKeyFound(None)


def test_auto_finish_raises_the_level_once_all_members_are_upgraded():
    trio = started_on_old_release()
    trio.auto_finish_upgrade = True
    install(trio, 8, "a", "b")
    assert levels(trio) == {7}
    install(trio, 8, "c")
    assert levels(trio) == {8}


def test_downgrade_at_the_moment_of_the_raise_stops_only_that_replica():
    trio = started_on_old_release()
    install(trio, 8, *trio.names)
    old = follower(trio)
    trio.block(old)
    assert trio.do(RaiseLevel(8)) == CurrentLevel(8)
    trio.crash(old)
    trio.heal()
    trio.level_max[old] = 7
    trio.start(old)
    with pytest.raises(UnsupportedLevelError, match="level 8, and this release supports levels up to 7"):
        trio.run(1.0)
    trio.crash(old)
    assert read_level(trio.stores[old]) == 7
    assert not isinstance(trio.do(PutQueue("later", QueueSettings())), Refused)


def test_store_format_changes_in_the_checkpoint_of_the_raise(tmp_path: Path):
    ward = started_on_old_release(DiskCluster(tmp_path))

    def checkpointed_formats():
        tables = [lifecycle.store._state.tables for lifecycle in ward.lifecycles.values()]
        found = set()
        for each in tables:
            with each.env.begin(buffers=True) as txn:
                found.add(get_format(txn, each))
        return found

    try:
        install(ward, 8, *ward.names)
        assert checkpointed_formats() == {3}
        ward.do(RaiseLevel(8))
        assert levels(ward) == {8}
        assert checkpointed_formats() == {8}
    finally:
        ward.close()
