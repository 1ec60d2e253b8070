"""Encrypted stores: no readable content, key errors that change nothing, and snapshots between different keys."""

import gc
import os
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from tests.storage.database.disk_helpers import opened
from tests.storage.harness import (
    add_chunk,
    at_level,
    body,
    checked,
    dump,
    finished,
    snapshot_chunks,
    tick,
    transfer_bodies,
)
from trimaran.storage.base.background import UNTHROTTLED
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.disk import quarantine_store
from trimaran.storage.base.key_file import StorageKeyError
from trimaran.storage.base.protocols import DamageError, SnapshotError
from trimaran.storage.base.store_key import read_key_id
from trimaran.storage.database import formats, snapshot_install
from trimaran.storage.database.checksums import codec_for
from trimaran.storage.database.lmdb_verification import verify_file
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.log.encrypted_files import DATA_BYTES
from trimaran.storage.log.format import HEADER_PAGES, PAGE_BYTES

OLD, NEW = StorageKey(b"o" * 32), StorageKey(b"n" * 32)
SECRET = b"confidential"
SIZES = (0, 1, 100, DATA_BYTES - 1, DATA_BYTES, PAGE_BYTES + 1, 40_000)


def filled(directory, keys, level=LEVEL_MAX, **options):
    """Return a store with live, dead and unapplied entries, whose bodies and values all contain `SECRET`."""
    store = at_level(opened(directory, keys=keys, identity="n1", **options), level)
    with tick(store):
        for index, size in enumerate(SIZES * 3, 1):
            store.append(index, 2, body((SECRET * size)[:size]))
            if index <= len(SIZES):
                add_chunk(store, index, size)
                store.put(b"value %d" % size, (SECRET * size)[:size])
        store.set_applied(2 * len(SIZES), 2)
        store.set_meta("hard", b"term 3, voted for n2")
    return store


def files_of(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def holders_of(text, directory):
    """Return the files below `directory` that contain `text`, including open ones that have no name."""
    gc.collect()  # closes the files of closed stores
    unnamed = [path for path in Path("/proc/self/fd").iterdir() if os.path.realpath(path).startswith(f"{directory}/")]
    return [path for path in (*directory.rglob("*"), *unnamed) if path.is_file() and text in path.read_bytes()]


def flip(path, position):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, position)[0] ^ 1]), position)


def test_only_a_store_without_a_key_has_readable_files(tmp_path):
    filled(tmp_path / "plain", []).close()
    filled(tmp_path / "encrypted", [OLD]).close()
    assert {path.suffix for path in holders_of(SECRET, tmp_path / "plain")} == {".log", ".mdb"}
    for text in (SECRET, OLD.secret, OLD.state_key, OLD.log_key):
        assert not holders_of(text, tmp_path / "encrypted")


@pytest.mark.parametrize(("keys", "said"), [([], "is not set"), ([NEW], f"has only {NEW.id}")])
@pytest.mark.parametrize("is_stateless", [False, True])
def test_missing_or_wrong_key_changes_no_file(tmp_path, keys, said, is_stateless):
    filled(tmp_path, [OLD]).close()
    if is_stateless:
        quarantine_store(tmp_path, keeps_log=True)
        assert read_key_id(tmp_path / "damaged") == OLD.id
    (tmp_path / "owner.lock").unlink()
    before = files_of(tmp_path)
    with pytest.raises(StorageKeyError, match=f"{OLD.id}, but --storage-key {said}"):
        opened(tmp_path, keys=keys, identity="n1")
    assert files_of(tmp_path) == before


@pytest.mark.parametrize("keys", [[], [OLD]])
def test_existing_store_keeps_its_key_when_it_is_opened(tmp_path, keys):
    with closing(filled(tmp_path, keys)) as store:
        expected = dump(store)
    with closing(opened(tmp_path, keys=[NEW, OLD], identity="n1")) as store:
        assert (dump(store), store.is_encrypted) == (expected, bool(keys))


def test_lost_marker_is_restored_and_is_never_taken_for_damage(tmp_path):
    with closing(filled(tmp_path, [OLD])) as store:
        expected = dump(store)
    (tmp_path / f"store/key-{OLD.id}").unlink()
    with pytest.raises(StorageKeyError, match=OLD.id):
        opened(tmp_path, identity="n1")
    with closing(opened(tmp_path, keys=[NEW, OLD], identity="n1")) as store:
        assert dump(store) == expected


def test_older_release_refuses_an_encrypted_store_at_any_level(tmp_path, monkeypatch):
    filled(tmp_path, [OLD], level=8).close()
    (tmp_path / f"store/key-{OLD.id}").unlink()  # it does not look for the marker
    monkeypatch.setattr(formats, "FORMAT_MAX", 8)
    with pytest.raises(formats.NewerFormatError):
        opened(tmp_path, identity="n1")


def test_bad_tag_under_the_right_key_is_damage_that_a_plain_peer_repairs(tmp_path):
    with closing(filled(tmp_path / "peer", [])) as peer:
        filled(tmp_path / "own", [OLD]).close()
        flip(min(tmp_path.glob("own/store/log/*.log")), (HEADER_PAGES + 7) * PAGE_BYTES - 1)
        with closing(opened(tmp_path / "own", keys=[OLD], identity="n1")) as store:
            assert store.damage.entries == {len(SIZES)}
            store.repair.apply_patches([peer.repair.read_patch(store.repair.damaged_entry(len(SIZES)))])
            finished(store.start_check(UNTHROTTLED))
            assert dump(store)["kept"] == dump(peer)["kept"]


def test_unreadable_last_frame_counts_as_torn(tmp_path):
    store = opened(tmp_path, keys=[OLD])
    for index in (1, 2):
        with tick(store):
            store.append(index, 1, b"entry")
    store._guard.stop(RuntimeError("the process ends"))
    store.close()
    (tmp_path / "store/last-frame").unlink()  # it would prove that the frame was synced
    flip(min(tmp_path.glob("store/log/*.log")), (HEADER_PAGES + 2) * PAGE_BYTES - 1)
    with closing(opened(tmp_path, keys=[OLD])) as store:
        assert (store.last_index, store.was_torn, store.has_lost_data) == (1, True, False)


def test_value_is_bound_to_its_key_and_verified_after_a_crash(tmp_path):
    filled(tmp_path, [OLD]).close()
    path, values = tmp_path / "store/state/data.mdb", codec_for(OLD.state_key)
    assert verify_file(path, values) is None
    path.write_bytes(path.read_bytes().replace(b"value 100", b"value 101"))
    assert "value 101" in str(verify_file(path, values))
    with closing(opened(tmp_path, keys=[OLD], identity="n1")) as store, pytest.raises(DamageError, match="value 101"):
        store.get(b"value 101")


def received(store, source):
    """Transfer a snapshot in chunks that split its trailer, and return the installer and the open snapshot."""
    installer, snapshot = transfer_bodies(store, source, source.checkpoint_index), finished(source.start_snapshot())
    installer.begin_state(snapshot.size)
    for chunk in snapshot_chunks(snapshot, 31):
        installer.write(*chunk)
    return installer, snapshot


@pytest.mark.parametrize(("sender", "receiver"), list(product([[], [OLD]], [[], [OLD], [NEW]])))
def test_snapshot_needs_no_shared_key_and_writes_no_key(tmp_path, sender, receiver):
    with closing(filled(tmp_path / "a", sender)) as source, closing(opened(tmp_path / "b", keys=receiver)) as store:
        installer, snapshot = received(store, source)
        assert not holders_of(OLD.state_key, tmp_path)
        assert bool(holders_of(SECRET, tmp_path)) != bool(sender and receiver)
        checked(installer, snapshot.applied).finish()
        expected = dump(source)
    assert bool(holders_of(SECRET, tmp_path / "b")) != bool(receiver)
    with closing(opened(tmp_path / "b", keys=receiver)) as store:
        assert (dump(store)["state"], dump(store)["kept"]) == (expected["state"], expected["kept"])


def test_snapshot_without_space_for_its_conversion_fails_only_the_transfer(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_install, "free_bytes", lambda path: 1000)
    with closing(filled(tmp_path / "a", [OLD])) as source, closing(opened(tmp_path / "b", keys=[NEW])) as store:
        installer, snapshot = received(store, source)
        with pytest.raises(SnapshotError, match="not enough space to convert"):
            checked(installer, snapshot.applied)
        assert not store.is_stopped
    assert not list(tmp_path.glob("b/store/state/incoming*"))


def test_only_replica_may_salvage_an_unreadable_frame_but_not_a_missing_file(tmp_path):
    with closing(opened(tmp_path, keys=[OLD])) as store:
        for index in (1, 2, 3):
            with tick(store):
                store.append(index, 1, body(SECRET))
                add_chunk(store, index, len(SECRET))
                store.set_applied(index, 1)
    flip(path := min(tmp_path.glob("store/log/*.log")), (HEADER_PAGES + 1) * PAGE_BYTES + 2000)
    with closing(opened(tmp_path, keys=[OLD])) as store:
        assert (store.damage.entries, store.repair.is_salvageable_alone(store.damage)) == ({2}, True)
    path.unlink()
    with closing(opened(tmp_path, keys=[OLD])) as store:
        assert not store.repair.is_salvageable_alone(store.damage)
