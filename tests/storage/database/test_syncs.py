"""The store syncs what it writes. `test_disk_store.py` checks the same with strace, which also sees LMDB's calls."""

import errno
import os
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests.storage.database.disk_helpers import BYTES_MAX, opened
from tests.storage.harness import finished, tick
from trimaran.storage.base.disk import sync_tree, write_back
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.database.lmdb_tables import open_tables

MIB = 1024 * 1024


@pytest.fixture
def events(monkeypatch):
    """Each write and sync, with the path of its file."""
    found = []

    def record(name, kind):
        real = getattr(os, name)

        def call(descriptor, *arguments):
            found.append((kind, Path(f"/proc/self/fd/{descriptor}").readlink()))
            return real(descriptor, *arguments)

        monkeypatch.setattr(os, name, call)

    for name, kind in {"pwritev": "write", "pwrite": "write", "fdatasync": "sync", "fsync": "sync"}.items():
        record(name, kind)
    return found


CHANGES = {
    "entry": lambda store: store.append(3, 1, b"body"),
    "empty entry": lambda store: store.append(3, 1, b""),
    "truncation": lambda store: store.truncate(2),
    "vote": lambda store: store.set_meta("vote", b"n2"),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_commit_syncs_the_log_after_its_write_and_before_a_checkpoint(change, events, tmp_path, monkeypatch):
    def write_checkpoint(*arguments, real=LmdbState.write_checkpoint):
        events.append(("checkpoint", None))
        real(*arguments)

    monkeypatch.setattr(LmdbState, "write_checkpoint", write_checkpoint)
    with closing(opened(tmp_path)) as store:
        with tick(store):
            store.append(1, 1, b"first")
            store.append(2, 1, b"second")
        events.clear()
        with tick(store):
            change(store)
            store.request_checkpoint()
        steps = [kind for kind, path in events if not path or path.suffix == ".log"]
        assert steps[-3:] == ["write", "sync", "checkpoint"]


def test_checkpoints_are_synced_by_lmdb(tmp_path):
    with open_tables(tmp_path, BYTES_MAX, shared=True).env as env:
        assert (env.flags()["sync"], env.flags()["metasync"], env.flags()["writemap"]) == (True, True, False)


def test_tree_is_synced_from_its_files_upwards(events, tmp_path):
    file = tmp_path.resolve() / "folder/file"
    file.parent.mkdir()
    file.touch()
    sync_tree(tmp_path)
    assert [path for _, path in events if path.is_relative_to(file.parents[1])] == [file, *file.parents[:2]]


def dirty_bytes_dropped_by(close) -> int:
    """Return how much data had not reached the disk when `close()` deleted its file."""

    def cancelled() -> int:
        return int(Path("/proc/self/io").read_text().partition("cancelled_write_bytes:")[2])

    before = cancelled()
    close()
    return cancelled() - before


def test_snapshots_reach_the_disk_in_small_steps_at_both_ends(tmp_path):
    """Hundreds of megabytes at once would delay the syncs of all other replicas on that disk."""
    with tempfile.TemporaryFile(dir=tmp_path, buffering=0) as file:
        file.write(bytes(4 * MIB))
        if not Path("/proc/self/io").exists() or not dirty_bytes_dropped_by(file.close):
            pytest.skip("this file system does not account for dirty pages")
    with closing(opened(tmp_path / "leader")) as leader, closing(opened(tmp_path / "follower")) as follower:
        with tick(leader):
            leader.append(1, 1, b"entry")
            leader.set_applied(1, 1)
            for number in range(16):
                leader.put(b"k%d" % number, bytes(MIB))
            leader.request_checkpoint()
        snapshot = finished(leader.start_snapshot())
        assert snapshot.size > 16 * MIB
        installer = follower.start_install()
        installer.begin_state(snapshot.size)
        for offset in range(0, snapshot.size, 100_000):
            installer.write(offset, snapshot.read(offset, 100_000))
        dirty = [dirty_bytes_dropped_by(snapshot.close), dirty_bytes_dropped_by(installer.abandon)]
        assert max(dirty) <= 4 * MIB, dirty


def test_failed_writeback_raises():
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        write_back(-1, 0, MIB)
