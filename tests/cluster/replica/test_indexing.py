"""A replica indexes its keys in steps after it opens its store, so that it follows and votes meanwhile."""

from pathlib import Path

import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.raft.test_snapshot_catch_up import SHORT, is_back, wipe
from tests.storage.harness import quick_directory
from tests.storage.test_idempotency import BLOCK, send
from trimaran.storage.database import lmdb_state
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.settings import QueueSettings

KEYS = 400
"""At one key for each tick, indexing takes two seconds of simulated time."""


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(lmdb_state, "INDEX_STEP_KEYS", 1)
    with quick_directory() as directory:
        cluster = DiskCluster(Path(directory))
        cluster.tuning = SHORT
        cluster.start()
        cluster.run_until(lambda: any(replica.report().serving for replica in cluster.replicas.values()))
        cluster.do(PutQueue("q", QueueSettings()))
        for number in range(KEYS):
            cluster.ask(send(number), BLOCK)
        cluster.run(0.5)
        yield cluster
        cluster.close()


def followers(cluster):
    return [name for name in cluster.names if name != cluster.leader]


def restart(cluster, name):
    cluster.stop(name)
    cluster.start(name)
    cluster.run(0.3)
    assert "indexing its idempotency keys" in cluster.replicas[name].report().not_ready_reason


def check_keys_deduplicate(cluster, name, count):
    cluster.run_until(lambda: is_back(cluster, name) and cluster.replicas[name].report().not_ready_reason is None)
    cluster.replicas[cluster.leader].engine.leader_role.transfer(name)
    cluster.run_until(lambda: cluster.replicas[name].report().serving)
    for number in range(count):
        cluster.ask(send(number), BLOCK)
    cluster.run(0.5)
    assert cluster.do(GetQueue("q")).ready == count
    assert len(cluster.digests()) == 1


def test_indexing_replica_completes_a_quorum_and_applies_afterwards(cluster):
    indexing, other = followers(cluster)
    restart(cluster, indexing)
    cluster.stop(other)
    for number in (0, KEYS - 1, KEYS):
        cluster.do(send(number), BLOCK)
    assert cluster.replicas[indexing].engine.log.is_indexing
    check_keys_deduplicate(cluster, indexing, KEYS + 1)


def test_indexing_after_a_snapshot_does_not_stop_replication(cluster):
    for lifecycle in cluster.lifecycles.values():
        lifecycle.store.request_checkpoint()
    cluster.run(2 * SHORT.log_retention_s)
    wiped = followers(cluster)[0]
    wipe(cluster, wiped)
    cluster.run_until(lambda: cluster.replicas[wiped].engine.log.is_indexing)
    cluster.do(send(KEYS), BLOCK)
    cluster.run(0.3)
    engine = cluster.replicas[wiped].engine
    assert (engine.log.is_indexing, engine.journal.last_index) == (
        True,
        cluster.replicas[cluster.leader].engine.journal.last_index,
    )
    check_keys_deduplicate(cluster, wiped, KEYS + 1)


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("event", ["stop", "crash"])
def test_indexing_replica_leaves_the_leadership_to_one_that_can_serve(cluster, event, position):
    leader = cluster.leader
    indexing, other = followers(cluster)[position], followers(cluster)[1 - position]
    restart(cluster, indexing)
    if event == "stop":
        cluster.replicas[leader].engine.leader_role.transfer()
    else:
        cluster.crash(leader)
    cluster.run(0.5)
    assert cluster.leader == other


def test_indexing_replica_is_no_target_for_balancing(cluster):
    indexing = followers(cluster)[0]
    restart(cluster, indexing)
    engine = cluster.replicas[cluster.leader].engine
    engine.leader_role.transfer(indexing, cause="balance")
    assert engine.leader_role.may_propose


def test_indexing_of_all_replicas_elects_one_leader_that_then_serves(cluster):
    cluster.stop(*cluster.names)
    cluster.start()
    cluster.run_until(lambda: any(replica.engine.core.is_leader for replica in cluster.replicas.values()))
    terms = {replica.engine.core.current_term for replica in cluster.replicas.values()}
    assert all(replica.engine.log.is_indexing for replica in cluster.replicas.values())
    cluster.run_until(lambda: any(replica.report().serving for replica in cluster.replicas.values()))
    assert cluster.replicas[cluster.leader].engine.core.current_term == max(terms)
    check_keys_deduplicate(cluster, followers(cluster)[0], KEYS)
