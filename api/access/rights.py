"""Rights of access keys: a key's roles give it rights, its patterns say on which queues.

Rights are asked for twice. Every route has one (`api.routes`), which is looked at before anything is read. And
every operation, by whichever API it comes, needs what `needs` says, for each queue that it names.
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
from trimaran.storage.operations.entry import AnyOperation, Forget, Keyed, Operation
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.levels import RaiseLevel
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
from trimaran.storage.operations.migration import AdoptMigration, FindIdempotencyKey
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import DeleteQueue, GetQueue, ListQueues, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import DeleteQuota, ListQuotas, PutQuota
from trimaran.storage.operations.receive import Receive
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
    FindFailingSchedules,
    FindStuckMessages,
    ListHolders,
    SearchContent,
    SearchMessages,
)
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Extend, Nack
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
    """Something that a key may be allowed to do."""

    __hash__ = object.__hash__  # each is there once; that of an enumeration is its name's, in Python

    OPEN = auto()
    """Ask without any key: anybody may."""
    OBSERVE = auto()
    """Ask the node how it and the cluster are."""
    LOOK = auto()
    """See that a queue is there, with its settings and counts."""
    READ = auto()
    """See messages and dead letters, and which consumers hold them, without leasing any."""
    READ_SCHEDULES = auto()
    """See schedules, with the messages that they send."""
    SEND = auto()
    RECEIVE = auto()
    """Receive and settle messages."""
    MANAGE = auto()
    """Make, change, purge and delete queues; change and cancel single messages."""
    INSPECT = auto()
    """Ask the node for what is costly to tell."""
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
"""Rights to ask for what a node answers by itself, and also when it does not reach the cluster."""

AUDITED_RIGHTS = frozenset({Right.MANAGE, Right.ADMINISTER})
"""Rights to change more than messages that flow: what is asked for by them is in the audit log."""

NAMED_RESOURCES = ("queue", "topic", "schedule", "producer", "consumer")
"""Names in paths that the patterns of a key are matched with."""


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
    """A right, on the queue of this name; None: on none in particular."""

    right: Right
    name: str | None = None


def needs(operation: AnyOperation) -> Iterator[Need]:
    """The rights that an operation needs. To add an operation: one line here."""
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
        case Browse() | GetMessage() | FindMessages() | PreviewRedrive() | GroupDeadLetters():  # what is in messages
            yield Need(Right.READ, operation.queue)
        case SearchContent() | ListHolders():
            yield Need(Right.READ, operation.queue)
        case SearchMessages():  # `Grant.bound` sees to it that only those are found that may be seen
            yield Need(Right.READ)
        case GetQueue() | GetHistory() | ExplainMessage() | AwaitCompletion() | GetRedrive() | ListRedrives():
            yield Need(Right.LOOK, operation.queue)
        case PutQueue():
            yield Need(Right.MANAGE, operation.queue)
            before, to = operation.instead_of, operation.settings.dead_letter_queue
            if to is not None and (before is None or before.dead_letter_queue != to):  # it would have the cluster send
                yield Need(Right.SEND, to)
        case DeleteQueue() | PurgeQueue() | ChangeMessage() | CancelMessage() | CancelRedrive():
            yield Need(Right.MANAGE, operation.queue)
        case RetryDeadLetter():  # `Grant.bound` restricts the destination to the key's queues
            yield Need(Right.MANAGE, operation.queue)
        case FindStuckMessages() | FindFailingSchedules():  # the gateway's own; it filters the results by key
            yield Need(Right.ADMINISTER)
        case StartRedrive():
            yield Need(Right.MANAGE, operation.queue)
            if operation.to:  # without, `Grant.bound` sees to it that messages go only where one may send
                yield Need(Right.SEND, operation.to)
        case PutSchedule():
            yield Need(Right.MANAGE, operation.schedule)
            yield Need(Right.SEND, operation.plan.queue or operation.plan.topic)
        case DeleteSchedule() | PauseSchedule():
            yield Need(Right.MANAGE, operation.schedule)
        case GetSchedule():
            yield Need(Right.READ_SCHEDULES, operation.schedule)
        case ListSchedules():  # as of queues
            yield Need(Right.READ_SCHEDULES)
        case Publish():
            yield Need(Right.SEND, operation.topic)
        case PutTopic() | DeleteTopic() | DeleteSubscription():
            yield Need(Right.MANAGE, operation.topic)
        case PutSubscription():
            yield Need(Right.MANAGE, operation.topic)
            yield Need(Right.SEND, operation.queue)  # where it would have the cluster send
            if operation.dead_letter_queue:
                yield Need(Right.SEND, operation.dead_letter_queue)
        case GetTopic() | ListSubscriptions() | PreviewPublish() | GetRoutes():
            yield Need(Right.LOOK, operation.topic)
        case (
            ListQueues() | ListTopics() | ListRegistrations()
        ):  # `Grant.bound` sees to it that only those are told that may be seen
            yield Need(Right.LOOK)
        case GetRegistration():
            yield Need(Right.LOOK, operation.id)
        case PutRegistration() | DeleteRegistration():
            yield Need(Right.MANAGE, operation.id)
        case CreateAccessKey() | RevokeAccessKey() | ListAccessKeys() | PutQuota() | DeleteQuota() | ListQuotas():
            yield Need(Right.ADMINISTER)
        case RaiseLevel() | AdoptMigration() | FindIdempotencyKey():
            yield Need(Right.ADMINISTER)
        case CreateSigningKey() | GetAwsState():  # submitted only by gateways themselves
            yield Need(Right.ADMINISTER)
        case (
            RunTimers() | Forget() | FireSchedule() | StepRedrive() | StepIndexing()
        ):  # the leader's own, or a gateway's
            yield Need(Right.ADMINISTER)
        case _:
            assert_never(operation)


@lru_cache(maxsize=64)
def _rights(roles: tuple[str, ...]) -> frozenset[Right]:
    return frozenset().union(*(ROLES[role] for role in roles))


class AccessKey(NamedTuple):
    """A key that is known, with its secret."""

    id: str
    secret: str
    roles: tuple[str, ...]
    queues: tuple[str, ...]

    def __repr__(self) -> str:
        """Without the secret: what is shown may be logged."""
        return f"AccessKey({self.id}, {', '.join(self.roles)})"


class Grant(NamedTuple):
    """The rights of whoever asks: all that `key` allows, or everything if there is no key.

    error: why it may be out of date. Nothing but what this node holds itself may then be told. throttle: counts
    requests, if quotas limit any. access_index: it holds for every request with the same head and client address, as
    long as this entry is the last that changed keys or quotas; None: for this request alone.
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
        """Whether the key is for the queue of this name."""
        if self.key is None or ALL_QUEUES in self.key.queues:
            return True
        return any(matches(pattern, name) for pattern in self.key.queues)

    def allows(self, need: Need) -> bool:
        """Whether the key has this right there."""
        if self.key is None:
            return True
        return need.right in _rights(self.key.roles) and (need.name is None or self.sees(need.name))

    def bound(self, operation: _O) -> _O:
        """The operation as far as it may be done: of a list, of what would be redriven, what the patterns are for.

        What counts for whoever asks says who that is.
        """
        if self.key is None:
            return operation
        if isinstance(operation, Receive):
            return msgspec.structs.replace(operation, owner=self.key.id) if operation.filter else operation
        if isinstance(operation, _OWNED) and ADMIN not in self.key.roles:  # an admin's count for nobody
            return msgspec.structs.replace(operation, owner=self.key.id)
        if isinstance(operation, _BOUND) and ALL_QUEUES not in self.key.queues:
            return msgspec.structs.replace(operation, patterns=list(self.key.queues))
        return operation

    def excess(self, operation: Operation) -> Excess | None:
        """Count an operation; or say why it comes too soon."""
        if self.throttle is None:
            return None
        needed = needs(operation)  # type: ignore[arg-type]  # every operation is in the union
        return self.throttle.excess(self.owner, frozenset(need.name for need in needed if need.name))

    def missing(self, operation: Operation) -> Need | None:
        """The first right that an operation needs and the key has not, or None."""
        if self.key is None:
            return None
        needed = needs(operation)  # type: ignore[arg-type]  # every operation is in the union
        return next((need for need in needed if not self.allows(need)), None)
