"""What is taken for what when the log is opened."""

from __future__ import annotations

from random import Random

import pytest

from tests.simulation.files import MemoryFile, MemoryFiles
from tests.storage.log.replica import State
from trimaran.storage.base.background import no_pause
from trimaran.storage.base.protocols import DamageError, LogEntry
from trimaran.storage.log.format import FIRST_FRAME_POSITION, PAGE_BYTES, Fingerprint, entry_crc
from trimaran.storage.log.log import DiskLog
from trimaran.storage.log.recovery import NO_CHECKPOINT, Checkpoint, InstalledSnapshot
from trimaran.storage.log.segment import UNKNOWN

SEGMENT_BYTES = 64 * 1024


def payload(index: int) -> bytes:
    return bytes([index]) * 100


class Bench:
    """A log of one entry a frame, each frame one page."""

    def __init__(self) -> None:
        self.files = MemoryFiles(Random(0))
        self.log = self.open()

    def open(self, checkpoint: Checkpoint = NO_CHECKPOINT) -> DiskLog:
        return DiskLog(self.files, checkpoint, segment_bytes=SEGMENT_BYTES)

    def add(self, count: int) -> None:
        for _ in range(count):
            index = self.log.last_index + 1
            self.log.append(index, 1, payload(index))
            self.log.set_metadata("hard", payload(index))
            self.log.write(0)
            self.log.sync()

    def newest(self) -> MemoryFile:
        return self.files.open(max(name for name in self.files.sizes() if name.endswith(".log")))

    def damage(self, frame: int, place: int = 0) -> None:
        """Flip a bit of the newest segment's frame number `frame`, counted from 0."""
        self.newest().flip(FIRST_FRAME_POSITION + frame * PAGE_BYTES + place, 0)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_the_last_frame_is_torn_if_nothing_shows_that_it_was_durable(bench: Bench) -> None:
    bench.add(3)
    bench.damage(2)
    log = bench.open(Checkpoint(2, 1, 2, {"hard": payload(2)}))
    assert (log.last_index, log.metadata("hard"), log.has_lost_data) == (2, payload(2), False)


@pytest.mark.parametrize("place", [0, 200])
def test_the_last_frame_is_damaged_if_the_saved_state_shows_that_it_was_durable(bench: Bench, place: int) -> None:
    bench.add(3)
    bench.damage(2, place)
    log = bench.open(Checkpoint(1, 1, 3, {"hard": payload(3)}))
    assert log.metadata("hard") == payload(3)
    if place:  # only its payload
        assert (log.last_index, log.has_lost_data) == (3, False)
        assert log.damaged == {3: Fingerprint(1, 100, entry_crc(3, 1, payload(3)))}
    else:
        assert (log.last_index, log.has_lost_data) == (2, True)


@pytest.mark.parametrize("place", [0, 12, 20, 200], ids=["checksum", "number", "first entry", "payload"])
@pytest.mark.parametrize("frames", [1, 3])
def test_a_torn_frame_is_told_of_until_another_is_written(bench: Bench, frames: int, place: int) -> None:
    bench.add(frames)
    assert not bench.open().was_torn
    bench.damage(frames - 1, place)
    bench.log = bench.open()
    assert bench.log.was_torn
    bench.add(1)
    assert not bench.open().was_torn


def test_a_files_earlier_life_leaves_the_page_cache_and_is_no_torn_frame(bench: Bench) -> None:
    bench.add(1)
    first = bench.newest()
    bench.log.spares.fill(no_pause)
    bench.add(19)
    bench.log.keep_from(20)
    bench.log.drop(State(20))
    evictions = first.evictions
    bench.add(8)
    assert bench.newest() is first
    assert first.evictions == evictions + 1
    assert not bench.open().was_torn


def test_an_entry_that_is_damaged_has_a_name(bench: Bench) -> None:
    bench.add(3)
    bench.damage(1, 200)
    log = bench.open()
    assert (log.last_index, log.has_lost_data) == (3, False)
    assert log.damaged == {2: log.fingerprint(2)} == {2: Fingerprint(1, 100, entry_crc(2, 1, payload(2)))}
    with pytest.raises(DamageError):
        log.get_entry(2)


def test_a_frame_is_missing_and_the_saved_state_has_all_of_it(bench: Bench) -> None:
    bench.add(3)
    bench.damage(1)
    log = bench.open(Checkpoint(2, 1, 2, {"hard": payload(2)}))
    assert (log.last_index, log.metadata("hard"), log.has_lost_data) == (3, payload(3), False)
    assert log.damaged == {2: UNKNOWN}


@pytest.mark.parametrize(
    "checkpoint", [NO_CHECKPOINT, Checkpoint(1, 1, 1, {"hard": payload(1)}), Checkpoint(2, 1, 1, {"hard": payload(1)})]
)
def test_a_frame_is_missing_and_nobody_knows_what_was_in_it(bench: Bench, checkpoint: Checkpoint) -> None:
    bench.add(3)
    bench.damage(1)
    assert bench.open(checkpoint).has_lost_data


@pytest.mark.parametrize("astray_bytes", [None, 2 * PAGE_BYTES])
def test_a_write_that_was_lost_or_went_astray_shows_as_soon_as_another_follows(
    bench: Bench, astray_bytes: int | None
) -> None:
    bench.add(1)
    bench.files.is_losing, bench.files.astray_bytes = astray_bytes is None, astray_bytes or 0
    bench.add(1)
    bench.files.is_losing, bench.files.astray_bytes = False, 0
    bench.add(1)
    bench.files.restart(power=True)
    assert bench.open().has_lost_data


def test_no_salt_can_be_foreseen() -> None:
    """Else a message could imitate a frame of its file's next life."""
    one, other = Bench(), Bench()
    one.add(1)
    other.add(1)
    assert one.newest().cached[FIRST_FRAME_POSITION:] != other.newest().cached[FIRST_FRAME_POSITION:]


def test_a_head_is_there_twice(bench: Bench) -> None:
    bench.add(3)
    bench.newest().flip(20, 0)
    assert bench.open().last_index == 3
    bench.newest().flip(PAGE_BYTES + 20, 0)
    log = bench.open()
    assert log.has_lost_data
    assert len(log.unreadable) == 1


@pytest.mark.parametrize("is_removed", [False, True])
def test_what_was_replaced_does_not_come_back_when_the_segment_is_gone_that_replaced_it(
    bench: Bench, is_removed: bool
) -> None:
    """The segment after it says that these entries are committed: they would be applied."""
    bench.add(3)
    bench.log.truncate(2)
    for index in (2, 3):
        bench.log.append(index, 2, b"another")
        bench.log.write(index)
        bench.log.sync()
        bench.log.spares.fill(no_pause)
        bench.log = bench.open()  # begins a segment
    _, name, _ = (file.name for file in bench.log.files)
    for place in (20, PAGE_BYTES + 20):
        bench.files.open(name).flip(place, 0)
    if is_removed:
        bench.files.remove(name)
    log = bench.open(Checkpoint(1, 1, 1))
    assert (log.get_entry(2), log.get_entry(3)) == (None, LogEntry(3, 2, b"another"))


def test_rows_that_are_damaged_are_found_again_in_the_frames(bench: Bench) -> None:
    bench.add(20)  # more than one segment
    first = bench.files.open(min(name for name in bench.files.sizes() if name.endswith(".log")))
    pages = range(0, SEGMENT_BYTES - PAGE_BYTES, PAGE_BYTES)
    first.flip(max(place for place in pages if any(first.cached[place : place + PAGE_BYTES])), 0)
    log = bench.open()
    assert [log.get_entry(index) for index in range(1, 21)] == [
        LogEntry(index, 1, payload(index)) for index in range(1, 21)
    ]


def test_a_complete_file_is_checked_up_to_its_last_entry(bench: Bench) -> None:
    """Nothing follows in it that would show that a frame is missing, but its rows tell of the entry."""
    bench.add(20)
    file = bench.log.files[0]
    last = max(index for index, _ in file.fingerprints(0, 20))
    assert file.check() == {}
    bench.files.open(file.name).flip(FIRST_FRAME_POSITION + (last - 1) * PAGE_BYTES, 0)
    assert file.check() == {last: UNKNOWN}


def test_after_a_state_from_another_replica_the_log_begins_anew(bench: Bench) -> None:
    bench.add(3)
    log = bench.log = bench.open(Checkpoint(10, 4, 3, {"hard": payload(3)}, InstalledSnapshot(2, 10, 4)))
    assert (log.first_index, log.last_index, log.term(10), log.has_lost_data) == (11, 10, 4, False)
    log.append(11, 5, b"next")
    log.write(10)
    log.sync()
    log = bench.open(Checkpoint(10, 4, 3, {"hard": payload(3)}, InstalledSnapshot(2, 10, 4)))
    assert (log.first_index, log.last_index, log.term(10), log.get_entry(3)) == (11, 11, 4, None)


def test_after_a_state_from_another_replica_an_entry_that_is_not_its_own_is_replaced(bench: Bench) -> None:
    bench.add(5)
    assert bench.open(Checkpoint(3, 1, 5)).last_index == 5
    log = bench.open(Checkpoint(3, 2, 5, {}, InstalledSnapshot(2, 3, 2)))
    assert (log.first_index, log.last_index, log.term(3)) == (4, 3, 2)


def test_without_the_state_the_log_still_knows_what_was_promised(bench: Bench) -> None:
    bench.add(40)
    bench.log.keep_from(30)
    bench.log.drop(State(40))
    log = bench.open()
    assert 1 < log.first_index <= 30
    assert (log.last_index, log.metadata("hard"), log.has_lost_data) == (40, payload(40), False)
