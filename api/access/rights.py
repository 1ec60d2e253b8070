"""Authorization: a key's roles grant rights, and its patterns select the queues on which they apply.

Rights are checked twice. Each route requires one (`api.routes`), which is checked before the body is decoded. Then each
operation, from any API, requires the rights that its `required_rights` lists for every resource that it names.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple, TypeVar

import msgspec

from trimaran.api.access.request_rates import Excess, Throttle
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.receive import Receive
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import ADMIN, ALL_QUEUES, matches

_ALL = frozenset(Right)
_MONITOR = frozenset({Right.OBSERVE, Right.LOOK})
_VIEWER = _MONITOR | {Right.READ, Right.READ_SCHEDULES}
_PRODUCER = _MONITOR | {Right.SEND}
_CONSUMER = _MONITOR | {Right.READ, Right.RECEIVE}
ROLES: dict[str, frozenset[Right]] = {
    "monitor": _MONITOR,
    "viewer": _VIEWER,
    "producer": _PRODUCER,
    "consumer": _CONSUMER,
    "manager": _VIEWER | _PRODUCER | _CONSUMER | {Right.MANAGE},
    ADMIN: _ALL,
}
NODE_LOCAL_RIGHTS = frozenset({Right.OBSERVE, Right.INSPECT})
"""Rights for requests that a node answers alone, even when it cannot reach the cluster."""

AUDITED_RIGHTS = frozenset({Right.MANAGE, Right.ADMINISTER})
"""Rights for management changes. Requests that change something under these rights go to the audit log."""

NAMED_RESOURCES = ("queue", "topic", "schedule", "producer", "consumer")
"""The path parameters that are matched against a key's patterns."""

_O = TypeVar("_O", bound=Operation)


@lru_cache(maxsize=64)
def _rights(roles: tuple[str, ...]) -> frozenset[Right]:
    return frozenset().union(*(ROLES[role] for role in roles))


class AccessKey(NamedTuple):
    """An access key with its decrypted secret."""

    id: str
    secret: str
    roles: tuple[str, ...]
    queues: tuple[str, ...]

    def __repr__(self) -> str:
        """Omit the secret, because the representation may be logged."""
        return f"AccessKey({self.id}, {', '.join(self.roles)})"


class Grant(NamedTuple):
    """A caller's rights: those of `key`, or all rights if the cluster has no keys.

    error: why the keys may be out of date; only this node's local data may then be read. throttle: enforces rate
    limits, if there are any. access_index: the grant is valid for every request with the same head and client address
    while this log entry is the last change to keys or quotas. None means that it is valid only for this request.
    """

    key: AccessKey | None
    error: ClusterError | None = None
    throttle: Throttle | None = None
    access_index: int | None = None

    @property
    def owner(self) -> str:
        """The access key's id; empty if there is none."""
        return "" if self.key is None else self.key.id

    def sees(self, name: str) -> bool:
        """Whether the key's patterns cover the resource `name`."""
        if self.key is None or ALL_QUEUES in self.key.queues:
            return True
        return any(matches(pattern, name) for pattern in self.key.queues)

    def allows(self, need: Need) -> bool:
        """Whether the key has the required right on the resource."""
        if self.key is None:
            return True
        return need.right in _rights(self.key.roles) and (need.name is None or self.sees(need.name))

    def bound(self, operation: _O) -> _O:
        """Return the operation restricted to this key.

        The field `patterns` of listings, searches and redrives gets the key's patterns. The field `owner` of operations
        that count towards a per-key limit gets its id.
        """
        if self.key is None:
            return operation
        # A receive counts towards a per-key limit only if it has a filter, which needs an index.
        if isinstance(operation, Receive):
            return msgspec.structs.replace(operation, owner=self.key.id) if operation.filter else operation
        fields = operation.__struct_fields__
        # Resources that an admin key creates count towards no quota, so they get no owner.
        if "owner" in fields and ADMIN not in self.key.roles:
            operation = msgspec.structs.replace(operation, owner=self.key.id)
        if (
            "patterns" in fields
            and operation.traits.right is not Right.ADMINISTER
            and ALL_QUEUES not in self.key.queues
        ):
            operation = msgspec.structs.replace(operation, patterns=list(self.key.queues))
        return operation

    def without_throttle(self) -> Grant:
        """Return the grant for the later operations of a request that has been counted for rate quotas."""
        return self._replace(throttle=None)

    def excess(self, operation: Operation) -> Excess | None:
        """Count an operation against the rate limits, or return the limit that it exceeds."""
        if self.throttle is None:
            return None
        needed = operation.required_rights()
        return self.throttle.excess(self.owner, frozenset(need.name for need in needed if need.name))

    def missing(self, operation: Operation) -> Need | None:
        """Return the first right that the operation requires and the key lacks, or None."""
        if self.key is None:
            return None
        needed = operation.required_rights()
        return next((need for need in needed if not self.allows(need)), None)


class AccessErrors(NamedTuple):
    """A protocol's errors for a missing right, an exceeded rate quota, and a key that was revoked during a wait."""

    forbidden: Callable[[Grant, Need], Exception]
    too_many: Callable[[Excess], Exception]
    revoked: Callable[[], Exception]
