"""The SNS actions on subscriptions.

A subscription's name is derived from its topic and queue, so subscribing a queue again finds the existing subscription.
"""

from __future__ import annotations

from functools import partial

import msgspec

from trimaran.api.aws.calls import Call
from trimaran.api.aws.errors import AwsError, sns
from trimaran.api.aws.names import DEFAULT_LOCATION, Location, subscription_name
from trimaran.api.aws.sns import shapes
from trimaran.api.aws.sns.calls import PAGE, do, find_topic, no_subscription, read_token, refused, token
from trimaran.api.aws.sns.checks import (
    SCOPES,
    check_subscription,
    check_subscription_attribute,
    dead_letter_target,
    invalid,
    is_token,
    redrive_policy,
    subscription_of_arn,
    topic_of_arn,
)
from trimaran.api.aws.sns.topic_attributes import check_subscription_count
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.topics import (
    DeleteSubscription,
    ListSubscriptions,
    ListTopics,
    PutSubscription,
    SubscriptionInfo,
)

_SCOPE_NAMES = {on: scope for scope, on in SCOPES.items()}
_ATTRIBUTES, _BODY = SCOPES
QUERIES_MAX = 20
"""Maximum number of queries for one page of `ListSubscriptions`. If they do not fill the page, it is returned short."""
SCAN_MAX = 1000
"""Maximum number of topics that one query scans."""


async def subscribe(call: Call, request: shapes.Subscribe) -> shapes.SubscriptionArn:
    """Subscribe a queue to a topic, or return the existing subscription if it has the given attributes."""
    try:
        topic, queue, attributes = check_subscription(request)
    except AwsError:
        await find_topic(call, topic_of_arn(request.topic_arn))  # a missing topic is reported before other errors
        raise
    name = subscription_name(topic, queue)
    await _check_count(call, topic, name)
    new = _with_attributes(PutSubscription(topic, name, queue, enveloped=True, instead_of=0, early=True), attributes)
    outcome = (await call.submit(new)).outcome
    if isinstance(outcome, Refused):
        if outcome.code != refusals.SUBSCRIPTION_CHANGED:
            raise refused(outcome)
        existing_attributes = _UNSET | _attributes_of(await _find(call, topic, name))
        if any(existing_attributes.get(each, "") != text for each, text in attributes.items()):
            raise invalid("Attributes Reason: Subscription already exists with different attributes")
    return shapes.SubscriptionArn(subscription_arn=call.location.at(request.topic_arn).subscription_arn(topic, name))


async def _check_count(call: Call, topic: str, name: str) -> None:
    """Check the subscription limit of a topic with large messages. An existing subscription passes. Raises
    `AwsError`.
    """
    found = await find_topic(call, topic)
    try:
        check_subscription_count(found.labels, found.subscriptions + 1)
    except AwsError:
        existing = await do(call, ListSubscriptions(topic, only=name))
        if not existing.subscriptions:
            raise


_UNSET = {"FilterPolicyScope": _ATTRIBUTES}
"""The implicit scope of a subscription without a filter. `GetSubscriptionAttributes` omits it."""


def _with_attributes(put: PutSubscription, attributes: dict[str, str]) -> PutSubscription:
    """Return the operation with validated attributes applied."""
    filter_ = attributes.get("FilterPolicy", put.filter)
    scope = attributes.get("FilterPolicyScope", _SCOPE_NAMES[put.filter_on])
    raw = attributes.get("RawMessageDelivery", "false" if put.enveloped else "true")
    on = "body" if scope == _BODY else "attributes"
    redrive = attributes.get("RedrivePolicy")
    dead_letters = put.dead_letter_queue if redrive is None else dead_letter_target(redrive)
    return msgspec.structs.replace(
        put, filter=filter_, filter_on=on, enveloped=raw == "false", dead_letter_queue=dead_letters
    )


async def unsubscribe(call: Call, request: shapes.Unsubscribe) -> None:
    """Delete a subscription. Succeeds if it does not exist."""
    topic, name = subscription_of_arn(request.subscription_arn)
    try:
        await do(call, DeleteSubscription(topic, name))
    except AwsError as error:
        if error.shape != "NotFoundException":
            raise


async def confirm_subscription(call: Call, request: shapes.ConfirmSubscription) -> None:
    """Reject every token. Queue subscriptions need no confirmation, so no token is ever issued."""
    topic_of_arn(request.topic_arn)
    if is_token(request.token):
        raise invalid("Token")
    raise sns("InvalidParameterException", "Invalid token")


# --- attributes -------------------------------------------------------------------------------------------------------


async def get_subscription_attributes(call: Call, request: shapes.GetSubscriptionAttributes) -> shapes.Attributes:
    """Return a subscription's attributes."""
    found = await _find(call, *subscription_of_arn(request.subscription_arn))
    return shapes.Attributes(attributes=_attributes_of(found, call.location.at(request.subscription_arn)))


def _attributes_of(found: SubscriptionInfo, location: Location = DEFAULT_LOCATION) -> dict[str, str]:
    attributes = {
        "SubscriptionArn": location.subscription_arn(found.topic, found.name),
        "TopicArn": location.topic_arn(found.topic),
        "Owner": location.account,
        "Protocol": "sqs",
        "Endpoint": location.queue_arn(found.queue),
        "PendingConfirmation": "false",
        "ConfirmationWasAuthenticated": "true",
        "SubscriptionPrincipal": f"arn:aws:iam::{location.account}:user/trimaran",
        "RawMessageDelivery": "false" if found.enveloped else "true",
    }
    if found.filter:
        attributes |= {"FilterPolicy": found.filter, "FilterPolicyScope": _SCOPE_NAMES[found.filter_on]}
    if found.dead_letter_queue:
        attributes["RedrivePolicy"] = redrive_policy(found.dead_letter_queue, location)
    return attributes


async def set_subscription_attributes(call: Call, request: shapes.SetSubscriptionAttributes) -> None:
    """Set one attribute of a subscription, and keep the others."""
    topic, name = subscription_of_arn(request.subscription_arn)
    found = await _find(call, topic, name)
    scope, policy = _SCOPE_NAMES[found.filter_on], found.filter
    check = partial(check_subscription_attribute, topic=topic, queue=found.queue)
    text = check(request.attribute_name, request.attribute_value, scope=scope)
    if request.attribute_name == "FilterPolicyScope" and policy:
        check("FilterPolicy", policy, scope=text)
    current = PutSubscription(
        topic,
        name,
        found.queue,
        found.pattern,
        found.filter,
        found.filter_on,
        found.enveloped,
        instead_of=found.version,
        dead_letter_queue=found.dead_letter_queue,
        early=True,
    )
    await do(call, _with_attributes(current, {request.attribute_name: text}))


async def _find(call: Call, topic: str, name: str) -> SubscriptionInfo:
    outcome = await do(call, ListSubscriptions(topic, only=name))
    if not outcome.subscriptions:
        raise no_subscription()
    return outcome.subscriptions[0]


# --- lists ------------------------------------------------------------------------------------------------------------


async def list_subscriptions_by_topic(call: Call, request: shapes.ListSubscriptionsByTopic) -> shapes.Subscriptions:
    """Return a page of a topic's subscriptions, sorted by name."""
    topic, (after,) = topic_of_arn(request.topic_arn), read_token(request.next_token, 1)
    found = await _list(call, topic, after, PAGE + 1)
    more = len(found) > PAGE
    page, location = found[:PAGE], call.location.at(request.topic_arn)
    return shapes.Subscriptions(
        subscriptions=[_listed(each, location) for each in page], next_token=token(page[-1].name) if more else None
    )


async def list_subscriptions(call: Call, request: shapes.ListSubscriptions) -> shapes.Subscriptions:
    """Return a page of all subscriptions, sorted by topic and name."""
    topic, after = read_token(request.next_token, 2)
    found: list[SubscriptionInfo] = []
    queries_left = QUERIES_MAX
    if topic:
        queries_left -= 1
        found = await _list_if_exists(call, topic, after, PAGE)
        if len(found) == PAGE:
            return _page(call, found, token(topic, found[-1].name))
    while True:
        queries_left -= 1
        outcome = await do(call, ListTopics(topic, SCAN_MAX))
        if not outcome.topics:
            return _page(call, found, None)
        for info in outcome.topics:
            topic = info.topic
            if not info.subscriptions:
                continue
            queries_left -= 1
            found += await _list_if_exists(call, topic, "", PAGE - len(found))
            if len(found) >= PAGE or queries_left <= 0:
                last = found[-1].name if found and found[-1].topic == topic else ""
                return _page(call, found, token(topic, last))
        if queries_left <= 0:
            return _page(call, found, token(topic, ""))


def _page(call: Call, found: list[SubscriptionInfo], next_token: str | None) -> shapes.Subscriptions:
    return shapes.Subscriptions(subscriptions=[_listed(each, call.location) for each in found], next_token=next_token)


async def _list(call: Call, topic: str, after: str, limit: int) -> list[SubscriptionInfo]:
    outcome = await do(call, ListSubscriptions(topic, after, limit))
    return outcome.subscriptions


async def _list_if_exists(call: Call, topic: str, after: str, limit: int) -> list[SubscriptionInfo]:
    """List a topic's subscriptions. Return an empty list if the topic has been deleted meanwhile."""
    try:
        return await _list(call, topic, after, limit)
    except AwsError as error:
        if error.shape != "NotFoundException":
            raise
        return []


def _listed(found: SubscriptionInfo, location: Location) -> shapes.Subscription:
    return shapes.Subscription(
        subscription_arn=location.subscription_arn(found.topic, found.name),
        owner=location.account,
        protocol="sqs",
        endpoint=location.queue_arn(found.queue),
        topic_arn=location.topic_arn(found.topic),
    )
