"""A data directory that was copied into place is made durable before a node uses it."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from trimaran.cluster.replica.identity import IdentityError, claim_directory

PEERS = {"n1": "127.0.0.1:7800"}


@pytest.fixture
def copy(tmp_path):
    original = tmp_path / "original"
    claim_directory(original, "n1", PEERS)
    for name in ("shard-0/store/log/1.log", "shard-1.1/store/state/data.mdb", "shard-0/damaged/log/1.log"):
        (original / name).parent.mkdir(parents=True)
        (original / name).write_bytes(b"x")
    return Path(shutil.copytree(original, tmp_path / "copy"))


def test_every_file_and_folder_in_use_is_synced(copy, monkeypatch):
    expected = {path.stat().st_ino for path in (copy, *copy.rglob("*")) if "damaged" not in path.parts}
    os.mkfifo(copy / "opening this would block")
    (copy / "dangling link").symlink_to("missing")
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    claim_directory(copy, "n1", PEERS)
    assert synced == expected


def test_copy_that_cannot_be_written_to_the_disk_is_refused(copy, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(IdentityError, match="cannot be used: Input/output error"):
        claim_directory(copy, "n1", PEERS)
