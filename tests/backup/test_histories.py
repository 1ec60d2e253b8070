"""Nodes whose disks were rolled back or replaced. A point must never combine two histories."""

import shutil

import pytest

from tests.backup.harness import restored_bodies
from trimaran.cli.main import run
from trimaran.cluster.backup import inventory, snapshot
from trimaran.cluster.backup.errors import BackupError
from trimaran.cluster.backup.writer import BackupPlan
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.settle import Ack, Claim
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow

FOLLOW = BackupPlan(every_ms=3_600_000, follows=True)


def take_image(cluster):
    """Copy the node's disk, and return a function that rolls the node back to that copy."""
    image = cluster.directory.with_name("image")
    cluster.stop("a")
    shutil.copytree(cluster.directory, image)
    cluster.serve()

    def roll_back():
        cluster.stop("a")
        shutil.rmtree(cluster.directory)
        image.rename(cluster.directory)
        cluster.serve()

    return roll_back


@pytest.mark.parametrize(
    "sends", [pytest.param(1, marks=pytest.mark.extended), 8], ids=["the log is shorter", "the log has grown longer"]
)
def test_rollback_causes_a_full_backup_when(single, tmp_path, sends):
    roll_back = take_image(single)
    for _ in range(4):
        single.produce("q")
    single.back_up()
    roll_back()
    sent = [single.produce("q")[0] for _ in range(sends)]
    assert restored_bodies(tmp_path, single.catalog, single.back_up(keep_ms=0)) == sent


@pytest.mark.parametrize(
    "acked", [3, pytest.param(4, marks=pytest.mark.extended)], ids=["part of an entry", "a whole entry"]
)
def test_rollback_that_revives_acked_messages_causes_a_full_backup(single, tmp_path, acked):
    sent = single.produce("q", 4, 50_000)
    roll_back = take_image(single)
    single.consume("q", acked)
    single.checkpoint()
    single.back_up()
    roll_back()
    for _ in range(6):
        single.do(PutQueue("other", QueueSettings()))
    assert restored_bodies(tmp_path, single.catalog, single.back_up()) == sent
    assert "taking a full backup" in single.warnings[0]


def test_body_that_was_blanked_is_uploaded_again_if_a_rollback_revives_its_message(single, tmp_path):
    sent = single.produce("q", 3)
    roll_back = take_image(single)
    single.do(Receive("q", 3, 30_000, 999))
    single.do(Ack("q", [Claim(999, 2, 1)]))
    single.checkpoint()
    single.back_up()
    roll_back()
    for _ in range(6):
        single.do(PutQueue("other", QueueSettings()))
    assert restored_bodies(tmp_path, single.catalog, single.back_up()) == sent


@pytest.mark.extended
def test_deep_verify_finds_an_entry_that_lacks_some_of_its_bodies(single, monkeypatch, capsys):
    monkeypatch.setattr(snapshot, "upload_inventory", lambda *_: iter(()))
    single.produce("q", 4, 50_000)
    roll_back = take_image(single)
    single.consume("q", 3)
    single.checkpoint()
    single.writer(key=None).snapshot()
    roll_back()
    for _ in range(6):
        single.do(PutQueue("other", QueueSettings()))
    single.writer(key=None).snapshot()
    assert run(["backup", "verify", str(single.root), "--plain", "--deep"]) == 1
    assert "are incomplete" in capsys.readouterr().err


def test_backup_stays_incremental_across_acks_and_restarts(single, tmp_path, monkeypatch):
    monkeypatch.setattr(inventory, "RANGES_PER_PART", 2)
    sent = [each for _ in range(5) for each in single.produce("q", 4, 20_000)]
    single.back_up()
    for count in (1, 6):
        single.consume("q", count)
        single.stop("a")
        point = single.serve().back_up(keep_ms=0)
        assert point.added_bytes < 20_000
    assert (restored_bodies(tmp_path, single.catalog, point), single.warnings) == (sent[7:], [])


@pytest.mark.extended
def test_backup_is_full_if_the_previous_inventory_is_damaged(single, tmp_path):
    sent = single.produce("q", 3)
    single.back_up()
    single.objects("inventory")[0].unlink()
    assert restored_bodies(tmp_path, single.catalog, single.back_up()) == sent
    assert "is missing: taking a full backup" in single.warnings[0]


@pytest.mark.parametrize("is_polled", [True, False], ids=["while the log is shorter", "after it has grown longer"])
def test_rollback_ends_the_stored_log(single, is_polled):
    roll_back, process = take_image(single), single.writer(FOLLOW)
    for _ in range(3):
        single.produce("q")
    process.snapshot()
    roll_back()
    if is_polled:
        assert not process.follow(single.now_s + 0.1)
    else:
        single.replicas["a"].parts.backups.floors = lambda **_: [1]  # the log is retained for another reason
    for _ in range(6):
        single.produce("q")
    single.checkpoint()
    assert not process.follow(single.now_s + 0.1)
    assert single.catalog.numbers() == [1]


def test_snapshot_fails_if_the_nodes_become_another_cluster(single, monkeypatch):
    single.produce("q")
    view = single.view
    monkeypatch.setattr(single, "view", lambda: view()._replace(cluster="d" if len(single.asked) > 1 else "c"))
    with pytest.raises(BackupError, match="now belong to the cluster d"):
        single.back_up()
    assert single.catalog.numbers() == []
