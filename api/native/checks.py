"""Routes that check the body of a PUT, and change nothing.

A check covers the values, the key's rights, the cluster's level, and that all names are in one shard. It does not look
at other resources, which the caller may be about to create. These are routes of their own because an older node would
ignore a query parameter, and make the change.
"""

from __future__ import annotations

from hmac import compare_digest
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.aws.errors import AwsError
from trimaran.api.aws.sns.topic_attributes import DATA_PROTECTION, TAG_PREFIX, check_topic_attribute
from trimaran.api.gateway.submit import router_of, submitter_of
from trimaran.api.http.fields import describe
from trimaran.api.http.problem import SERVER, invalid, refused
from trimaran.api.http.request import SETTINGS, queue_name, read, respond, wants_msgpack
from trimaran.api.native.push import current_endpoint, read_target
from trimaran.api.native.push_formats import PushTargetIn
from trimaran.api.native.queues import check_settings
from trimaran.api.native.quotas import QuotaIn, read_quota
from trimaran.api.native.schedules import ScheduleIn, plan_out, read_schedule
from trimaran.api.native.topics import SubscriptionIn, TopicIn, read_subscription, read_topic
from trimaran.api.openapi.route import Route
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.rights import Right
from trimaran.storage.settings import QueueSettings


class ScheduleCheckOut(msgspec.Struct):
    """A valid schedule."""

    settings: Annotated[dict[str, Any], describe("The settings and the message, as a GET would return them.")]


class PushCheckOut(msgspec.Struct):
    """A valid push target."""

    differences: Annotated[
        list[str], describe("The given credentials that differ from the current ones: url, secret, or headers.NAME.")
    ]


async def check_queue_settings(request: web.Request) -> web.Response:
    """Check a queue's settings without storing them."""
    name = queue_name(request)
    settings = await read(request, QueueSettings)
    check_settings(name, settings)
    return await _check(request, PutQueue(name, settings))


async def check_topic(request: web.Request) -> web.Response:
    """Check a topic without creating it. Its attributes must also be valid in SNS."""
    put = await read_topic(request)
    for name, text in put.labels.items():
        if text and name != DATA_PROTECTION and not name.startswith(TAG_PREFIX):
            try:
                stored = check_topic_attribute(name, text, fifo=put.fifo)
            except AwsError as error:
                raise invalid(f"$.labels.{name[:100]}", str(error), "See docs/use/sns.md for the attributes.") from None
            if stored != text:
                raise invalid(f"$.labels.{name}", "SNS stores this in another spelling", f'Write "{stored}".')
    return await _check(request, put)


async def check_subscription(request: web.Request) -> web.Response:
    """Check a subscription without storing it. Its topic and its queues need not exist."""
    return await _check(request, await read_subscription(request))


async def check_quota(request: web.Request) -> web.Response:
    """Check a quota without storing it."""
    return await _check(request, await read_quota(request))


async def check_schedule(request: web.Request) -> web.Response:
    """Check a schedule without storing it."""
    await _check(request, operation := await read_schedule(request))
    return respond(request, ScheduleCheckOut(plan_out(operation.plan, raw=wants_msgpack(request))))


async def check_push_target(request: web.Request) -> web.Response:
    """Check a push target without storing it, and compare its credentials with the current ones."""
    await _check(request, GetPushTarget(queue_name(request)))
    params = await read_target(request)
    endpoint = await current_endpoint(request)
    current = _credentials(endpoint.url, endpoint.secret, endpoint.headers) if endpoint else {}
    given = _credentials(params.url, params.secret, params.headers or {})
    differences = [name for name in given if name not in current or not compare_digest(given[name], current[name])]
    return respond(request, PushCheckOut(differences))


def _credentials(url: str | UnsetType, secret: str | UnsetType, headers: dict[str, str]) -> dict[str, bytes]:
    named = {"url": url, "secret": secret, **{f"headers.{name}": text for name, text in headers.items()}}
    return {name: text.encode() for name, text in named.items() if text is not UNSET}


async def _check(request: web.Request, operation: Operation) -> web.Response:
    """Return 204, or raise the `Problem` with which the operation would be refused before it reaches the rules."""
    submitter_of(request).authorize(operation)
    router = router_of(request)
    timeout_ms = request.config_dict[SETTINGS].request_timeout_ms
    if 0 < router.status().level < level_of(operation):
        raise refused(Refused(UPGRADE_NOT_FINISHED, level_of(operation)))
    names = operation.resource_names
    if len(set(map(router.routes.shard_of, names))) > 1 and (refusal := await router.check_shards(names, timeout_ms)):
        raise refused(refusal)
    return web.Response(status=204, headers={"Server": SERVER})


_SUBSCRIPTION = "/v1/topics/{topic}/subscriptions/{subscription}"
_VALID = {204: None}
ROUTES = (
    Route("POST", "/v1/queues/{queue}/check", check_queue_settings, Right.MANAGE, QueueSettings, _VALID),
    Route("POST", "/v1/queues/{queue}/push/check", check_push_target, Right.MANAGE, PushTargetIn, {200: PushCheckOut}),
    Route("POST", "/v1/topics/{topic}/check", check_topic, Right.MANAGE, TopicIn, _VALID),
    Route("POST", f"{_SUBSCRIPTION}/check", check_subscription, Right.MANAGE, SubscriptionIn, _VALID),
    Route("POST", "/v1/schedules/{schedule}/check", check_schedule, Right.MANAGE, ScheduleIn, {200: ScheduleCheckOut}),
    Route("POST", "/v1/quotas/{pattern}/check", check_quota, Right.ADMINISTER, QuotaIn, _VALID),
)
