"""The effects of deleting a queue or topic on the resources that refer to it (`storage.references`)."""

from collections.abc import AsyncIterator

from trimaran.api.http.problem import refused
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Effect, dropped, label_of
from trimaran.api.management.reading import ask_shard, read_shard
from trimaran.storage.base.wording import counted
from trimaran.storage.operations.owners import ListOwners, kind_of, name_of
from trimaran.storage.operations.queues import ListQueues
from trimaran.storage.operations.references import DependentList, ListDependents
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.operations.schedules import ListSchedules
from trimaran.storage.operations.topics import ListSubscriptions, ListTopics, SubscriptionInfo
from trimaran.storage.records.references import Dependent
from trimaran.storage.rights import Right

_RIGHTS = {
    "queue": (Right.LOOK, Right.MANAGE),
    "schedule": (Right.READ_SCHEDULES, Right.MANAGE),
    "subscription": (Right.LOOK, Right.SUBSCRIBE),
}
"""For each kind of dependent, the rights to see it and to manage it."""


async def effects_on_dependents(call: Call, resource: str, *, is_temporary: bool = False) -> list[Effect]:
    """Describe what deleting `resource` does to its dependents.

    `is_temporary` is for a queue that deletes itself, on which no other owner can rely.
    """
    pages = [each async for each in _dependents(call, resource, is_temporary=is_temporary)]
    own_file = await file_of(call, resource) if any(page.scopes for page in pages) else []

    def describe(page: DependentList, dependent: Dependent) -> list[Effect]:
        kind = dependent.resource.partition(":")[0]
        may_see, may_manage = (
            call.grant.may(right, name_of(dependent.resource), kind_of(dependent.resource)) for right in _RIGHTS[kind]
        )
        shown = dependent.resource if may_see else None
        label = label_of(shown, kind)
        if dependent.field == "dead_letter_queue":
            is_foreign = kind == "queue" and not (may_manage or is_temporary)
            text = f"leaves {label} without its dead-letter queue"
            return [Effect("dead-letter-queue-lost", shown, text, affects_others=is_foreign)]
        if dependent.effect == "leave":
            return [Effect("destination-lost", shown, f"leaves {label} without its {dependent.field}")]
        is_foreign = not may_manage or page.scopes.get(dependent.resource, []) not in ([], own_file)
        if dependent.effect == "pause":
            text = f"pauses {label}"
            return [Effect("schedule-paused", shown, text, needs_confirmation=True, affects_others=is_foreign)]
        deleted = Effect(
            "subscription-deleted", shown, f"deletes {label}", affects_others=is_foreign and not is_temporary
        )
        if not is_temporary and (held := page.held[dependent.resource]):
            return [deleted, dropped(shown, held, f"drops {counted(held, 'message')} that {label} holds")]
        return [deleted]

    return [*describe(page, each) for page in pages for each in page.dependents]


async def file_of(call: Call, resource: str) -> list[str]:
    """Return the scope of the definitions file that owns a resource; empty if none does."""
    return (await files_of(call, resource, 1)).get(resource, [])


async def files_of(call: Call, start: str, count: int) -> dict[str, list[str]]:
    """Like `file_of`, for the first `count` resources that a file owns, from the identifier `start` on."""
    scopes = dict[str, list[str]]()
    after = f"{start[:-1]}{chr(ord(start[-1]) - 1)}\x7f"
    while (left := count - len(scopes)) and (
        owners := (await read_shard(call, name_of(start), ListOwners(after, left))).owners
    ):
        scopes |= {each.resource: each.scope for each in owners}
        after = owners[-1].resource
    return scopes


async def subscriptions_of(call: Call, topic: str) -> AsyncIterator[SubscriptionInfo]:
    """Yield a topic's subscriptions, whatever the key may see."""
    after = ""
    while True:
        page = await ask_shard(call, topic, ListSubscriptions(topic, after))
        if isinstance(page, Refused) or not page.subscriptions:
            return
        for each in page.subscriptions:
            yield each
        after = page.subscriptions[-1].name


async def _dependents(call: Call, resource: str, *, is_temporary: bool) -> AsyncIterator[DependentList]:
    after: bytes | None = b""
    while after is not None:
        page = await ask_shard(call, name_of(resource), ListDependents(resource, after))
        if isinstance(page, Refused):
            if page.code != UPGRADE_NOT_FINISHED:
                raise refused(page)
            break
        yield page
        after = page.after
    else:
        return
    # Level 13 has no index, and its deletions leave every dependent. Search only if the result is shown or can refuse.
    if resource.startswith("queue:") and (call.is_dry_run or (call.grant.patterns(Right.MANAGE) and not is_temporary)):
        yield DependentList([each async for each in _search(call, name_of(resource))])


async def _search(call: Call, name: str) -> AsyncIterator[Dependent]:
    after = ""
    while queues := (await read_shard(call, name, ListQueues(after))).queues:
        for queue in queues:
            if queue.settings.dead_letter_queue == name:
                yield Dependent(f"queue:{queue.queue}", "dead_letter_queue")
        after = queues[-1].queue
    if not call.is_dry_run:
        return
    after = ""
    while schedules := (await read_shard(call, name, ListSchedules(after))).schedules:
        for schedule in schedules:
            if schedule.plan.queue == name:
                yield Dependent(f"schedule:{schedule.name}", "queue")
        after = schedules[-1].name
    after = ""
    while topics := (await read_shard(call, name, ListTopics(after))).topics:
        for topic in (each.topic for each in topics if each.subscriptions):
            async for each in subscriptions_of(call, topic):
                if name in (each.queue, each.dead_letter_queue):
                    is_queue = each.queue == name
                    yield Dependent(f"subscription:{topic}:{each.name}", "queue" if is_queue else "dead_letter_queue")
        after = topics[-1].topic
