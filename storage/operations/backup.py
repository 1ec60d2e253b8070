"""Operations, queries and outcomes of backups and restores. From level 8."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import TIME_END_MS
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import LastBackup, Restore

ID_GAP_MAX = 2**51
"""At a thousand ids per millisecond, this covers a backup that is 70 years old. JSON parsers lose ids above 2^53."""


class RecordBackup(Command[Done], frozen=True, tag=operation_tag):
    """Record that a restore point was written, so that an overdue backup can be reported."""

    at_ms: int
    every_ms: int = 0
    """The interval at which backups are expected. With 0, a recorded interval stays in force."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 < self.at_ms < TIME_END_MS and 0 <= self.every_ms < TIME_END_MS


class ForgetBackups(Command[Done], frozen=True, tag=operation_tag):
    """Delete the record of the last backup, so that no further one is expected."""


class MarkRestored(Command[Done], frozen=True, tag=operation_tag):
    """Pause a restored cluster, and skip the message ids that the original may have used after the backup.

    A restore appends this operation to the log. It takes effect for the operations that follow it.
    """

    id_gap: int
    remove_keys: bool
    """Whether to delete all access keys."""
    restored_to_ms: int

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.id_gap <= ID_GAP_MAX and 0 <= self.restored_to_ms < TIME_END_MS


class ResumeCluster(Command[Done], frozen=True, tag=operation_tag):
    """End the pause after a restore. This has no effect on a cluster that is not paused."""


class GetBackupStatus(Returns["BackupStatus"], frozen=True, tag=operation_tag):
    """Read the records of the last backup and the last restore."""


class BackupStatus(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The last backup and the last restore, if any."""

    backup: LastBackup | None = None
    restore: Restore | None = None


BackupOperation = RecordBackup | ForgetBackups | MarkRestored | ResumeCluster
