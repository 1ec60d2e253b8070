"""The actions of SNS that are about subscriptions.

A subscription's name is made of topic and queue: whoever subscribes a queue again gets the subscription that is there.
"""

from __future__ import annotations

from functools import partial

import msgspec

from trimaran.api.aws.calls import Call
from trimaran.api.aws.errors import AwsError, sns
from trimaran.api.aws.names import HOME, Place, subscription_name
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
LOOKS_MAX = 20
"""Queries by which one page of all topics' subscriptions is found; if they do not fill it, it is a short one."""
SCAN_MAX = 1000
"""Topics that are looked at in one query."""


async def subscribe(call: Call, wish: shapes.Subscribe) -> shapes.SubscriptionArn:
    """Send what is published to a queue as well, or find the subscription that does so with the attributes given."""
    try:
        topic, queue, attributes = check_subscription(wish)
    except AwsError:
        await find_topic(call, topic_of_arn(wish.topic_arn))  # one that is not there is told before all else
        raise
    name = subscription_name(topic, queue)
    await _check_count(call, topic, name)
    new = _changed(PutSubscription(topic, name, queue, enveloped=True, instead_of=0, early=True), attributes)
    outcome = (await call.submit(new)).outcome
    if isinstance(outcome, Refused):
        if outcome.code != refusals.SUBSCRIPTION_CHANGED:
            raise refused(outcome)
        shown = _UNSET | _shown(await _find(call, topic, name))
        if any(shown.get(each, "") != text for each, text in attributes.items()):
            raise invalid("Attributes Reason: Subscription already exists with different attributes")
    return shapes.SubscriptionArn(subscription_arn=call.place.at(wish.topic_arn).subscription_arn(topic, name))


async def _check_count(call: Call, topic: str, name: str) -> None:
    """Check that the topic's message size allows one more subscription, unless this one exists. Raises `AwsError`."""
    found = await find_topic(call, topic)
    try:
        check_subscription_count(found.labels, found.subscriptions + 1)
    except AwsError:
        existing = await do(call, ListSubscriptions(topic, only=name))
        if not existing.subscriptions:
            raise


_UNSET = {"FilterPolicyScope": _ATTRIBUTES}
"""The scope of a subscription without a filter, which does not show it."""


def _changed(put: PutSubscription, attributes: dict[str, str]) -> PutSubscription:
    """The subscription with checked attributes changed."""
    filter_ = attributes.get("FilterPolicy", put.filter)
    scope = attributes.get("FilterPolicyScope", _SCOPE_NAMES[put.filter_on])
    raw = attributes.get("RawMessageDelivery", "false" if put.enveloped else "true")
    on = "body" if scope == _BODY else "attributes"
    redrive = attributes.get("RedrivePolicy")
    dead_letters = put.dead_letter_queue if redrive is None else dead_letter_target(redrive)
    return msgspec.structs.replace(
        put, filter=filter_, filter_on=on, enveloped=raw == "false", dead_letter_queue=dead_letters
    )


async def unsubscribe(call: Call, wish: shapes.Unsubscribe) -> None:
    """Forget a subscription; one that is gone already may be forgotten again."""
    topic, name = subscription_of_arn(wish.subscription_arn)
    try:
        await do(call, DeleteSubscription(topic, name))
    except AwsError as error:
        if error.shape != "NotFoundException":
            raise


async def confirm_subscription(call: Call, wish: shapes.ConfirmSubscription) -> None:
    """Refuse it, whatever the topic: subscriptions of queues need no confirmation, so no token was ever given out."""
    topic_of_arn(wish.topic_arn)
    if is_token(wish.token):
        raise invalid("Token")
    raise sns("InvalidParameterException", "Invalid token")


# --- attributes -------------------------------------------------------------------------------------------------------


async def get_subscription_attributes(call: Call, wish: shapes.GetSubscriptionAttributes) -> shapes.Attributes:
    """A subscription's settings."""
    found = await _find(call, *subscription_of_arn(wish.subscription_arn))
    return shapes.Attributes(attributes=_shown(found, call.place.at(wish.subscription_arn)))


def _shown(found: SubscriptionInfo, place: Place = HOME) -> dict[str, str]:
    attributes = {
        "SubscriptionArn": place.subscription_arn(found.topic, found.name),
        "TopicArn": place.topic_arn(found.topic),
        "Owner": place.account,
        "Protocol": "sqs",
        "Endpoint": place.queue_arn(found.queue),
        "PendingConfirmation": "false",
        "ConfirmationWasAuthenticated": "true",
        "SubscriptionPrincipal": f"arn:aws:iam::{place.account}:user/trimaran",
        "RawMessageDelivery": "false" if found.enveloped else "true",
    }
    if found.filter:
        attributes |= {"FilterPolicy": found.filter, "FilterPolicyScope": _SCOPE_NAMES[found.filter_on]}
    if found.dead_letter_queue:
        attributes["RedrivePolicy"] = redrive_policy(found.dead_letter_queue, place)
    return attributes


async def set_subscription_attributes(call: Call, wish: shapes.SetSubscriptionAttributes) -> None:
    """Change one attribute of a subscription, and leave the others as they are."""
    topic, name = subscription_of_arn(wish.subscription_arn)
    found = await _find(call, topic, name)
    scope, policy = _SCOPE_NAMES[found.filter_on], found.filter
    check = partial(check_subscription_attribute, topic=topic, queue=found.queue)
    text = check(wish.attribute_name, wish.attribute_value, scope=scope)
    if wish.attribute_name == "FilterPolicyScope" and policy:
        check("FilterPolicy", policy, scope=text)
    now = PutSubscription(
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
    await do(call, _changed(now, {wish.attribute_name: text}))


async def _find(call: Call, topic: str, name: str) -> SubscriptionInfo:
    outcome = await do(call, ListSubscriptions(topic, only=name))
    if not outcome.subscriptions:
        raise no_subscription()
    return outcome.subscriptions[0]


# --- lists ------------------------------------------------------------------------------------------------------------


async def list_subscriptions_by_topic(call: Call, wish: shapes.ListSubscriptionsByTopic) -> shapes.Subscriptions:
    """A topic's subscriptions in order of name, a page at a time."""
    topic, (after,) = topic_of_arn(wish.topic_arn), read_token(wish.next_token, 1)
    found = await _list(call, topic, after, PAGE + 1)
    more = len(found) > PAGE
    page, place = found[:PAGE], call.place.at(wish.topic_arn)
    return shapes.Subscriptions(
        subscriptions=[_listed(each, place) for each in page], next_token=token(page[-1].name) if more else None
    )


async def list_subscriptions(call: Call, wish: shapes.ListSubscriptions) -> shapes.Subscriptions:
    """All subscriptions in order of topic and name, a page at a time."""
    topic, after = read_token(wish.next_token, 2)
    found: list[SubscriptionInfo] = []
    looks = LOOKS_MAX
    if topic:
        looks -= 1
        found = await _list_if_there(call, topic, after, PAGE)
        if len(found) == PAGE:
            return _page(call, found, token(topic, found[-1].name))
    while True:
        looks -= 1
        outcome = await do(call, ListTopics(topic, SCAN_MAX))
        if not outcome.topics:
            return _page(call, found, None)
        for info in outcome.topics:
            topic = info.topic
            if not info.subscriptions:
                continue
            looks -= 1
            found += await _list_if_there(call, topic, "", PAGE - len(found))
            if len(found) >= PAGE or looks <= 0:
                last = found[-1].name if found and found[-1].topic == topic else ""
                return _page(call, found, token(topic, last))
        if looks <= 0:
            return _page(call, found, token(topic, ""))


def _page(call: Call, found: list[SubscriptionInfo], next_token: str | None) -> shapes.Subscriptions:
    return shapes.Subscriptions(subscriptions=[_listed(each, call.place) for each in found], next_token=next_token)


async def _list(call: Call, topic: str, after: str, limit: int) -> list[SubscriptionInfo]:
    outcome = await do(call, ListSubscriptions(topic, after, limit))
    return outcome.subscriptions


async def _list_if_there(call: Call, topic: str, after: str, limit: int) -> list[SubscriptionInfo]:
    """A topic's subscriptions; none of one that was deleted meanwhile."""
    try:
        return await _list(call, topic, after, limit)
    except AwsError as error:
        if error.shape != "NotFoundException":
            raise
        return []


def _listed(found: SubscriptionInfo, place: Place) -> shapes.Subscription:
    return shapes.Subscription(
        subscription_arn=place.subscription_arn(found.topic, found.name),
        owner=place.account,
        protocol="sqs",
        endpoint=place.queue_arn(found.queue),
        topic_arn=place.topic_arn(found.topic),
    )
