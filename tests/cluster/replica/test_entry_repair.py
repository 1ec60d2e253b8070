"""Mending, told on replicas with real files: only what is damaged comes from the others, and all come back."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.replica.test_repair import cut_short, damages, flip, follower, is_well, spoil, state_of
from tests.storage.harness import quick_directory
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import entry_repair, health
from trimaran.cluster.replica.side_files import read_damage_record
from trimaran.cluster.replica.stub import RepairStub
from trimaran.storage.base.disk import DAMAGED_FOLDER, LOG, STORE, set_aside
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.block import ROW_BYTES, encode_block, messages_in
from trimaran.storage.database import disk_store
from trimaran.storage.operations.messages import ChangeMessage
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.send import Send
from trimaran.storage.settings import QueueSettings

BODY_BYTES = 20_000
MARKS = [b"body number %d" % number for number in range(6)]
BODIES = [mark.ljust(BODY_BYTES, b".") for mark in MARKS]


@pytest.fixture
def ward() -> Iterator[DiskCluster]:
    """Three replicas whose messages lie in an older file, and are not replicated any more."""
    with quick_directory() as directory:
        ward = DiskCluster(Path(directory))
        ward.tuning = Tuning(log_retention_s=0.1, cache_bytes=0)
        start(ward)
        ward.do(PutQueue("q", QueueSettings()))
        restart(ward)
        for body in BODIES:
            ward.do(Send("q", 1), encode_block([(body, b"")]))
        restart(ward)
        for _ in range(2):
            ward.run(0.2)
            ward.digests()  # saves the states, so that the first file goes
        ward.given_bytes = 0
        yield ward
        ward.close()


def start(ward: DiskCluster) -> None:
    ward.start()
    ward.run_until(lambda: is_well(ward))


def restart(ward: DiskCluster) -> None:
    ward.run_until(lambda: is_well(ward))
    ward.stop(*ward.names)
    start(ward)


def check_all_is_at(ward: DiskCluster, name: str) -> None:
    """Have `name` lead, and receive every message from it."""
    if ward.leader != name:
        ward.replicas[ward.leader].engine.transfer(name)
        ward.run_until(lambda: is_well(ward) and ward.replicas[name].report().serving)
    assert isinstance(ward.do(Receive("q", 100, 100, ord(name))), Received)
    assert [bytes(message.body) for message in messages_in(ward.last_block, len(BODIES))] == BODIES
    ward.run(0.2)


def wait_for_repairs(ward: DiskCluster, *names: str) -> None:
    ward.run_until(lambda: all(ward.lifecycles[name].counters.repairs for name in names) and is_well(ward))
    assert not any(read_damage_record(ward.path(name)) for name in names)


def is_aside(ward: DiskCluster) -> bool:
    return any((ward.path(name) / DAMAGED_FOLDER).exists() for name in ward.names)


def file_with(ward: DiskCluster, name: str, mark: bytes) -> Path:
    (path,) = (path for path in (ward.path(name) / STORE / LOG).glob("*.log") if mark in path.read_bytes())
    return path


def test_three_replicas_that_are_damaged_in_different_places_all_come_back(ward: DiskCluster) -> None:
    """Of three messages there is one sound copy each."""
    for number, name in enumerate(ward.names):
        flip(ward.path(name), MARKS[number])
        flip(ward.path(name), MARKS[(number + 1) % 3])
    ward.scrub_now()
    wait_for_repairs(ward, *ward.names)
    assert ward.given_bytes == 6 * (ROW_BYTES + BODY_BYTES)
    assert not is_aside(ward)
    restart(ward)
    ward.scrub_now()
    for name in ward.names:
        check_all_is_at(ward, name)
    assert set(damages(ward).values()) == {(0, 0)}


def test_a_file_that_is_gone_is_mended_in_batches_from_the_one_other_replica(
    ward: DiskCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_repair, "BATCH_BYTES", 3 * BODY_BYTES)
    wrong, away = (name for name in ward.names if name != ward.leader)
    ward.stop(wrong, away)
    file_with(ward, wrong, MARKS[0]).unlink()
    ward.start(wrong)
    ward.run_until(lambda: damages(ward)[wrong] == (1, 1))
    assert len(list(ward.path(wrong).rglob("*.kept"))) == 3
    ward.start(away)
    wait_for_repairs(ward, wrong)
    check_all_is_at(ward, wrong)


def test_a_message_that_has_become_zeros_is_not_delivered_as_an_empty_one(ward: DiskCluster) -> None:
    """The leader meets it in a receive, and then looks for more."""
    leader = ward.leader
    path = file_with(ward, leader, MARKS[0])
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(MARKS[0]) - ROW_BYTES)
        file.write(bytes(512))
    flip(ward.path(leader), MARKS[5])
    asked = ward.ask(Receive("q", 1, 100, 1))
    ward.run_until(lambda: damages(ward)[leader] == (2, 2) and is_well(ward))
    assert ward.answer(asked) is None
    ward.run(0.2)
    check_all_is_at(ward, leader)


def test_two_replicas_that_cannot_run_mend_each_other_without_a_leader(ward: DiskCluster) -> None:
    """Their last entries are not applied, and each has lost another one."""
    leader = ward.leader
    wrong = [name for name in ward.names if name != leader]
    ward.stop(*wrong)
    engine, marks = ward.replicas[leader].engine, [b"the last but one", b"the very last"]
    for mark in marks:
        ward.ask(Send("q", 1), encode_block([(mark, b"")]))
        ward.run(0.02)
    entries = [engine._journal.entry(index) for index in range(engine.commit_index + 1, engine.last_index + 1)]
    ward.stop(leader)
    for name, mark in zip(wrong, marks, strict=True):
        store = ward.open_store(name)
        store.begin()
        for entry in entries:
            store.append(entry.index, entry.term, entry.payload)
        store.commit()
        store.close()
        flip(ward.path(name), mark)
    ward.start(*wrong)
    assert all(isinstance(replica, RepairStub) for replica in ward.replicas.values())
    ward.run_until(lambda: any(replica.report().serving for replica in ward.replicas.values()))
    ward.do(Receive("q", 100, 100, 1))
    assert [bytes(message.body) for message in messages_in(ward.last_block, len(BODIES) + 2)] == BODIES + marks


def test_what_is_damaged_everywhere_has_nothing_set_aside(ward: DiskCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_repair, "PASSES_MAX", 1)
    for name in ward.names:
        flip(ward.path(name), MARKS[0])
    flip(ward.path("a"), MARKS[1])  # this one is mended
    ward.scrub_now()
    ward.run(4.0)
    assert [lifecycle.damaged_entries for lifecycle in ward.lifecycles.values()] == [1, 1, 1]
    assert set(damages(ward).values()) == {(1, 0)}
    assert not is_aside(ward)
    assert all(re.search(r"log entry \d+", str(replica.report().trouble)) for replica in ward.replicas.values())


def test_a_single_replica_is_sound_again_when_the_damaged_message_is_gone(tmp_path: Path) -> None:
    """It lies in the file that is being written, which the scrub reads as well."""
    ward = DiskCluster(tmp_path, "a")
    start(ward)
    ward.do(PutQueue("q", QueueSettings()))
    ward.do(Send("q", 1), encode_block([(BODIES[0], b"")]))
    flip(ward.path("a"), MARKS[0])
    ward.scrub_now()
    assert damages(ward) == {"a": (1, 0)}
    ward.do(DeleteQueue("q"))
    ward.run(0.5)
    ward.digests()
    wait_for_repairs(ward, "a")
    ward.close()


def test_a_state_that_differs_is_replaced_without_bodies_and_the_word_counts(ward: DiskCluster) -> None:
    wrong = follower(ward)
    spoil(ward, wrong)
    ward.scrub_now()
    while not ward.lifecycles[wrong].counters.repairs:
        replica = ward.lifecycles[wrong].replica
        assert isinstance(replica, RepairStub) or replica.engine.is_trusted
        assert ward.now_s < 1060.0
        ward.run(0.02)
    wait_for_repairs(ward, wrong)
    assert (ward.given_bytes < BODY_BYTES, is_aside(ward)) == (True, False)
    check_all_is_at(ward, wrong)


def test_two_damaged_states_and_a_damaged_log_all_come_back(ward: DiskCluster) -> None:
    flip(ward.path("c"), MARKS[0])
    ward.replicas["c"].scrub.verify_log()
    for name in "ab":
        ward.lifecycles[name].report_damage(DamageError("a record does not match its checksum"))
    wait_for_repairs(ward, *ward.names)
    assert (ward.given_bytes < 2 * BODY_BYTES, is_aside(ward)) == (True, False)
    for name in ward.names:
        check_all_is_at(ward, name)


def test_nobody_waits_for_ever_for_the_turn_of_another(ward: DiskCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first by name cannot open its state, and must be spared by the second."""
    monkeypatch.setattr(health, "TURN_ROUNDS", 2)
    first, second = (name for name in ward.names if name != ward.leader)
    ward.stop(first)
    cut_short(state_of(ward.path(first)))
    ward.lifecycles[second].report_damage(DamageError("a record does not match its checksum"))
    ward.start(first)
    wait_for_repairs(ward, first, second)


def test_a_damaged_size_does_not_get_into_the_state(ward: DiskCluster) -> None:
    wrong = follower(ward)
    flip(ward.path(wrong), encode_block([(BODIES[0], b"")])[:ROW_BYTES])
    ward.do(ChangeMessage("q", 1, properties=b"\x80"))
    wait_for_repairs(ward, wrong)


@pytest.mark.parametrize(("harm", "was_wiped"), [(cut_short, False), (Path.unlink, False), (cut_short, True)])
def test_without_its_state_a_replica_is_lost_but_keeps_its_bodies(
    ward: DiskCluster, harm: Callable[[Path], None], was_wiped: bool
) -> None:
    wrong = follower(ward)
    if was_wiped:  # then its bodies lie in files that count only with the state for which they were taken
        ward.stop(wrong)
        set_aside(ward.path(wrong))
        ward.start(wrong)
        ward.run_until(lambda: is_well(ward))
        assert ward.given_bytes > BODY_BYTES
        ward.given_bytes = 0
    ward.stop(wrong)
    harm(state_of(ward.path(wrong)))
    ward.start(wrong)
    assert isinstance(ward.replicas[wrong], RepairStub)
    ward.run_until(lambda: not isinstance(ward.replicas[wrong], RepairStub))
    assert ward.replicas[wrong].engine.is_lost
    wait_for_repairs(ward, wrong)
    assert damages(ward)[wrong] == (1, 1)
    assert ward.given_bytes < BODY_BYTES
    check_all_is_at(ward, wrong)


def test_a_replica_without_its_state_and_its_bodies_gets_everything_anew(ward: DiskCluster) -> None:
    wrong = follower(ward)
    ward.stop(wrong)
    cut_short(state_of(ward.path(wrong)))
    file_with(ward, wrong, MARKS[0]).unlink()
    ward.start(wrong)
    wait_for_repairs(ward, wrong)
    assert (ward.path(wrong) / DAMAGED_FOLDER / LOG).exists()
    check_all_is_at(ward, wrong)


def test_a_last_frame_that_was_acknowledged_and_looks_torn_is_missed_by_the_leader(ward: DiskCluster) -> None:
    wrong, crashed = follower(ward), ward.directory / "crashed"
    store = ward.lifecycles[wrong].store
    assert store is not None
    store._space.housekeeping.close()  # no file comes or goes while they are copied
    with pytest.MonkeyPatch.context() as patch:  # nothing follows the frame
        patch.setattr(disk_store, "time", SimpleNamespace(monotonic=lambda: 0.0))
        ward.do(PutQueue("the very last", QueueSettings()))
        shutil.copytree(ward.path(wrong), crashed)
    ward.stop(wrong)
    shutil.rmtree(ward.path(wrong))
    flip(crashed.rename(ward.path(wrong)), b"the very last")
    ward.do(PutQueue("meanwhile", QueueSettings()))
    ward.start(wrong)
    store = ward.lifecycles[wrong].store
    assert store is not None
    assert (store.was_torn, store.has_lost_data) == (True, False)
    ward.run_until(lambda: ward.replicas[wrong].engine.is_lost, 1.0)
    wait_for_repairs(ward, wrong)
    assert damages(ward)[wrong] == (1, 1)
