"""Records that expire in order are read ahead, so that the event loop does not wait for the disk page by page."""

import os
import random
import re
from contextlib import closing

import pytest

from tests.storage.harness import tick
from tests.storage.test_identifiers import added_by, with_queue
from trimaran.storage import keys
from trimaran.storage.base.key_index import APPENDED
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.lmdb_pages import read_ahead
from trimaran.storage.database.lmdb_state import EXPIRING, INDEX_STEP_KEYS, LmdbState
from trimaran.storage.limits import KEY_WINDOW_MS
from trimaran.storage.log.recovery import NO_CHECKPOINT

pytestmark = pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="this system takes no hints about reads")

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def key_of(number, prefix=APPENDED):
    return prefix + keys.u64(number) + bytes(17)


def filled(folder, count, prefix=APPENDED, key_padding=0):
    """Return a state with numbered records, whose order in the file differs from that of their keys."""
    state = LmdbState(folder, 1 << 28)
    for start in random.Random(1).sample(range(0, count, 500), -(-count // 500)):
        for number in range(start, min(count, start + 500)):
            state.put(key_of(number, prefix) + bytes(key_padding), b"<%06d>" % number + bytes(20))
    state.write_checkpoint(NO_CHECKPOINT)
    return state


@pytest.fixture
def advised(monkeypatch):
    """The numbers of the records in each page that is read ahead."""
    pages = []

    def advise(descriptor, offset, size, advice):
        if advice == os.POSIX_FADV_WILLNEED:
            page = os.pread(descriptor, size, offset)
            in_use = page[int.from_bytes(page[14:16], "little") :]
            pages.append(sorted(map(int, re.findall(rb"<(\d{6})>", in_use))))

    monkeypatch.setattr(os, "posix_fadvise", advise)
    return pages


def test_exactly_the_next_leaves_are_read_ahead(tmp_path, advised):
    with closing(filled(tmp_path, 3000, key_padding=370)) as state:
        assert state.transaction.stat(state.tables.state)["depth"] >= 3
        read_ahead(state.path, PAGE_BYTES, b"", 10**6)
        leaves = sorted(advised)
        assert [number for leaf in leaves for number in leaf] == list(range(3000))
        for position in (0, 1, *range(50, 80), len(leaves) - 1):
            for number in (leaves[position][0], leaves[position][-1]):
                advised.clear()
                read_ahead(state.path, PAGE_BYTES, key_of(number) + bytes(370), 20)
                assert sorted(advised) == leaves[position : position + 20]


@pytest.mark.parametrize("prefix", EXPIRING)
@pytest.mark.parametrize("per_checkpoint", [3, 1000])
def test_each_record_is_read_ahead_before_it_expires(tmp_path, advised, prefix, per_checkpoint):
    with closing(filled(tmp_path, 6000, prefix)) as state:
        for start in range(0, 5 * per_checkpoint, per_checkpoint):
            due = set(range(start, start + per_checkpoint))
            assert not start or due <= {number for page in advised for number in page}
            advised.clear()
            for number in sorted(due):
                state.delete(key_of(number, prefix))
            state.write_checkpoint(NO_CHECKPOINT)
            state.read_ahead_expiring()


def test_store_reads_ahead_only_after_a_checkpoint_in_which_records_expired(tmp_path, advised):
    def is_read_ahead_after(deleted):
        advised.clear()
        with tick(store):
            store.delete(deleted)
            store.request_checkpoint()
        return bool(advised)

    with closing(DiskStore(tmp_path, bytes_max=1 << 28)) as store:
        with tick(store):
            for number in range(500):
                store.put(key_of(number), b"expiring")
                store.put(key_of(number, keys.KEYED), b"other")
        deleted = (key_of(0, keys.KEYED), key_of(0), key_of(1, keys.KEYED))
        assert [is_read_ahead_after(key) for key in deleted] == [False, True, False]


def test_every_record_that_an_identifier_adds_has_a_prefix_that_is_read_ahead():
    shard = with_queue()
    for number in range(20):
        added_by(shard, number)
    before = {key for key, _ in shard.store.scan(b"")}
    shard.after(KEY_WINDOW_MS)
    deleted = before - {key for key, _ in shard.store.scan(b"")}
    numerous = {key[:1] for key in deleted if sum(other[:1] == key[:1] for other in deleted) >= 20}
    covered = {key[:1] for key in deleted if key.startswith(EXPIRING)}
    assert numerous == covered == {APPENDED, b"K", b"v", keys.LANE_TIMERS}
    assert keys.topic_dedup_age_key(1, 2, b"digest").startswith(EXPIRING)


def test_index_is_built_from_pages_that_were_read_ahead(tmp_path, advised):
    filled(tmp_path, 25_000).close()
    with closing(LmdbState(tmp_path, 1 << 28)) as state:
        while not state.is_indexed:
            state.index_keys()
    assert {number for page in advised for number in page} >= set(range(INDEX_STEP_KEYS, 25_000))


@pytest.mark.parametrize("count", [0, 1])
def test_state_with_at_most_one_page_needs_no_read_ahead(tmp_path, advised, count):
    with closing(filled(tmp_path, count)) as state:
        read_ahead(state.path, PAGE_BYTES, APPENDED, 8)
    assert advised == []


def test_read_ahead_never_fails_on_a_damaged_or_missing_file(tmp_path):
    with closing(filled(tmp_path, 150, key_padding=370)) as state:
        path, content = state.path, state.path.read_bytes()
    rng = random.Random(1)
    for at in range(0, len(content), PAGE_BYTES):
        for kept in (0, 8, 16, 200):
            garbage = rng.randbytes(PAGE_BYTES - kept)
            path.write_bytes(content[: at + kept] + garbage + content[at + PAGE_BYTES :])
            assert read_ahead(path, PAGE_BYTES, key_of(75), 100) is None
    path.unlink()
    assert read_ahead(path, PAGE_BYTES, APPENDED, 100) is None
