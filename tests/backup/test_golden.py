"""Backups that earlier releases wrote, which every later release must restore. Never change their files.

When the format changes, add one with `python -m tests.backup.test_golden`.
"""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests.backup.harness import KEY, BackedUpCluster, RestoredCluster, body
from trimaran.cluster.backup.catalog import Catalog
from trimaran.cluster.backup.destination import Directory
from trimaran.cluster.backup.objects import FORMAT, Codec
from trimaran.cluster.backup.writer import BackupPlan

GOLDEN = Path(__file__).parent / "golden"
KEYS = {"encrypted": KEY, "plain": None}


def write(root: Path, key: bytes | None) -> None:
    """Write a full snapshot, an incremental one, and a log point."""
    with tempfile.TemporaryDirectory() as directory, closing(BackedUpCluster(Path(directory), "a")) as cluster:
        process = cluster.serve("q").writer(BackupPlan(every_ms=60_000, follows=True), Directory(root), key)
        cluster.produce("q", 3)
        process.snapshot()
        cluster.produce("q", 3)
        cluster.consume("q", 1)
        process.snapshot()
        cluster.produce("q", 3)
        cluster.consume("q", 1)
        process.follow(cluster.now_s + 0.1)


@pytest.mark.parametrize("kind", KEYS)
@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_golden_backup_restores(tmp_path, version, kind):
    catalog = Catalog(Directory(GOLDEN / f"format-{version}-{kind}"), Codec(KEYS[kind]), "c")
    with RestoredCluster(tmp_path, catalog, catalog.point(3)) as restored:
        assert restored.resume().consume("q") == [body(number) for number in range(2, 9)]


if __name__ == "__main__":
    for name, each in KEYS.items():
        if not (target := GOLDEN / f"format-{FORMAT}-{name}").exists():
            write(target, each)
