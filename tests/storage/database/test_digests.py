"""Digests of the state: the same for the same state, on either store, and for nothing else."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.storage.harness import KINDS, Place, body, finished, keep, tick
from trimaran.storage.base.background import UNTHROTTLED
from trimaran.storage.base.digests import STEP_RECORDS, Span, SpanDigest
from trimaran.storage.base.protocols import DamageError, Store


@pytest.fixture(params=KINDS)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    place = Place(request.param, tmp_path / "a")
    yield place
    place.close()


def digest(store: Store) -> SpanDigest:
    return finished(store.start_digest()).result


def fill(store: Store, message: bytes = b"body") -> None:
    """More records than one step reads, and an entry that holds a message."""
    with tick(store):
        store.append(1, 1, body(message))
        store.append(2, 1, b"no message")
        keep(store, 1, 4)
        for number in range(STEP_RECORDS + 10):
            store.put(b"q%d" % number, b"queue")
        store.set_applied(2, 1)
        store.request_checkpoint()


def test_both_stores_have_the_same_digest_of_the_same_state(tmp_path: Path) -> None:
    found = []
    for kind in KINDS:
        place = Place(kind, tmp_path / kind)
        fill(place.store)
        found.append(digest(place.store))
        place.close()
    assert found[0] == found[1]
    assert found[0].applied == (2, 1)
    assert found[0].records == STEP_RECORDS + 12


def other_value(store: Store) -> None:
    store.put(b"q7", b"other")


def other_key(store: Store) -> None:
    store.delete(b"q7")
    store.put(b"q7x", b"queue")


def fewer(store: Store) -> None:
    store.delete(b"q7")


def more(store: Store) -> None:
    store.put(b"z", b"")


def moved_border(store: Store) -> None:
    store.delete(b"q99")
    store.put(b"q99q", b"ueue")


@pytest.mark.parametrize("change", [other_value, other_key, fewer, more, moved_border])
def test_whatever_differs_makes_another_digest(place: Place, change: Callable[[Store], None]) -> None:
    fill(place.store)
    before = digest(place.store)
    with tick(place.store):
        change(place.store)
        place.store.request_checkpoint()
    assert digest(place.store).digest != before.digest


def test_another_body_makes_another_digest(place: Place, tmp_path: Path) -> None:
    fill(place.store)
    other = Place(place.kind, tmp_path / "b")
    fill(other.store, b"bodY")
    assert digest(place.store).digest != digest(other.store).digest
    other.close()


def test_what_is_no_state_makes_no_difference(place: Place) -> None:
    """Replicas differ in how much of the log they still hold, and in what is their own."""
    fill(place.store)
    before = digest(place.store)
    with tick(place.store):
        place.store.set_meta("hard", b"mine")
        place.store.append(3, 2, b"not applied yet")
        place.store.keep_from(3)
    assert digest(place.store) == before


def test_a_digest_is_of_the_last_save_when_it_was_begun(place: Place) -> None:
    fill(place.store)
    before = digest(place.store)
    running = place.store.start_digest()
    with tick(place.store):
        place.store.append(3, 1, b"")
        place.store.put(b"q7", b"later")
        place.store.set_applied(3, 1)
        place.store.request_checkpoint()
    assert finished(running).result == before
    after = digest(place.store)
    assert after.applied == (3, 1)
    place.store.begin()
    place.store.put(b"q7", b"not saved")
    assert finished(place.store.start_digest()).result == after
    place.store.request_checkpoint()
    place.store.commit()
    assert digest(place.store).digest not in (before.digest, after.digest)


def spans(store: Store, records_max: int) -> list[SpanDigest]:
    """The state, digested span by span."""
    found = [finished(store.start_digest(Span(b"", records_max))).result]
    while found[-1].next_key:
        found.append(finished(store.start_digest(Span(found[-1].next_key, records_max))).result)
    return found


@pytest.mark.parametrize("records_max", [1, 7, STEP_RECORDS, STEP_RECORDS + 12, 10_000])
def test_spans_cover_the_state_once(place: Place, records_max: int) -> None:
    fill(place.store)
    whole = digest(place.store)
    found = spans(place.store, records_max)
    assert sum(span.records for span in found) == whole.records
    assert sum(span.bytes for span in found) == whole.bytes
    assert len(found) == -(-whole.records // records_max)
    assert (found[0].digest == whole.digest) == (len(found) == 1)


def test_a_span_differs_where_the_state_does(place: Place) -> None:
    fill(place.store)
    before = spans(place.store, 50)
    with tick(place.store):
        place.store.put(b"q7", b"other")
        place.store.request_checkpoint()
    after = spans(place.store, 50)
    assert sum(a.digest != b.digest for a, b in zip(before, after, strict=True)) == 1


def test_an_empty_state_has_a_digest(place: Place) -> None:
    assert [span.records for span in spans(place.store, 5)] == [0]


# --- what is damaged --------------------------------------------------------------------------------------------------


@pytest.fixture
def worn(tmp_path: Path) -> Iterator[Place]:
    """A store whose first segment is complete: 99 entries that somebody may ask for, one in ten with a message."""
    place = Place("disk", tmp_path)
    with tick(place.store) as store:
        store.put(b"q7", b"queue")
        for index in range(1, 100):
            store.append(index, 1, body(b"message %02d" % index))
            if index % 10 == 0:
                keep(store, index, len(b"message 00"))
        store.set_applied(99, 1)
    place.reopen()
    with tick(place.store) as store:
        store.append(100, 1, b"begins another segment")
    yield place
    place.close()


def flip(directory: Path, data: bytes) -> None:
    """Change one bit of `data` in the one file of a store that has it."""
    for path in directory.rglob("*.*"):
        if not path.name.endswith(".lock") and (place := path.read_bytes().find(data)) >= 0:
            with path.open("r+b") as file:
                file.seek(place)
                file.write(bytes([data[0] ^ 1]))
            return
    pytest.fail(f"{data!r} is nowhere")


def test_a_digest_finds_a_record_that_is_damaged(worn: Place) -> None:
    flip(worn.directory, b"queue")
    running = worn.store.start_digest()
    running.join()
    with pytest.raises(DamageError, match="b'q7' does not match its checksum"):
        assert running.ready


def test_a_check_finds_an_entry_that_is_damaged_if_anybody_may_ask_for_it(worn: Place) -> None:
    assert finished(worn.store.start_check(UNTHROTTLED)).result.records == 2
    flip(worn.directory, b"message 31")
    running = worn.store.start_check(UNTHROTTLED)
    running.join()
    with pytest.raises(DamageError, match="log entry 31 does not match its checksum"):
        assert running.ready
    with tick(worn.store) as store:
        store.keep_from(100)
    assert finished(worn.store.start_check(UNTHROTTLED)).ready
    flip(worn.directory, b"message 40")
    running = worn.store.start_check(UNTHROTTLED)
    running.join()
    with pytest.raises(DamageError, match="log entry 40 does not match its checksum"):
        assert running.ready


def test_a_check_does_not_mind_what_goes_or_was_replaced_meanwhile(worn: Place) -> None:
    running, index = worn.store.start_check(UNTHROTTLED), 101
    while not running.ready or index < 200:
        with tick(worn.store) as store:
            store.append(index, 1, b"entry")
            store.set_applied(index, 1)
            store.keep_from(index)
            store.request_checkpoint()
        index += 1


@pytest.mark.parametrize("left_pages", [2, 3, -1])
def test_a_file_that_lost_its_end_is_not_read(tmp_path: Path, left_pages: int) -> None:
    """To read a page that is not there any more would end the process by a signal: also that which names the tables.

    It is tried in a process of its own, which must not end so.
    """
    place = Place("disk", tmp_path)
    fill(place.store)
    place.close()
    path = tmp_path / "store" / "state" / "data.mdb"
    with path.open("r+b") as file:
        used_bytes = len(path.read_bytes().rstrip(b"\0"))  # behind that is what is reserved
        file.truncate(4096 * (left_pages if left_pages > 0 else used_bytes // 4096 + left_pages))
    opening = f"DiskStore(pathlib.Path({str(tmp_path)!r}), bytes_max={place.bytes_max})"
    program = f"import pathlib; from trimaran.storage.database.disk_store import DiskStore; {opening}"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr.count("DamageError: ")) == (1, 1), ended
    assert "is truncated" in ended.stderr


def test_a_store_that_is_closed_ends_its_digest(tmp_path: Path) -> None:
    place = Place("disk", tmp_path)
    fill(place.store)
    running = place.store.start_digest()
    place.close()
    assert not running.is_running
