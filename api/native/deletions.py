"""Finds what a deletion would take with it, and demands a confirmation for that.

Another team's resource is one that the caller's access key may not manage, or that another definitions file owns.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import cast

from aiohttp import web
from msgspec.structs import asdict

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.submit import router_of
from trimaran.api.http.problem import refused
from trimaran.api.http.request import SETTINGS
from trimaran.api.input.losses import stored_count
from trimaran.api.native.confirmation import is_confirmed, require_confirmation
from trimaran.api.native.losses import look_up
from trimaran.storage.base.wording import counted
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import OutcomeT
from trimaran.storage.operations.owners import ListOwners
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.operations.queues import GetQueue, ListQueues
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.shards.operations import Listing, ListPart
from trimaran.storage.operations.topics import ListSubscriptions, SubscriptionInfo
from trimaran.storage.rights import Right
from trimaran.storage.roles import TOPICS
from trimaran.storage.subscription_queues import is_subscription_queue


async def check_queue_deletion(request: web.Request, name: str) -> None:
    """Raise `Problem` if another team's queue would lose its dead-letter queue without a confirmation."""
    grant = request[GRANT]
    if is_confirmed(request) or not grant.patterns(Right.MANAGE):
        return
    queue = await look_up(request, name, GetQueue(name))
    # Nobody can rely on a queue that deletes itself. Programs delete many of those, and the search reads every queue.
    if queue is None or queue.settings.delete_unused_after_ms:
        return
    sources: list[str] = []
    after = ""
    while page := (await _read_shard(request, name, ListQueues(after))).queues:
        sources += [each.queue for each in page if each.settings.dead_letter_queue == name]
        after = page[-1].queue
    if count := sum(not grant.may(Right.MANAGE, each) for each in sources):
        held = counted(stored_count(asdict(queue)), "message")
        others = f"{counted(count, 'queue')} of other teams"
        require_confirmation(request, f"This deletes the dead-letter queue of {others}, with {held}.")


async def check_push_target_deletion(request: web.Request, name: str) -> None:
    """Raise `Problem` if a queue could then delete itself with its messages, without a confirmation."""
    queue = None if is_confirmed(request) else await look_up(request, name, GetQueue(name))
    if queue is None or not queue.settings.delete_unused_after_ms:
        return
    if (count := stored_count(asdict(queue))) and await look_up(request, name, GetPushTarget(name)):
        require_confirmation(request, f"This drops up to {counted(count, 'message')} if the queue stays unused.")


async def check_subscription_deletion(request: web.Request, topic: str, name: str) -> None:
    """Raise `Problem` if messages for the subscription's HTTP endpoint would be dropped without a confirmation."""
    found = (
        None if is_confirmed(request) else await look_up(request, topic, ListSubscriptions(topic, only=name), TOPICS)
    )
    if found is not None and (loss := await _undelivered(request, found.subscriptions)):
        require_confirmation(request, f"This {loss}.")


async def check_topic_deletion(request: web.Request, topic: str) -> None:
    """Raise `Problem` if messages or other teams' subscriptions would be deleted without a confirmation."""
    if is_confirmed(request):
        return
    subscriptions = [each async for each in _subscriptions(request, topic) if each.queue_exists]
    if not subscriptions:
        return
    losses = [loss] if (loss := await _undelivered(request, subscriptions)) else []
    topic_file = (await _files(request, topic, f"topic:{topic}")).get(f"topic:{topic}")
    files = await _files(request, topic, f"subscription:{topic}:")
    count = sum(
        not request[GRANT].may(Right.MANAGE, each.queue)
        or files.get(f"subscription:{topic}:{each.name}", topic_file) != topic_file
        for each in subscriptions
    )
    if count:
        losses.append(f"deletes {counted(count, 'subscription')} of other teams")
    if losses:
        require_confirmation(request, f"This {', and '.join(losses)}.")


async def _subscriptions(request: web.Request, topic: str) -> AsyncIterator[SubscriptionInfo]:
    after = ""
    while (page := await look_up(request, topic, ListSubscriptions(topic, after), TOPICS)) and page.subscriptions:
        for each in page.subscriptions:
            yield each
        after = page.subscriptions[-1].name


async def _undelivered(request: web.Request, subscriptions: list[SubscriptionInfo]) -> str:
    """Describe the messages in the queues that are deleted with these subscriptions. Empty if there are none."""
    names = [each.queue for each in subscriptions if is_subscription_queue(each.queue)]
    queues = [await look_up(request, name, GetQueue(name)) for name in names]
    count = sum(stored_count(asdict(each)) for each in queues if each is not None)
    return f"drops {counted(count, 'undelivered message')} for HTTP endpoints" if count else ""


async def _files(request: web.Request, topic: str, prefix: str) -> dict[str, list[str]]:
    """Return the owning file's scope for each resource whose identifier begins with `prefix`, and maybe for others."""
    scopes: dict[str, list[str]] = {}
    after = prefix[:-1]
    while after < prefix or after.startswith(prefix):
        if not (page := (await _read_shard(request, topic, ListOwners(after))).owners):
            break
        scopes |= {each.resource: each.scope for each in page if each.scope}
        after = page[-1].resource
    return scopes


async def _read_shard(request: web.Request, name: str, query: Returns[OutcomeT]) -> OutcomeT:
    """Run a query in the shard of `name`, which also has all resources that refer to it, whatever the key may see."""
    router = router_of(request)
    timeout_ms = request.config_dict[SETTINGS].request_timeout_ms
    shard = router.routes.shard_of(name)
    part = ListPart(len(router.shard_map.steps), cast("Listing", query), shard)
    outcome: OutcomeT | Refused = (await router.submit_to(shard, part, timeout_ms=timeout_ms)).outcome
    if isinstance(outcome, Refused):
        raise refused(outcome)
    return outcome
