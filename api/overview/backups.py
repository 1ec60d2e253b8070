"""Problems of backups and restores: an overdue backup, and a restored cluster that is still paused."""

from __future__ import annotations

from collections.abc import Iterator

from aiohttp import web

from trimaran.api.http.times import timestamp
from trimaran.api.native.submit import continue_local_read
from trimaran.cluster.client.problems import Finding
from trimaran.storage.operations.backup import BackupStatus, GetBackupStatus
from trimaran.storage.operations.refusals import Refused

MISSED_INTERVALS = 3
"""A backup is overdue after this many intervals without one. The alert TrimaranBackupOverdue uses the same number."""


async def read_backup_status(request: web.Request) -> BackupStatus:
    """Read the status from this node's replica. It is empty below level 8. Raises `ClusterError`."""
    outcome = (await continue_local_read(request, GetBackupStatus())).outcome
    return BackupStatus() if isinstance(outcome, Refused) else outcome


def backup_problems(status: BackupStatus, now_ms: int) -> Iterator[Finding]:
    """Yield a finding if the cluster is paused, and one if a backup is overdue."""
    restore, backup = status.restore, status.backup
    if restore is not None and restore.is_paused:
        what = (
            f"The cluster was restored to {timestamp(restore.restored_to_ms)} and is paused: "
            "messages cannot be sent or received"
        )
        remedy = "Check the queues, raise retention_ms where restored messages would expire, and resume the cluster."
        yield Finding("cluster-paused", "critical", what, remedy, "trimaran cluster resume")
    if backup is not None and backup.every_ms:
        overdue_ms = backup.at_ms + MISSED_INTERVALS * backup.every_ms
        if now_ms > overdue_ms:
            what = f"The backup is overdue: the last one was taken at {timestamp(backup.at_ms)}"
            remedy = (
                "Check the log of trimaran backup run, and start it again. "
                "If backups were stopped on purpose, run trimaran cluster forget-backups."
            )
            yield Finding("backup-overdue", "warning", what, remedy, since_ms=overdue_ms)
