"""Operations, queries and outcomes of upgrades: raising the level, and adopting a migrated state."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag

LEVEL_NUMBER_MAX = 65_535
"""Upper bound of any level, also of those that only later releases implement."""


class RaiseLevel(Command["CurrentLevel"], frozen=True, tag=operation_tag):
    """Raise the level, from the next log entry on. A level that is already as high is kept."""

    level: int

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 < self.level <= LEVEL_NUMBER_MAX


class CurrentLevel(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The level after a `RaiseLevel`."""

    level: int


class AdoptMigration(Command[Done], frozen=True, tag=operation_tag):
    """Declare valid the state of the replicas that had applied `applied_index` when they were migrated."""

    applied_index: int


class FindIdempotencyKey(Returns["IdempotencyKeyFound"], frozen=True, tag=operation_tag):
    """Look up the idempotency record under the digest `key`."""

    key: bytes


class IdempotencyKeyFound(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The fingerprint of the request that is stored under the key; None if there is none."""

    fingerprint: bytes | None
