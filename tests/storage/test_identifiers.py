"""The place of idempotency keys and dedup ids, and the index that finds them. The model tests cover their rules."""

import random
from contextlib import closing

import pytest

from tests.storage.harness import ALL_KINDS, Place, at_level, identifiers_of, tick, transfer_snapshot
from tests.storage.model.invariants import check_key_index, check_records
from tests.storage.test_idempotency import BLOCK, send
from tests.storage.test_machine import Shard, claim
from trimaran.storage import keys
from trimaran.storage.base import key_index
from trimaran.storage.base.key_index import APPENDED, KeyIndex
from trimaran.storage.database import lmdb_state
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.levels import APPENDED_IDS_LEVEL
from trimaran.storage.limits import KEY_WINDOW_MS
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.key_record import RenewDigestSecret
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.publish import Publish, originals_of
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.refusals import STALE_RECEIPT
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack
from trimaran.storage.operations.topics import PutTopic
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.options import Options, Run
from trimaran.storage.records import decode_topic
from trimaran.storage.settings import LIMITS, QueueSettings
from trimaran.storage.work import identifiers


def with_queue(shard=None, window_ms=KEY_WINDOW_MS, **settings):
    shard = shard or Shard()
    shard.do(PutQueue("q", QueueSettings(dedup_window_ms=window_ms, **settings)))
    return shard


def with_id(number):
    return Send("q", 1, [Run(1, Options(dedup_id=str(number)))])


def added_by(shard, *numbers):
    """Send a message with each number as its idempotency key, and one with it as its dedup id. Count the new ones."""
    before = shard.counts()[0]
    shard.entry(*(encode_item(0, 0, make(number), BLOCK) for number in numbers for make in (send, with_id)))
    return shard.counts()[0] - before


def assert_none_left(shard):
    assert (shard.store.key_index.count, identifiers_of(shard.store, b"k"), identifiers_of(shard.store, b"u")) == (
        0,
        {},
        {},
    )


def test_records_are_stored_in_order_of_arrival():
    shard, numbers = with_queue(), random.Random(1).sample(range(1000), 30)
    for start in range(0, 30, 10):
        shard.entry(*(encode_item(0, 0, send(number), BLOCK) for number in numbers[start : start + 10]))
    assert [int.from_bytes(key[-16:]) for key, _ in shard.store.scan(APPENDED)] == numbers
    assert not list(shard.store.scan(b"k"))


def test_retry_takes_effect_once_across_the_raise_of_the_level():
    shard = with_queue(Shard(APPENDED_IDS_LEVEL - 1))
    assert (added_by(shard, 1), shard.store.key_index.count) == (2, 0)
    shard.do(RaiseLevel(APPENDED_IDS_LEVEL))
    assert (added_by(shard, 1, 2), added_by(shard, 1, 2), shard.store.key_index.count) == (2, 0, 2)
    shard.after(KEY_WINDOW_MS)
    assert_none_left(shard)


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_index_is_rebuilt_from_the_checkpoint_after_a_crash_and_from_a_snapshot(kind, tmp_path):
    place, other, shard = Place(kind, tmp_path / "a", lags=True), Place(kind, tmp_path / "b"), Shard()
    shard.store = at_level(place.store)
    added_by(with_queue(shard), 1, 2)
    with tick(shard.store) as store:
        store.set_applied(store.last_index, 1)
        store.request_checkpoint()
    added_by(shard, 3)
    transfer_snapshot(other.store, place.store)
    for shard.store in (place.crash(), other.reopen()):
        assert (shard.store.key_index.count, added_by(shard, 1, 2), added_by(shard, 3)) == (4, 0, 2)
        shard.store.close()


@pytest.mark.parametrize(("window_ms", "indexed_ids"), [(KEY_WINDOW_MS, 3), (KEY_WINDOW_MS + 1, 1)])
def test_full_index_refuses_nothing_and_long_windows_cannot_fill_it(monkeypatch, window_ms, indexed_ids):
    monkeypatch.setattr(identifiers, "APPENDED_IDS_MAX", 6)
    monkeypatch.setattr(identifiers, "APPENDED_LONG_IDS_MAX", 3)
    shard = with_queue(window_ms=window_ms)
    assert (added_by(shard, *range(10)), added_by(shard, *range(10)), shard.store.key_index.count) == (20, 0, 6)
    assert len(list(shard.store.scan(b"u"))) == 10 - indexed_ids
    shard.after(window_ms)
    assert_none_left(shard)


def test_equal_hashes_change_no_result(monkeypatch):
    monkeypatch.setattr(key_index, "hash", lambda key: 0, raising=False)
    monkeypatch.setattr(identifiers, "APPENDED_IDS_MAX", 6)
    shard = with_queue(dedup_max=1)
    assert (added_by(shard, *range(8)), added_by(shard, 7)) == (16, 0)
    shard.after(KEY_WINDOW_MS // 2)
    assert (added_by(shard, *range(8, 12)), added_by(shard, 11), len(identifiers_of(shard.store, b"u"))) == (8, 0, 4)
    for _ in range(2):
        shard.after(KEY_WINDOW_MS // 2)
    assert_none_left(shard)


def test_index_ignores_a_match_that_spans_two_slots(monkeypatch):
    monkeypatch.setattr(key_index, "hash", lambda key: 0, raising=False)
    index = KeyIndex()
    stored = [APPENDED + position + b"key" for position in (b"a\0\0\0\0bcd", b"efghijkl", b"bcd\0\0\0\0e")]
    index.add(stored)
    index.remove(stored[2])
    assert index.candidates(b"key") == stored[:2]


def test_rollback_forgets_the_new_dedup_id_and_restores_the_evicted_one():
    shard = with_queue(dedup_max=1)
    shard.do(with_id(1), BLOCK)
    shard.after(KEY_WINDOW_MS // 2)
    assert shard.do(Transaction([with_id(2), Ack("q", [claim(9)])], [len(BLOCK)]), BLOCK).code == STALE_RECEIPT
    assert shard.store.key_index.count == 1
    committed = shard.do(Transaction([with_id(1), with_id(2)], [len(BLOCK)] * 2), BLOCK * 2)
    assert [sent.count for sent in committed.outcomes] == [0, 1]


def test_deleted_queue_leaves_no_dedup_id():
    shard = with_queue()
    shard.entry(*(encode_item(0, 0, with_id(number), BLOCK) for number in range(100)))
    shard.do(DeleteQueue("q"))
    shard.after(0)
    assert_none_left(shard)


@pytest.mark.parametrize("steps", range(5))
def test_index_that_is_built_in_steps_has_the_writes_between_them(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(lmdb_state, "INDEX_STEP_KEYS", 2)
    stored = [APPENDED + number.to_bytes(8) + b"key %d" % number for number in range(12)]
    with closing(DiskStore(tmp_path, bytes_max=1 << 26)) as store, tick(store):
        for key in stored[::2]:
            store.put(key, b"old")
    with closing(DiskStore(tmp_path, bytes_max=1 << 26)) as store:
        assert [store.index_keys() for _ in range(steps)] == [False, False, True, True][:steps]
        with tick(store):
            for key in stored[1:]:
                store.put(key, b"new")
            for key in stored[::3]:
                store.delete(key)
        check_key_index(store)
        assert store.key_index.count == 8


# --- keyed digests ----------------------------------------------------------------------------------------------------


def renew(shard, letter):
    assert shard.do(RenewDigestSecret(letter * 32)) == Done()


def published(shard, number):
    """Publish a message with this dedup id to a fifo topic. Return whether it was new."""
    shard.do(PutTopic("t", True))
    runs = [Run(1, Options(group="g", dedup_id=str(number)))]
    version = decode_topic(shard.store.get(keys.topic_key("t"))).version
    return not originals_of(shard.do(Publish("t", 1, runs=runs, targets=[], version=version), BLOCK))


@pytest.mark.parametrize("indexed_max", [0, 100])
def test_digests_in_database_keys_differ_with_the_secret(monkeypatch, indexed_max):
    monkeypatch.setattr(identifiers, "APPENDED_IDS_MAX", indexed_max)
    found = []
    for letter in (b"", b"a", b"b"):
        shard = with_queue(dedup_by="content")
        if letter:
            renew(shard, letter)
        assert (added_by(shard, 1), published(shard, 1)) == (2, True)
        found += {key[-16:] for prefix in b"~kuvPR" for key, _ in shard.store.scan(bytes([prefix]))}
    assert len(set(found)) == len(found) == 3 * 4


def test_digests_of_earlier_secrets_stay_valid_until_their_window_ends():
    shard = with_queue()
    for number, letter in enumerate((b"a", b"b", b"c")):
        assert (added_by(shard, number), published(shard, number)) == (2, True)
        renew(shard, letter)
    assert (added_by(shard, 0, 1, 2), [published(shard, number) for number in range(3)]) == (0, [False] * 3)
    shard.now_ms += KEY_WINDOW_MS  # the records have expired, and are replaced before a timer deletes them
    assert (shard.do(with_id(0), BLOCK).count, published(shard, 0)) == (1, True)
    check_records(shard.store)
    for pause_ms in (0, KEY_WINDOW_MS):
        shard.after(pause_ms)
    assert_none_left(shard)
    assert not identifiers_of(shard.store, b"P")


def test_digest_of_the_longest_window_outlasts_a_renewal_and_a_shorter_window():
    longest_ms = LIMITS["dedup_window_ms"][1]
    shard = with_queue(window_ms=longest_ms)
    shard.do(with_id(1), BLOCK)
    renew(with_queue(shard), b"a")
    shard.after(longest_ms - 1)
    renew(shard, b"b")
    assert shard.do(with_id(1), BLOCK).count == 0
    shard.after(1)
    assert shard.do(with_id(1), BLOCK).count == 1


def test_digest_of_an_earlier_secret_is_taken_over_by_a_replacement():
    shard = with_queue()
    shard.do(with_id(1), BLOCK)
    renew(shard, b"a")
    shard.receive()
    committed = shard.do(Transaction([Ack("q", [claim(1)]), with_id(1)], [len(BLOCK)]), BLOCK)
    assert (committed.outcomes[1].count, shard.do(with_id(1), BLOCK).count) == (1, 0)
    check_records(shard.store)
