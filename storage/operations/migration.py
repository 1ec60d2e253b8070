"""Operations for a cluster whose stores were migrated from format 2. See `cluster.replica.migration`."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command


class AdoptMigration(Command, frozen=True, tag=91):
    """Declare valid the state of the replicas that had applied `applied_index` when they were migrated. → `Done`."""

    applied_index: int


class FindIdempotencyKey(msgspec.Struct, array_like=True, frozen=True, tag=92):
    """Look up the idempotency record under the digest `key`. → `IdempotencyKeyFound`."""

    key: bytes


class IdempotencyKeyFound(msgspec.Struct, array_like=True, frozen=True, tag=92):
    """The fingerprint of the request that is stored under the key; None if there is none."""

    fingerprint: bytes | None
