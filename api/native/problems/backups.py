"""Problems of backups and restores: an overdue or missing backup, and a restored cluster that is still paused."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from aiohttp import web

from trimaran.api.gateway.submit import continue_local_read
from trimaran.api.http.times import timestamp
from trimaran.cluster.diagnosis.problems import Finding, finding
from trimaran.storage.operations.backup import BackupStatus, GetBackupStatus
from trimaran.storage.operations.refusals import Refused

MISSED_INTERVALS = 3
"""A backup is overdue after this many intervals without one. The alert TrimaranBackupOverdue uses the same number."""


async def read_backup_status(request: web.Request) -> BackupStatus:
    """Read the status from this node's replica. Raises `ClusterError`."""
    outcome = (await continue_local_read(request, GetBackupStatus())).outcome
    return BackupStatus() if isinstance(outcome, Refused) else outcome


def _is_outage(found: Finding) -> bool:
    return found.code == "no-majority" or (found.code.startswith("shard-") and found.code.endswith("-unavailable"))


def backup_problems(status: BackupStatus, now_ms: int, others: Iterable[Finding]) -> Iterator[Finding]:
    """Yield a finding if the cluster is paused, and one if a backup is overdue. `others` are the known problems."""
    restore = status.restore
    backup = status.backup
    if restore is not None and restore.is_paused:
        what = (
            f"The cluster was restored to {timestamp(restore.restored_to_ms)} and is paused: "
            "messages cannot be sent or received"
        )
        yield finding("cluster-paused", what, lacks_leader=any(map(_is_outage, others)))
    if backup is not None and backup.every_ms:
        if backup.taken_ms is None:
            yield finding("backup-overdue", "Backups are scheduled, but none has succeeded yet", is_first=True)
        elif now_ms > (overdue_ms := backup.taken_ms + MISSED_INTERVALS * backup.every_ms):
            what = f"The backup is overdue: the last one was taken at {timestamp(backup.taken_ms)}"
            yield finding("backup-overdue", what, since_ms=overdue_ms)
