"""The actions that purge a queue, or delete a queue, a push target, a topic or a subscription."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Annotated

import msgspec
from msgspec.structs import asdict, replace

from trimaran.api.gateway.context import CONTEXT
from trimaran.api.http.fields import Count
from trimaran.api.http.problem import refused
from trimaran.api.http.request import MESSAGE_ID_MAX
from trimaran.api.input.losses import stored_count
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.dependents import effects_on_dependents, file_of, files_of, subscriptions_of
from trimaran.api.management.effects import Effect, dropped, label_of
from trimaran.api.management.parameters import between
from trimaran.api.management.plans import EffectsOut, Plan
from trimaran.api.management.reading import ask_shard, look_up, read_shard, read_subject
from trimaran.api.native.bulk import AsOfIn, parse_boundary
from trimaran.api.push.endpoints import open_endpoint
from trimaran.storage.base.wording import counted
from trimaran.storage.levels import REFERENCES_LEVEL
from trimaran.storage.operations.push.commands import DeletePushTarget
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.operations.queues import DeleteQueue, GetQueue, ListQueues, PurgeQueue, QueueInfo
from trimaran.storage.operations.refusals import QUEUE_CHANGED, SUBSCRIPTION_NOT_FOUND, Refused
from trimaran.storage.operations.search import ListWaiting
from trimaran.storage.operations.topics import (
    DeleteSubscription,
    DeleteTopic,
    GetTopic,
    ListSubscriptions,
    SubscriptionInfo,
    SubscriptionInfoWithStop,
)
from trimaran.storage.operations.workflows.queries import ListWorkflows
from trimaran.storage.records.push import PushTarget
from trimaran.storage.records.workflows import NodeState, Status, Workflow
from trimaran.storage.rights import Right
from trimaran.storage.roles import TOPICS
from trimaran.storage.subscription_queues import is_subscription_queue

_UNFINISHED: tuple[Status, ...] = ("uploading", "running", "failed")
"""The statuses of workflows that may continue, in the order in which they first occur."""
_WORKFLOWS_PAGE = 200


class PurgedOut(msgspec.Struct):
    """The number of messages that were deleted."""

    purged: Count


_LastId = Annotated[
    int,
    between(0, MESSAGE_ID_MAX, "Fail unless this is still the queue's last_id. It protects newer messages."),
]


_deletion = partial(action, previews_with=Right.LOOK, stores_response=True)


@action("POST /v1/queues/{queue}/purge", Right.MANAGE, previews_with=Right.LOOK)
async def purge_queue(
    call: Call, queue: str, as_of: AsOfIn | None = None, last_id: _LastId | None = None
) -> Plan[PurgedOut]:
    """Delete all messages in a queue."""
    info = await read_subject(call, queue, GetQueue(queue))
    last_id, conflict = _guard(call, info, as_of, last_id)
    effects = []
    if info is not None and call.shows_effects:
        effects = [_messages(info), *await _workflow_effects(call, queue, is_deleted=False)]
    return Plan(PurgeQueue(queue, last_id=last_id), lambda done: PurgedOut(done.count), effects, conflict=conflict)


@_deletion("DELETE /v1/queues/{queue}", Right.MANAGE)
async def delete_queue(
    call: Call, queue: str, as_of: AsOfIn | None = None, last_id: _LastId | None = None
) -> Plan[EffectsOut | None]:
    """Delete a queue with its messages and native subscriptions, and pause its schedules.

    The response has a body if a subscription was deleted or a schedule was paused.
    """
    info = await read_subject(call, queue, GetQueue(queue))
    last_id, conflict = _guard(call, info, as_of, last_id)
    effects = []
    if info is not None:
        is_temporary = bool(info.settings.delete_unused_after_ms)
        on_dependents = await effects_on_dependents(call, f"queue:{queue}", is_temporary=is_temporary)
        if on_dependents or call.shows_effects:  # only a dependent makes a response or a refusal list the effects
            parts = await asyncio.gather(
                _workflow_effects(call, queue, is_deleted=True), _consumer_effects(call, queue)
            )
            effects = [_messages(info), *on_dependents, *(*part for part in parts)]
    out = EffectsOut.of(effects, dry_run=False) if any(each.changes_resource for each in effects) else None
    return Plan(DeleteQueue(queue, last_id=last_id), lambda _: out, effects, conflict=conflict)


@_deletion("DELETE /v1/queues/{queue}/push", Right.MANAGE)
async def delete_push_target(call: Call, queue: str) -> Plan[None]:
    """Delete a queue's push target. Its messages stay, and requests in flight finish."""
    effects = []
    if (found := await read_subject(call, queue, GetPushTarget(queue))) is not None:
        effects.append(_push_effect(call, queue, found.target))
        info = await look_up(call, queue, GetQueue(queue))
        # A queue with a push target counts as in use.
        if info is not None and info.settings.delete_unused_after_ms and (count := stored_count(asdict(info))):
            text = f"drops up to {counted(count, 'message')} if the queue stays unused"
            effects.append(dropped(f"queue:{queue}", count, text))
    return Plan(DeletePushTarget(queue), effects=effects)


@_deletion("DELETE /v1/topics/{topic}", Right.MANAGE)
async def delete_topic(call: Call, topic: str) -> Plan[None]:
    """Delete a topic and its subscriptions, and pause its schedules."""
    if await read_subject(call, topic, GetTopic(topic), TOPICS) is None:
        return Plan(DeleteTopic(topic))
    subscriptions = [each async for each in subscriptions_of(call, topic)]
    own_file = await file_of(call, f"topic:{topic}")
    files = await files_of(call, f"subscription:{topic}:", len(subscriptions))

    def describe(subscription: SubscriptionInfo) -> Effect:
        may = call.grant.may
        resource = f"subscription:{topic}:{subscription.name}"
        shown = resource if may(Right.LOOK, subscription.queue) or may(Right.MANAGE, topic, TOPICS) else None
        is_foreign = subscription.queue_exists and (
            not may(Right.MANAGE, subscription.queue) or files.get(resource, []) not in ([], own_file)
        )
        text = f"deletes {label_of(shown, 'subscription')}"
        return Effect("subscription-deleted", shown, text, affects_others=is_foreign)

    effects = [
        *await _undelivered(call, f"topic:{topic}", subscriptions),
        *map(describe, subscriptions),
        *await effects_on_dependents(call, f"topic:{topic}"),
    ]
    return Plan(DeleteTopic(topic), effects=effects)


@_deletion("DELETE /v1/topics/{topic}/subscriptions/{subscription}", Right.SUBSCRIBE)
async def delete_subscription(call: Call, topic: str, subscription: str) -> Plan[None]:
    """Delete a subscription."""
    found = await read_subject(call, topic, ListSubscriptions(topic, only=subscription), TOPICS)
    subscriptions = [] if found is None else found.subscriptions
    if call.is_dry_run and not subscriptions:
        raise refused(Refused(SUBSCRIPTION_NOT_FOUND))
    resource = f"subscription:{topic}:{subscription}"
    effects = await _undelivered(call, resource, subscriptions)
    for each in subscriptions:
        # A topic's manager may have subscribed any queue itself, so only another file makes a subscription foreign.
        is_of_others = each.queue_exists and not call.grant.may(Right.MANAGE, each.queue)
        if is_of_others and await file_of(call, resource) not in ([], await file_of(call, f"topic:{topic}")):
            text = f"deletes {label_of(resource, 'subscription')}, which another file owns"
            effects.append(Effect("subscription-deleted", resource, text, affects_others=True))
    return Plan(DeleteSubscription(topic, subscription), effects=effects)


def _guard(call: Call, queue: QueueInfo | None, as_of: str | None, last_id: int | None) -> tuple[int | None, str]:
    """Return the id after which a new message refuses the operation, and the conflict that calls for a new plan."""
    boundary = parse_boundary(as_of, "as_of")
    ids = [each for each in (None if boundary is None else boundary.last_id, last_id) if each is not None]
    if not ids and queue is not None and call.confirmation.limits_extents:
        return queue.last_id, QUEUE_CHANGED
    return min(ids, default=None), ""


def _messages(queue: QueueInfo) -> Effect:
    count = stored_count(asdict(queue))
    leased = f", of which {counted(queue.leased, 'is', 'are')} leased" if queue.leased else ""
    text = f"deletes {counted(count, 'message')}{leased}"
    return Effect("messages-deleted", f"queue:{queue.queue}", text, count, extent=queue.last_id)


async def _consumer_effects(call: Call, name: str) -> list[Effect]:
    """Describe the queue's push target, or else its waiting consumers. A push target waits for messages too."""
    push, waiting = await asyncio.gather(
        look_up(call, name, GetPushTarget(name)), look_up(call, name, ListWaiting(name))
    )
    effects = [] if push is None else [_push_effect(call, name, push.target)]
    if (
        push is None
        and waiting is not None
        and (count := waiting.more + sum(each.receives for each in waiting.consumers))
    ):
        text = f"cuts off its consumers, which have {counted(count, 'waiting receive')}"
        effects.append(Effect("consumers-cut-off", f"queue:{name}", text, extent=None))  # they come and go
    return effects


def _push_effect(call: Call, name: str, target: PushTarget) -> Effect:
    """Only the origin is shown, because the rest of the URL may be secret."""
    endpoint = open_endpoint(call.app[CONTEXT].seal_file, target)
    is_shown = endpoint is not None and call.grant.may(Right.MANAGE, name)
    where = endpoint.origin if endpoint is not None and is_shown else "its endpoint"
    return Effect(
        "push-target-deleted", f"push:{name}", f"stops the requests to {where}, and deletes its signing secret"
    )


async def _workflow_effects(call: Call, name: str, *, is_deleted: bool) -> list[Effect]:
    """Describe the unfinished workflows that have steps in a queue. Those that belong to it go with its deletion."""
    effects = []
    async for owner, workflow in _workflows_with_steps(call, name):
        is_visible = all(map(partial(call.grant.may, Right.LOOK), workflow.queues))
        shown = f"workflow:{owner}:{workflow.id}" if is_visible else None
        label = label_of(shown, "workflow")
        if is_deleted and owner == name:
            steps = workflow.steps[NodeState.WAITING] + workflow.steps[NodeState.BLOCKED]
            effects.append(
                Effect("workflow-deleted", shown, f"deletes {label} with {counted(steps, 'waiting step')}", steps)
            )
        else:
            effects.append(Effect("workflow-blocked", shown, f"may block {label}, which has steps in this queue"))
    return effects


async def _workflows_with_steps(call: Call, name: str) -> AsyncIterator[tuple[str, Workflow]]:
    """Yield each workflow once, with the queue that it belongs to. An upload links that queue to those of its steps."""
    owners = {name}
    linked_to = name if call.router.level_for(name) >= REFERENCES_LEVEL else ""
    busy = ListQueues(with_background_work=True, linked_to=linked_to)
    while page := (await read_shard(call, name, busy)).queues:
        owners |= {each.queue for each in page}
        busy = replace(busy, after=page[-1].queue)
    seen = set[tuple[str, str]]()
    for owner in sorted(owners):
        for status in _UNFINISHED if owner == name else _UNFINISHED[1:2]:
            query: ListWorkflows | None = ListWorkflows(owner, _WORKFLOWS_PAGE, status)
            while query is not None and not isinstance(found := await ask_shard(call, name, query), Refused):
                for each in found.workflows:
                    if name in each.queues and each.ending is None and (owner, each.id) not in seen:
                        seen.add((owner, each.id))
                        yield owner, each
                query = None if found.resume is None else replace(query, start=found.resume)


async def _undelivered(call: Call, resource: str, subscriptions: Sequence[SubscriptionInfo]) -> list[Effect]:
    """Describe the messages that these subscriptions have not delivered yet, and that are deleted with them."""
    names = [each.queue for each in subscriptions if is_subscription_queue(each.queue)]
    queues = await asyncio.gather(*(look_up(call, name, GetQueue(name)) for name in names))
    held = sum(each.held for each in subscriptions if isinstance(each, SubscriptionInfoWithStop))
    count = sum(stored_count(asdict(each)) for each in queues if each is not None) + held
    return [dropped(resource, count, f"drops {counted(count, 'undelivered message')}")] if count else []
