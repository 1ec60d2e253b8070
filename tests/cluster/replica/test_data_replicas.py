"""How the replica of a data shard finds its place, founds its shard, and is recovered by force."""

import errno
import re
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.cluster.replica.fakes import ABC, ALONE, Fake, follower, table
from tests.storage.database.disk_helpers import opened
from tests.storage.harness import tick
from trimaran.cluster.forced_recoveries import TERM_GAP
from trimaran.cluster.raft.enrollment import ADOPTED_META
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import Membership, configured, encode_membership
from trimaran.cluster.raft.voting_eligibility import is_eligible, mark_initialized
from trimaran.cluster.replica import recovery
from trimaran.cluster.replica.identity import Identity, claim_directory
from trimaran.cluster.replica.known_damage.lost_writes import read_lost_writes
from trimaran.cluster.replica.recovery import NotRecoverableError, Survivor, SurvivorShard, summarize, survivor
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.shard_recovery import plan_recovery
from trimaran.cluster.replica.shards.assignment import Assignment
from trimaran.cluster.replica.shards.founding import is_copy, prepare_store
from trimaran.cluster.replica.shards.layout import Layout, directory_of, stored_replicas, write_layout
from trimaran.cluster.replica.shards.outdated_layout import predates_founding, reason_to_keep
from trimaran.cluster.replica.side_files import (
    DamageRecord,
    has_never_had_members,
    read_damage_record,
    read_members,
    write_damage_record,
)
from trimaran.storage.base.disk import UnusableError
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.database.store_repair import StoreRepair
from trimaran.storage.levels import LEVEL_SERVED
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.shards.operations import Fence, PutShardMap
from trimaran.storage.records.key_record import NO_RECORD, KeyPolicy
from trimaran.storage.records.shards import Change, DataShard, Founding, ShardMap, Task

NAME, NODES = "a.1.1", {node: f"{node}:1" for node in "abc"}
PORTS = {f"{node}.1.1": 2 for node in "abc"}
CHILD = configured({name: f"{name[0]}:2" for name in PORTS}, "id")
COPYING = Layout("id", NODES, ShardMap(1, changes=1, change=Change(1, Task("split", 0, 1), PORTS)), KeyPolicy(7))
FOUNDED = replace(
    COPYING, shard_map=ShardMap(2, (), {1: DataShard(PORTS, Founding(1, 2, 0, {NAME: ""}, CHILD.voters))}, 1)
)


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(
        "trimaran.cluster.replica.shards.assignment.time", clock := Mock(**{"monotonic.return_value": 0})
    )
    return clock.monotonic


def assigned(data, layout, replica=NAME):
    write_layout(data, layout)
    config = SimpleNamespace(replica=replica, node="a", cluster="first", peers={"b": "new:1"}, listen="host:1")
    config.directory = directory_of(data, replica)
    return Assignment(config)


def store_with(*payloads, as_copy=False):
    store = MemoryStore()
    prepare_store(store, NAME, "id", (COPYING if as_copy else FOUNDED).shard_map)
    store.begin()
    journal = Journal(store, 1024)
    for payload in payloads:
        journal.append(journal.last_index + 1, 3, payload)
    journal.set_hard_state(6, "b")
    store.commit()
    return store


@table("layout", no_replica=Layout("id", NODES), no_node=replace(FOUNDED, nodes={}))
def test_assignment_needs_a_layout_with_the_replica_and_its_node(tmp_path, layout):
    with pytest.raises(UnusableError, match="does not list"):
        assigned(tmp_path, layout)


def test_layout_distinguishes_the_replicas_of_a_founded_shard_from_the_copies_of_a_split(tmp_path):
    layout = Layout("id", NODES, ShardMap(shards={1: DataShard(PORTS)}, change=Change(3, Task("split", 0, 2), {})))
    for name in NAME, "a.2.3":
        directory_of(tmp_path, name).mkdir()
    assert {name: layout.followed_shard(name) for name in stored_replicas(tmp_path, "a")} == {NAME: 1, "a.2.3": 0}
    assert (reason_to_keep(layout, NAME, CHILD), predates_founding(layout, NAME, CHILD)) == (None, False)


def test_assignment_of_a_data_replica_comes_from_the_layout(tmp_path):
    data, first = assigned(tmp_path, FOUNDED), assigned(tmp_path, FOUNDED, "")
    assert (data.cluster, data.listen) == ("id", "host:2")
    assert (data.gateways(), data.key_policy(NO_RECORD)) == (NODES, KeyPolicy(7))
    assert (first.shard, first.listen) == (0, "host:1")
    assert (first.gateways(), first.key_policy(NO_RECORD)) == (None, KeyPolicy())
    assert data.locate("b.1.1", ["old:2"]) == first.locate("b.1.1", ["old:2"]) == ["b:2", "new:2", "old:2"]
    assert (data.locate("c", ["old:5"]), first.locate("c", ["old:5"])) == (["c:1", "old:5"], ["old:5"])
    assert (data.is_peer("b.1.1"), data.is_peer("b"), data.is_retired, first.is_retired) == (True, False, False, False)
    write_layout(tmp_path, Layout(shard_map=ShardMap(changes=1)))
    assert data.is_retired


@table("is_fenced, now_s", fenced=(True, 0.4), polling=(False, 0.5))
def test_copy_takes_on_its_shard_once_the_layout_lists_both(tmp_path, clock, is_fenced, now_s):
    place = assigned(tmp_path, COPYING)
    for layout in Layout(shard_map=ShardMap(shards={1: DataShard({})})), FOUNDED:
        assert not place.is_founded_now(True)
        write_layout(tmp_path, layout)
    assert (place.is_founded_now(False), callable(place.is_last_entry)) == (False, True)
    clock.return_value = now_s
    assert (place.is_founded_now(is_fenced), place.is_founded_now(True)) == (True, False)
    assert (place.shard, place.peers, place.is_last_entry) == (1, CHILD.voters, None)


@table(
    "name, versions, written",
    replayed=("", [2, 4, 3], [2, 4]),
    new_members=("", [1, 1], [1]),
    data_shard=(NAME, [2], []),
)
def test_layout_writes_are_retried_and_never_go_back(tmp_path, monkeypatch, clock, name, versions, written):
    place, write = assigned(tmp_path, COPYING, name), Mock(side_effect=[OSError(errno.ENOSPC, "full"), *[None] * 9])
    monkeypatch.setattr("trimaran.cluster.replica.shards.assignment.write_layout", write)
    engine = follower(Membership("id", NODES, CHILD.voters))
    for clock.return_value, version in (0, 8), (0.4, 9), *((0.5, each) for each in versions):
        place.record_layout(
            Fake(Replica, parts=SimpleNamespace(shard_map=ShardMap(version)), engine=engine, key_record=NO_RECORD)
        )
    assert [call.args[1] for call in write.mock_calls[1:]] == [
        Layout("id", NODES, ShardMap(each), level_served=LEVEL_SERVED) for each in written
    ]


@pytest.mark.parametrize("leader", [None, "b"])
def test_data_replica_learns_whether_its_node_has_joined_the_cluster(tmp_path, leader):
    shard_0, data_replica = assigned(tmp_path, COPYING, ""), assigned(tmp_path, COPYING, NAME)
    engine = follower(Membership("id", NODES))
    for engine.core.leader in (leader, None):
        parts = SimpleNamespace(shard_map=COPYING.shard_map)
        shard_0.record_layout(Fake(Replica, parts=parts, engine=engine, key_record=NO_RECORD))
        assert data_replica.has_node_joined() == (leader is not None)


FOUNDING_ENTRY = "00000000000000000000000000000000000000000000000000060000000000000094cc8f010190"
"""The `EndSplit` that release 0.6.0 writes. Each replica writes its own, so other bytes would be a conflict of logs."""


@table("entries, is_lost", at_the_fence=(1, False), before_it=(0, False), after_it=(2, False), lost_data=(1, True))
def test_only_an_intact_copy_that_ends_at_the_fence_founds_the_shard(tmp_path, entries, is_lost):
    (folder := directory_of(tmp_path, NAME) / "store").mkdir(parents=True)
    old = store_with(*[encode_entry(1, [])] * entries, as_copy=True)
    assert prepare_store(old, NAME, "id", COPYING.shard_map), "a copy survives a restart before the decision"
    old.has_lost_data, founds = is_lost, entries == 1 and not is_lost
    store = assigned(tmp_path, FOUNDED).open_store([MemoryStore(), old].pop).crashed()
    assert (folder.exists(), is_eligible(store), has_never_had_members(folder.parent)) == (founds, founds, not founds)
    if founds:
        assert (summarize(store, ABC)[:4], store.committed_index, is_copy(store)) == ((CHILD, 6, 4, 4), 2, False)
        assert bytes(store.get_entry(4).payload).hex() == FOUNDING_ENTRY
        assert Journal(store, 1024).hard_state() == (6, None)
    else:
        assert (store.meta("born") is not None, store.meta(ADOPTED_META)) == (True, b"id")
        with pytest.raises(StorageFailure, match="closed"):
            old.begin()


def test_copy_with_lost_entries_is_kept_if_its_shard_has_no_other_replica(tmp_path):
    (folder := directory_of(tmp_path, NAME) / "store").mkdir(parents=True)
    copy = store_with(encode_entry(1, []), as_copy=True)
    copy.has_lost_data = True
    alone = replace(FOUNDED.shard_map.shards[1], replicas={NAME: 2})
    layout = replace(FOUNDED, shard_map=replace(FOUNDED.shard_map, shards={1: alone}))
    with pytest.raises(UnusableError, match="the log has lost entries"):
        assigned(tmp_path, layout).open_store([MemoryStore(), copy].pop)
    assert folder.exists()


def test_preparing_a_store_keeps_the_evidence_that_its_log_has_lost_entries(tmp_path):
    for index in (1, 2):  # each start begins a log file
        with closing(opened(tmp_path)) as store:
            prepare_store(store, NAME, "id", FOUNDED.shard_map)
            with tick(store):
                store.append(index, 1, b"entry")
                store.set_applied(index, 1)
    max(tmp_path.glob("store/log/*.log")).unlink()
    for _ in range(2):
        with closing(opened(tmp_path)) as store:
            assert store.has_lost_data
            assert prepare_store(store, NAME, "id", FOUNDED.shard_map)


@table("is_lost", intact=False, lost_data=True)
def test_founded_store_that_is_marked_as_a_copy_may_vote_unless_it_has_lost_entries(is_lost):
    store = store_with(encode_membership(CHILD), encode_entry(1, []), encode_entry(1, []), as_copy=True)
    with tick(store):
        mark_initialized(store)
    store.has_lost_data = is_lost
    assert prepare_store(store, NAME, "id", FOUNDED.shard_map)
    assert (is_copy(store.crashed()), is_eligible(store.crashed())) == (False, not is_lost)


def survivor_of(data, nodes, *others):
    """Node a, with shards 0 and 1. `others` has the nodes of each further shard."""
    shards = {
        number: DataShard({f"{node}.{number}.1": 2 for node in on}) for number, on in enumerate(("abc", *others), 1)
    }
    stores = [store_with(encode_membership(each)) for each in (configured(nodes + "z", "id").without("z"), CHILD)]
    stored = [SurvivorShard(number, data, stores[number], None, name) for number, name in enumerate(("a", NAME))]
    return Survivor(Identity("a", "id", []), stored, Layout("id", NODES, ShardMap(shards=shards)))


def test_recovery_changes_the_shards_whose_last_replica_is_here_and_shard_0_last(tmp_path):
    node = survivor_of(tmp_path, "abcd", "abd", "bd")
    plan = plan_recovery(node, [], "bcz", "new:1")
    first = Membership("id", {"a": "new:1"}, {"d": ""}, ("b", "c", "z"))
    data = Membership("id", {NAME: "new:2"}, {}, ("b.1.1", "c.1.1"))
    assert plan == ([(node.shards[1], data), (node.shards[0], first)], {3: ["d"]})
    plan.apply(node)
    assert [each[:2] for each in node.summarize()] == [(first, 6 + TERM_GAP), (data, 6 + TERM_GAP)]


@table(
    "shards, lost, reason",
    itself=([], "ab", "which --lost names"),
    unknown_node=([], "bx", "names 'x'"),
    majority=([], "b", "keeps its majority"),
    no_replica_left=([], "bc", "all replicas of shard 2"),
    unknown_shard=([7], "", "its data shards: 1, 2, 3"),
    elsewhere=([2], "", "recover it on one of b, c"),
    unusable=([3], "", "shard 3: restore a backup"),
)
def test_recovery_of_shards_explains_its_refusal(tmp_path, shards, lost, reason):
    with pytest.raises(NotRecoverableError, match=reason):
        plan_recovery(survivor_of(tmp_path, "abc", "bc", "a"), shards, lost, "a:1")


@table("is_diverged", damaged=False, diverged=True)
def test_recovery_records_lost_writes_and_keeps_only_real_damage(tmp_path, is_diverged):
    shard = survivor_of(tmp_path, "abc").shards[0]
    shard.store.has_lost_data, shard.store.damage = True, None
    write_damage_record(tmp_path, DamageRecord("bad", is_diverged=is_diverged))
    shard.impose(ABC, ALONE)
    assert (read_members(tmp_path), read_damage_record(tmp_path) is None) == (ALONE, is_diverged)
    assert "lost entries" in read_lost_writes(tmp_path)
    assert (summarize(shard.store, ABC).is_complete, summarize(shard.store.crashed(), ABC).membership) == (False, ALONE)


@table(
    "log, changes, outcome",
    recorded_damage=([CHILD], {}, "^bad$"),
    torn=([CHILD], {"damage": DamageError("torn")}, "^torn$"),
    shortened=([CHILD], {"has_lost_data": True}, "^the log has lost"),
    copy=([CHILD], {"as_copy": True}, "of its split"),
    empty=([], {}, "not copied"),
    only_the_parent=([ABC], {}, "not copied"),
)
def test_survivor_describes_each_store_of_its_last_logged_map(tmp_path, monkeypatch, log, changes, outcome):
    puts = [encode_item(0, 0, PutShardMap(each)) for each in (COPYING.shard_map, FOUNDED.shard_map, ShardMap(2))]
    first = store_with(
        encode_membership(Membership("id", NODES, CHILD.voters)), encode_entry(1, [*puts, encode_item(0, 0, Fence(1))])
    )
    stores = [first, store_with(*map(encode_membership, log), as_copy="as_copy" in changes)]
    claim_directory(tmp_path, "a", NODES)
    for name, store in zip(("a", NAME), stores, strict=True):
        (directory_of(tmp_path, name) / "store").mkdir(parents=True)
        vars(store).update({"damage": None, "repair": Fake(StoreRepair, is_salvageable_alone=True)} | changes)
    write_damage_record(directory_of(tmp_path, NAME), DamageRecord("bad"))
    monkeypatch.setattr(recovery, "DiskStore", Mock(side_effect=stores))
    with survivor(tmp_path) as node:
        assert (node.layout, node.address) == (Layout("id", NODES, FOUNDED.shard_map), "a:1")
        assert re.search(outcome, node.unusable.get(1) or node.shards[1].damage)
    assert recovery.DiskStore.call_args.kwargs["keeps_segment_size"]
