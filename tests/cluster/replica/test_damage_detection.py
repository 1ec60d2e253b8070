"""How damage on real files is detected, and what happens when no peer or no free space is there to repair it."""

import errno
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from structlog.testing import capture_logs

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.replica.damage import (
    MARK,
    check_nothing_is_lost,
    corrupt_record,
    damages,
    filled,
    flip,
    follower,
    is_healthy,
    state_of,
    truncate,
)
from tests.storage.harness import quick_directory
from trimaran.cluster.metrics import ProcessMetrics
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.replica import entry_repair, requests, scrub
from trimaran.cluster.replica.health import Health
from trimaran.cluster.replica.lifecycle import Lifecycle
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.scrub import ScrubSettings
from trimaran.cluster.replica.side_files import read_damage_record
from trimaran.storage.base.disk import DAMAGED_FOLDER
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.block import encode_block, messages_in
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.store_repair import StoreRepair
from trimaran.storage.keys import ACCESS, SHARD_KEY
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.messages import Browse, ChangeMessage
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.send import Send
from trimaran.storage.properties import WITHHELD
from trimaran.storage.settings import QueueSettings

KEY = CreateAccessKey("FIRSTADMIN000000", b"sealed", ["admin"], ["*"], "for a test")


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[DiskCluster]:
    monkeypatch.setattr(scrub, "SPAN_RECORDS", 7)
    with quick_directory() as directory:
        cluster = filled(DiskCluster(Path(directory)))
        yield cluster
        cluster.close()


@pytest.fixture
def only_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable entry repair and state resync, so that only a reset can repair the damage."""
    monkeypatch.setattr(StoreRepair, "read_patch", lambda repair, hole: None)
    monkeypatch.setattr(entry_repair, "PASSES_MAX", 1)
    monkeypatch.setattr(Health, "may_resync", False)


@pytest.mark.extended
@pytest.mark.parametrize("damage", ["a flipped bit", "a silent difference"])
@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.usefixtures("only_reset")
def test_damaged_replica_is_detected_and_repaired(cluster: DiskCluster, leads: bool, damage: str) -> None:
    wrong = cluster.leader if leads else follower(cluster)
    if damage == "a flipped bit":
        flip(cluster.path(wrong))
    else:
        corrupt_record(cluster, wrong)
    cluster.scrub_now()
    assert cluster.lifecycles[wrong].counters.damages == 1
    cluster.run_until(lambda: is_healthy(cluster))
    assert damages(cluster) == {name: (1, 1) if name == wrong else (0, 0) for name in cluster.names}
    assert (cluster.path(wrong) / DAMAGED_FOLDER).exists()
    assert read_damage_record(cluster.path(wrong)) is None
    check_nothing_is_lost(cluster)
    cluster.scrub_now()
    assert damages(cluster)[wrong] == (1, 1), "it is sound now"


@pytest.mark.slow
def test_flipped_bit_goes_unnoticed_without_a_scrub(cluster: DiskCluster) -> None:
    flip(cluster.path(follower(cluster)))
    cluster.run(20.0)
    assert set(damages(cluster).values()) == {(0, 0)}


def test_damaged_leader_continues_as_a_follower_until_repaired(cluster: DiskCluster) -> None:
    """A receive reads a body that is not what was sent."""
    leader = cluster.leader
    cluster.stop(leader)
    flip(cluster.path(leader))
    cluster.start(leader)
    cluster.run_until(lambda: is_healthy(cluster))
    cluster.replicas[cluster.leader].engine.leader_role.transfer(leader)
    cluster.run_until(lambda: {name for name in cluster.names if cluster.replicas[name].report().serving} == {leader})
    cluster.ask(Receive("q", 100, 60_000, 77))
    cluster.run_until(lambda: cluster.lifecycles[leader].counters.damages == 1)
    assert isinstance(cluster.replicas[leader], Replica), "it still follows, votes and acknowledges"
    cluster.run_until(lambda: is_healthy(cluster))
    assert damages(cluster)[leader] == (1, 1)
    queue = cluster.do(GetQueue("q"))
    assert isinstance(queue, QueueInfo)
    assert queue.ready + queue.leased == 9


@pytest.mark.parametrize("key", [ACCESS, SHARD_KEY], ids=["told in reports", "measured"])
def test_damage_found_between_ticks_is_repaired(cluster: DiskCluster, key: bytes) -> None:
    wrong = follower(cluster)
    cluster.do(KEY)
    cluster.run_until(lambda: is_healthy(cluster))
    store = cluster.lifecycles[wrong].store
    assert store is not None
    state = store._state
    state.transaction.put(key, b"nonsense", db=state.tables.state)
    cluster.replicas[wrong].report()
    cluster.lifecycles[wrong].measure(ProcessMetrics(), [])
    cluster.run_until(lambda: cluster.lifecycles[wrong].counters.repairs == 1)
    cluster.run_until(lambda: is_healthy(cluster))
    assert cluster.replicas[wrong].report().access_index == cluster.replicas[cluster.leader].report().access_index > 0
    measured = cluster.lifecycles[wrong].measure(ProcessMetrics(), [])
    assert (measured.role, measured.queues) == ("follower", 10)


def test_single_replica_refuses_to_start_with_lost_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = alone(tmp_path)
    cluster.stop("a")
    monkeypatch.setattr(DiskStore, "has_lost_data", True)
    with pytest.raises(DamageError, match="has lost entries"):
        cluster.start("a")


def alone(directory: Path) -> DiskCluster:
    return filled(DiskCluster(directory, "a", ScrubSettings(interval_ms=0)))


def test_damaged_single_replica_reports_it_and_keeps_serving(tmp_path: Path) -> None:
    cluster = alone(tmp_path)
    flip(cluster.path("a"))
    with capture_logs() as logs:
        cluster.scrub_now()
        cluster.run(5.0)
    (remedy,) = (each["remedy"] for each in logs if each["event"] == "the store is damaged")
    assert remedy.startswith("there is no other voter to repair it from")
    report = cluster.replicas["a"].report()
    assert (report.not_ready_reason, report.scrub.damages, report.scrub.damaged_messages) == (None, 1, 1)
    received = cluster.do(Receive("q", 100, 60_000, 77))
    assert isinstance(received, Received)
    assert sum(delivery.count for delivery in received.deliveries) == 8
    cluster.close()


def test_damaged_single_replica_still_enforces_access_keys(tmp_path: Path) -> None:
    """If it reported that there are no keys, every local client would be admitted."""
    cluster = alone(tmp_path)
    cluster.do(KEY)
    index = cluster.replicas["a"].report().access_index
    cluster.replicas["a"].parts.scrub.damage = "damaged"
    cluster.run(0.1)
    report = cluster.replicas["a"].report()
    assert (report.serving, report.access_index) == (True, index)
    assert index > 0
    cluster.do(msgspec.structs.replace(KEY, id="SECONDADMIN00000"))
    assert cluster.replicas["a"].report().access_index > index
    cluster.close()


def test_single_replica_refuses_to_start_on_an_unopenable_store(tmp_path: Path) -> None:
    cluster = alone(tmp_path)
    cluster.stop("a")
    path = state_of(cluster.path("a"))
    truncate(path)
    with pytest.raises(DamageError, match="truncated"):
        cluster.start("a")


def test_message_corrupted_before_it_was_stored_is_dead_lettered(
    cluster: DiskCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its checksum was already wrong when it was logged, so every replica has the same bytes and a reset would not
    help.

    The leader normally refuses such messages. This one was corrupted in its memory after the check.
    """
    monkeypatch.setattr(requests, "is_intact", lambda operation, messages: True)
    leader = cluster.replicas[cluster.leader]
    block = encode_block([(body, b"") for body in (b"before", b"right", b"after")]).replace(b"right", b"wron\xff")
    cluster.do(PutQueue("dead", QueueSettings()))
    cluster.do(PutQueue("poison", QueueSettings(dead_letter_queue="dead", dedup_window_ms=1000, dedup_by="content")))
    cluster.do(Send("poison", 3), block)
    received = cluster.do(Receive("poison", 10, 60_000, 1))
    assert isinstance(received, Received)
    assert [(each.message_id, each.count, each.attempt) for each in received.deliveries] == [(1, 1, 1), (3, 1, 1)]
    assert [bytes(message.body) for message in messages_in(cluster.last_block, 2)] == [b"before", b"after"]
    cluster.run(0.1)
    assert "it was damaged before it was stored" in repr(cluster.do(Browse("dead", 0, 10)))
    (shown,) = messages_in(cluster.last_block, 1)
    assert (bytes(shown.body), bytes(shown.properties)) == (b"", WITHHELD)
    cluster.do(ChangeMessage("dead", 1, properties=b"\x80"))
    received = cluster.do(Receive("dead", 10, 60_000, 2))
    assert isinstance(received, Received)
    assert received.deliveries == []
    cluster.run_until(lambda: is_healthy(cluster))
    assert cluster.replicas[cluster.leader] is leader
    assert set(damages(cluster).values()) == {(0, 0)}


@pytest.mark.usefixtures("only_reset")
def test_damage_on_a_full_disk_waits_for_free_space_without_exiting(cluster: DiskCluster) -> None:
    def write(path: Path, content: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    wrong = follower(cluster)
    flip(cluster.path(wrong))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trimaran.cluster.replica.side_files.write_atomically", write)
        cluster.scrub_now()
        cluster.run(3.0)
    assert (damages(cluster)[wrong], (cluster.path(wrong) / DAMAGED_FOLDER).exists()) == ((1, 0), False)
    cluster.run_until((cluster.path(wrong) / DAMAGED_FOLDER).exists, 0.1)


def test_body_corrupted_after_its_first_read_counts_as_damage(cluster: DiskCluster) -> None:
    leader = cluster.leader
    received = cluster.do(Receive("q", 1, 1000, 5))
    assert isinstance(received, Received)
    cluster.run(2.0)
    flip(cluster.path(leader), MARK + b" 0")
    cluster.ask(Receive("q", 9, 1000, 6))
    cluster.run_until(lambda: cluster.lifecycles[leader].counters.repairs == 1)
    cluster.run_until(lambda: is_healthy(cluster))
    assert damages(cluster)[leader] == (1, 1)


def test_open_errors_other_than_damage_are_not_repaired(tmp_path: Path) -> None:
    def fail() -> DiskStore:
        raise PermissionError(13, "Permission denied")

    with pytest.raises(PermissionError):
        Lifecycle(
            "a",
            configured("abc"),
            tmp_path,
            open_store=fail,
            create_replica=lambda store, counters, ailing: pytest.fail("there is no store"),
            post=lambda node, message: None,
            monotonic=lambda: 0.0,
        )
    assert read_damage_record(tmp_path) is None
