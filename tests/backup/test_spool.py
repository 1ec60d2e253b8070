"""The temporary files of an encrypted store's backup reveal neither its contents nor its key."""

from contextlib import closing

import pytest

from tests.storage.database.test_encryption import OLD, SECRET, filled, holders_of
from tests.storage.harness import finished, snapshot_chunks
from trimaran.cluster.backup.catalog import Catalog, Uploads
from trimaran.cluster.backup.destination import Directory
from trimaran.cluster.backup.errors import PlainBackupError
from trimaran.cluster.backup.objects import Codec
from trimaran.cluster.backup.snapshot import _Installer
from trimaran.cluster.backup.space import no_check


def spool(tmp_path, backup_key):
    uploads = Uploads(Catalog(Directory(tmp_path), Codec(backup_key), "c"), 1, 0)
    with (
        closing(filled(tmp_path / "source", [OLD])) as source,
        (tmp_path / "state").open("w+b") as state,
        (tmp_path / "bodies").open("w+b") as bodies,
    ):
        installer, snapshot = _Installer(uploads, 0, no_check, state, bodies), finished(source.start_snapshot())
        installer.add(finished(source.start_body_read(0, 1 << 20)).result)
        installer.begin_state(snapshot.size)
        for chunk in snapshot_chunks(snapshot):
            installer.write(*chunk)
        installer.check(snapshot.applied)


def test_spool_files_are_unreadable(tmp_path):
    spool(tmp_path, bytes(32))
    assert min((tmp_path / name).stat().st_size for name in ("state", "bodies")) > 40_000
    assert holders_of(SECRET, tmp_path) == holders_of(OLD.state_key, tmp_path) == []


def test_plain_backup_refuses_an_encrypted_source_even_if_the_leader_is_not_encrypted(tmp_path):
    with pytest.raises(PlainBackupError):
        spool(tmp_path, None)
