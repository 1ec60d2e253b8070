"""Levels: when a cluster raises its level, and what happens to requests and to older releases."""

from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from trimaran.cluster.network.wire import LocalReadRequest, MemberChangeRequest
from trimaran.cluster.replica.levels import UnsupportedLevelError
from trimaran.storage.block import encode_block
from trimaran.storage.database.lmdb_tables import get_format
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN, LEVEL_SERVED, read_level
from trimaran.storage.operations.aws import GetAwsState
from trimaran.storage.operations.entry import ENTRY_KIND, decode_entry
from trimaran.storage.operations.levels import (
    CurrentLevel,
    RaiseLevel,
)
from trimaran.storage.operations.queues import GetQueue, PurgeQueue, PutQueue, QueueInfo
from trimaran.storage.operations.refusals import MEMBERS_NOT_READY, UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.queries.summary import digest_of
from trimaran.storage.settings import QueueSettings

OLD, NEW = LEVEL_SERVED, LEVEL_MAX


def started_on_old_release(cluster=None, *, with_queue=True, level=OLD):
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


def upgrade_together(cluster, *names):
    """Kill all replicas, and start these on the new release."""
    for name in cluster.names:
        cluster.crash(name)
    cluster.level_max = dict.fromkeys(cluster.names, NEW)
    cluster.start(*names)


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
        assert all(r.report().level == NEW for r in cluster.replicas.values() if r.report().serving)
    assert cluster.leader
    assert levels(cluster) == {NEW}


def test_level_of_a_new_cluster_is_one_that_all_founders_support():
    cluster = MemoryCluster()
    cluster.level_max["c"] = OLD
    cluster.start()
    cluster.run(1.0)
    assert not isinstance(cluster.do(PutQueue("q", QueueSettings())), Refused)
    assert levels(cluster) == {OLD}


@pytest.mark.parametrize("with_queue", [True, False])
def test_level_stays_after_an_upgrade_so_that_a_node_can_go_back(with_queue):
    cluster = started_on_old_release(with_queue=with_queue)
    install(cluster, NEW, *cluster.names)
    assert levels(cluster) == {OLD}
    install(cluster, OLD, "b")
    assert cluster.replicas["b"].report().not_ready_reason is None


def test_raise_level_names_the_members_that_are_old_or_disconnected():
    cluster = started_on_old_release()
    install(cluster, NEW, "a", "b")
    cluster.lead_again("a")
    assert cluster.do(RaiseLevel(NEW)) == Refused(MEMBERS_NOT_READY, NEW, detail="c")
    install(cluster, NEW, "c")
    cluster.crash("b")
    cluster.run(0.1)
    assert cluster.do(RaiseLevel(NEW)) == Refused(MEMBERS_NOT_READY, NEW, detail="b")
    cluster.start("b")
    cluster.run(0.5)
    assert cluster.do(RaiseLevel(NEW + 1)) == Refused(MEMBERS_NOT_READY, NEW + 1, detail="a, b, c")
    assert levels(cluster) == {OLD}
    assert cluster.do(RaiseLevel(NEW)) == CurrentLevel(NEW)
    assert levels(cluster) == {NEW}


def test_raise_level_waits_for_learners_too():
    cluster = started_on_old_release()
    install(cluster, NEW, *cluster.names)
    cluster.replicas[cluster.leader].requests.change_members("gateway", MemberChangeRequest(1, "add", "d", "d:1"))
    cluster.run(0.5)
    assert cluster.do(RaiseLevel(NEW)) == Refused(MEMBERS_NOT_READY, NEW, detail="d")


def test_raise_level_may_be_repeated_with_a_member_down_and_never_lowers():
    cluster = started_on_old_release()
    install(cluster, NEW, *cluster.names)
    cluster.do(RaiseLevel(NEW))
    cluster.crash(follower(cluster))
    assert [cluster.do(RaiseLevel(level)) for level in (NEW, OLD)] == [CurrentLevel(NEW)] * 2


def test_level_gate_refuses_operations_and_queries_until_the_raise(monkeypatch):
    cluster = started_on_old_release()
    install(cluster, NEW, *cluster.names)
    for kind in (PurgeQueue, GetQueue):
        monkeypatch.setattr(kind, "traits", msgspec.structs.replace(kind.traits, level=NEW))
    leader, refusal = cluster.replicas[cluster.leader], Refused(UPGRADE_NOT_FINISHED, NEW)
    last_index = leader.engine.journal.last_index
    assert cluster.do(PurgeQueue("q")) == cluster.do(GetQueue("q")) == refusal
    assert leader.requests.read_local(LocalReadRequest(1, GetQueue("q"))).outcome == refusal
    assert leader.engine.journal.last_index == last_index
    cluster.do(RaiseLevel(NEW))
    assert isinstance(cluster.do(GetQueue("q")), QueueInfo)


def test_auto_finish_raises_the_level_once_all_members_are_upgraded():
    cluster = started_on_old_release()
    cluster.auto_finish_upgrade = True
    install(cluster, NEW, "a", "b")
    assert levels(cluster) == {OLD}
    install(cluster, NEW, "c")
    assert levels(cluster) == {NEW}


def test_auto_finish_does_not_raise_a_data_shard_whose_other_gateways_may_be_older():
    cluster = started_on_old_release(MemoryCluster(["a.1.1", "b.1.1", "c.1.1"]))
    cluster.auto_finish_upgrade = True
    install(cluster, NEW, *cluster.names)
    assert levels(cluster) == {OLD}
    assert cluster.do(RaiseLevel(NEW)) == CurrentLevel(NEW), "the request of shard 0's leader"
    assert levels(cluster) == {NEW}


def test_downgrade_at_the_moment_of_the_raise_stops_only_that_replica():
    cluster = started_on_old_release()
    install(cluster, NEW, *cluster.names)
    old = follower(cluster)
    cluster.block(old)
    assert cluster.do(RaiseLevel(NEW)) == CurrentLevel(NEW)
    cluster.crash(old)
    cluster.heal()
    cluster.level_max[old] = OLD
    cluster.start(old)
    with pytest.raises(UnsupportedLevelError, match=f"level {NEW}, and this release supports levels up to {OLD}"):
        cluster.run(1.0)
    cluster.crash(old)
    assert read_level(cluster.stores[old]) == OLD
    assert not isinstance(cluster.do(PutQueue("later", QueueSettings())), Refused)


@pytest.mark.parametrize(("old", "old_format", "new"), [(7, 3, OLD), (8, 8, OLD), (OLD, OLD, NEW)])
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
        assert checkpointed_formats() == {old_format}
        upgrade_together(cluster, *cluster.names)
        cluster.run(2.0)
        assert checkpointed_formats() == {OLD}
        cluster.do(RaiseLevel(new))
        assert levels(cluster) == {new}
        assert checkpointed_formats() == {new}
    finally:
        cluster.close()


# --- below the served level -------------------------------------------------------------------------------------------

UNSERVED = range(LEVEL_MIN, LEVEL_SERVED)


def run_checked(cluster, steps):
    for _ in range(steps):
        cluster.run(STEP_S)
        for report in (replica.report() for replica in cluster.replicas.values()):
            assert report.level >= LEVEL_SERVED or (report.not_ready_reason and not report.serving)


@pytest.mark.parametrize("running", ["abc", "ab"])
@pytest.mark.parametrize("level", UNSERVED)
def test_old_cluster_is_raised_by_a_majority_before_it_serves(level, running):
    cluster = started_on_old_release(level=level)
    upgrade_together(cluster, *running)
    run_checked(cluster, 150)
    assert levels(cluster) == {LEVEL_SERVED}
    assert isinstance(cluster.do(GetQueue("q")), QueueInfo)
    assert (cluster.do(GetAwsState()).upgraded_ms > 0) == (level == LEVEL_MIN), "it selects the ids of SQS messages"


@pytest.mark.parametrize("killed", ["leader", "all"])
@pytest.mark.parametrize("progress", ["appended", "replicated", "applied"])
def test_kill_during_the_automatic_raise_loses_nothing(progress, killed):
    cluster = started_on_old_release(level=LEVEL_MIN)
    cluster.do(Send("q", 1), encode_block([(b"body", b"")]))
    upgrade_together(cluster, *cluster.names)
    tick = cluster._tick

    def has_raise(name):
        journal = cluster.replicas[name].engine.journal
        payload = journal.entry(journal.last_index).payload
        return payload[0] == ENTRY_KIND and RaiseLevel(LEVEL_SERVED) in [i.operation for i in decode_entry(payload)[1]]

    def tick_until_the_kill(name):
        tick(name)
        holders = sum(map(has_raise, cluster.names))
        is_applied = cluster.replicas[name].report().level == LEVEL_SERVED
        if {"appended": holders, "replicated": holders > 1, "applied": is_applied}[progress]:
            raise InterruptedError

    with patch.object(cluster, "_tick", tick_until_the_kill), pytest.raises(InterruptedError):
        cluster.run(5.0)
    victims = [name for name, replica in cluster.replicas.items() if killed == "all" or replica.engine.core.is_leader]
    for name in victims:
        cluster.crash(name)
    run_checked(cluster, 100)
    cluster.start(*victims)
    run_checked(cluster, 150)
    assert levels(cluster) == {LEVEL_SERVED}
    assert cluster.do(GetQueue("q")).ready == 1
    assert len({digest_of(store) for store in cluster.stores.values()}) == 1


def test_follower_in_an_unfinished_upgrade_of_the_last_release_says_how_to_finish():
    cluster = started_on_old_release(level=OLD - 1)
    install(cluster, OLD, *cluster.names)
    upgraded = follower(cluster)
    install(cluster, NEW, upgraded)
    assert "cluster upgrade finish" in cluster.replicas[upgraded].report().not_ready_reason
    assert cluster.do(RaiseLevel(OLD)) == CurrentLevel(OLD)
    assert levels(cluster) == {OLD}
    assert cluster.replicas[upgraded].report().not_ready_reason is None


def test_data_shard_keeps_its_level_until_its_node_has_joined_the_cluster():
    cluster = started_on_old_release(MemoryCluster(["a.1.1"]), level=OLD - 1)
    cluster.has_node_joined = False
    upgrade_together(cluster, "a.1.1")
    run_checked(cluster, 100)
    assert levels(cluster) == {OLD - 1}
    cluster.has_node_joined = True
    assert levels(cluster) == {OLD}


def test_leader_in_an_unfinished_upgrade_of_the_last_release_raises_the_level_itself():
    cluster = started_on_old_release(level=OLD - 1)
    install(cluster, OLD, *cluster.names)
    upgraded = follower(cluster)
    install(cluster, NEW, upgraded)
    assert levels(cluster) == {OLD - 1}
    cluster.lead_again(upgraded)
    assert levels(cluster) == {OLD}
