"""Queries whose results come from several shards: how to ask each shard, and how to merge the responses.

A shard that `ask` reports as unavailable is left out. Local reads allow that, so that the console and the metrics show
the other shards during an outage. For all other reads, `ask` raises.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, NamedTuple

from msgspec.structs import astuple, replace

from trimaran.storage.operations.backup import BackupStatus, GetBackupStatus
from trimaran.storage.operations.entry import Operation, Outcome
from trimaran.storage.operations.owners import ListOwners, OwnerList
from trimaran.storage.operations.push.queries import ListPushTargets, PushTargetList
from trimaran.storage.operations.queues import ListQueues, QueueList
from trimaran.storage.operations.quotas import ListQuotas, QuotaList
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import GetRegistration, ListRegistrations, RegistrationList
from trimaran.storage.operations.schedules import ListSchedules, ScheduleList
from trimaran.storage.operations.search import LAST_NUMBER, MessagesFound, SearchMessages
from trimaran.storage.operations.shards.operations import Listing, ListPart
from trimaran.storage.operations.stuck import (
    FailingSchedules,
    FindFailingSchedules,
    FindStuckMessages,
    StuckMessages,
    StuckMessagesWithAges,
    StuckQueue,
)
from trimaran.storage.operations.topics import ListTopics, TopicList
from trimaran.storage.operations.workflows.queries import FindWorkflow, WorkflowList
from trimaran.storage.placement import Routes
from trimaran.storage.records import Usage

_Paged = ListQueues | ListTopics | ListSchedules | ListPushTargets | ListOwners

_PAGES: dict[type, tuple[Callable[[list[Any]], Outcome], Callable[[Any], str]]] = {
    ListQueues: (QueueList, lambda info: info.queue),
    ListTopics: (TopicList, lambda info: info.topic),
    ListSchedules: (ScheduleList, lambda schedule: schedule.name),
    ListPushTargets: (PushTargetList, lambda info: info.target.queue),
    ListOwners: (OwnerList, lambda owner: owner.resource),
}
"""For each list: its outcome, whose only field has the items, and the name of an item."""
PAGE_ITEMS_MIN = 101
"""The minimum number of items in a page that is merged from several shards.

A page is shorter only if the list ends, or if the query asks for fewer items. The handler of SNS's ListTopics relies on
this minimum: it asks for 101 topics, and treats a shorter page as the end of the list.
"""


class _ShardPage(NamedTuple):
    """One shard's contribution to a page of a list."""

    items: list[Any]
    continues_after: str | None
    """The name of the last item if the shard may have more items, or None if the shard's list is complete."""


class RefusedError(Exception):
    """One shard has refused its part, and that refusal is the outcome of the whole query."""

    def __init__(self, refusal: Refused) -> None:
        super().__init__(refusal.code)
        self.refusal = refusal


async def all_of[T](awaitables: Iterable[Awaitable[T]]) -> list[T]:
    """Like `asyncio.gather`, but cancel the others at the first error."""
    tasks = [asyncio.ensure_future(each) for each in awaitables]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


class Gathering(NamedTuple):
    """One attempt to answer a query under one version of the map."""

    shards: Sequence[int]
    steps: int
    routes: Routes
    ask: Callable[[int, Operation], Awaitable[Outcome | None]]
    """Sends a query to a shard, and returns None if that shard is unavailable. Raises `RefusedError`."""
    ask_optional: Callable[[int, Operation], Awaitable[Outcome | None]]
    """Like `ask`, but returns None instead of raising. It is for details that shard 0's response can do without."""

    async def answer(self, query: Operation) -> Outcome:
        """Return the merged outcome of a query that spans the shards. Raises `RefusedError`."""
        match query:
            case ListQueues() | ListTopics() | ListSchedules() | ListPushTargets() | ListOwners():
                return await self._list(query)
            case SearchMessages():
                return await self._search(query)
            case FindFailingSchedules():
                return await self._failing_schedules(query)
            case FindWorkflow():
                return await self._workflows(query)
            case FindStuckMessages():
                return await self._stuck_messages(query)
            case GetRegistration() | ListRegistrations():
                return await self._registrations(query)
            case GetBackupStatus():
                return await self._backup_status(query)
            case ListQuotas():
                return await self._quotas()
            case _:
                raise TypeError(f"{type(query).__name__} spans the shards, so `Gathering` needs a merge for it")

    async def _part(self, shard: int, query: Listing) -> Outcome | None:
        return await self.ask(shard, ListPart(self.steps, query, shard))

    async def _list(self, query: _Paged) -> Outcome:
        """Read one page from each shard, and merge these pages into one page that is sorted by name.

        A shard may have more items than fit in its page. The merged page must not go past the last name in such a
        shard's page, because it would skip the items of that shard that have not been read yet.
        """
        outcome_type, name_of = _PAGES[type(query)]
        shards = self.shards
        if isinstance(query, ListOwners):
            # Shard 0 must be asked as well, because it stores the records of who owns each quota.
            shards = [0, *shards]
        pages = await all_of(self._shard_page(shard, query) for shard in shards)
        end = min((page.continues_after for page in pages if page.continues_after is not None), default=None)
        merged: dict[str, Any] = {}
        for shard, page in zip(shards, pages, strict=True):
            for item in page.items:
                # A follower that has not applied a split yet still lists the names that have left.
                if (name := name_of(item)) not in merged or self.routes.shard_of(name) == shard:
                    merged[name] = item
        return outcome_type([merged[name] for name in sorted(merged)[: query.limit] if end is None or name <= end])

    async def _shard_page(self, shard: int, query: _Paged) -> _ShardPage:
        """Read one shard's page, and find out whether the shard's list continues after it."""
        _, name_of = _PAGES[type(query)]
        items = await self._items(shard, query)
        if not items:
            return _ShardPage(items, continues_after=None)
        # A short page does not prove that the list has ended, because the shard also limits the bytes of a page.
        while len(items) < query.limit:
            missing = min(query.limit, PAGE_ITEMS_MIN) - len(items)
            next_query = replace(query, after=name_of(items[-1]), limit=max(1, missing))
            more = await self._items(shard, next_query)
            if not more:
                return _ShardPage(items, continues_after=None)
            if missing <= 0:
                # The page is already long enough. `more` was read only to find out whether the list continues.
                break
            items += more
        return _ShardPage(items, continues_after=name_of(items[-1]))

    async def _items(self, shard: int, query: _Paged) -> list[Any]:
        """Return the items with which one shard answers a list query."""
        found = await self._part(shard, query)
        return [] if found is None else list(astuple(found)[0])

    async def _search(self, query: SearchMessages) -> Outcome:
        """Search one shard after the other. The bits of the cursor above a queue number are the shard's position."""
        position, start = divmod(query.start, LAST_NUMBER + 1)
        if position >= len(self.shards):
            return MessagesFound([])
        found = await self._part(self.shards[position], replace(query, start=start))
        page = found if isinstance(found, MessagesFound) else MessagesFound([])
        position, start = (position + 1, LAST_NUMBER) if page.next_start is None else (position, page.next_start)
        next_start = position * (LAST_NUMBER + 1) + start if position < len(self.shards) else None
        return MessagesFound(page.messages, next_start)

    async def _failing_schedules(self, query: FindFailingSchedules) -> Outcome:
        found = await all_of(self._part(shard, query) for shard in self.shards)
        pages = [page for page in found if isinstance(page, FailingSchedules)]
        end = min((page.after for page in pages if page.after is not None), default=None)
        by_name = {each.schedule: each for page in pages for each in page.schedules}
        return FailingSchedules([by_name[name] for name in sorted(by_name) if end is None or name <= end], end)

    async def _workflows(self, query: FindWorkflow) -> Outcome:
        found = await all_of(self._part(shard, query) for shard in self.shards)
        pages = [page for page in found if isinstance(page, WorkflowList)]
        return WorkflowList([*page.workflows for page in pages], None, [*page.submissions for page in pages])

    async def _stuck_messages(self, query: FindStuckMessages) -> Outcome:
        """Like a single shard, return the results for the first few queues, in the order of the query."""
        by_shard: dict[int, list[str]] = {}
        for name in query.queues:
            by_shard.setdefault(self.routes.shard_of(name), []).append(name)
        pages = await all_of(self.ask(shard, replace(query, queues=names)) for shard, names in by_shard.items())
        results: dict[str, StuckQueue] = {}
        for names, page in zip(by_shard.values(), pages, strict=True):
            found = page.queues if isinstance(page, StuckMessages) else [StuckQueue(name, None, None) for name in names]
            results.update(zip(names, found, strict=False))
        count = next((at for at, name in enumerate(query.queues) if name not in results), len(query.queues))
        merged = StuckMessagesWithAges([results[name] for name in query.queues[:count]], progress={}, oldest={})
        for page in pages:
            if isinstance(page, StuckMessagesWithAges):
                merged.progress.update(page.progress)
                merged.oldest.update(page.oldest)
        return merged

    async def _registrations(self, query: GetRegistration | ListRegistrations) -> Outcome:
        """Shard 0 has the registrations. Their copies in the data shards know when each client was last seen."""
        listed = await self.ask(0, query)
        assert isinstance(listed, RegistrationList)
        by_id = {registration.id: registration for registration in listed.registrations}
        waiting = dict.fromkeys(by_id, 0)
        for copies in await all_of(self.ask_optional(shard, query) for shard in self.shards):
            if not isinstance(copies, RegistrationList):
                continue
            for at, copy in enumerate(copies.registrations):
                if copy.id in by_id:
                    by_id[copy.id].seen_ms = max(by_id[copy.id].seen_ms, copy.seen_ms)
                    waiting[copy.id] += copies.waiting[at] if copies.waiting else 0
        return RegistrationList(listed.registrations, None if listed.waiting is None else list(waiting.values()))

    async def _backup_status(self, query: GetBackupStatus) -> Outcome:
        """Shard 0 records the backups. The cluster counts as paused while any shard is."""
        status = await self.ask(0, query)
        assert isinstance(status, BackupStatus)
        if status.restore is None or status.restore.is_paused:
            return status
        found = await all_of(self.ask_optional(shard, query) for shard in self.shards)
        is_paused = any(isinstance(each, BackupStatus) and each.restore and each.restore.is_paused for each in found)
        return replace(status, restore=replace(status.restore, is_paused=is_paused))

    async def _quotas(self) -> Outcome:
        listed = await self.ask(0, ListQuotas())
        assert isinstance(listed, QuotaList)
        found = await all_of(self.ask(shard, ListQuotas()) for shard in self.shards)
        parts = [part for part in found if isinstance(part, QuotaList)]
        used = [
            replace(total_usage(quota.pattern, parts), parties=own.parties)
            for quota, own in zip(listed.quotas, listed.used, strict=True)
        ]
        return QuotaList(listed.quotas, used)


def total_usage(pattern: str, parts: Iterable[QuotaList]) -> Usage:
    """Add up a quota's usage in some data shards. Registrations are left out, because every shard has all of them."""
    usages = [
        used for part in parts for quota, used in zip(part.quotas, part.used, strict=True) if quota.pattern == pattern
    ]
    return replace(Usage(*map(sum, zip(*map(astuple, usages), strict=True))), parties=0)
