"""The cache of records changes no answer, and bounds both its memory and the work that it leaves to a checkpoint."""

import random
from contextlib import closing

import pytest

from tests.storage.database.disk_helpers import opened
from trimaran.storage.base.key_index import APPENDED
from trimaran.storage.base.protocols import StorageFailure
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.database.record_cache import CACHE_BYTES, RECORD_BYTES, RecordCache
from trimaran.storage.log.recovery import NO_CHECKPOINT

KEYS = [first + bytes(8) + bytes([last]) for first in (b"a", b"b", APPENDED) for last in range(12)]


@pytest.mark.parametrize("seed", range(5))
def test_state_answers_like_a_dictionary_across_write_backs_checkpoints_and_crashes(tmp_path, seed):
    rng = random.Random(seed)

    def reopened():
        state = LmdbState(tmp_path, 1 << 26)
        state.index_keys()
        return state

    state, model, saved = reopened(), {}, {}
    for _ in range(2000):
        key, draw = rng.choice(KEYS), rng.random()
        if draw < 0.4:
            model[key] = rng.randbytes(rng.choice([0, 1, 20, CACHE_BYTES // 8]))
            state.put(key, model[key])
        elif draw < 0.6:
            model.pop(key, None)
            state.delete(key)
        elif draw < 0.9:
            assert state.get(key) == model.get(key)
        elif draw < 0.99:
            prefix = key[: rng.randrange(3)]
            # A read in the middle of a scan may write the cache back.
            scanned = [record for record in state.scan(prefix) if [state.get(rng.choice(KEYS))]]
            assert scanned == sorted(record for record in model.items() if record[0].startswith(prefix))
        elif draw < 0.995:
            state.write_checkpoint(NO_CHECKPOINT)
            saved = dict(model)
        else:
            state.close()
            state, model = reopened(), dict(saved)
        assert state.key_index.count == sum(key.startswith(APPENDED) for key in model)
    state.close()


def test_record_that_every_entry_changes_is_read_once_and_written_once():
    reads, writes = [], []
    cache = RecordCache(reads.append, writes.append)
    for number in range(100):
        cache.put(b"count", (cache[b"count"] or b"")[:0] + b"%d" % number)
    cache.empty()
    assert (reads, writes) == ([b"count"], [{b"count": b"99"}])


@pytest.mark.parametrize("size", [0, 1000, 2 * CACHE_BYTES])
def test_cache_stays_within_its_size(size):
    cache = RecordCache(lambda _: bytes(size), lambda _: None)
    for number in range(1200):
        assert len(cache[b"read %d" % number]) == size
        cache.put(b"written %d" % number, bytes(size))
        assert len(cache) * (RECORD_BYTES + size) <= CACHE_BYTES


def test_map_that_fills_up_in_a_checkpoint_stops_the_store_and_keeps_the_previous_one(tmp_path):
    saved = 0
    with closing(opened(tmp_path, bytes_max=1024 * 1024)) as store:

        def fill():
            nonlocal saved
            while True:
                store.begin()
                store.put(b"record %06d" % saved, bytes(CACHE_BYTES // 2))
                store.request_checkpoint()
                store.commit()
                saved += 1

        with pytest.raises(StorageFailure, match="MapFull"):
            fill()
        with pytest.raises(StorageFailure, match="stopped"):
            store.get(b"record %06d" % saved)
    with closing(opened(tmp_path)) as store:
        assert len(list(store.scan(b"record"))) == saved > 10
