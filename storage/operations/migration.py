"""Operations for a cluster whose stores were migrated from format 2. See `cluster.replica.migration`."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag


class AdoptMigration(Command[Done], frozen=True, tag=operation_tag):
    """Declare valid the state of the replicas that had applied `applied_index` when they were migrated."""

    applied_index: int


class FindIdempotencyKey(Returns["IdempotencyKeyFound"], frozen=True, tag=operation_tag):
    """Look up the idempotency record under the digest `key`."""

    key: bytes


class IdempotencyKeyFound(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The fingerprint of the request that is stored under the key; None if there is none."""

    fingerprint: bytes | None
