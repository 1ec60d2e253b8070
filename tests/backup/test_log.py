"""Following the log: points in time, gaps, and the limits of the log that replicas retain."""

from contextlib import closing, nullcontext
from dataclasses import replace

import pytest

from tests.backup.harness import BackedUpCluster, RestoredCluster, open_restored, restored_bodies
from trimaran.cluster.backup import shard_reader, writer
from trimaran.cluster.backup.errors import BackupError, ClusterUnavailableError, StoppedError
from trimaran.cluster.backup.writer import BackupPlan
from trimaran.cluster.network.wire import BackupLogRequest, BackupSnapshotRequest
from trimaran.cluster.replica.backup_source import RETURN_S
from trimaran.storage.block import encode_block
from trimaran.storage.levels import read_level
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.queues import PurgeQueue, PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.timers import SetCalendar
from trimaran.storage.settings import QueueSettings

FOLLOW = BackupPlan(every_ms=3_600_000, follows=True)


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch):
    monkeypatch.setattr(writer, "LOG_POINT_S", 0.2)
    monkeypatch.setattr(writer, "LOG_POLL_S", 0.1)


def follow(cluster, process) -> bool:
    return process.follow(cluster.now_s + 0.3)


def newest(cluster):
    return cluster.catalog.point(cluster.catalog.numbers()[-1])


@pytest.mark.slow
def test_point_in_time_restore_to_just_before_a_purge(single, tmp_path):
    sent, process = single.produce("q", 3), single.writer(FOLLOW)
    first = process.snapshot()
    for _ in range(3):
        sent += single.produce("q", 3)
        single.checkpoint()
        assert follow(single, process)
    assert single.consume("q", 2) == sent[:2]
    assert follow(single, process)
    single.do(PurgeQueue("q"))
    assert follow(single, process)

    catalog, purged = single.catalog, newest(single)
    assert catalog.numbers() == [1, 2, 3, 4, 5, 6]  # none for the intervals without entries
    assert catalog.point_at(catalog.numbers(), purged.at_ms) == purged
    assert catalog.point_at(catalog.numbers(), first.at_ms - 1) is None
    assert restored_bodies(tmp_path, catalog, catalog.point_at(catalog.numbers(), purged.at_ms - 1)) == sent[2:]
    assert restored_bodies(tmp_path, catalog, purged) == []


@pytest.mark.slow
@pytest.mark.parametrize("back_ms", [120_000, 3 * 86_400_000])
def test_point_in_time_restore_works_before_and_after_the_clocks_were_set_back(single, tmp_path, back_ms):
    sent, process = single.produce("q", 2), single.writer(FOLLOW)
    first = process.snapshot()
    single.wrong_ms["a"] -= back_ms
    single.run(0.5)
    sent += single.produce("q", 1)
    assert not follow(single, process)
    assert process.snapshot().at_ms < first.at_ms
    sent += single.produce("q", 2)
    assert follow(single, process)
    single.do(PurgeQueue("q"))
    assert follow(single, process)
    catalog, purged = single.catalog, newest(single)
    assert restored_bodies(tmp_path, catalog, catalog.point_at(catalog.numbers(), purged.at_ms - 1)) == sent
    assert catalog.point_at(catalog.numbers()[:1], first.at_ms) == first


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_raised",
    [pytest.param(False, marks=pytest.mark.extended), True],
    ids=["a backup at level 7", "a raise in the log"],
)
def test_restore_reaches_level_8_from(tmp_path, is_raised):
    with closing(BackedUpCluster(tmp_path, "a")) as cluster:
        cluster.level_max["a"] = 7
        cluster.start()
        cluster.run(0.5)
        cluster.do(PutQueue("q", QueueSettings()))
        cluster.stop("a")
        cluster.level_max["a"] = 8
        sent, process = cluster.serve().produce("q", 2), cluster.writer(FOLLOW)
        assert process.snapshot().level == 7
        if is_raised:
            cluster.do(RaiseLevel(8))
        sent += cluster.produce("q", 2)
        assert follow(cluster, process)
    with RestoredCluster(tmp_path / "new", cluster.catalog, newest(cluster)) as restored:
        with closing(open_restored(restored.directory / "x")) as store:
            assert read_level(store) == 8
        assert restored.resume().consume("q") == sent


def test_follow_writes_a_last_point_when_it_is_stopped_or_the_cluster_is_lost(single, tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "LOG_POINT_S", 10.0)
    process = single.writer(FOLLOW)
    process.snapshot()
    sent = single.produce("q", 2)
    single.stop_writer_after(0.3)
    with pytest.raises(StoppedError):
        process.follow(single.now_s + 60)
    assert newest(single).number == 2

    sent += single.produce("q", 2)
    lost_s = single.now_s + 0.3
    single.on_step = lambda: single.now_s >= lost_s and single.close()
    with pytest.raises(ClusterUnavailableError):
        process.follow(single.now_s + 60)
    assert restored_bodies(tmp_path, single.catalog, newest(single)) == sent


def test_follow_reports_its_points_to_the_cluster(single, monkeypatch):
    monkeypatch.setattr(writer, "RECORD_S", 0.1)
    process = single.writer(FOLLOW)
    first = process.snapshot()
    single.run(0.1)
    single.produce("q")
    follow(single, process)
    assert single.recorded[-1] == (newest(single).at_ms, FOLLOW.every_ms) != (first.at_ms, FOLLOW.every_ms)


def test_log_retention_for_a_stalled_writer_is_bounded_and_a_gap_causes_a_snapshot(tmp_path):
    with closing(BackedUpCluster(tmp_path, "a")) as cluster:
        cluster.tuning = replace(cluster.tuning, backup_log_bytes=200_000)
        engine = cluster.serve("q").replicas["a"].engine
        sent, retained = [], []

        def stall_once_then_stop():
            if cluster.recorded and not sent:
                for _ in range(8):
                    sent.extend(cluster.produce("q", 1, 60_000))
                    cluster.checkpoint()
                    retained.append(engine.journal.last_index + 1 - engine.journal.first_index)
            if len(cluster.recorded) == 2:
                raise StoppedError

        cluster.on_step = stall_once_then_stop
        with pytest.raises(StoppedError):
            cluster.writer(FOLLOW).run()
    assert retained[:3] == [1, 2, 3]
    assert max(retained) == 3
    assert cluster.warnings == ["no node has the log after the last point: taking a new snapshot"]
    assert restored_bodies(tmp_path, cluster.catalog, newest(cluster)) == sent


@pytest.mark.parametrize("cause", ["low disk space", "a disconnect"])
def test_log_retention_ends_at(single, cause):
    single.writer(FOLLOW).snapshot()
    replica = single.replicas["a"]
    single.produce("q")
    single.checkpoint()
    assert replica.engine.journal.first_index <= replica.engine.journal.last_index
    if cause == "low disk space":
        single.fill("a")
    else:
        replica.requests.forget_gateway("backup")
        single.now_s += RETURN_S
    single.checkpoint()
    assert replica.engine.journal.first_index > replica.engine.journal.last_index


def restart(cluster):
    cluster.stop("a")
    cluster.serve()


@pytest.mark.parametrize("is_disconnected", [False, True], ids=["at once", "after a disconnect"])
def test_follow_continues_after_a_restart(single, tmp_path, is_disconnected):
    process = single.writer(FOLLOW)
    first = process.snapshot()
    sent = single.produce("q", 2)
    if is_disconnected:
        single.replicas["a"].requests.forget_gateway("backup")
    single.checkpoint()
    restart(single)
    sent += single.produce("q", 2)
    single.checkpoint()
    assert follow(single, process)
    assert newest(single).base == first.number
    assert restored_bodies(tmp_path, single.catalog, newest(single)) == sent


def test_follow_waits_for_a_replica_that_applies_its_log_again(single):
    process = single.writer(FOLLOW)
    process.snapshot()
    single.produce("q", 2)
    assert follow(single, process)
    point, responses = newest(single), []
    replica, part = single.replicas["a"], point.part(0)
    replica.engine.log.applied_index -= 1
    request = BackupLogRequest(1, part.index, 100, part.index, (part.term, point.at_ms))
    replica.parts.backups.on_request("another", request, responses.append)
    replica.parts.backups.step(is_damaged=False)
    assert [response.entries for response in responses] == [[]]


def test_log_retention_for_a_backup_that_has_gone_ends_and_does_not_return_with_a_restart(single):
    single.writer(FOLLOW).snapshot()
    for absent_s in (RETURN_S, 0):
        restart(single)
        single.produce("q")
        single.now_s += absent_s
        single.checkpoint()
        journal = single.replicas["a"].engine.journal
        assert journal.first_index > journal.last_index


@pytest.mark.parametrize("is_following", [False, True], ids=["has gone", "follows"])
def test_log_retention_is_not_renewed_by_frequent_restarts(single, is_following):
    process = single.writer(FOLLOW)
    first = process.snapshot()
    last_indexes = []
    for _ in range(8):
        single.produce("q")
        last_indexes.append(single.replicas["a"].engine.journal.last_index)
        restart(single)
        if is_following:
            assert follow(single, process)
        single.now_s += RETURN_S / 3
        single.checkpoint()
    assert single.replicas["a"].engine.journal.first_index > last_indexes[1]
    assert newest(single).base == first.number


def test_follow_continues_after_several_restarts_and_a_long_downtime(single):
    process = single.writer(FOLLOW)
    process.snapshot()
    for _ in range(3):
        single.produce("q")
        single.checkpoint()
        single.stop("a")
        single.now_s += 2 * RETURN_S
        single.serve()
    single.checkpoint()
    assert follow(single, process)


def test_follow_continues_after_a_restart_when_the_place_of_an_earlier_process_expires(single):
    single.writer(FOLLOW).snapshot()
    single.produce("q")
    process = single.writer(FOLLOW)
    process.snapshot()
    single.produce("q")
    single.now_s += RETURN_S * 2 / 3
    single.checkpoint()
    restart(single)
    single.now_s += RETURN_S * 2 / 3
    single.checkpoint()
    assert follow(single, process)


@pytest.mark.slow
def test_prune_keeps_the_snapshot_and_log_of_the_oldest_wanted_point(single, tmp_path):
    process, sent = single.writer(FOLLOW._replace(keep_ms=50_000)), []
    for _ in range(3):
        process.snapshot()
        sent += single.produce("q")
        follow(single, process)
        single.now_s += 100
        single.run(0.1)
    process.snapshot()
    assert single.catalog.numbers() == [5, 6, 7]
    assert len(single.objects("log")) == 1
    assert restored_bodies(tmp_path, single.catalog, single.catalog.point(6)) == sent


@pytest.mark.extended
def test_follow_continues_while_snapshots_fail(single, tmp_path):
    def fail_after_the_first(directory, size):
        if single.recorded:
            sent.extend(single.produce("q"))
            single.checkpoint()
            raise BackupError("no space")

    def stop_at_a_log_point():
        if len(single.catalog.numbers()) > 1:
            raise StoppedError

    sent, single.on_step = [], stop_at_a_log_point
    with pytest.raises(StoppedError):
        single.writer(BackupPlan(every_ms=500, follows=True), check_space=fail_after_the_first).run()
    assert single.warnings == ["no space. Trying again in 1 s"]
    assert restored_bodies(tmp_path, single.catalog, newest(single)) == sent != []


@pytest.mark.extended
def test_log_retention_ends_on_a_replica_that_is_no_longer_the_source(three):
    process, (preferred, other, _) = three.writer(FOLLOW), three.view().sources
    three.stop(preferred)
    process.snapshot()
    assert follow(three, process)
    assert three.replicas[other].parts.backups.floors(is_low_on_space=False)
    three.start(preferred)
    three.settle()
    process.snapshot()
    assert follow(three, process)
    three.lifecycles[other].replica.parts.backups._sender.forget("0")  # a transfer expires only after ten seconds
    assert [
        name for name, replica in three.replicas.items() if replica.parts.backups.floors(is_low_on_space=False)
    ] == [preferred]


@pytest.mark.slow
@pytest.mark.parametrize("is_arriving", [True, False])
def test_log_request_times_out_only_if_no_response_is_arriving(single, monkeypatch, is_arriving):
    """A response of 4 MiB takes half a minute at 1 Mbit/s."""
    single.produce("q", 1)
    process = single.writer(FOLLOW)
    process.snapshot()
    single.produce("q", 1)
    view, receive, until_s = single.view, single.receive, single.now_s + 4 * shard_reader.REQUEST_TIMEOUT_S
    monkeypatch.setattr(single, "view", lambda: view()._replace(sending=["a"] * is_arriving))
    monkeypatch.setattr(single, "receive", lambda wait_s: receive(wait_s) if single.now_s > until_s else single.run(1))
    with nullcontext() if is_arriving else pytest.raises(ClusterUnavailableError):
        follow(single, process)
    assert single.catalog.numbers() == ([1, 2] if is_arriving else [1])


@pytest.mark.parametrize("error_ms", [-365 * 86_400_000, -3_600_000, 365 * 86_400_000])
def test_backup_under_a_wrong_clock_deletes_and_hides_no_earlier_point(single, error_ms):
    single.synchronized = {"a"}
    points = []
    for step_ms in (0, 0, error_ms, -error_ms):
        single.wrong_ms["a"] += step_ms
        single.now_s += 100
        single.run(1.0)
        single.produce("q", 1)
        points.append(single.back_up(keep_ms=1_800_000))
        numbers = single.catalog.numbers()
        assert numbers == [each.number for each in points]
        assert [single.catalog.point_at(numbers, each.at_ms + 50_000) for each in points] == points


def test_apparent_downtime_makes_no_point_old(single):
    single.produce("q", 1)
    numbers = [single.back_up().number for _ in range(2)]
    single.stop("a")
    single.wrong_ms["a"] += 86_400_000
    numbers.append(single.serve().back_up(keep_ms=3_600_000).number)
    assert single.catalog.numbers() == numbers


@pytest.mark.slow
def test_backup_is_dated_and_continued_after_a_calendar_step_in_its_snapshot(tmp_path, monkeypatch):
    with closing(BackedUpCluster(tmp_path, "a")) as cluster:
        cluster.tuning = replace(cluster.tuning, log_retention_s=3600, cache_bytes=1 << 20)
        process, send, sent = cluster.serve("q").writer(FOLLOW), cluster.send, []

        def step_before_the_snapshot(node, request):
            if isinstance(request, BackupSnapshotRequest) and not sent:
                cluster.do(SetCalendar(60_000))
                cluster.wrong_ms["a"] = 60_000
                cluster.run(0.1)
                sent.append(cluster.do(Send("q", 1), encode_block([(b"after the step", b"")])))
                cluster.checkpoint()
            send(node, request)

        monkeypatch.setattr(cluster, "send", step_before_the_snapshot)
        first = process.snapshot()
        cluster.produce("q")
        assert follow(cluster, process)
        assert (first.messages, newest(cluster).base, newest(cluster).number) == (1, first.number, first.number + 1)
        assert first.at_ms >= sent[0].at_ms
