"""Operations, queries and outcomes of access keys."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import ACCESS_NOTE_BYTES_MAX, ACCESS_PATTERNS_MAX, ACCESS_SEALED_BYTES_MAX, fits
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import AccessKey, Quota
from trimaran.storage.roles import ADMIN, ALL_QUEUES, KEY_ID, ROLES, is_pattern

# --- operations -------------------------------------------------------------------------------------------------------


class CreateAccessKey(Command["AccessKeyCreated"], frozen=True, tag=operation_tag):
    """Create an access key. See `storage.records.AccessKey`."""

    id: str
    sealed: bytes
    roles: list[str]
    queues: list[str]
    note: str = ""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return (
            KEY_ID.fullmatch(self.id) is not None
            and 0 < len(self.sealed) <= ACCESS_SEALED_BYTES_MAX
            and 0 < len(set(self.roles)) == len(self.roles)
            and set(self.roles) <= set(ROLES)
            and 0 < len(self.queues) <= ACCESS_PATTERNS_MAX
            and all(map(is_pattern, self.queues))
            and (ADMIN not in self.roles or self.queues == [ALL_QUEUES])
            and fits(self.note, ACCESS_NOTE_BYTES_MAX)
        )


class RevokeAccessKey(Command[Done], frozen=True, tag=operation_tag):
    """Revoke an access key."""

    id: str


# --- queries ----------------------------------------------------------------------------------------------------------


class ListAccessKeys(Returns["AccessKeyList"], frozen=True, tag=operation_tag):
    """List all access keys, by id."""


# --- outcomes ---------------------------------------------------------------------------------------------------------


class AccessKeyCreated(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The access key was created. A retry of the operation returns the key that was created first."""

    key: AccessKey


class AccessKeyList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """All access keys, and all quotas."""

    keys: list[AccessKey]
    changed_index: int
    """The index of the log entry that last created or revoked a key, or set a quota; 0 if there was none."""
    quotas: list[Quota] = []


AccessKeyOperation = CreateAccessKey | RevokeAccessKey
AccessKeyQuery = ListAccessKeys
AccessKeyOutcome = AccessKeyCreated | AccessKeyList
