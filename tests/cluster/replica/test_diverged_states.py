"""Replicas whose states differ without a majority: after a store migration, and resolved by the operator."""

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.replica.damage import is_healthy
from tests.cluster.replica.test_entry_repair import BODIES, check_all_messages_on, restart, start
from tests.storage.harness import quick_directory, tick
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import migration
from trimaran.cluster.replica.health import Health
from trimaran.cluster.replica.recovery import Survivor, SurvivorShard
from trimaran.cluster.replica.side_files import read_damage_record
from trimaran.storage import keys, machine, records
from trimaran.storage.base.disk import DAMAGED_FOLDER
from trimaran.storage.block import encode_block
from trimaran.storage.limits import KEY_WINDOW_MS
from trimaran.storage.lookup import find_migration, find_queue
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.settings import QueueSettings


@pytest.fixture
def cluster():
    """Three stopped replicas with the queue q, whose messages lie in an older log file."""
    with quick_directory() as directory:
        cluster = DiskCluster(Path(directory))
        cluster.tuning = Tuning(log_retention_s=0.1, cache_bytes=0)
        start(cluster)
        cluster.do(PutQueue("q", QueueSettings()))
        restart(cluster)
        for body in BODIES:
            cluster.do(Send("q", 1), encode_block([(body, b"")]))
        restart(cluster)
        cluster.stop(*cluster.names)
        cluster.tuning = Tuning()
        yield cluster
        cluster.close()


def diverge(cluster, name, *operations, migrated_at=None):
    """Change a stopped replica's state without a log entry, as different rules would have."""
    store = cluster.open_store(name)
    with tick(store):
        machine.apply(store, store.applied[0], encode_entry(0, [encode_item(0, 0, each) for each in operations]))
        if migrated_at is not None:
            store.put(keys.MIGRATION_KEY, records.encode(records.Migration(migrated_at)))
        store.request_checkpoint()
    store.close()


def migrate(cluster, **applied_indexes):
    """Give each replica a state of its own, which has a queue named after the index at which it was migrated."""
    for name, index in applied_indexes.items():
        diverge(cluster, name, PutQueue(f"at-{index}", QueueSettings()), migrated_at=index)


def surviving_states(cluster):
    stores = [lifecycle.store for lifecycle in cluster.lifecycles.values()]
    return {index for store in stores for index in range(10) if find_queue(store, f"at-{index}")}


def repairs(cluster):
    return {name: lifecycle.counters.repairs for name, lifecycle in cluster.lifecycles.items()}


@pytest.mark.extended
@pytest.mark.parametrize("indexes", [(5, 4, 3), (3, 5, 4), (4, 3, 5), (4, 4, 5), (5, 5, 4), (5, 5, 5)])
def test_migration_keeps_the_most_advanced_state_and_never_serves_another(cluster, indexes):
    migrate(cluster, **dict(zip(cluster.names, indexes, strict=True)))
    cluster.start()

    def has_converged():
        for name, replica in cluster.replicas.items():
            if replica.report().serving or replica.report().not_ready_reason is None:
                assert find_queue(cluster.lifecycles[name].store, "at-5")
        return is_healthy(cluster)

    cluster.run_until(has_converged, 60)
    assert surviving_states(cluster) == {5}
    assert repairs(cluster) == {name: int(index != 5) for name, index in zip(cluster.names, indexes, strict=True)}
    check_all_messages_on(cluster, "b")


def scrub_before_any_repair(cluster):
    """Let a pass overtake the repairs, which in a real cluster wait for the next polling round."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Health, "may_resync", False)
        patch.setattr(Health, "is_reset_approved", False)
        cluster.run_until(lambda: any(replica.report().serving for replica in cluster.replicas.values()))
        cluster.run(1.0)
        cluster.scrub_now()
        cluster.run(1.0)


@pytest.mark.slow
@pytest.mark.parametrize("indexes", [(4, 4, 5), (5, 5, 4)])
def test_first_scrub_after_a_migration_ignores_the_states_that_were_not_adopted(cluster, indexes):
    migrate(cluster, **dict(zip(cluster.names, indexes, strict=True)))
    with capture_logs() as logs:
        cluster.start()
        scrub_before_any_repair(cluster)
        cluster.run_until(lambda: is_healthy(cluster), 60)
    assert surviving_states(cluster) == {5}
    assert [each["event"] for each in logs if each["log_level"] in ("error", "critical")] == []
    assert cluster.lifecycles[cluster.names[indexes.index(5)]].counters.passes == 1


def test_scrub_during_a_resync_does_not_outvote_its_source(cluster):
    diverge(cluster, "c", PutQueue("at-5", QueueSettings()))
    cluster.start()
    cluster.run_until(lambda: any(replica.report().serving for replica in cluster.replicas.values()))
    for name in "ab":
        cluster.lifecycles[name].resync("c")
    scrub_before_any_repair(cluster)
    cluster.run_until(lambda: repairs(cluster) == {"a": 1, "b": 1, "c": 0} and is_healthy(cluster), 60)
    assert surviving_states(cluster) == {5}


@pytest.mark.slow
def test_migration_waits_briefly_for_a_member_that_starts_late(cluster):
    migrate(cluster, a=3, b=4, c=5)
    cluster.start("a", "b")
    cluster.run(migration.WAIT_S - 1)
    assert not any(replica.report().serving for replica in cluster.replicas.values())
    assert "have not agreed on one state" in cluster.replicas["a"].report().not_ready_reason
    cluster.start("c")
    cluster.run_until(lambda: is_healthy(cluster), 60)
    assert surviving_states(cluster) == {5}


@pytest.mark.slow
def test_migration_decision_holds_against_a_more_advanced_member_that_starts_after_it(cluster):
    migrate(cluster, a=3, b=4, c=5)
    cluster.start("a", "b")
    cluster.run_until(lambda: cluster.replicas["b"].report().serving)
    cluster.do(PutQueue("accepted", QueueSettings()))
    cluster.stop("a", "b")
    cluster.start()
    cluster.run_until(lambda: is_healthy(cluster), 60)
    assert surviving_states(cluster) == {4}
    assert find_queue(cluster.lifecycles["c"].store, "accepted")


def test_migration_of_one_member_yields_to_a_cluster_that_release_0_1_0_migrated(cluster):
    cluster.start("a", "b")
    cluster.run(3.0)
    migrate(cluster, c=5)
    cluster.start("c")
    cluster.run_until(lambda: is_healthy(cluster), 60)
    assert surviving_states(cluster) == set()
    assert find_migration(cluster.lifecycles["c"].store) is None


def test_migration_loser_that_is_recovered_by_force_adopts_its_own_state(cluster):
    migrate(cluster, a=3, b=4, c=5)
    cluster.start("a", "b")
    cluster.run_until(lambda: read_damage_record(cluster.path("a")))
    cluster.stop("a", "b")
    store = cluster.open_store("a")

    class Recovered(Survivor):
        founders = configured(cluster.names, "c")

    Recovered(type("Identity", (), {"node": "a"}), [SurvivorShard(0, cluster.path("a"), store, None)]).recover(
        "a:1", "new"
    )
    store.close()
    cluster.start("a")
    cluster.run_until(
        lambda: cluster.replicas["a"].report().serving and cluster.replicas["a"].report().not_ready_reason is None
    )
    assert find_migration(cluster.lifecycles["a"].store).adopted_index == 3


@pytest.mark.slow
def test_migration_reports_old_idempotency_keys_only_while_they_may_exist(cluster):
    migrate(cluster, a=5, b=5, c=5)
    start(cluster)
    assert all(replica.report().has_old_idempotency_keys for replica in cluster.replicas.values())
    cluster.now_s += KEY_WINDOW_MS / 1000
    cluster.run(3.0)
    assert not any(replica.report().has_old_idempotency_keys for replica in cluster.replicas.values())


@pytest.mark.slow
def test_resync_copies_the_chosen_state_with_bodies_that_the_others_have_dropped(cluster):
    diverge(cluster, "a", DeleteQueue("q"), RunTimers(100))
    diverge(cluster, "b", DeleteQueue("q"), RunTimers(100), PutQueue("only-on-b", QueueSettings()))
    cluster.tuning = Tuning(log_retention_s=0.1, cache_bytes=0)
    cluster.start()
    for _ in range(3):
        cluster.run(1.0)
        cluster.digests()  # a checkpoint, after which a and b drop the file with the bodies
    cluster.scrub_now()
    cluster.run_until(lambda: cluster.replicas["c"].report().scrub.disagreement)
    cluster.given_bytes = 0

    for name in cluster.names:
        cluster.lifecycles[name].resync("c")
    cluster.stop("b")
    cluster.start("b")
    assert read_damage_record(cluster.path("b")).source == "c", "the request survives a restart"
    cluster.run_until(lambda: repairs(cluster) == {"a": 1, "b": 1, "c": 0} and is_healthy(cluster), 60)

    assert cluster.given_bytes >= 2 * sum(map(len, BODIES)), "both had dropped the bodies"
    assert not any((cluster.path(name) / DAMAGED_FOLDER).exists() for name in cluster.names)
    cluster.scrub_now()
    cluster.run(0.5)
    assert not any(replica.report().scrub.disagreement for replica in cluster.replicas.values())
    cluster.stop("c")
    cluster.run_until(lambda: any(replica.report().serving for replica in cluster.replicas.values()))
    cluster.start("c")
    cluster.run_until(lambda: is_healthy(cluster))
    for name in "ab":
        check_all_messages_on(cluster, name)
