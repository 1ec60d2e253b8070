"""Access keys. They are part of the replicated state, so every replica has the same ones. Gateways enforce them.

A key's secret is sealed with a key that is not in any store, and only gateways unseal it. A key's roles determine the
allowed actions, and its patterns the allowed queues. A `*` matches zero or more characters.
"""

from __future__ import annotations

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.limits import (
    ACCESS_KEYS_MAX,
)
from trimaran.storage.operations.access_keys import (
    AccessKeyCreated,
    AccessKeyOperation,
    CreateAccessKey,
    RevokeAccessKey,
)
from trimaran.storage.operations.command import Done, level_of
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.refusals import (
    ACCESS_KEY_EXISTS,
    ACCESS_KEY_LIMIT,
    ACCESS_KEY_NOT_FOUND,
    FIRST_ADMIN,
    LAST_ADMIN,
    MALFORMED,
    Refused,
)
from trimaran.storage.records import AccessKey, AccessSummary
from trimaran.storage.roles import ADMIN
from trimaran.storage.work.unit_of_work import UnitOfWork


def apply(work: UnitOfWork, operation: AccessKeyOperation) -> Outcome:
    """Create or revoke an access key."""
    match operation:
        case CreateAccessKey():
            return create_access_key(work, operation)
        case RevokeAccessKey():
            return revoke_access_key(work, operation)


def create_access_key(work: UnitOfWork, operation: CreateAccessKey) -> Outcome:
    """Create a key. The first must be an admin key, so that further keys can be created."""
    if level_of(operation) > work.level:
        # A release whose highest level is the current one refuses this operation in the same way.
        return Refused(MALFORMED)
    access = _access(work)
    if work.state.get(keys.access_key(operation.id)) is not None:
        return Refused(ACCESS_KEY_EXISTS)
    if access.keys >= ACCESS_KEYS_MAX:
        return Refused(ACCESS_KEY_LIMIT, ACCESS_KEYS_MAX)
    is_admin = ADMIN in operation.roles
    if not (access.admins or is_admin):
        return Refused(FIRST_ADMIN)
    key = AccessKey(
        operation.id, operation.sealed, operation.roles, operation.queues, operation.note, created_ms=work.now_ms
    )
    work.state.put(keys.access_key(key.id), records.encode(key))
    _put(work, AccessSummary(access.keys + 1, access.admins + is_admin, work.index))
    return AccessKeyCreated(key)


def revoke_access_key(work: UnitOfWork, operation: RevokeAccessKey) -> Outcome:
    """Revoke a key. The last admin key must be revoked last, or the remaining keys could not be managed."""
    access = _access(work)
    found = work.state.get(keys.access_key(operation.id))
    if found is None:
        return Refused(ACCESS_KEY_NOT_FOUND)
    is_admin = ADMIN in records.decode_access_key(found).roles
    if is_admin and access.admins == 1 and access.keys > 1:
        return Refused(LAST_ADMIN)
    work.state.delete(keys.access_key(operation.id))
    _put(work, AccessSummary(access.keys - 1, access.admins - is_admin, work.index))
    return Done()


def remove_all_keys(work: UnitOfWork) -> None:
    """Delete every access key, so that the cluster needs none."""
    for key in [key for key, _ in work.state.scan(keys.ACCESS) if key != keys.ACCESS]:
        work.state.delete(key)
    _put(work, AccessSummary(0, 0, work.index))


def touch(work: UnitOfWork) -> None:
    """Make gateways refetch the access keys, and the quotas that are returned with them."""
    _put(work, msgspec.structs.replace(_access(work), changed_index=work.index))


def _access(work: UnitOfWork) -> AccessSummary:
    found = work.state.get(keys.ACCESS)
    return AccessSummary() if found is None else records.decode_access(found)


def _put(work: UnitOfWork, access: AccessSummary) -> None:
    work.state.put(keys.ACCESS, records.encode(access))
