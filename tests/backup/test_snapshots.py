"""Snapshots: full and incremental backups, their restore, and pruning."""

import dataclasses
import shutil
from contextlib import closing

import msgspec
import pytest

from tests.backup.harness import KEY, BackedUpCluster, RestoredCluster, restored_bodies
from tests.waiting import eventually_blocking
from trimaran.cluster.backup import shard_reader, snapshot, writer
from trimaran.cluster.backup.catalog import Catalog
from trimaran.cluster.backup.errors import ClusterUnavailableError, PermanentError, StoppedError
from trimaran.cluster.backup.objects import Codec
from trimaran.cluster.backup.writer import BackupPlan
from trimaran.storage.base.background import UNTHROTTLED
from trimaran.storage.block import encode_block
from trimaran.storage.log import housekeeping
from trimaran.storage.operations.backup import ResumeCluster
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Nack
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000


def test_restore_builds_three_equal_paused_nodes_that_deliver_the_backlog_in_order(three, tmp_path):
    sent = three.produce("q", 50) + three.produce("q", 50)
    assert three.consume("q", 30) == sent[:30]
    point = three.back_up()
    last_id = three.do(Send("q", 1), encode_block([(b"after the backup", b"")])).message_id
    assert (point.queues, point.messages, three.recorded) == (1, 70, [(point.at_ms, 0)])
    assert set(three.asked[1:]) == {three.view().sources[0]} != {three.leader}

    with RestoredCluster(tmp_path / "new", three.catalog, point, "xyz") as restored:
        restored.serve()
        assert restored.replicas["x"].engine.memberships.latest.cluster == restored.restoration.cluster != "c"
        assert isinstance(restored.do(Send("q", 1), encode_block([(b"too early", b"")])), Refused)
        restored.run(0.3)
        assert len(restored.digests()) == 1
        restored.close()
        assert restored.resume().consume("q") == sent[30:]
        assert restored.do(Send("q", 1), encode_block([(b"new", b"")])).message_id > last_id + 1_000_000


@pytest.mark.extended
def test_backup_of_a_cluster_without_queues_restores(tmp_path):
    with closing(BackedUpCluster(tmp_path, "a")) as cluster:
        point = cluster.serve().back_up()
    with RestoredCluster(tmp_path / "new", cluster.catalog, point) as restored:
        restored.resume().do(PutQueue("q", QueueSettings()))
        assert restored.produce("q") == restored.consume("q")


@pytest.mark.extended
def test_state_in_several_objects_restores(single, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot, "OBJECT_BYTES", 4096)  # the last object then holds only the checksum
    sent = single.produce("q", 3)
    point = single.back_up()
    assert len(single.objects("state")) > 3
    assert restored_bodies(tmp_path, single.catalog, point) == sent


def test_incremental_backup_uploads_only_new_bodies_and_none_for_an_unchanged_backlog(single, tmp_path):
    sent = single.produce("q", 20, 50_000)
    single.back_up()
    first = single.objects("bodies")
    single.do(PutQueue("other", QueueSettings()))
    single.produce("other", 5, 50_000)
    single.consume("other")
    assert single.back_up().added_bytes < 50_000
    assert single.objects("bodies") == first

    sent += single.produce("q", 2, 50_000)
    point = single.back_up()
    assert 100_000 < point.added_bytes < 150_000
    assert restored_bodies(tmp_path, single.catalog, point) == sent


@pytest.mark.extended
def test_incremental_backup_continues_from_another_replica(three, tmp_path):
    sent = three.produce("q", 10)
    three.back_up()
    first_source = three.asked[-1]
    sent += three.produce("q", 10)
    three.stop(first_source)
    point = three.back_up()
    assert three.asked[-1] != first_source
    assert restored_bodies(tmp_path, three.catalog, point) == sent


def test_backup_is_full_again_after_a_week(single, monkeypatch):
    single.produce("q", 4, 50_000)
    single.back_up()
    assert single.back_up().added_bytes < 200_000
    monkeypatch.setattr(writer, "FULL_INTERVAL_MS", 1000)
    single.run(1.0)
    assert single.back_up(keep_ms=0).added_bytes > 200_000
    assert len(single.objects("bodies")) == 1


@pytest.mark.extended
def test_backup_replaces_body_objects_that_were_deleted_from_the_destination(single, tmp_path):
    sent = single.produce("q", 10)
    single.back_up()
    single.objects("bodies")[0].unlink()
    assert restored_bodies(tmp_path, single.catalog, single.back_up()) == sent
    assert "is missing: taking a full backup" in single.warnings[0]


def flip_bit(path, position):
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize("position", [4, 8, 100], ids=["format", "key fingerprint", "content"])
def test_backup_does_not_build_on_an_altered_body_object(single, tmp_path, position):
    sent = single.produce("q", 10)
    single.back_up()
    flip_bit(single.objects("bodies")[0], position)
    assert restored_bodies(tmp_path, single.catalog, single.back_up()) == sent
    assert "taking a full backup" in single.warnings[0]


@pytest.mark.parametrize("damaged", [0, 2])
def test_reused_objects_are_read_again_in_turn(single, tmp_path, monkeypatch, damaged):
    monkeypatch.setattr("trimaran.cluster.backup.rereading.BYTES_MIN", 1)
    sent = []
    for _ in range(3):
        sent += single.produce("q")
        single.back_up()
    flip_bit(single.objects("bodies")[damaged], 100)
    for _ in range(3):
        single.run(0.1)
        point = single.back_up()
    assert restored_bodies(tmp_path, single.catalog, point) == sent
    assert len(single.warnings) == 1


@pytest.mark.parametrize("is_recent", [True, False], ids=["in the log that is replicated", "older"])
def test_deleted_bodies_stay_out_of_a_snapshot_with_others_of_their_batch(single, tmp_path, is_recent):
    if is_recent:
        single.close()
        single.tuning = dataclasses.replace(single.tuning, log_retention_s=60.0)
        single.serve()
    sent = single.produce("q", 5)
    single.do(Receive("q", 5, 30_000, 999))
    single.do(Ack("q", [Claim(999, message_id, 1) for message_id in (1, 3, 5)]))
    single.do(Nack("q", [Claim(999, message_id, 1) for message_id in (2, 4)], delay_ms=0))
    single.checkpoint()
    point = single.back_up()
    stored = b"".join(single.catalog.read(each.stored) for each in single.catalog.snapshot(point).bodies)
    assert [each in stored for each in sent] == [False, True, False, True, False]
    assert restored_bodies(tmp_path, single.catalog, point) == [sent[1], sent[3]]


@pytest.mark.extended
def test_backup_continues_after_a_damaged_manifest_and_after_an_emptied_destination(single, tmp_path):
    sent, process = single.produce("q", 10), single.writer()
    process.snapshot()
    process.snapshot()
    (single.root / single.catalog.point_path(2)).write_bytes(b"")
    assert restored_bodies(tmp_path, single.catalog, single.back_up()) == sent
    shutil.rmtree(single.root)
    assert restored_bodies(tmp_path, single.catalog, process.snapshot()) == sent


def test_restore_of_a_month_old_backup_loses_nothing_while_paused(single, tmp_path):
    single.do(PutQueue("short", QueueSettings(retention_ms=DAY_MS)))
    single.do(PutQueue("lost", QueueSettings(retention_ms=DAY_MS)))
    sent = single.produce("short", 5)
    single.produce("lost", 5)
    with RestoredCluster(tmp_path / "new", single.catalog, single.back_up(), later_ms=30 * DAY_MS) as restored:
        restored.serve()
        for _ in range(200):  # the cluster accepts a large jump of the clocks after three minutes
            restored.now_s += 1.0
            restored.run(0.02)
        assert restored.replicas["x"].parts.clock.now_ms() > restored.restoration.began_ms
        assert restored.do(GetQueue("lost")).ready == 5
        restored.do(PutQueue("short", QueueSettings(retention_ms=60 * DAY_MS)))
        restored.do(ResumeCluster())
        restored.run(0.5)
        assert (restored.consume("short"), restored.consume("lost")) == (sent, [])


def test_prune_keeps_every_point_within_the_period_and_deletes_all_other_objects(single, tmp_path):
    expected = {}
    for _ in range(4):
        single.consume("q")
        sent = single.produce("q", 3)
        single.now_s += 100
        expected[single.back_up(keep_ms=150_000).number] = sent
    assert single.catalog.numbers() == [2, 3, 4]  # point 2 serves a restore to 150 s ago
    assert [len(single.objects(kind)) for kind in ("snapshots", "state", "inventory", "bodies")] == [3] * 4
    for number in single.catalog.numbers():
        assert restored_bodies(tmp_path, single.catalog, single.catalog.point(number)) == expected[number]


@pytest.mark.extended
def test_prune_keeps_older_bodies_that_only_the_oldest_kept_point_needs(single, tmp_path):
    sent = single.produce("q", 3)
    single.back_up()
    oldest = single.back_up()
    single.consume("q")
    single.now_s += 100
    single.run(0.1)
    single.back_up(keep_ms=50_000)
    assert single.catalog.numbers() == [2, 3]
    assert restored_bodies(tmp_path, single.catalog, oldest) == sent


def test_prune_removes_the_uploads_of_a_killed_backup_but_not_other_files(single):
    single.produce("q", 3)
    single.back_up()
    left = single.catalog.write(single.catalog.new_path("bodies", 2, 0, 9), b"left behind")
    later = single.catalog.write(single.catalog.new_path("bodies", 3, 0, 9), b"still being uploaded")
    notes = single.objects("bodies")[0].with_name("notes.txt")
    notes.write_text("an operator's file")
    single.back_up()
    assert [path.exists() for path in (single.root / left.path, single.root / later.path, notes)] == [False, True, True]


def test_second_writer_stops_and_leaves_every_point_intact(single, tmp_path):
    sent, first = single.produce("q", 3), single.writer()
    first.snapshot()
    sent += single.produce("q", 3)
    point = single.back_up(keep_ms=0)
    with pytest.raises(PermanentError, match="another backup process has written point 2.*run only one"):
        first.run()
    assert restored_bodies(tmp_path, single.catalog, point) == sent


def test_second_writer_is_detected_when_both_write_the_same_point(single, monkeypatch):
    create = Catalog.create_point

    def lose_the_race(catalog, point):
        create(catalog, msgspec.structs.replace(point, writer="another"))
        return create(catalog, point)

    monkeypatch.setattr(Catalog, "create_point", lose_the_race)
    with pytest.raises(PermanentError, match="another backup process has written point 1"):
        single.back_up()


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [(KEY, bytes(32), "another key"), (KEY, None, "is encrypted"), (None, KEY, "is not encrypted")],
    ids=["another key", "no key", "a key for plain backups"],
)
def test_backup_with_the_wrong_key_writes_nothing(single, first, second, message):
    single.writer(key=first).snapshot()
    before = sorted(single.root.rglob("*"))
    with pytest.raises(PermanentError, match=message):
        single.writer(key=second).run()
    assert sorted(single.root.rglob("*")) == before


@pytest.mark.parametrize("key", [KEY, pytest.param(None, marks=pytest.mark.extended)], ids=["encrypted", "plain"])
def test_encryption_hides_the_bodies(single, tmp_path, key):
    sent = single.produce("q", 3, 5000)
    point = single.writer(key=key).snapshot()
    assert (sent[0] in single.objects("bodies")[0].read_bytes()) == (key is None)
    assert restored_bodies(tmp_path, Catalog(single.catalog.destination, Codec(key), "c"), point) == sent


@pytest.mark.extended
def test_scheduled_backup_outlasts_a_cluster_without_a_leader(single, monkeypatch):
    monkeypatch.setattr(shard_reader, "LEADER_TIMEOUT_S", 0.2)
    single.stop("a")
    with pytest.raises(ClusterUnavailableError, match="no leader"):
        single.back_up()

    def restart_then_stop():
        if single.warnings and not single.replicas:
            single.start()
        if len(single.recorded) == 2:
            raise StoppedError

    single.on_step = restart_then_stop
    with pytest.raises(StoppedError):
        single.writer(BackupPlan(every_ms=2000)).run()
    (first_ms, every_ms), (second_ms, _) = single.recorded
    assert (every_ms, second_ms - first_ms) == (2000, pytest.approx(2000, abs=200))
    assert "Trying again in 1 s" in single.warnings[0]


def test_message_that_stays_pins_neither_its_batch_nor_its_log_file(single, tmp_path, monkeypatch):
    monkeypatch.setattr(housekeeping, "COMPACTION_BYTES_MIN", 0)
    monkeypatch.setattr(housekeeping, "BACKOFF_S", 0)
    monkeypatch.setattr(housekeeping, "Pace", lambda *_, **__: UNTHROTTLED)
    single.do(PutQueue("kept", QueueSettings(retention_ms=0)))
    kept_bytes = sum(len(single.produce("kept", 100, 10_000)[50]) for _ in range(20))
    (store,) = (each.store for each in single.lifecycles.values())
    assert min(single.back_up().added_bytes, store.file_bytes["log"]) > 100 * kept_bytes
    for token in range(1, 21):
        (batch,) = single.do(Receive("kept", 100, 600_000, token)).deliveries
        single.do(Ack("kept", [Claim(token, batch.message_id, 50), Claim(token, batch.message_id + 51, 49)]))

    def is_compacted():
        single.do(PutQueue("other", QueueSettings()))
        single.checkpoint()
        return store.file_bytes["log"] < 5 * kept_bytes

    eventually_blocking(is_compacted)
    monkeypatch.setattr(writer, "FULL_INTERVAL_MS", 1000)
    single.run(1.0)
    single.back_up(keep_ms=0)
    assert kept_bytes < sum(each.stat().st_size for each in single.objects("bodies")) < 1.1 * kept_bytes
