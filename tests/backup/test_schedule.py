"""A scheduled backup is monitored from its start, whether or not it ever succeeds."""

import asyncio
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from tests.backup.test_processes import start, trimaran
from tests.processes.nodes import Cluster
from tests.waiting import eventually
from trimaran.cluster.backup import connection
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.backup import RecordBackup
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.records.backup import NO_BACKUP_MS

STATUS = "/v1/cluster/backup"


@asynccontextmanager
async def running(*arguments):
    process = await start(*arguments)
    try:
        yield process
    finally:
        process.kill()
        await process.communicate()


async def is_overdue(cluster: Cluster) -> bool:
    problems = (await cluster.ok("n1", "GET", "/v1/problems"))["problems"]
    return any(each["code"] == "backup-overdue" for each in problems)


@pytest.mark.extended
@pytest.mark.processes
async def test_backup_that_exits_hangs_or_keeps_failing_is_reported_until_it_succeeds(tmp_path):
    destination, key = tmp_path / "backups", tmp_path / "backup.key"
    async with Cluster(tmp_path, 1) as cluster:
        backup = ("backup", "run", destination, "--data", cluster.nodes["n1"].directory)

        async def has_succeeded() -> bool:
            return (await cluster.ok("n1", "GET", STATUS))["last_backup"] is not None

        assert "cannot read the backup key" in await trimaran(*backup, "--key", key, "--every", "1d", code=1)
        assert await is_overdue(cluster)
        await cluster.ok("n1", "DELETE", STATUS)
        assert not await is_overdue(cluster)

        os.mkfifo(key)  # opening it blocks
        async with running(*backup, "--key", key, "--every", "1d"):
            await eventually(lambda: is_overdue(cluster), "a hanging backup is reported")
        await cluster.ok("n1", "DELETE", STATUS)

        destination.write_text("not a directory")
        async with running(*backup, "--plain", "--every", "1d") as process:
            assert b"Trying again" in await process.stderr.readline()
            await eventually(lambda: is_overdue(cluster), "a failing backup is reported")
            destination.unlink()
            await eventually(has_succeeded, "the backup is recorded")
        before = await cluster.ok("n1", "GET", STATUS)

        await trimaran(*backup, "--key", tmp_path / "absent", "--every", "1h", code=1)
        assert await cluster.ok("n1", "GET", STATUS) == before | {"every_ms": 3_600_000}
        assert not await is_overdue(cluster)


async def test_backup_schedule_is_retried_and_never_replaces_a_point_of_its_own_process(monkeypatch):
    monkeypatch.setattr(connection, "RECORD_RETRY_S", 0)
    backup = connection.BackupConnection("n1", "unix:/nonexistent", None)
    submitted = []

    async def submit(operation, timeout_ms):
        submitted.append(operation)
        if len(submitted) == 1:
            return SimpleNamespace(outcome=Refused(UPGRADE_NOT_FINISHED))
        if len(submitted) == 2:
            await asyncio.to_thread(backup.record, 5000, 60)  # the writer finishes a point meanwhile
            raise ClusterError("not_done", "no leader")
        return SimpleNamespace(outcome=Done())

    monkeypatch.setattr(backup, "submit", submit)
    await backup.record_schedule(60)
    assert submitted == [RecordBackup(NO_BACKUP_MS, 60)] * 2 + [RecordBackup(5000, 60)] * 2
