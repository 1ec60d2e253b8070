"""Access keys: who may ask the cluster for what. Kept here, so that every replica knows the same; enforced by gateways.

A key's secret is kept sealed, by a key that no store has; only gateways open it. Its roles say what may be done with
it, its patterns with which queues: a `*` stands for any characters, also none.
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
from trimaran.storage.operations.command import Done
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
from trimaran.storage.operations.required_level import level_of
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
    """Make a key. The first is an admin's: somebody must be able to make the others."""
    if level_of(operation) > work.level:
        return Refused(MALFORMED)  # as releases of that level answer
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
    """Revoke a key. The last admin's goes last: nobody could make or revoke any others."""
    access, found = _access(work), work.state.get(keys.access_key(operation.id))
    if found is None:
        return Refused(ACCESS_KEY_NOT_FOUND)
    is_admin = ADMIN in records.decode_access_key(found).roles
    if is_admin and access.admins == 1 and access.keys > 1:
        return Refused(LAST_ADMIN)
    work.state.delete(keys.access_key(operation.id))
    _put(work, AccessSummary(access.keys - 1, access.admins - is_admin, work.index))
    return Done()


def touch(work: UnitOfWork) -> None:
    """Have gateways ask again for the access keys, and for the quotas that come with them."""
    _put(work, msgspec.structs.replace(_access(work), changed_index=work.index))


def _access(work: UnitOfWork) -> AccessSummary:
    found = work.state.get(keys.ACCESS)
    return AccessSummary() if found is None else records.decode_access(found)


def _put(work: UnitOfWork, access: AccessSummary) -> None:
    work.state.put(keys.ACCESS, records.encode(access))
