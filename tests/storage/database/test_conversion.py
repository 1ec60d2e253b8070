"""Converting a store to another key keeps its contents, and leaves one whole store whatever happens."""

import errno
import os
import shutil
import sys
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from tests.storage.database.disk_helpers import opened
from tests.storage.database.test_encryption import NEW, OLD, SECRET, SIZES, filled, flip, holders_of
from tests.storage.harness import dump, quick_directory, tick
from trimaran.storage.base.disk import DirectoryInUseError
from trimaran.storage.base.key_file import StorageKeyError
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.base.store_key import read_key_id
from trimaran.storage.database import conversion, disk_space, disk_store, state_copy, store_directory
from trimaran.storage.database.conversion import ConversionError
from trimaran.storage.log import rebuild
from trimaran.storage.log.format import HEADER_PAGES, PAGE_BYTES
from trimaran.storage.log.tolerance import Tolerance

SEGMENT_BYTES, BYTES_MAX = 32 * 1024, 1 << 21
either_source = pytest.mark.parametrize("keys", [[], [OLD]], ids=["adoption", "rotation"])


@pytest.fixture
def directory(monkeypatch):
    monkeypatch.setattr(disk_store, "SEGMENT_BYTES_MIN", SEGMENT_BYTES)
    monkeypatch.setattr(disk_space, "STATE_RESERVE_BYTES_MIN", SEGMENT_BYTES)
    monkeypatch.setattr(state_copy, "_TRANSACTION_BYTES", 10_000)
    with quick_directory() as folder:
        yield Path(folder) / "replica"


def create(directory, keys, **options):
    with closing(filled(directory, keys, bytes_max=BYTES_MAX, **options)) as store:
        store.begin()
        store.set_meta("born", b"yes")
        store.commit(store.last_index - 1)
    return contents(directory)


def reopen(directory, keys=(NEW, OLD)):
    return closing(opened(directory, keys=keys, identity="n1", bytes_max=BYTES_MAX))


def contents(directory, keys=(NEW, OLD)):
    with reopen(directory, keys) as store:
        assert (store.damage, store.has_lost_data, store.is_stateless) == (None, False, False)
        return dump(store, since=store.checkpoint_index + 1) | {"committed": store.committed_index}


def convert(directory, **tolerance):
    conversion.convert(directory, [NEW, OLD], SEGMENT_BYTES, Tolerance(**tolerance), lambda percent: None)


def assert_no_leftovers(directory):
    assert {path.name for path in directory.iterdir()} == {"store", "owner.lock"}
    assert not (directory / "store/replaced").exists()


@either_source
def test_conversion_keeps_everything_and_needs_only_the_new_key(directory, keys):
    expected = create(directory, keys)
    assert len(expected["journal"]) == len(expected["kept"]) == len(SIZES)
    convert(directory)
    assert_no_leftovers(directory)
    assert not holders_of(SECRET, directory)
    assert contents(directory, [NEW]) == expected
    with pytest.raises(StorageKeyError):
        contents(directory, [OLD])


@pytest.mark.slow
@either_source
def test_crash_at_any_line_leaves_one_whole_store(directory, keys):
    expected, moments = create(directory, keys), {}
    code = {module.__file__ for module in (conversion, state_copy, store_directory, rebuild, shutil)}

    def record_files(frame, event, _):
        if frame.f_code.co_filename not in code:
            return None
        stamp = tuple((path, path.stat().st_size, path.stat().st_mtime_ns) for path in sorted(directory.rglob("*")))
        if stamp not in moments:
            moments[stamp] = shutil.copytree(directory, directory.with_name(str(len(moments))))
        return record_files

    before = sys.gettrace()
    sys.settrace(record_files)
    try:
        convert(directory)
    finally:
        sys.settrace(before)
    assert any(not (moment / "store").exists() for moment in moments.values()), "no crash hit the swap"
    for moment in moments.values():
        restarted = shutil.copytree(moment, moment.with_suffix(".restarted"))
        assert contents(moment) == expected
        assert_no_leftovers(moment)
        convert(restarted)
        assert contents(restarted, [NEW]) == expected


@pytest.mark.slow
@pytest.mark.parametrize("call", ["pwritev", "posix_fallocate", "fdatasync", "fsync", "rename", "mkdir"])
def test_full_disk_at_any_call_leaves_one_whole_store(directory, monkeypatch, call):
    expected, real = create(directory, [OLD]), getattr(os, call)
    for successes in count():
        copy, calls = shutil.copytree(directory, directory.with_name(str(successes))), count()

        def failing(*arguments, calls=calls, successes=successes):
            if next(calls) >= successes:
                raise OSError(errno.ENOSPC, "No space left on device")
            return real(*arguments)

        with monkeypatch.context() as patch:
            patch.setattr(os, call, failing)
            try:
                convert(copy)
                break
            except ConversionError as error:
                message = str(error)
        assert "free space" in message
        assert contents(copy) == expected
        assert_no_leftovers(copy)
    assert successes > 0


def test_conversion_does_not_begin_without_space(directory, monkeypatch):
    create(directory, [])
    monkeypatch.setattr(conversion, "free_bytes", lambda path: 100_000)
    with pytest.raises(ConversionError, match=r"needs [\d,]+ bytes, but 100,000 are free"):
        convert(directory)


def test_store_stays_plain_until_the_upgrade_is_finished(directory):
    create(directory, [], level=8)
    with pytest.raises(ConversionError, match="without encryption"):
        convert(directory)
    assert read_key_id(directory / "store") == ""


def test_open_store_is_not_converted(directory):
    with closing(filled(directory, [])), pytest.raises(DirectoryInUseError):
        convert(directory)


@either_source
@pytest.mark.parametrize("page", [6, 32], ids=["applied", "unapplied"])
def test_damaged_body_is_left_for_a_repair(directory, keys, page):
    create(directory, keys)
    flip(min(directory.glob("store/log/*.log")), (HEADER_PAGES + page) * PAGE_BYTES)
    with pytest.raises(ConversionError, match=r"checksum.*trimaran scrub"):
        convert(directory)
    assert_no_leftovers(directory)


@pytest.mark.parametrize("is_synced", [False, True])
def test_bad_last_write_is_left_for_the_replica_to_see(directory, is_synced):
    create(directory, [])
    with reopen(directory) as store:
        for payload in (b"first", b"a torn entry"):
            with tick(store):
                store.append(store.last_index + 1, 3, payload)
        store._guard.stop(RuntimeError("the process ends"))
    (path,) = set(map(Path.resolve, holders_of(b"a torn entry", directory)))
    flip(path, path.read_bytes().index(b"a torn entry"))
    if not is_synced:
        (path.parent.parent / "last-frame").unlink()
    with pytest.raises(ConversionError, match="checksum" if is_synced else "recover from a crash"):
        convert(directory)
    with reopen(directory) as store:
        assert store.damage if is_synced else store.was_torn


def test_record_that_is_damaged_on_every_replica_stays_damaged(directory):
    create(directory, [])
    path, cause = directory / "store/state/data.mdb", "the value of b'value 101' does not match its checksum"
    path.write_bytes(path.read_bytes().replace(b"value 100", b"value 101"))
    with pytest.raises(ConversionError, match=cause):
        convert(directory)
    convert(directory, state_cause=cause)
    with reopen(directory, [NEW]) as store, pytest.raises(DamageError, match=cause):
        store.get(b"value 101")


def test_new_store_that_the_disk_has_garbled_is_discarded(directory, monkeypatch):
    expected, write_bodies = create(directory, []), rebuild.LogBuilder.write_bodies

    def garbling(builder, entries):
        write_bodies(builder, entries)
        flip(min(directory.glob("converting/log/*.kept")), 3 * PAGE_BYTES)

    monkeypatch.setattr(rebuild.LogBuilder, "write_bodies", garbling)
    with pytest.raises(ConversionError, match="fails verification"):
        convert(directory)
    assert contents(directory, []) == expected
