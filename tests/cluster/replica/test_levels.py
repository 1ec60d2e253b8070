"""Levels: when a cluster raises its level, and what happens to requests and to older releases."""

from pathlib import Path

import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from trimaran.cluster.network.wire import LocalReadRequest, MemberChangeRequest
from trimaran.cluster.replica.levels import UnsupportedLevelError
from trimaran.storage.database.lmdb_tables import get_format
from trimaran.storage.levels import LEVEL_MAX, read_level
from trimaran.storage.operations.aws import GetAwsState
from trimaran.storage.operations.levels import (
    AdoptMigration,
    CurrentLevel,
    FindIdempotencyKey,
    IdempotencyKeyFound,
    RaiseLevel,
)
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.refusals import MEMBERS_NOT_READY, UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.operations.search import BrowseByState, Browsed
from trimaran.storage.settings import QueueSettings

LEVEL_8_QUERY = FindIdempotencyKey(bytes(16))


def started_on_old_release(cluster=None, *, with_queue=True, level=7):
    cluster = cluster or MemoryCluster()
    cluster.level_max = dict.fromkeys(cluster.names, level)
    cluster.start()
    cluster.run(1.0)
    if with_queue:
        cluster.do(PutQueue("q", QueueSettings()))
    return cluster


def install(cluster, level_max, *names):
    for name in names:
        cluster.crash(name)
        cluster.level_max[name] = level_max
        cluster.start(name)
        cluster.run(2.0)


def levels(cluster):
    cluster.run(0.3)
    return {replica.report().level for replica in cluster.replicas.values()}


def follower(cluster):
    return next(name for name in cluster.names if name != cluster.leader)


def test_level_of_a_new_cluster_is_the_highest_before_it_serves():
    cluster = MemoryCluster()
    cluster.start()
    for _ in range(100):
        cluster.run(STEP_S)
        assert all(r.report().level == LEVEL_MAX for r in cluster.replicas.values() if r.report().serving)
    assert cluster.leader
    assert levels(cluster) == {LEVEL_MAX}


def test_level_of_a_new_cluster_is_one_that_all_founders_support():
    cluster = MemoryCluster()
    cluster.level_max["c"] = 7
    cluster.start()
    cluster.run(1.0)
    assert not isinstance(cluster.do(PutQueue("q", QueueSettings())), Refused)
    assert levels(cluster) == {7}


@pytest.mark.parametrize("with_queue", [True, False])
def test_level_stays_after_an_upgrade_so_that_a_node_can_go_back(with_queue):
    cluster = started_on_old_release(with_queue=with_queue)
    install(cluster, 8, *cluster.names)
    assert levels(cluster) == {7}
    install(cluster, 7, "b")
    assert cluster.replicas["b"].report().not_ready_reason is None


def test_raise_level_names_the_members_that_are_old_or_disconnected():
    cluster = started_on_old_release()
    install(cluster, 8, "a", "b")
    cluster.lead_again("a")
    assert cluster.do(RaiseLevel(8)) == Refused(MEMBERS_NOT_READY, 8, detail="c")
    install(cluster, 8, "c")
    cluster.crash("b")
    cluster.run(0.1)
    assert cluster.do(RaiseLevel(8)) == Refused(MEMBERS_NOT_READY, 8, detail="b")
    cluster.start("b")
    cluster.run(0.5)
    assert cluster.do(RaiseLevel(9)) == Refused(MEMBERS_NOT_READY, 9, detail="a, b, c")
    assert levels(cluster) == {7}
    assert cluster.do(RaiseLevel(8)) == CurrentLevel(8)
    assert levels(cluster) == {8}


def test_raise_level_waits_for_learners_too():
    cluster = started_on_old_release()
    install(cluster, 8, *cluster.names)
    cluster.replicas[cluster.leader].requests.change_members("gateway", MemberChangeRequest(1, "add", "d", "d:1"))
    cluster.run(0.5)
    assert cluster.do(RaiseLevel(8)) == Refused(MEMBERS_NOT_READY, 8, detail="d")


def test_raise_level_may_be_repeated_with_a_member_down_and_never_lowers():
    cluster = started_on_old_release()
    install(cluster, 8, *cluster.names)
    cluster.do(RaiseLevel(8))
    cluster.crash(follower(cluster))
    assert [cluster.do(RaiseLevel(level)) for level in (8, 7)] == [CurrentLevel(8)] * 2


def test_level_gate_refuses_operations_and_queries_until_the_raise():
    cluster = started_on_old_release()
    install(cluster, 8, *cluster.names)
    leader, refusal = cluster.replicas[cluster.leader], Refused(UPGRADE_NOT_FINISHED, 8)
    last_index = leader.engine.journal.last_index
    assert cluster.do(AdoptMigration(1)) == cluster.do(LEVEL_8_QUERY) == refusal
    assert leader.requests.read_local(LocalReadRequest(1, LEVEL_8_QUERY)).outcome == refusal
    assert cluster.do(BrowseByState("q")) == refusal
    assert leader.requests.read_local(LocalReadRequest(2, BrowseByState("q"))).outcome == Browsed([], 0, None), (
        "for the console"
    )
    assert leader.engine.journal.last_index == last_index
    cluster.do(RaiseLevel(8))
    assert cluster.do(LEVEL_8_QUERY) == IdempotencyKeyFound(None)


def test_auto_finish_raises_the_level_once_all_members_are_upgraded():
    cluster = started_on_old_release()
    cluster.auto_finish_upgrade = True
    install(cluster, 8, "a", "b")
    assert levels(cluster) == {7}
    install(cluster, 8, "c")
    assert levels(cluster) == {8}


def test_auto_finish_does_not_raise_a_data_shard_whose_other_gateways_may_be_older():
    cluster = started_on_old_release(MemoryCluster(["a.1.1", "b.1.1", "c.1.1"]), level=8)
    cluster.auto_finish_upgrade = True
    install(cluster, LEVEL_MAX, *cluster.names)
    assert levels(cluster) == {8}
    assert cluster.do(RaiseLevel(LEVEL_MAX)) == CurrentLevel(LEVEL_MAX), "the request of shard 0's leader"
    assert levels(cluster) == {LEVEL_MAX}


def test_auto_finish_raises_the_level_as_far_as_the_oldest_release_allows():
    cluster = started_on_old_release()
    cluster.auto_finish_upgrade = True
    install(cluster, LEVEL_MAX, "a", "b")
    install(cluster, 8, "c")
    assert levels(cluster) == {8}
    install(cluster, LEVEL_MAX, "c")
    assert levels(cluster) == {LEVEL_MAX}


def test_raise_that_skips_level_8_still_records_the_time_of_the_upgrade():
    cluster = started_on_old_release()
    install(cluster, LEVEL_MAX, *cluster.names)
    assert cluster.do(RaiseLevel(LEVEL_MAX)) == CurrentLevel(LEVEL_MAX)
    assert cluster.do(GetAwsState()).upgraded_ms > 0


def test_raise_from_level_8_does_not_count_as_an_upgrade_from_level_7():
    cluster = started_on_old_release(level=8)
    install(cluster, LEVEL_MAX, *cluster.names)
    assert cluster.do(RaiseLevel(LEVEL_MAX)) == CurrentLevel(LEVEL_MAX)
    assert cluster.do(GetAwsState()).upgraded_ms == 0, "the ids of SQS messages would change"


def test_downgrade_at_the_moment_of_the_raise_stops_only_that_replica():
    cluster = started_on_old_release()
    install(cluster, 8, *cluster.names)
    old = follower(cluster)
    cluster.block(old)
    assert cluster.do(RaiseLevel(8)) == CurrentLevel(8)
    cluster.crash(old)
    cluster.heal()
    cluster.level_max[old] = 7
    cluster.start(old)
    with pytest.raises(UnsupportedLevelError, match="level 8, and this release supports levels up to 7"):
        cluster.run(1.0)
    cluster.crash(old)
    assert read_level(cluster.stores[old]) == 7
    assert not isinstance(cluster.do(PutQueue("later", QueueSettings())), Refused)


@pytest.mark.parametrize(("old", "old_format", "new"), [(7, 3, 8), (7, 3, LEVEL_MAX), (8, 8, LEVEL_MAX)])
def test_store_format_changes_in_the_checkpoint_of_the_raise(tmp_path: Path, old, old_format, new):
    cluster = started_on_old_release(DiskCluster(tmp_path), level=old)

    def checkpointed_formats():
        tables = [lifecycle.store._state.tables for lifecycle in cluster.lifecycles.values()]
        found = set()
        for each in tables:
            with each.env.begin(buffers=True) as txn:
                found.add(get_format(txn, each))
        return found

    try:
        install(cluster, new, *cluster.names)
        assert checkpointed_formats() == {old_format}
        cluster.do(RaiseLevel(new))
        assert levels(cluster) == {new}
        assert checkpointed_formats() == {new}
    finally:
        cluster.close()
