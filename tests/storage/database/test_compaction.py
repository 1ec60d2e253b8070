"""When the log is compacted: whenever that gives room back, and not while nothing happens."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.storage.harness import body, keep, let_go, tick
from trimaran.storage.base.background import UNTHROTTLED
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log import compaction, housekeeping

FILES, ENTRIES_IN_A_FILE, BODY_BYTES = 12, 4, 118_000
ENTRIES = range(1, FILES * ENTRIES_IN_A_FILE + 1)


class Backlog:
    """A store whose files are full of messages, on a clock that is stepped."""

    def __init__(self, directory: Path) -> None:
        self.store = DiskStore(directory, bytes_max=64 << 20)
        self.now_s = 0.0

    def fill(self) -> None:
        for index in ENTRIES:
            with tick(self.store):
                self.store.append(index, 1, body(bytes(BODY_BYTES)))
                keep(self.store, index, BODY_BYTES)
        self.consume([])

    def consume(self, entries: Iterable[int]) -> None:
        """Let go of `entries`, but for one in each file."""
        store = self.store
        with tick(store):
            for index in entries:
                if index % ENTRIES_IN_A_FILE:
                    let_go(store, index)
            store.append(store.last_index + 1, 1, b"")
            store.set_applied(store.last_index, 1)
            store.request_checkpoint()

    def settle(self, seconds: float) -> int:
        """Let time pass, tick until no more moves begin, and return how many did."""
        self.now_s += seconds
        moves = quiet = 0
        while quiet < 3:
            with tick(self.store):
                self.store.keep_from(self.store.last_index)
                self.store.request_checkpoint()
            quiet += 1
            if (running := self.store._space.housekeeping._compacting) is not None:
                running[0].join()
                moves, quiet = moves + 1, 0
                assert moves < 100, "it never rests"
        return moves


@pytest.fixture
def backlog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Backlog]:
    backlog = Backlog(tmp_path)
    monkeypatch.setattr(housekeeping, "COMPACTION_BYTES_MIN", 0)
    monkeypatch.setattr(housekeeping, "monotonic", lambda: backlog.now_s)
    monkeypatch.setattr(housekeeping, "Pace", lambda *_, **__: UNTHROTTLED)
    monkeypatch.setattr(compaction, "FILES_MEASURED_MAX", 3)
    backlog.fill()
    assert backlog.settle(0)
    assert backlog.store.compacted_bytes == 0
    yield backlog
    backlog.store.close()


def test_files_shrink_with_a_backlog_though_each_has_a_message_left(backlog: Backlog) -> None:
    before = backlog.store.file_bytes["log"]
    backlog.consume(ENTRIES)
    backlog.settle(3600)
    assert backlog.store.file_bytes["log"] < 0.4 * before
    assert (FILES - 1) * BODY_BYTES < backlog.store.compacted_bytes < 0.3 * before


@pytest.mark.parametrize("file", [0, 5, 10])
def test_a_thin_file_is_found_among_more_than_one_move_looks_at(backlog: Backlog, file: int) -> None:
    backlog.consume(ENTRIES[file * ENTRIES_IN_A_FILE :][:ENTRIES_IN_A_FILE])
    backlog.settle(3600)
    assert backlog.store.compacted_bytes > 0


def test_moves_hurry_as_long_as_they_gain(backlog: Backlog, monkeypatch: pytest.MonkeyPatch) -> None:
    shares: list[float] = []
    monkeypatch.setattr(housekeeping, "Pace", lambda _, share, **__: shares.append(share) or UNTHROTTLED)
    backlog.consume(ENTRIES)
    backlog.settle(3600)
    assert shares[-1] > shares[0]
    backlog.consume([])
    backlog.settle(3600)
    assert shares[-1] == shares[0]


def test_files_are_not_looked_at_again_at_once(backlog: Backlog) -> None:
    backlog.consume([])
    assert backlog.settle(1) == 0


def test_files_are_not_looked_at_again_while_nothing_happens(backlog: Backlog) -> None:
    assert backlog.settle(3600) == 0


def test_what_is_dead_does_not_count_as_living_though_its_file_stays(backlog: Backlog) -> None:
    store, dead = backlog.store, ENTRIES[:-ENTRIES_IN_A_FILE:ENTRIES_IN_A_FILE]
    before = store.live_bytes
    assert len(ENTRIES) * BODY_BYTES < before < store.file_bytes["log"]
    backlog.consume(dead)
    backlog.settle(3600)
    assert ((before - store.live_bytes) // BODY_BYTES, store.compacted_bytes) == (len(dead), 0)


def test_no_file_goes_before_the_state_is_saved_that_lets_go_of_it(backlog: Backlog) -> None:
    """A crash brings back the saved state, which has the messages still."""
    store = backlog.store
    before = store.file_bytes["log"]
    with tick(store):
        for index in ENTRIES[: 2 * ENTRIES_IN_A_FILE]:
            let_go(store, index)
        store._housekeeping_due_s = 0.0  # a look after the room is due, and no save
    assert store.file_bytes["log"] == before
    backlog.settle(0)
    assert store.file_bytes["log"] < before
