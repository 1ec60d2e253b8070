"""Authorization: a key's roles grant rights, and its patterns select the queues on which they apply.

Rights are checked twice. Each route requires one (`api.routes`), which is checked before the body is decoded. Then each
operation, from any API, requires the rights that `needs` lists for every resource that it names.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple, TypeVar, assert_never

import msgspec

from trimaran.api.access.request_rates import Excess, Throttle
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.access_keys import CreateAccessKey, ListAccessKeys, RevokeAccessKey
from trimaran.storage.operations.aws import CreateSigningKey, GetAwsState
from trimaran.storage.operations.backup import ForgetBackups, GetBackupStatus, MarkRestored, RecordBackup, ResumeCluster
from trimaran.storage.operations.entry import AnyOperation, Forget, Keyed, Operation
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.levels import AdoptMigration, FindIdempotencyKey, RaiseLevel
from trimaran.storage.operations.messages import (
    AwaitCompletion,
    Browse,
    CancelMessage,
    ChangeMessage,
    ExplainMessage,
    FindMessages,
    GetHistory,
    GetMessage,
)
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import DeleteQueue, GetQueue, ListQueues, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import DeleteQuota, ListQuotas, PutQuota
from trimaran.storage.operations.receive import DeactivateConsumer, Receive
from trimaran.storage.operations.redrive import (
    CancelRedrive,
    GetRedrive,
    GroupDeadLetters,
    ListRedrives,
    PreviewRedrive,
    RetryDeadLetter,
    StartRedrive,
    StepRedrive,
)
from trimaran.storage.operations.registrations import (
    DeleteRegistration,
    GetRegistration,
    ListRegistrations,
    PutRegistration,
)
from trimaran.storage.operations.schedules import (
    DeleteSchedule,
    FireSchedule,
    GetSchedule,
    ListSchedules,
    PauseSchedule,
    PutSchedule,
)
from trimaran.storage.operations.search import (
    BrowseByState,
    FindAbandonedLeases,
    FindFailingSchedules,
    FindStuckMessages,
    ListHolders,
    ListWaiting,
    SearchContent,
    SearchMessages,
)
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Extend, Nack
from trimaran.storage.operations.shards.operations import (
    BeginSplit,
    CleanUpSplit,
    CopyQuotas,
    EndSplit,
    Fence,
    GetPlacement,
    GetShardMap,
    ListNames,
    ListPart,
    PutShardMap,
)
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.operations.topics import (
    DeleteSubscription,
    DeleteTopic,
    GetRoutes,
    GetTopic,
    ListSubscriptions,
    ListTopics,
    PreviewPublish,
    PutSubscription,
    PutTopic,
)
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.roles import ADMIN, ALL_QUEUES, matches


class Right(Enum):
    """A permission that a role can grant."""

    __hash__ = object.__hash__  # members are singletons, and Enum's own hash is slow Python code

    OPEN = auto()
    """Needs no access key."""
    OBSERVE = auto()
    """Read the status of the node and the cluster."""
    LOOK = auto()
    """See that a queue exists, with its settings and counts."""
    READ = auto()
    """See messages and dead letters, and which consumers hold them, without leasing any."""
    READ_SCHEDULES = auto()
    """See schedules, with the messages that they send."""
    SEND = auto()
    RECEIVE = auto()
    """Receive and settle messages."""
    MANAGE = auto()
    """Create, change, purge and delete queues; change and cancel single messages."""
    INSPECT = auto()
    """Request information that is expensive for the node to compute."""
    ADMINISTER = auto()
    """Change the cluster and its access keys."""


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


_BOUND = (
    ListQueues
    | ListSchedules
    | ListTopics
    | ListRegistrations
    | PreviewRedrive
    | StartRedrive
    | RetryDeadLetter
    | SearchMessages
)
_OWNED = PutQueue | PutTopic | PutSchedule | PutRegistration
_O = TypeVar("_O", bound=Operation)


class Need(NamedTuple):
    """A required right on the resource `name`, or on no particular resource if that is None."""

    right: Right
    name: str | None = None


def needs(operation: AnyOperation) -> Iterator[Need]:
    """Yield the rights that an operation requires. Every new operation needs a case here."""
    match operation:
        case Keyed():
            yield from needs(operation.operation)
        case Transaction():
            for step in operation.steps:
                yield from needs(step)
        case Send():
            yield Need(Right.SEND, operation.queue)
        case Receive() | Ack() | Nack() | Extend():
            yield Need(Right.RECEIVE, operation.queue)
        case Browse() | GetMessage() | FindMessages() | PreviewRedrive() | GroupDeadLetters():  # message contents
            yield Need(Right.READ, operation.queue)
        case SearchContent() | ListHolders() | ListWaiting() | BrowseByState():
            yield Need(Right.READ, operation.queue)
        case SearchMessages():  # `Grant.bound` restricts the results to the key's queues
            yield Need(Right.READ)
        case GetQueue() | GetHistory() | ExplainMessage() | AwaitCompletion() | GetRedrive() | ListRedrives():
            yield Need(Right.LOOK, operation.queue)
        case PutQueue():
            yield Need(Right.MANAGE, operation.queue)
            before, to = operation.instead_of, operation.settings.dead_letter_queue
            if to is not None and (before is None or before.dead_letter_queue != to):  # the cluster will send there
                yield Need(Right.SEND, to)
        case DeleteQueue() | PurgeQueue() | ChangeMessage() | CancelMessage() | CancelRedrive():
            yield Need(Right.MANAGE, operation.queue)
        case RetryDeadLetter():  # `Grant.bound` restricts the destination to the key's queues
            yield Need(Right.MANAGE, operation.queue)
        case FindStuckMessages() | FindFailingSchedules():  # submitted by the gateway, which filters the results
            yield Need(Right.ADMINISTER)
        case StartRedrive():
            yield Need(Right.MANAGE, operation.queue)
            if operation.to:  # otherwise `Grant.bound` restricts the destinations to the key's queues
                yield Need(Right.SEND, operation.to)
        case PutSchedule():
            yield Need(Right.MANAGE, operation.schedule)
            yield Need(Right.SEND, operation.plan.queue or operation.plan.topic)
        case DeleteSchedule() | PauseSchedule():
            yield Need(Right.MANAGE, operation.schedule)
        case GetSchedule():
            yield Need(Right.READ_SCHEDULES, operation.schedule)
        case ListSchedules():  # `Grant.bound` restricts the results
            yield Need(Right.READ_SCHEDULES)
        case Publish():
            yield Need(Right.SEND, operation.topic)
        case PutTopic() | DeleteTopic() | DeleteSubscription():
            yield Need(Right.MANAGE, operation.topic)
        case PutSubscription():
            yield Need(Right.MANAGE, operation.topic)
            yield Need(Right.SEND, operation.queue)  # the cluster will send there
            if operation.dead_letter_queue:
                yield Need(Right.SEND, operation.dead_letter_queue)
        case GetTopic() | ListSubscriptions() | PreviewPublish() | GetRoutes():
            yield Need(Right.LOOK, operation.topic)
        case (
            ListQueues() | ListTopics() | ListRegistrations()
        ):  # `Grant.bound` restricts the results to the key's patterns
            yield Need(Right.LOOK)
        case GetRegistration():
            yield Need(Right.LOOK, operation.id)
        case PutRegistration() | DeleteRegistration():
            yield Need(Right.MANAGE, operation.id)
        case CreateAccessKey() | RevokeAccessKey() | ListAccessKeys() | PutQuota() | DeleteQuota() | ListQuotas():
            yield Need(Right.ADMINISTER)
        case RaiseLevel() | AdoptMigration() | FindIdempotencyKey():
            yield Need(Right.ADMINISTER)
        case GetBackupStatus():
            yield Need(Right.LOOK)
        case RecordBackup() | ForgetBackups() | MarkRestored() | ResumeCluster():
            yield Need(Right.ADMINISTER)
        case PutShardMap() | BeginSplit() | Fence() | EndSplit() | CleanUpSplit() | CopyQuotas():
            yield Need(Right.ADMINISTER)
        case GetShardMap() | GetPlacement() | ListNames() | ListPart():
            yield Need(Right.ADMINISTER)
        case CreateSigningKey() | GetAwsState() | FindAbandonedLeases() | DeactivateConsumer():
            yield Need(Right.ADMINISTER)  # submitted only by gateways themselves
        case (
            RunTimers() | Forget() | FireSchedule() | StepRedrive() | StepIndexing()
        ):  # submitted only by the leader or a gateway
            yield Need(Right.ADMINISTER)
        case _:
            assert_never(operation)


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

        Listings, searches and redrives get the key's patterns. Operations that count towards a per-key limit get its
        id.
        """
        if self.key is None:
            return operation
        if isinstance(operation, Receive):
            return msgspec.structs.replace(operation, owner=self.key.id) if operation.filter else operation
        # resources created by admins count towards no quota
        if isinstance(operation, _OWNED) and ADMIN not in self.key.roles:
            return msgspec.structs.replace(operation, owner=self.key.id)
        if isinstance(operation, _BOUND) and ALL_QUEUES not in self.key.queues:
            return msgspec.structs.replace(operation, patterns=list(self.key.queues))
        return operation

    def without_throttle(self) -> Grant:
        """Return the grant for the later operations of a request that has been counted for rate quotas."""
        return self._replace(throttle=None)

    def excess(self, operation: Operation) -> Excess | None:
        """Count an operation against the rate limits, or return the limit that it exceeds."""
        if self.throttle is None:
            return None
        needed = needs(operation)  # type: ignore[arg-type]  # every operation is in the union
        return self.throttle.excess(self.owner, frozenset(need.name for need in needed if need.name))

    def missing(self, operation: Operation) -> Need | None:
        """Return the first right that the operation requires and the key lacks, or None."""
        if self.key is None:
            return None
        needed = needs(operation)  # type: ignore[arg-type]  # every operation is in the union
        return next((need for need in needed if not self.allows(need)), None)
