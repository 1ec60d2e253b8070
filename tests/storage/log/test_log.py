"""What the log promises besides surviving."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

import pytest

from tests.simulation.files import MemoryFiles
from tests.storage.log.replica import State
from trimaran.storage.base.background import no_pause
from trimaran.storage.base.protocols import DamageError, LogEntry, StorageFailure
from trimaran.storage.log import compacted_file
from trimaran.storage.log.files import read
from trimaran.storage.log.format import FIRST_FRAME_POSITION
from trimaran.storage.log.log import DiskLog

SEGMENT_BYTES = 256 * 1024


class Bench:
    def __init__(self) -> None:
        self.files = MemoryFiles(Random(0))
        self.log = self.open()

    def open(self) -> DiskLog:
        return DiskLog(self.files, segment_bytes=SEGMENT_BYTES)

    def add(self, count: int, size: int) -> None:
        """Append entries, each in a frame of its own."""
        for _ in range(count):
            index = self.log.last_index + 1
            self.log.append(index, 1, self.payload(index, size))
            self.tick()

    def tick(self) -> None:
        self.log.write(0)
        self.log.sync()

    @staticmethod
    def payload(index: int, size: int) -> bytes:
        return Random(index).randbytes(size)

    def segments(self) -> list[str]:
        return sorted(name for name in self.files.sizes() if name.endswith(".log"))

    def compact(self, state: State, *, is_low_on_space: bool = False) -> None:
        compaction = self.log.start_compaction(state, is_low_on_space=is_low_on_space)
        if compaction is not None:
            compaction.run(lambda _: None)
            self.log.finish_compaction(compaction)
        self.log.drop(state)
        self.log.spares.fill(no_pause)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_what_is_not_written_yet_is_read_like_all_else(bench: Bench) -> None:
    bench.add(2, 10)
    bench.log.append(3, 2, b"three")
    assert bench.log.get_entry(3) == LogEntry(3, 2, b"three")
    assert bench.log.read(3, 1, 3) == b"hre"
    assert (bench.log.term(3), bench.log.last_index) == (2, 3)
    bench.log.truncate(2)
    assert (bench.log.fingerprint(2), bench.log.fingerprint(3), bench.log.get_entry(2), bench.log.last_index) == (
        None,
        None,
        None,
        1,
    )
    bench.log.append(2, 3, b"two")
    assert bench.log.get_entry(2) == LogEntry(2, 3, b"two")


def test_a_tick_without_changes_needs_no_frame(bench: Bench) -> None:
    assert not bench.log.has_changes
    for change in (
        lambda: bench.log.append(1, 1, b"one"),
        lambda: bench.log.set_metadata("hard", b"value"),
        lambda: bench.log.truncate(1),
    ):
        change()
        assert bench.log.has_changes
        bench.tick()
        assert not bench.log.has_changes


def test_a_large_entry_makes_its_segment_longer(bench: Bench) -> None:
    bench.add(1, 10)
    bench.add(1, 3 * SEGMENT_BYTES)
    bench.add(1, 10)
    log = bench.open()
    assert [log.get_entry(index) for index in (1, 2, 3)] == [
        LogEntry(index, 1, bench.payload(index, size)) for index, size in ((1, 10), (2, 3 * SEGMENT_BYTES), (3, 10))
    ]


def test_starts_on_a_full_disk_do_not_use_up_the_spares(bench: Bench) -> None:
    bench.add(1, 10)
    bench.log.spares.fill(no_pause)
    bench.files.free_bytes = 0
    for _ in range(10):
        bench.log = bench.open()
        bench.add(1, 10)
    log = bench.open()
    assert [log.get_entry(index) for index in range(1, 12)] == [
        LogEntry(index, 1, bench.payload(index, 10)) for index in range(1, 12)
    ]


def test_the_term_before_the_first_entry_is_known(bench: Bench) -> None:
    bench.add(200, 3_000)
    bench.log.keep_from(150)
    assert (bench.log.first_index, bench.log.term(149), bench.log.get_entry(149)) == (150, 1, None)
    bench.log.drop(State(200))
    log = bench.open()
    assert 1 < log.first_index <= 150
    assert log.term(log.first_index - 1) == 1
    with pytest.raises(DamageError):
        log.term(log.first_index - 2)


def test_few_messages_that_stay_hold_no_room(bench: Bench) -> None:
    """One in each entry: some bytes of each are kept, and read by the same offsets."""
    bench.add(500, 10_000)
    state = State(500, {index: [(5_000, 100), (9_990, 10)] for index in range(1, 501)})
    bench.log.keep_from(500)
    before = bench.log.used_bytes
    for _ in range(5):
        bench.compact(state)
    assert before > 20 * SEGMENT_BYTES
    assert bench.log.used_bytes < 7 * SEGMENT_BYTES
    for log in (bench.log, bench.open()):
        for index in range(1, 500):
            assert log.read(index, 5_010, 20) == bench.payload(index, 10_000)[5_010:5_030]
            assert log.read(index, 9_990, 10) == bench.payload(index, 10_000)[9_990:]
        with pytest.raises(DamageError):
            log.read(1, 0, 10)


def test_files_are_removed_in_the_background(bench: Bench) -> None:
    """A tick that removed dozens of them would be silent for a second."""
    bench.add(500, 10_000)
    bench.add(1, 2 * SEGMENT_BYTES)
    bench.add(1, 10)
    bench.log.keep_from(502)
    before = bench.files.sizes()
    bench.log.drop(State(502))
    assert len(bench.segments()) == 1
    assert sorted(bench.files.sizes().values()) == sorted(before.values())
    bench.log.spares.fill(no_pause)
    assert sum(bench.files.sizes().values()) == bench.log.used_bytes == 5 * SEGMENT_BYTES
    assert bench.log.spares.is_filled


def test_what_was_moved_little_by_little_is_joined(bench: Bench) -> None:
    """Else there would be a file for each that was ever moved."""
    bench.log, state = DiskLog(bench.files, segment_bytes=4 * SEGMENT_BYTES), State()
    for _ in range(60):
        bench.add(4, 300_000)
        state.index = bench.log.last_index
        state.needed[state.index - 3] = [(0, 20_000)]
        bench.log.keep_from(state.index)
        bench.compact(state)
    assert all(bench.log.read(index, 0, 20_000) == bench.payload(index, 20_000) for index in state.needed)
    assert sum(name.endswith(".kept") for name in bench.files.sizes()) < 25


def test_what_was_moved_is_not_moved_again_while_nothing_dies(bench: Bench) -> None:
    """A kept file has pages of its own, however little is kept: that is nothing to gain."""
    bench.add(100, 10_000)
    bench.log.keep_from(100)
    state = State(100, {1: [(0, 10)]})
    bench.compact(state)
    files = bench.files.sizes().keys()
    assert sum(name.endswith(".kept") for name in files) == 1
    bench.compact(state)
    assert {name for name in bench.files.sizes() if name.endswith(".kept")} == {
        name for name in files if name.endswith(".kept")
    }


def test_an_entry_that_was_kept_in_many_parts_has_its_table_read_once(bench: Bench) -> None:
    """Else to receive what is left of large batches takes a time that grows with the square of it."""
    bench.add(10, 100_000)
    bench.log.keep_from(10)
    ranges = [(offset, 10) for offset in range(0, 100_000, 100)]
    bench.compact(State(10, {1: ranges}))
    payload = bench.payload(1, 100_000)
    with patch.object(compacted_file, "read", wraps=read) as reads:
        assert all(bench.log.read(1, offset, size) == payload[offset : offset + size] for offset, size in ranges)
    assert 10_000 <= sum(call.args[2] for call in reads.call_args_list) < 30_000


def test_what_is_mostly_alive_is_not_moved(bench: Bench) -> None:
    bench.add(200, 10_000)
    bench.log.keep_from(200)
    segments = bench.segments()
    bench.compact(State(200, {index: [(0, 8_000)] for index in range(1, 201)}))
    assert bench.segments() == segments


def test_if_room_is_short_a_fifth_that_is_dead_is_enough(bench: Bench) -> None:
    """A full disk of which a third was consumed, all over it, takes messages again."""
    bench.add(200, 10_000)
    bench.log.keep_from(200)
    bench.log.spares.fill(no_pause)
    state = State(200, {index: [(0, 6_500)] for index in range(1, 201)})
    before = bench.log.used_bytes
    bench.compact(state)
    assert bench.log.used_bytes == before
    for _ in range(20):
        bench.compact(state, is_low_on_space=True)
    assert bench.log.used_bytes < before - 800_000
    files = bench.files.sizes().keys()
    bench.compact(state, is_low_on_space=True)
    assert {name for name in bench.files.sizes() if name.endswith(".kept")} == {
        name for name in files if name.endswith(".kept")
    }, "what was moved is not moved for ever"


def test_nothing_is_moved_whose_bytes_are_damaged(bench: Bench) -> None:
    bench.add(100, 10_000)
    bench.log.keep_from(100)
    state = State(100, {1: [(0, 10)]})
    bench.files.open("00000001.log").flip(FIRST_FRAME_POSITION + 1_000, 0)
    compaction = bench.log.start_compaction(state)
    assert compaction is not None
    with pytest.raises(DamageError):
        compaction.run(lambda _: None)
    bench.log.finish_compaction(compaction)
    assert bench.log.files[0].check() != {}


def test_a_file_that_goes_while_it_is_given_away_is_no_damage(bench: Bench) -> None:
    bench.add(100, 10_000)
    bench.log.keep_from(100)
    state = State(100, {1: [(0, 10)], 90: [(0, 10)]})
    giving = bench.log.start_export(state, 0, 1_000_000)
    state.needed.clear()
    bench.log.drop(state)
    state.needed = {1: [(0, 10)]}  # as a reader finds it who looked before
    assert giving.read(no_pause).upto == 0, "what follows is for the next piece"
    state.needed.clear()
    assert bench.log.start_export(state, 0, 1_000_000).read(no_pause).upto == 100


def test_a_closed_log_takes_no_more_writes(bench: Bench) -> None:
    bench.log.close()
    with pytest.raises(StorageFailure):
        bench.log.write(0)
