"""No layout, however old and from whichever history, deletes the last copy of a data shard."""

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from trimaran.cluster.raft.enrollment import REMOVED_META, stored_data_id
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.replica.identity import claim_directory
from trimaran.cluster.replica.shards.assignment import Assignment
from trimaran.cluster.replica.shards.founding import is_copy, prepare_store
from trimaran.cluster.replica.shards.layout import Layout, directory_of, write_layout
from trimaran.cluster.replica.side_files import remove_side_files, write_members
from trimaran.cluster.replica_config import ReplicaConfig
from trimaran.cluster.shards import tasks
from trimaran.node.config_loading import load
from trimaran.node.replicas import DataReplicas
from trimaran.node.self_checks import set_aside_notices
from trimaran.node.serve import _shard_config
from trimaran.storage.base.disk import STORE, UnusableError
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.records.shards import DataShard, Founding, ShardMap, Task

NAME, CLUSTER = "n1.1.1", "cluster"
FOUNDERS = {NAME: "a:7801", "n2.1.1": "b:7801"}
FOUNDING = Founding(1, 1, 1, {NAME: "07"}, FOUNDERS)
COPYING = tasks.begun(ShardMap(planned=(Task("split", 0, 1, ("*",), ("n1", "n2")),)), dict.fromkeys(FOUNDERS, 7801))
CANCELLED = tasks.cancelled(COPYING, "why")
DECIDED = tasks.decided(COPYING, FOUNDING)
OWN, PARENT = Membership(CLUSTER, FOUNDERS), Membership(CLUSTER, {"n1": "a:7800"}, FOUNDERS)


@pytest.fixture
def config(tmp_path: Path) -> ReplicaConfig:
    """The configuration of shard 0, on a node that has a directory for the replica `NAME`."""
    node = load({"node": "n1", "data": str(tmp_path)})
    directory_of(tmp_path, NAME).mkdir()
    return _shard_config(node, claim_directory(node.data, node.node, node.members), True)


def place(data: Path, shard_map: ShardMap) -> None:
    write_layout(data, Layout(CLUSTER, {"n1": "a:7800", "n2": "b:7800"}, shard_map))


def assignment(config: ReplicaConfig, data: Path) -> Assignment:
    return Assignment(replace(config, shard=1, replica=NAME, directory=str(directory_of(data, NAME))))


def set_meta(store: MemoryStore, name: str, value: bytes) -> None:
    store.begin()
    Journal(store, 0)
    store.set_meta(name, value)
    store.commit(store.committed_index)


def founded_store() -> MemoryStore:
    store = MemoryStore()
    assert prepare_store(store, NAME, CLUSTER, COPYING)
    assert is_copy(store)
    set_meta(store, "data", b"\x07")
    assert prepare_store(store, NAME, CLUSTER, DECIDED)
    return store


def replacement_store() -> MemoryStore:
    store = MemoryStore()
    assert prepare_store(store, NAME, CLUSTER, DECIDED)
    return store


@pytest.mark.parametrize("old", [COPYING, CANCELLED], ids=["copying", "cancelled"])
@pytest.mark.parametrize("create", [founded_store, replacement_store])
def test_store_of_a_founded_shard_never_becomes_a_copy_again(create: Callable[[], MemoryStore], old: ShardMap) -> None:
    store = create()
    before = store.last_index, stored_data_id(store)
    for shard_map in (old, DECIDED):
        assert prepare_store(store, NAME, CLUSTER, shard_map)
        assert not is_copy(store)
    assert (store.last_index, stored_data_id(store)) == before


def test_founded_store_that_an_earlier_release_marked_as_a_removed_copy_is_kept() -> None:
    store = founded_store()
    set_meta(store, "copy", b"1")
    set_meta(store, REMOVED_META, b"1")
    assert prepare_store(store, NAME, CLUSTER, DECIDED)
    assert (is_copy(store), bool(store.meta(REMOVED_META)), store.last_index) == (False, False, 3)


def test_copy_that_the_decision_did_not_count_on_is_still_given_up() -> None:
    store = MemoryStore()
    prepare_store(store, NAME, CLUSTER, COPYING)
    set_meta(store, "data", b"\x08")
    assert not prepare_store(store, NAME, CLUSTER, DECIDED)


def test_founded_replica_does_not_follow_its_parent_again(config: ReplicaConfig, tmp_path: Path) -> None:
    place(tmp_path, COPYING)
    with pytest.raises(UnusableError, match=r"shards\.json is older than the store of n1\.1\.1"):
        assignment(config, tmp_path).open_store(founded_store)
    write_members(directory_of(tmp_path, NAME), OWN)
    with pytest.raises(UnusableError, match="is older than the store"):
        assignment(config, tmp_path)  # also if the store is too damaged to open


@pytest.mark.parametrize(("recorded", "is_started"), [(OWN, False), (PARENT, True)], ids=["founded", "copy"])
def test_founded_replica_is_started_once_the_layout_has_its_shard(
    config: ReplicaConfig, tmp_path: Path, recorded: Membership, is_started: bool
) -> None:
    replicas = DataReplicas(tmp_path, config)
    write_members(directory_of(tmp_path, NAME), recorded)
    place(tmp_path, COPYING)
    assert len(replicas.wanted()) == is_started
    place(tmp_path, DECIDED)
    assert len(replicas.wanted()) == 1


def with_shard(*names: str, founding: Founding | None = FOUNDING) -> ShardMap:
    return ShardMap(shards={1: DataShard(dict.fromkeys(names, 7801), founding)}, changes=9)


OTHER_SPLIT = Founding(2, 1, 1, {}, {"n2.1.2": "b:7801"})
WITHOUT_N2 = Membership(CLUSTER, {NAME: "a:7801"}, {}, ("n2.1.1",))
WITH_N3 = Membership(CLUSTER, {NAME: "a:7801", "n3.1.2": "c:7801", "n4.1.3": "d:7801"}, {}, ("n2.1.1",))
WITHOUT_ITSELF = Membership(CLUSTER, {"n2.1.1": "b:7801"}, {}, (NAME,))
THREE = Membership(CLUSTER, FOUNDERS | {"n3.1.2": "c:7801"})


@pytest.mark.parametrize(
    ("shard_map", "recorded", "cause"),
    [
        pytest.param(with_shard("n2.1.1", "n3.1.2"), THREE, None, id="moved away"),
        pytest.param(with_shard("n3.1.2", "n4.1.3"), WITH_N3, None, id="moved after another"),
        pytest.param(with_shard("n2.1.1", "n3.1.2", "n4.1.3"), THREE, None, id="replaced while the node was down"),
        pytest.param(with_shard("n4.1.3"), WITHOUT_ITSELF, None, id="has learned of its removal"),
        pytest.param(with_shard("n2.1.1", "n3.1.2", founding=None), THREE, None, id="moved away after a restore"),
        pytest.param(tasks.finished(CANCELLED), PARENT, None, id="cancelled copy"),
        pytest.param(tasks.finished(CANCELLED), OWN, "has no shard 1", id="decision lost"),
        pytest.param(with_shard("n2.1.2", founding=OTHER_SPLIT), OWN, "another split", id="shard number reused"),
        pytest.param(with_shard("n2.1.1"), WITHOUT_N2, "still lists n2.1.1", id="move lost"),
        pytest.param(with_shard("n2.1.1"), replace(OWN, cluster="old"), "another cluster", id="other cluster"),
    ],
)
async def test_retired_replica_is_deleted_only_if_the_map_has_the_same_shard(
    config: ReplicaConfig, tmp_path: Path, shard_map: ShardMap, recorded: Membership, cause: str | None
) -> None:
    replicas, directory = DataReplicas(tmp_path, config), directory_of(tmp_path, NAME)
    write_members(directory, recorded)
    place(tmp_path, shard_map)
    with capture_logs() as logs:
        for _ in range(2):
            assert replicas.wanted() == []
            await replicas.clean_up(())
    assert (directory.exists(), set_aside_notices(tmp_path, "n1")) == (cause is not None, [])
    assert [cause in line["cause"] for line in logs if line["log_level"] == "error"] == ([True] if cause else [])


@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "cancelled by a recovery"])
async def test_replica_of_two_that_is_moving_away_is_deleted_only_if_its_move_has_finished(
    config, tmp_path, is_finished
):
    replicas, directory = DataReplicas(tmp_path, config), directory_of(tmp_path, NAME)
    write_members(directory, OWN)
    planned = replace(with_shard(NAME, "n2.1.1"), planned=(Task("move", 1, nodes=("n3",), leaving="n1"),))
    moving = tasks.begun(planned, {"n3.1.10": 7801})
    recovered = replace(with_shard("n2.1.1"), changes=11)
    for shard_map in (moving, tasks.finished(tasks.decided(moving)) if is_finished else recovered):
        place(tmp_path, shard_map)
        replicas.wanted()
    await replicas.clean_up(())
    assert (directory.exists(), bool(set_aside_notices(tmp_path, "n1"))) == (False, not is_finished)


LEARNER = Membership(CLUSTER, {"n2.1.1": "b:7801", "n3.1.2": "c:7801", "n4.1.3": "d:7801"}, {NAME: "a:7801"})


@pytest.mark.parametrize("recorded", [THREE, OWN, LEARNER], ids=["of three", "of two", "a learner"])
async def test_replica_that_a_forced_recovery_has_dropped_is_set_aside_and_reported(config, tmp_path, recorded):
    replicas, directory = DataReplicas(tmp_path, config), directory_of(tmp_path, NAME)
    write_members(directory, recorded)
    (directory / STORE).mkdir(exist_ok=True)
    (directory / STORE / "last copy").write_text("a lost write")
    assert set_aside_notices(tmp_path, "n1") == []
    place(tmp_path, with_shard("n2.1.1"))
    assert replicas.wanted() == []
    await replicas.clean_up(())
    assert not directory.exists()
    assert (tmp_path / "damaged" / directory.name / STORE / "last copy").read_text() == "a lost write"
    assert [each.code for each in set_aside_notices(tmp_path, "n1")] == ["replica-set-aside"]


async def test_retired_replica_is_kept_if_its_membership_cannot_be_read(config: ReplicaConfig, tmp_path: Path) -> None:
    replicas, directory = DataReplicas(tmp_path, config), directory_of(tmp_path, NAME)
    (directory / "members.json").mkdir()
    place(tmp_path, tasks.finished(CANCELLED))
    replicas.wanted()
    await replicas.clean_up(())
    assert directory.exists()


async def is_kept_once_retired(replicas: DataReplicas, data: Path) -> bool:
    place(data, tasks.finished(CANCELLED))
    assert replicas.wanted() == []
    await replicas.clean_up(())
    return directory_of(data, NAME).exists()


@pytest.mark.parametrize("content", [None, b"", b"\0" * 64, b'{"cluster": "clu', b"[]"])
async def test_retired_replica_is_kept_if_its_membership_is_missing_or_damaged(
    config: ReplicaConfig, tmp_path: Path, content: bytes | None
) -> None:
    replicas, directory = DataReplicas(tmp_path, config), directory_of(tmp_path, NAME)
    (directory / STORE).mkdir()
    if content is not None:
        (directory / "members.json").write_bytes(content)
    place(tmp_path, DECIDED)
    assert len(replicas.wanted()) == 1
    assert await is_kept_once_retired(replicas, tmp_path)


@pytest.mark.parametrize("history", ["new", "served", "emptied"])
async def test_retired_replica_that_never_recorded_a_membership_is_deleted(
    config: ReplicaConfig, tmp_path: Path, history: str
) -> None:
    replicas, directory = DataReplicas(tmp_path, config), directory_of(tmp_path, NAME)
    directory.rmdir()
    place(tmp_path, COPYING)
    assert len(replicas.wanted()) == 1
    (directory / STORE).mkdir(parents=True)
    if history != "new":
        write_members(directory, OWN)
    if history == "emptied":
        remove_side_files(directory)
    assert await is_kept_once_retired(replicas, tmp_path) == (history == "served")


async def test_retired_directory_without_a_store_is_deleted(config: ReplicaConfig, tmp_path: Path) -> None:
    assert not await is_kept_once_retired(DataReplicas(tmp_path, config), tmp_path)
