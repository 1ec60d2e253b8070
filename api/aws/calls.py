"""A request of an AWS client: it submits operations, and translates the cluster's refusals."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from trimaran.api.aws.errors import AwsError, common, sqs
from trimaran.api.aws.names import HOME, Place, no_such_queue
from trimaran.api.aws.protocols import SQS
from trimaran.api.aws.shared_state import SharedState
from trimaran.api.http.problem import quota_detail, upgrade_detail
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import OutcomeT
from trimaran.storage.operations.refusals import Refused


class Once(NamedTuple):
    """The name of an operation, under which it takes effect once, however often it is repeated.

    `whole` stands for all that is asked: the same name for something else is something else.
    """

    name: str
    whole: bytes = b""


class Submit(Protocol):
    """Submits an operation to the cluster. Raises `ClusterError`."""

    async def __call__(
        self, operation: Returns[OutcomeT], block: bytes = b"", once: Once | None = None
    ) -> Reply[OutcomeT | Refused]:
        """Submit it."""
        ...


@dataclass(frozen=True, slots=True)
class Call:
    """A request under way.

    base: tells how its client reaches this node. trace: its X-Ray header. invocation: what its SDK calls it, however
    often it repeats it; `whole` is a digest of it. pauses: whether queues are purged and created anew as seldom as with
    SQS. place: the region and account that it was signed for.
    """

    submit: Submit
    submit_unmetered: Submit
    """Like `submit`, but not counted against request quotas: for a lookup that only prepares the real operation."""
    shared: SharedState
    base: Callable[[], str]
    trace: str | None = None
    invocation: str | None = None
    whole: bytes = b""
    pauses: bool = True
    place: Place = HOME

    async def do(self, operation: Returns[OutcomeT], block: bytes = b"", once: Once | None = None) -> Reply[OutcomeT]:
        """Submit an operation. Raises `AwsError` if it is refused, and `ClusterError`."""
        reply = await self.submit(operation, block, once)
        if isinstance(reply.outcome, Refused):
            raise refused(reply.outcome)
        return reply  # type: ignore[return-value]  # not a refusal: see above

    def once(self, what: str) -> Once | None:
        """Return the name under which a part of this call takes effect once; None if the client gives none."""
        return None if self.invocation is None else Once(f"{what}\n{self.invocation}", self.whole)


# --- refusals ---------------------------------------------------------------------------------------------------------


def invalid(message: str) -> AwsError:
    """The refusal of a value."""
    return sqs("InvalidParameterValueException", message)


def missing(parameter: str) -> AwsError:
    """The refusal of a request that lacks a parameter."""
    return SQS.missing(parameter)


def too_long(limit: int, *, in_batch: bool = False) -> AwsError:
    """The refusal of a message above its limit."""
    said = "One or more parameters cannot be validated." if in_batch else "One or more parameters are invalid."
    return invalid(f"{said} Reason: Message must be shorter than {limit} bytes.")


def _no_dedup_id(_: Refused) -> AwsError:
    return invalid(
        "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly"
    )


_OF_ACCESS_KEYS = (
    *(refusals.ACCESS_KEY_NOT_FOUND, refusals.ACCESS_KEY_EXISTS, refusals.ACCESS_KEY_LIMIT),
    *(refusals.FIRST_ADMIN, refusals.LAST_ADMIN),
)
_OF_OTHERS = (
    *(refusals.TOPIC_NOT_FOUND, refusals.TOPIC_LIMIT, refusals.TOPIC_FIXED, refusals.TOPIC_KIND, refusals.LABELS_LIMIT),
    *(
        refusals.SUBSCRIPTION_NOT_FOUND,
        refusals.SUBSCRIPTION_LIMIT,
        refusals.SUBSCRIPTION_CHANGED,
        refusals.ROUTES_NOT_FOUND,
    ),
    *(refusals.COPIES_LIMIT, refusals.MATCHING_TOO_LONG, refusals.SCHEDULE_NOT_FOUND, refusals.SCHEDULE_LIMIT),
    refusals.TARGETS_CHANGED,
    refusals.QUEUE_CHANGED,
    refusals.MEMBERS_NOT_READY,
    refusals.NOT_A_DEAD_LETTER,
    refusals.RETRY_FORBIDDEN,
    *(
        refusals.QUOTA_NOT_FOUND,
        refusals.QUOTA_LIMIT,
        refusals.REGISTRATION_NOT_FOUND,
        refusals.REGISTRATION_LIMIT,
        refusals.FILTER_NOT_ALLOWED,
        refusals.FILTER_LIMIT,
    ),
)
"""Refusals of what no client of SQS can ask for; for those of SNS, see `api.aws.sns.calls`."""

REFUSALS: dict[str, Callable[[Refused], AwsError]] = {
    refusals.QUEUE_NOT_FOUND: lambda _: no_such_queue(),
    refusals.QUEUE_EXISTS: lambda _: sqs("QueueNameExists", "A queue already exists with the same name"),
    refusals.QUEUE_DELETED_RECENTLY: lambda _: sqs(
        "QueueDeletedRecently",
        "You must wait 60 seconds after deleting a queue before you can create another with the same name.",
    ),
    refusals.QUEUE_PURGED_RECENTLY: lambda _: sqs(
        "PurgeQueueInProgress", "Only one PurgeQueue operation is allowed every 60 seconds."
    ),
    refusals.QUEUE_LIMIT: lambda refusal: sqs("OverLimit", f"There are {refusal.limit} queues, and no more can be."),
    refusals.QUEUE_FULL: lambda refusal: sqs(
        "OverLimit", f"The queue is full: its {refusal.detail} is {refusal.limit}."
    ),
    refusals.QUOTA_EXCEEDED: lambda refusal: sqs("OverLimit", quota_detail(refusal)),
    refusals.SHARE_EXCEEDED: lambda refusal: sqs("OverLimit", quota_detail(refusal)),
    refusals.SETTINGS_CHANGED: lambda _: common(
        "ServiceUnavailableException", "Others change the queue. Send it again."
    ),
    refusals.SETTING_FIXED: lambda refusal: sqs(
        "InvalidAttributeValue", f"{refusal.detail} of a queue cannot be changed."
    ),
    refusals.DEAD_LETTER_KIND: lambda _: invalid("Dead letter queue of a FIFO queue must also be a FIFO queue."),
    refusals.DEAD_LETTER_DENIED: lambda _: invalid(
        "The RedriveAllowPolicy of the dead letter queue does not allow this source queue."
    ),
    refusals.BODY_TOO_LARGE: lambda refusal: too_long(refusal.limit),
    refusals.DEDUP_ID_REQUIRED: _no_dedup_id,
    refusals.GROUP_REQUIRED: lambda _: missing("MessageGroupId"),
    refusals.PRIORITY_NOT_ALLOWED: lambda _: invalid("The queue has no priorities."),
    refusals.CONSUMER_REQUIRED: lambda _: sqs("UnsupportedOperation", "The queue has one consumer, and must know it."),
    refusals.MESSAGE_NOT_FOUND: lambda _: invalid("The message does not exist."),
    refusals.MESSAGE_LEASED: lambda _: invalid("The message is in flight."),
    refusals.STALE_RECEIPT: lambda _: invalid("The receipt handle has expired."),
    refusals.REDRIVE_NOT_FOUND: lambda _: sqs("ResourceNotFoundException", "Task does not exist."),
    refusals.REDRIVE_RUNNING: lambda _: invalid(
        "There is already a task running. Only one active task is allowed for a source queue arn at a given time."
    ),
    refusals.REDRIVE_IS_UNDO: lambda _: sqs("UnsupportedOperation", "The task moves messages back."),
    refusals.REDRIVE_TO_NOT_FOUND: lambda _: sqs(
        "ResourceNotFoundException", "The resource that you specified for the DestinationArn parameter doesn't exist."
    ),
    refusals.REDRIVE_TO_KIND: lambda _: sqs(
        "UnsupportedOperation", "The destination is of another type than the source."
    ),
    refusals.REDRIVE_TO_FULL: lambda _: sqs("OverLimit", "The destination is full."),
    refusals.REDRIVE_TARGETS: lambda _: sqs("OverLimit", "There are too many destinations."),
    refusals.REDRIVE_PURGED: lambda _: sqs("UnsupportedOperation", "The queue was purged."),
    refusals.REDRIVE_FILTER: lambda _: invalid("The filter cannot be read."),
    refusals.MALFORMED: lambda _: invalid("One or more parameters are invalid."),
    refusals.DAMAGED: lambda _: common(
        "ServiceUnavailableException", "A message was damaged on its way. Send it again."
    ),
    refusals.STALE_OPERATION: lambda _: common(
        "ServiceUnavailableException", "The request came too late. Send it again."
    ),
    refusals.IDEMPOTENCY_MISMATCH: lambda _: invalid("The request was sent before with other parameters."),
    refusals.IDEMPOTENCY_WINDOW_FULL: lambda _: sqs("RequestThrottled", "Rate exceeded."),
    refusals.UPGRADE_NOT_FINISHED: lambda refusal: sqs("UnsupportedOperation", upgrade_detail(refusal)),
    **dict.fromkeys(_OF_ACCESS_KEYS, lambda _: common("AccessDeniedException", "Access denied.")),
    **dict.fromkeys(_OF_OTHERS, lambda _: sqs("UnsupportedOperation", "SQS does not have this operation.")),
    STORE_FULL: lambda _: sqs("OverLimit", "There is no room for more messages. Receive and delete some first."),
}
"""The AWS error for each refusal of the rules."""


def refused(refusal: Refused) -> AwsError:
    """Translate a refusal of the rules into an error of SQS."""
    return REFUSALS[refusal.code](refusal)


def check_range(value: int | None, name: str, lowest: int, highest: int, reason: str) -> None:
    """Check a number, if it is given. Raises `AwsError`."""
    if value is not None and not lowest <= value <= highest:
        raise invalid(f"Value {value} for parameter {name} is invalid. Reason: {reason}")
