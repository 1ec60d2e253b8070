"""Operations, queries and outcomes of access keys."""

from __future__ import annotations

import msgspec

from trimaran.storage.levels import LEVEL_MIN, READ_ONLY_ROLES_LEVEL
from trimaran.storage.limits import ACCESS_NOTE_BYTES_MAX, ACCESS_PATTERNS_MAX, ACCESS_SEALED_BYTES_MAX, fits
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.traits import CommandTraits, Scope, Traits, fixed_cost
from trimaran.storage.records import AccessKey, Quota
from trimaran.storage.rights import Right
from trimaran.storage.roles import ADMIN, ALL_QUEUES, KEY_ID, READ_ONLY_ROLES, ROLES, is_pattern

# --- operations -------------------------------------------------------------------------------------------------------


class CreateAccessKey(Command["AccessKeyCreated"], frozen=True, tag=26):
    """Create an access key. See `storage.records.AccessKey`."""

    traits = CommandTraits(
        LEVEL_MIN,
        Right.ADMINISTER,
        Scope.ONE_SHARD,
        adds_data=False,
        runs_while_paused=True,
        only_moves_messages=False,
        cost=fixed_cost,
    )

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

    @property
    def level_required_by_values(self) -> int:
        """See `Returns`."""
        return READ_ONLY_ROLES_LEVEL if any(role in READ_ONLY_ROLES for role in self.roles) else LEVEL_MIN


class RevokeAccessKey(Command[Done], frozen=True, tag=27):
    """Revoke an access key."""

    traits = CommandTraits(
        LEVEL_MIN,
        Right.ADMINISTER,
        Scope.ONE_SHARD,
        adds_data=False,
        runs_while_paused=True,
        only_moves_messages=False,
        cost=fixed_cost,
    )

    id: str


# --- queries ----------------------------------------------------------------------------------------------------------


class ListAccessKeys(Returns["AccessKeyList"], frozen=True, tag=51):
    """List all access keys, by id."""

    traits = Traits(LEVEL_MIN, Right.ADMINISTER, Scope.ONE_SHARD)


# --- outcomes ---------------------------------------------------------------------------------------------------------


class AccessKeyCreated(msgspec.Struct, array_like=True, frozen=True, tag=18):
    """The access key was created. A retry of the operation returns the key that was created first."""

    key: AccessKey


class AccessKeyList(msgspec.Struct, array_like=True, frozen=True, tag=51):
    """All access keys, and all quotas."""

    keys: list[AccessKey]
    changed_index: int
    """The index of the log entry that last created or revoked a key, or set a quota; 0 if there was none."""
    quotas: list[Quota] = []


AccessKeyOperation = CreateAccessKey | RevokeAccessKey
AccessKeyQuery = ListAccessKeys
AccessKeyOutcome = AccessKeyCreated | AccessKeyList
