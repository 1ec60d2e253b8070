"""Operations that change push targets and the SNS subscriptions of HTTP endpoints."""

from typing import Literal

import msgspec

from trimaran.storage.limits import (
    FILTER_BYTES_MAX,
    PUSH_CONCURRENCY_MAX,
    PUSH_ENDPOINT_BYTES_MAX,
    PUSH_TIMEOUT_MS_MAX,
    PUSH_TIMEOUT_MS_MIN,
    REASON_BYTES_MAX,
    RETRY_AFTER_MS_MAX,
    fits,
)
from trimaran.storage.operations.command import Command, Done, distinct
from trimaran.storage.operations.traits import Scope, management_traits
from trimaran.storage.records.authorities import Actor
from trimaran.storage.records.push import PushSettings, PushTarget, TargetState
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import TOPICS
from trimaran.storage.settings import QUEUE_NAME, Backoff, QueueSettings, Rate, out_of_range
from trimaran.storage.subscription_queues import is_subscription_queue, subscription_queue


def _are_valid(settings: PushSettings) -> bool:
    return (
        len(settings.endpoint) <= PUSH_ENDPOINT_BYTES_MAX
        and PUSH_TIMEOUT_MS_MIN <= settings.timeout_ms <= PUSH_TIMEOUT_MS_MAX
        and 1 <= settings.concurrency <= PUSH_CONCURRENCY_MAX
    )


class PutPushTarget(Command["PushTargetPut"], frozen=True, tag=170):
    """Create or replace a queue's push target. A full disk allows this, because a target drains its queue."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    settings: PushSettings
    instead_of: int
    """The expected current version; 0 if the queue must have no target."""
    keeps_health: bool = False
    """Whether a failing, throttled or disabled target stays so."""
    by_program: bool = False
    """True if an application declares this push target in its code, and False if an operator sets the target. The value
    is recorded as the target's owner (`storage.records.owners`).
    """
    actor: Actor | None = None

    @property
    def is_valid(self) -> bool:
        return _are_valid(self.settings)


class DeletePushTarget(Command[Done], frozen=True, tag=171):
    """Delete a queue's push target. Its messages stay."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str


class ResumePushTarget(Command["PushTargetPut"], frozen=True, tag=172):
    """Make a target active again, whatever its health."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    actor: Actor | None = None


class ReportPushHealth(Command[Done], frozen=True, tag=173):
    """Store the health of a target, unless the target has changed or is disabled. Pushers submit this."""

    traits = management_traits(Right.ADMINISTER, Scope.QUEUE, adds_data=False)

    queue: str
    version: int
    state: TargetState
    reason: str
    pause_ms: int = 0
    """The rest of the pause that the endpoint has asked for."""

    @property
    def is_valid(self) -> bool:
        return fits(self.reason, REASON_BYTES_MAX) and 0 <= self.pause_ms <= RETRY_AFTER_MS_MAX


class PutHttpSubscription(Command["PushTargetPut"], frozen=True, tag=174):
    """Create or change a subscription, its queue and that queue's target. A new one is pending."""

    traits = management_traits(Right.MANAGE, Scope.TOPIC, adds_data=True)

    topic: str
    name: str
    settings: PushSettings
    instead_of: int
    """The expected version of the target; 0 if the subscription must not exist."""
    filter: str = ""
    filter_on: Literal["attributes", "body"] = "attributes"
    enveloped: bool = True
    dead_letter_queue: str = ""
    attempts_max: int = 0
    backoff: Backoff | None = None
    rate: Rate | None = None
    owner: str = ""
    """The access key whose quota the queue uses; empty if there is none."""
    actor: Actor | None = None

    def applied_to(self, settings: QueueSettings) -> QueueSettings:
        """Return the queue's settings after this operation."""
        keeps_overflow = self.dead_letter_queue or settings.overflow != "dead_letter"
        return msgspec.structs.replace(
            settings,
            attempts_max=self.attempts_max,
            backoff=self.backoff,
            rate=self.rate,
            dead_letter_queue=self.dead_letter_queue or None,
            on_expiry="dead_letter" if self.dead_letter_queue else "drop",
            overflow=settings.overflow if keeps_overflow else "reject",
        )

    @property
    def is_valid(self) -> bool:
        return (
            is_subscription_queue(subscription_queue(self.topic, self.name))
            and _are_valid(self.settings)
            and fits(self.filter, FILTER_BYTES_MAX)
            and all(map(QUEUE_NAME.fullmatch, distinct(self.dead_letter_queue)))
            and out_of_range(self.applied_to(QueueSettings())) is None
        )

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.topic, self.dead_letter_queue)

    def required_rights(self) -> list[Need]:
        """Also require the right to send to the dead-letter queue, because the cluster will send there."""
        targets = distinct(self.dead_letter_queue)
        return [Need(Right.MANAGE, self.topic, TOPICS), *(Need(Right.SEND, name) for name in targets)]


class ConfirmHttpSubscription(Command[Done], frozen=True, tag=175):
    """Start routing messages to a pending subscription. A gateway submits this after it has verified the token."""

    traits = management_traits(Right.ADMINISTER, Scope.QUEUE, adds_data=False)

    queue: str
    version: int
    """The version of the target whose secret has verified the token."""


class PushTargetPut(msgspec.Struct, array_like=True, frozen=True, tag=170):
    """The target as it is now stored."""

    target: PushTarget
    created: bool


PushOperation = PutPushTarget | DeletePushTarget | ResumePushTarget | PutHttpSubscription | ConfirmHttpSubscription
