"""Finds the resources that keep using a right after an edit has removed that right from an access key.

A key's rights are checked only when the key sets up a subscription, a schedule, a push target or a dead-letter queue.
Afterwards the cluster moves the messages by itself, so removing the right does not stop the flow of messages. The admin
who edits the key therefore gets a warning about each such resource.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from aiohttp import web

from trimaran.api.access.rights import AccessKey, Grant
from trimaran.api.gateway.submit import submit
from trimaran.api.http.problem import Problem
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage import records
from trimaran.storage.base.wording import counted
from trimaran.storage.operations.push.queries import ListPushTargets
from trimaran.storage.operations.queues import ListQueues
from trimaran.storage.operations.schedules import ListSchedules
from trimaran.storage.operations.topics import ListSubscriptions, ListTopics, SubscriptionInfo
from trimaran.storage.rights import Right
from trimaran.storage.roles import QUEUES, SCHEDULES, TOPICS
from trimaran.storage.subscription_queues import is_subscription_queue, topic_and_subscription

WARNINGS_MAX = 100


async def warnings_after_edit(request: web.Request, old: records.AccessKey, new: records.AccessKey) -> list[str]:
    """Return a warning for each resource that still uses a right which was removed from an access key.

    `old` and `new` are the key before and after the edit. Each warning includes a command that stops the resource.
    """
    if all(grant in new.grants for grant in old.grants):
        return []
    search = _RemovedRightsSearch(request, old, new)
    warnings: list[str] = []
    try:
        for found in (search.subscriptions(), search.schedules(), search.push_targets(), search.dead_letter_queues()):
            warnings += [warning async for warning in found]
    except (Problem, ClusterError):  # The edit has taken effect, so the request must not fail.
        remedy = "Check the key's subscriptions, schedules and push targets yourself"
        return [*warnings[:WARNINGS_MAX], f"The search for resources that use a removed right failed. {remedy}."]
    if len(warnings) > WARNINGS_MAX:
        others = counted(len(warnings) - WARNINGS_MAX, "more resource still uses", "more resources still use")
        warnings[WARNINGS_MAX:] = [f"{others} a removed right."]
    return warnings


class _RemovedRightsSearch:
    """Searches each type of resource for uses of the rights that an edit has removed from an access key.

    Only a schedule records which key created it. For the other types, the creator is unknown, so a resource is reported
    if the key's old rights were enough to set it up.
    """

    def __init__(self, request: web.Request, old: records.AccessKey, new: records.AccessKey) -> None:
        self._request = request
        self._before = Grant(AccessKey(old.id, "", tuple(old.grants)))
        self._after = Grant(AccessKey(new.id, "", tuple(new.grants)))

    def _has_lost(self, right: Right, name: str, kind: str = QUEUES) -> bool:
        return self._before.may(right, name, kind) and not self._after.may(right, name, kind)

    async def subscriptions(self) -> AsyncIterator[str]:
        after = ""
        patterns = self._before.patterns(Right.SUBSCRIBE)
        while topics := (await submit(self._request, ListTopics(after, patterns=patterns))).outcome.topics:
            for topic in topics:
                if topic.subscriptions:
                    async for warning in self._subscriptions_of(topic.topic):
                        yield warning
            after = topics[-1].topic

    async def _subscriptions_of(self, topic: str) -> AsyncIterator[str]:
        after = ""
        while page := (await submit(self._request, ListSubscriptions(topic, after))).outcome.subscriptions:
            for each in filter(self._bypasses_the_edit, page):
                yield (
                    f"The subscription {each.name} still delivers the topic {topic} to the queue {each.queue}. "
                    f"To end that: trimaran topics unsubscribe {topic} {each.name}"
                )
            after = page[-1].name

    def _bypasses_the_edit(self, subscription: SubscriptionInfo) -> bool:
        """Whether a subscription lets the access key do indirectly what the edit of the key has forbidden.

        There are two cases. In the first, the key may no longer subscribe to the topic, but may still read the queue
        that the subscription fills. In the second, the key may no longer send to that queue, but may still publish to
        the topic.
        """
        topic = subscription.topic
        queue = subscription.queue
        if is_subscription_queue(queue) or not self._before.may(Right.SEND, queue):
            return False
        reads = self._has_lost(Right.SUBSCRIBE, topic, TOPICS) and self._after.may(Right.READ, queue)
        sends = self._has_lost(Right.SEND, queue) and self._after.may(Right.SEND, topic, TOPICS)
        return reads or sends

    async def schedules(self) -> AsyncIterator[str]:
        after = ""
        patterns = self._before.patterns(Right.MANAGE)
        while page := (await submit(self._request, ListSchedules(after, patterns=patterns))).outcome.schedules:
            for each in page:
                kind, target = (QUEUES, each.plan.queue) if each.plan.queue else (TOPICS, each.plan.topic)
                is_its_own = each.owner == self._after.owner or self._after.may(Right.MANAGE, each.name, SCHEDULES)
                if is_its_own and self._has_lost(Right.SEND, target, kind):
                    yield (
                        f"The schedule {each.name} still sends to the {kind.removesuffix('s')} {target}. "
                        f"To end that: trimaran schedules delete {each.name}"
                    )
            after = page[-1].name

    async def push_targets(self) -> AsyncIterator[str]:
        after = ""
        patterns = self._before.patterns(Right.MANAGE)
        while page := (await submit(self._request, ListPushTargets(after, patterns=patterns))).outcome.targets:
            for queue in (each.target.queue for each in page):
                if not self._has_lost(Right.MANAGE, queue):
                    continue
                if is_subscription_queue(queue):
                    topic, name = topic_and_subscription(queue)
                    yield (
                        f"The subscription {name} still posts the messages of the topic {topic} to a URL. "
                        f"If the key set it up: trimaran topics unsubscribe {topic} {name}"
                    )
                else:
                    yield (
                        f"A push target still posts the messages of the queue {queue} to a URL. "
                        f"If the key set it up: trimaran push delete {queue}"
                    )
            after = page[-1].target.queue

    async def dead_letter_queues(self) -> AsyncIterator[str]:
        after = ""
        patterns = self._before.patterns(Right.MANAGE)
        while page := (await submit(self._request, ListQueues(after, patterns=patterns))).outcome.queues:
            for each in page:
                target = each.settings.dead_letter_queue
                if target and self._after.may(Right.MANAGE, each.queue) and self._has_lost(Right.SEND, target):
                    yield (
                        f"The queue {each.queue} still sends its dead letters to the queue {target}. "
                        f"To end that: trimaran queues set {each.queue} dead_letter_queue=null"
                    )
            after = page[-1].queue
