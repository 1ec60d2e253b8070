"""The store syncs what it writes. `test_disk_store.py` checks the same with strace, which also sees LMDB's calls."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.storage.database.disk_helpers import BYTES_MAX, opened
from tests.storage.harness import tick
from trimaran.storage.base.disk import sync_tree
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.database.lmdb_tables import open_tables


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
