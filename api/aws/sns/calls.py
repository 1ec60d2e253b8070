"""Submit operations for SNS, translate refusals into its errors, and page through its lists."""

from __future__ import annotations

import base64
from collections.abc import Callable

from trimaran.api.aws.calls import Call, Once
from trimaran.api.aws.errors import AwsError, common, sns
from trimaran.api.aws.sns.checks import invalid
from trimaran.api.http.problem import quota_detail, upgrade_detail
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import OutcomeT
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.topics import GetTopic, TopicInfo

PAGE = 100
"""Topics or subscriptions in one answer: as many as SNS tells."""


def no_topic() -> AwsError:
    """The refusal of a topic that does not exist."""
    return sns("NotFoundException", "Topic does not exist")


def no_subscription() -> AwsError:
    """The refusal of a subscription that does not exist."""
    return sns("NotFoundException", "Subscription does not exist")


def no_dedup_id() -> AwsError:
    """The refusal of a message that cannot be told from its repetition."""
    return invalid(
        "The topic should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly"
    )


def _over_quota(refusal: Refused) -> AwsError:
    shape = "TopicLimitExceededException" if refusal.detail == "topics" else "ThrottledException"
    return sns(shape, quota_detail(refusal))


REFUSALS: dict[str, Callable[[Refused], AwsError]] = {
    refusals.TOPIC_NOT_FOUND: lambda _: no_topic(),
    refusals.TOPIC_LIMIT: lambda refusal: sns(
        "TopicLimitExceededException", f"There are {refusal.limit} topics, and no more can be."
    ),
    refusals.QUOTA_EXCEEDED: _over_quota,
    refusals.SHARE_EXCEEDED: _over_quota,
    refusals.TOPIC_FIXED: lambda _: invalid("Attributes Reason: Topic already exists with different attributes"),
    refusals.TOPIC_KIND: lambda _: invalid("Endpoint Reason: the queue is fifo, and the topic is not"),
    refusals.LABELS_LIMIT: lambda refusal: invalid(
        f"Attributes Reason: attributes and tags of a topic have at most {refusal.limit} bytes"
    ),
    refusals.SUBSCRIPTION_NOT_FOUND: lambda _: no_subscription(),
    refusals.SUBSCRIPTION_LIMIT: lambda refusal: sns(
        "SubscriptionLimitExceededException", f"The topic has {refusal.limit} subscriptions, and no more can be."
    ),
    refusals.SUBSCRIPTION_CHANGED: lambda _: common(
        "ServiceUnavailableException", "Others change the subscription. Send it again."
    ),
    refusals.QUEUE_NOT_FOUND: lambda _: invalid("Endpoint Reason: the queue does not exist"),
    refusals.QUEUE_FULL: lambda refusal: sns(
        "ThrottledException",
        f"The queue {refusal.queue} is full: its {refusal.detail} is {refusal.limit}. No queue got the message.",
    ),
    refusals.COPIES_LIMIT: lambda refusal: invalid(
        f"TopicArn Reason: a batch may make {refusal.limit} messages in all queues together. Send smaller batches."
    ),
    refusals.MATCHING_TOO_LONG: lambda _: sns(
        "ThrottledException", "The topic's filters take too long for these messages. Send smaller batches."
    ),
    refusals.TARGETS_CHANGED: lambda _: sns(
        "ThrottledException", "The topic's subscriptions were changed at the same moment. Try again."
    ),
    refusals.BODY_TOO_LARGE: lambda refusal: invalid(
        f"Message too long Reason: the queue {refusal.queue} takes {refusal.limit} bytes"
    ),
    refusals.DEDUP_ID_REQUIRED: lambda _: no_dedup_id(),
    refusals.GROUP_REQUIRED: lambda _: invalid("The MessageGroupId parameter is required for FIFO topics"),
    refusals.DAMAGED: lambda _: common(
        "ServiceUnavailableException", "A message was damaged on its way. Send it again."
    ),
    refusals.STALE_OPERATION: lambda _: common(
        "ServiceUnavailableException", "The request came too late. Send it again."
    ),
    refusals.IDEMPOTENCY_MISMATCH: lambda _: invalid("the request was sent before with other parameters"),
    refusals.IDEMPOTENCY_WINDOW_FULL: lambda _: sns("ThrottledException", "Rate exceeded"),
    refusals.UPGRADE_NOT_FINISHED: lambda refusal: sns("InvalidParameterException", upgrade_detail(refusal)),
    STORE_FULL: lambda _: sns(
        "ThrottledException", "There is no room for more messages. Receive and delete some first."
    ),
}
"""The SNS error for each refusal of the rules; all others mean an invalid parameter."""


def refused(refusal: Refused) -> AwsError:
    """Translate a refusal of the rules into an error of SNS."""
    told = REFUSALS.get(refusal.code)
    return invalid(f"the cluster refuses it: {refusal.code}") if told is None else told(refusal)


async def do(call: Call, operation: Returns[OutcomeT], block: bytes = b"", once: Once | None = None) -> OutcomeT:
    """Submit an operation. Raises `AwsError` if it is refused, and `ClusterError`."""
    outcome = (await call.submit(operation, block, once)).outcome
    if isinstance(outcome, Refused):
        raise refused(outcome)
    return outcome


async def find_topic(call: Call, name: str) -> TopicInfo:
    """Return a topic. Raises `AwsError`."""
    return await do(call, GetTopic(name))


# --- pages ------------------------------------------------------------------------------------------------------------


def token(*where: str) -> str:
    """Make the token from which a list goes on."""
    return base64.urlsafe_b64encode(":".join(where).encode()).decode()


def read_token(text: str | None, count: int) -> list[str]:
    """Read the `count` names in a token; empty ones without a token. Raises `AwsError`."""
    if not text:
        return [""] * count
    try:
        where = base64.b64decode(text, altchars=b"-_", validate=True).decode("ascii").split(":")
    except ValueError:
        where = []
    if len(where) != count:
        raise invalid("NextToken")
    return where
