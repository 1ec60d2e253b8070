"""Replicas whose states differ without a majority: after a store migration, and resolved by the operator."""

from pathlib import Path

import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.replica.test_entry_repair import BODIES, check_all_is_at, restart, start
from tests.cluster.replica.test_repair import is_well
from tests.storage.harness import quick_directory, tick
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import migration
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
def ward():
    """Three stopped replicas with the queue q, whose messages lie in an older log file."""
    with quick_directory() as directory:
        ward = DiskCluster(Path(directory))
        ward.tuning = Tuning(log_retention_s=0.1, cache_bytes=0)
        start(ward)
        ward.do(PutQueue("q", QueueSettings()))
        restart(ward)
        for body in BODIES:
            ward.do(Send("q", 1), encode_block([(body, b"")]))
        restart(ward)
        ward.stop(*ward.names)
        ward.tuning = Tuning()
        yield ward
        ward.close()


def diverge(ward, name, *operations, migrated_at=None):
    """Change one stopped replica's state behind the log's back, as other rules would have."""
    store = ward.open_store(name)
    with tick(store):
        machine.apply(store, store.applied[0], encode_entry(0, [encode_item(0, 0, each) for each in operations]))
        if migrated_at is not None:
            store.put(keys.MIGRATION_KEY, records.encode(records.Migration(migrated_at)))
        store.request_checkpoint()
    store.close()


def migrate(ward, **applied_indexes):
    """Give each replica a state of its own, which has a queue named after the index at which it was migrated."""
    for name, index in applied_indexes.items():
        diverge(ward, name, PutQueue(f"at-{index}", QueueSettings()), migrated_at=index)


def surviving_states(ward):
    stores = [lifecycle.store for lifecycle in ward.lifecycles.values()]
    return {index for store in stores for index in range(10) if find_queue(store, f"at-{index}")}


def repairs(ward):
    return {name: lifecycle.counters.repairs for name, lifecycle in ward.lifecycles.items()}


@pytest.mark.parametrize("indexes", [(5, 4, 3), (3, 5, 4), (4, 3, 5), (4, 4, 5), (5, 5, 4), (5, 5, 5)])
def test_migration_keeps_the_most_advanced_state_and_never_serves_another(ward, indexes):
    migrate(ward, **dict(zip(ward.names, indexes, strict=True)))
    ward.start()

    def has_converged():
        for name, replica in ward.replicas.items():
            if replica.report().serving or replica.report().trouble is None:
                assert find_queue(ward.lifecycles[name].store, "at-5")
        return is_well(ward)

    ward.run_until(has_converged, 60)
    assert surviving_states(ward) == {5}
    assert repairs(ward) == {name: int(index != 5) for name, index in zip(ward.names, indexes, strict=True)}
    check_all_is_at(ward, "b")


def test_migration_waits_briefly_for_a_member_that_starts_late(ward):
    migrate(ward, a=3, b=4, c=5)
    ward.start("a", "b")
    ward.run(migration.WAIT_S - 1)
    assert not any(replica.report().serving for replica in ward.replicas.values())
    assert "have not agreed on one state" in ward.replicas["a"].report().trouble
    ward.start("c")
    ward.run_until(lambda: is_well(ward), 60)
    assert surviving_states(ward) == {5}


def test_migration_decision_holds_against_a_more_advanced_member_that_starts_after_it(ward):
    migrate(ward, a=3, b=4, c=5)
    ward.start("a", "b")
    ward.run_until(lambda: ward.replicas["b"].report().serving)
    ward.do(PutQueue("accepted", QueueSettings()))
    ward.stop("a", "b")
    ward.start()
    ward.run_until(lambda: is_well(ward), 60)
    assert surviving_states(ward) == {4}
    assert find_queue(ward.lifecycles["c"].store, "accepted")


def test_migration_of_one_member_yields_to_a_cluster_that_release_0_1_0_migrated(ward):
    ward.start("a", "b")
    ward.run(3.0)
    migrate(ward, c=5)
    ward.start("c")
    ward.run_until(lambda: is_well(ward), 60)
    assert surviving_states(ward) == set()
    assert find_migration(ward.lifecycles["c"].store) is None


def test_migration_loser_that_is_recovered_by_force_adopts_its_own_state(ward):
    migrate(ward, a=3, b=4, c=5)
    ward.start("a", "b")
    ward.run_until(lambda: read_damage_record(ward.path("a")))
    ward.stop("a", "b")
    store = ward.open_store("a")

    class Recovered(Survivor):
        founders = configured(ward.names, "c")

    Recovered(type("Identity", (), {"node": "a"}), [SurvivorShard(0, ward.path("a"), store, None)]).recover(
        "a:1", "new"
    )
    store.close()
    ward.start("a")
    ward.run_until(lambda: ward.replicas["a"].report().serving and ward.replicas["a"].report().trouble is None)
    assert find_migration(ward.lifecycles["a"].store).adopted_index == 3


def test_migration_reports_old_idempotency_keys_only_while_they_may_exist(ward):
    migrate(ward, a=5, b=5, c=5)
    start(ward)
    assert all(replica.report().has_old_idempotency_keys for replica in ward.replicas.values())
    ward.now_s += KEY_WINDOW_MS / 1000
    ward.run(3.0)
    assert not any(replica.report().has_old_idempotency_keys for replica in ward.replicas.values())


def test_resync_copies_the_chosen_state_with_bodies_that_the_others_have_dropped(ward):
    diverge(ward, "a", DeleteQueue("q"), RunTimers(100))
    diverge(ward, "b", DeleteQueue("q"), RunTimers(100), PutQueue("only-on-b", QueueSettings()))
    ward.tuning = Tuning(log_retention_s=0.1, cache_bytes=0)
    ward.start()
    for _ in range(3):
        ward.run(1.0)
        ward.digests()  # a checkpoint, after which a and b drop the file with the bodies
    ward.scrub_now()
    ward.run_until(lambda: ward.replicas["c"].report().scrub.disagreement)
    ward.given_bytes = 0

    for name in ward.names:
        ward.lifecycles[name].resync("c")
    ward.stop("b")
    ward.start("b")
    assert read_damage_record(ward.path("b")).source == "c", "the request survives a restart"
    ward.run_until(lambda: repairs(ward) == {"a": 1, "b": 1, "c": 0} and is_well(ward), 60)

    assert ward.given_bytes >= 2 * sum(map(len, BODIES)), "both had dropped the bodies"
    assert not any((ward.path(name) / DAMAGED_FOLDER).exists() for name in ward.names)
    ward.scrub_now()
    ward.run(0.5)
    assert not any(replica.report().scrub.disagreement for replica in ward.replicas.values())
    ward.stop("c")
    ward.run_until(lambda: any(replica.report().serving for replica in ward.replicas.values()))
    ward.start("c")
    ward.run_until(lambda: is_well(ward))
    for name in "ab":
        check_all_is_at(ward, name)
