"""The context of one AWS request, and the translation of the cluster's refusals into SQS errors."""

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import msgspec
from msgspec.structs import replace

from trimaran.api.aws.errors import AwsError, common, sqs, unavailable
from trimaran.api.aws.names import DEFAULT_LOCATION, Location, no_such_queue
from trimaran.api.aws.protocols import SQS
from trimaran.api.aws.subscription_names import SubscriptionNames
from trimaran.api.gateway.context import GatewayContext
from trimaran.api.http.problem import quota_detail, upgrade_detail
from trimaran.api.push.sender import Sender
from trimaran.cluster.client.old_idempotency_keys import Digests
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Operation, Outcome
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.rights import Need


class IdempotencyKey(msgspec.Struct, frozen=True):
    """An idempotency key: an operation takes effect once under `name`, however often it is retried.

    `fingerprint` is a digest of the request. A different request under the same name does not count as a retry.
    """

    name: str
    fingerprint: bytes = b""

    @property
    def is_optional(self) -> bool:
        """True, because AWS has no error for a key that cannot be stored."""
        return True

    def digests(self, operation: Operation, owner: str) -> Digests:
        """Return the name under which the outcome is stored for the access key `owner`, and the fingerprint."""
        return _hash(owner + self.name), self.fingerprint or bytes(16)

    def format_2_digests(self) -> Digests:
        """Return the digests of the release with store format 2, whose names did not include the access key."""
        return _hash(self.name), self.fingerprint or bytes(16)


def _hash(name: str) -> bytes:
    return hashlib.blake2b(name.encode(), digest_size=16, person=b"sqs").digest()


class Invocation(msgspec.Struct, frozen=True):
    """A request's trace, the id that the SDK sends with every retry of the call, and a digest of the request."""

    trace: Mapping[str, str] = {}
    """Its trace headers, by their names in `Properties.system`."""
    id: str | None = None
    fingerprint: bytes = b""

    def idempotency_key(self, part: str) -> IdempotencyKey | None:
        """Return the idempotency key for one part of the call, or None if the client sent no invocation id."""
        return None if self.id is None else IdempotencyKey(f"{part}\n{self.id}", self.fingerprint)


class Submit(Protocol):
    """A function that submits an operation to the cluster. Raises `ClusterError`."""

    def __call__[OutcomeT: Outcome](
        self, operation: Returns[OutcomeT], block: bytes = b"", idempotency_key: IdempotencyKey | None = None
    ) -> Awaitable[Reply[OutcomeT | Refused]]:
        """Submit the operation."""
        ...


class Call(msgspec.Struct, frozen=True):
    """A request in flight.

    - `base` is the URL at which the client reaches this node.
    - `pauses` is whether SQS's 60-second waits apply to purging a queue and to recreating a deleted one.
    - `location` is the region and account that the request was signed for.
    - `is_for_dotnet` is whether notifications take the form that the .NET SDK can parse.
    """

    submit: Submit
    submit_unmetered: Submit
    """Like `submit`, but not counted against request quotas: for the later operations of a request."""
    require: Callable[[Need], None]
    """Raises `AwsError` unless the client has this right. A request with only invalid entries submits nothing."""
    context: GatewayContext
    push_sender: Sender
    subscription_names: SubscriptionNames
    base: str
    invocation: Invocation = Invocation()
    pauses: bool = True
    location: Location = DEFAULT_LOCATION
    is_for_dotnet: bool = False
    url_token: str = ""
    """The `Token` of an unsigned GET, which an SNS endpoint has instead of an access key."""
    unrestricted_submit: Callable[[], Submit] | None = None
    has_key: bool = False
    """Whether the client has an access key. It has none in a cluster without keys."""

    def with_all_rights(self) -> Call:
        """Return this call without the checks of its access key, for a step that a verified token allows."""
        assert self.unrestricted_submit is not None
        submit = self.unrestricted_submit()
        return replace(self, submit=submit, submit_unmetered=submit)

    async def do[OutcomeT: Outcome](
        self, operation: Returns[OutcomeT], block: bytes = b"", idempotency_key: IdempotencyKey | None = None
    ) -> Reply[OutcomeT]:
        """Submit an operation. Raises `AwsError` if it is refused, and `ClusterError`."""
        reply = await self.submit(operation, block, idempotency_key)
        if isinstance(reply.outcome, Refused):
            raise refused(reply.outcome)
        return reply  # type: ignore[return-value]  # the check above has excluded a refusal


# --- errors -----------------------------------------------------------------------------------------------------------


def invalid(message: str) -> AwsError:
    """Return the error for an invalid parameter value."""
    return sqs("InvalidParameterValueException", message)


def missing(parameter: str) -> AwsError:
    """Return the error for a missing parameter."""
    return SQS.missing(parameter)


def too_long(limit: int, *, in_batch: bool = False) -> AwsError:
    """Return the error for a message that exceeds a size limit."""
    prefix = "One or more parameters cannot be validated." if in_batch else "One or more parameters are invalid."
    return invalid(f"{prefix} Reason: Message must be shorter than {limit} bytes.")


def _no_dedup_id(_: Refused) -> AwsError:
    return invalid(
        "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly"
    )


_ACCESS_KEY_REFUSALS = (
    *(refusals.ACCESS_KEY_NOT_FOUND, refusals.ACCESS_KEY_EXISTS, refusals.ACCESS_KEY_LIMIT),
    *(refusals.FIRST_ADMIN, refusals.LAST_ADMIN, refusals.RIGHT_ENDED, refusals.ADOPTION_FORBIDDEN),
    *(refusals.ACCESS_KEY_CHANGED, refusals.ACCESS_KEY_FIXED, refusals.ADMIN_NEEDED),
)
_NON_SQS_REFUSALS = (
    *(refusals.TOPIC_NOT_FOUND, refusals.TOPIC_LIMIT, refusals.TOPIC_FIXED, refusals.TOPIC_KIND, refusals.LABELS_LIMIT),
    *(
        refusals.SUBSCRIPTION_NOT_FOUND,
        refusals.SUBSCRIPTION_LIMIT,
        refusals.SUBSCRIPTION_FORBIDDEN,
        refusals.SUBSCRIPTION_CHANGED,
        refusals.ROUTES_NOT_FOUND,
    ),
    *(refusals.COPIES_LIMIT, refusals.MATCHING_TOO_LONG, refusals.SCHEDULE_NOT_FOUND, refusals.SCHEDULE_LIMIT),
    refusals.TARGETS_CHANGED,
    refusals.QUEUE_CHANGED,
    refusals.MEMBERS_NOT_READY,
    refusals.NOT_A_DEAD_LETTER,
    refusals.RETRY_FORBIDDEN,
    refusals.SUBSCRIBED_QUEUE_MISSING,
    *(refusals.PUSH_TARGET_NOT_FOUND, refusals.PUSH_TARGET_CHANGED, refusals.MANAGED_BY_SNS),
    refusals.WORKFLOW_NOT_FOUND,
    refusals.WORKFLOW_EXISTS,
    refusals.WORKFLOW_INVALID,
    refusals.WORKFLOW_CANCELLED,
    refusals.WORKFLOW_HAS_NO_RESULT,
    *(refusals.SIGNAL_CONFLICT, refusals.SIGNAL_TOO_LATE, refusals.RESULT_DAMAGED),
    refusals.RESULT_FORBIDDEN,
    *(
        refusals.QUOTA_NOT_FOUND,
        refusals.QUOTA_LIMIT,
        refusals.REGISTRATION_NOT_FOUND,
        refusals.REGISTRATION_LIMIT,
        refusals.FILTER_NOT_ALLOWED,
        refusals.FILTER_LIMIT,
    ),
)
"""Refusals of operations that SQS does not have. `api.aws.sns.calls` translates those that SNS can cause."""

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
    refusals.QUEUE_LIMIT: lambda refusal: sqs("OverLimit", f"The limit of {refusal.limit} queues is reached."),
    refusals.QUEUE_FULL: lambda refusal: sqs(
        "OverLimit", f"The queue is full: its {refusal.detail} is {refusal.limit}."
    ),
    refusals.QUOTA_EXCEEDED: lambda refusal: sqs("OverLimit", quota_detail(refusal)),
    refusals.SHARE_EXCEEDED: lambda refusal: sqs("OverLimit", quota_detail(refusal)),
    refusals.SETTINGS_CHANGED: lambda _: unavailable("Other requests keep changing the queue. Retry the request."),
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
    refusals.CONSUMER_REQUIRED: lambda _: sqs(
        "UnsupportedOperation", "The queue is single-active, so its consumers must use the native API."
    ),
    refusals.MESSAGE_NOT_FOUND: lambda _: invalid("The message does not exist."),
    refusals.DUPLICATE_MESSAGE: lambda _: invalid("The message is a duplicate."),
    refusals.MESSAGE_CHANGED: lambda _: invalid("The message has changed."),
    refusals.MESSAGE_LEASED: lambda _: invalid("The message is in flight."),
    refusals.STALE_RECEIPT: lambda _: invalid("The receipt handle has expired."),
    refusals.REDRIVE_NOT_FOUND: lambda _: sqs("ResourceNotFoundException", "Task does not exist."),
    refusals.REDRIVE_RUNNING: lambda _: invalid(
        "There is already a task running. Only one active task is allowed for a source queue arn at a given time."
    ),
    refusals.REDRIVE_IS_UNDO: lambda _: sqs("UnsupportedOperation", "The task is an undo of another task."),
    refusals.REDRIVE_TO_NOT_FOUND: lambda _: sqs(
        "ResourceNotFoundException", "The resource that you specified for the DestinationArn parameter doesn't exist."
    ),
    refusals.REDRIVE_TO_KIND: lambda _: sqs(
        "UnsupportedOperation", "Source and destination must be of the same queue type."
    ),
    refusals.REDRIVE_TO_FULL: lambda _: sqs("OverLimit", "The destination is full."),
    refusals.REDRIVE_TARGETS: lambda _: sqs("OverLimit", "There are too many destinations."),
    refusals.REDRIVE_PURGED: lambda _: sqs("UnsupportedOperation", "The queue was purged."),
    refusals.REDRIVE_NOTHING_MOVED: lambda _: sqs("UnsupportedOperation", "No message could be moved."),
    refusals.REDRIVE_FILTER: lambda _: invalid("The filter is invalid."),
    refusals.MALFORMED: lambda _: invalid("One or more parameters are invalid."),
    refusals.DAMAGED: lambda _: unavailable("A message was corrupted in transit. Retry the request."),
    refusals.STALE_OPERATION: lambda _: unavailable("The request expired before it was applied. Retry it."),
    refusals.IDEMPOTENCY_MISMATCH: lambda _: invalid("The request was sent before with other parameters."),
    refusals.IDEMPOTENCY_WINDOW_FULL: lambda _: sqs("RequestThrottled", "Rate exceeded."),
    refusals.UPGRADE_NOT_FINISHED: lambda refusal: sqs("UnsupportedOperation", upgrade_detail(refusal)),
    **dict.fromkeys(_ACCESS_KEY_REFUSALS, lambda _: common("AccessDeniedException", "Access denied.")),
    **dict.fromkeys(_NON_SQS_REFUSALS, lambda _: sqs("UnsupportedOperation", "SQS does not have this operation.")),
    refusals.DIFFERENT_SHARDS: lambda refusal: invalid(different_shards(refusal)),
    refusals.MOVED: lambda _: unavailable("The queue is moving to another shard."),
    refusals.SHARD_MAP_CHANGED: lambda _: unavailable("The shards are being changed."),
    refusals.CLUSTER_PAUSED: lambda _: unavailable("The cluster is paused after a restore."),
    STORE_FULL: lambda refusal: sqs("OverLimit", out_of_space(refusal)),
}
"""The SQS error for each refusal code."""


def out_of_space(refusal: Refused) -> str:
    """Describe the refusal `STORE_FULL`, with the limit that was reached if it is known."""
    cause = f", because {refusal.detail}" if refusal.detail else ""
    return f"The cluster is out of space{cause}. Receive and delete messages first, or have that limit lifted."


def different_shards(refusal: Refused) -> str:
    """Return the message for an action whose names are in different shards."""
    return (
        f"The names cannot be used together: {refusal.detail}. Use names of one shard, "
        "or have an admin place an unused name with `trimaran shards assign`."
    )


def refused(refusal: Refused) -> AwsError:
    """Translate a refusal from the cluster into an SQS error."""
    return REFUSALS[refusal.code](refusal)


def check_range(value: int | None, name: str, lowest: int, highest: int, reason: str) -> None:
    """Check that an optional number is within its range. Raises `AwsError`."""
    if value is not None and not lowest <= value <= highest:
        raise invalid(f"Value {value} for parameter {name} is invalid. Reason: {reason}")
