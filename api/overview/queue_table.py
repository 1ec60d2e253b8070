"""All queues with their counts, read from this node's own replica: for whoever sorts or searches them."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Generic, TypeVar

from aiohttp import web

from trimaran.api.access.authentication import authorize
from trimaran.api.native.submit import continue_local_read
from trimaran.api.overview.flow_history import series_of
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import OutcomeT
from trimaran.storage.operations.queues import ListQueues, QueueInfo
from trimaran.storage.operations.refusals import Refused

PAGE = 100
"""Queues that are read at a time: the replica goes on to serve between two pages."""
REST = 20
"""A table is good for so many times as long as reading it took: a replica is busy with it for a twentieth of its
time at most, however many people look."""
TOOK_S_MAX = 1.0
"""Reading that takes longer has waited for something else: one stall must not leave the table old for minutes."""
SLOW_S = 0.05
"""Whoever asks for what takes longer to read gets it as it was, and it is read for the next."""
OLD_S = 20.0
"""But not if it was due to be read so long ago: nobody has looked since, and much may have changed."""
MANY = 2000
"""Number of queues from which on a page that is some seconds old is better than one that waits for them."""
TABLES_MAX = 16
"""Tables that are kept: one for all keys that may see the same queues."""
BUSIEST = 5
"""Queues with the most ready messages that are known as such."""
_T = TypeVar("_T")


class Queues:
    """Queues in order of name, and what pages ask about them.

    That is noted as they are read, some at a time, so that no page has to go through all of them for it.
    """

    def __init__(self, queues: Sequence[QueueInfo] = ()) -> None:
        self.all: list[QueueInfo] = []
        self.lower_names: list[str] = []
        """In the order of `all`."""
        self.series: list[int] = []
        """Their numbers in the history, in the order of `all`."""
        self.by_name: dict[str, QueueInfo] = {}
        self.sources: dict[str, list[str]] = {}
        """Those that give up messages, by their dead-letter queue."""
        self.at_risk: list[QueueInfo] = []
        """Those that have dead messages, a dead-letter queue or a limit."""
        self.busiest: list[QueueInfo] = []
        self.total = dict.fromkeys(("ready", "leased", "delayed", "dead"), 0)
        self.add(queues)

    def add(self, queues: Sequence[QueueInfo]) -> None:
        """Note the next ones."""
        self.all += queues
        self.series += map(series_of, queues)
        self.busiest = sorted([*self.busiest, *queues], key=attrgetter("ready"), reverse=True)[:BUSIEST]
        for state in self.total:
            self.total[state] += sum(map(attrgetter(state), queues))
        for queue in queues:
            name, settings = queue.queue, queue.settings
            self.by_name[name] = queue
            self.lower_names.append(name.lower())
            if settings.dead_letter_queue is not None:
                self.sources.setdefault(settings.dead_letter_queue, []).append(name)
            if queue.dead or settings.dead_letter_queue or settings.messages_max or settings.bytes_max:
                self.at_risk.append(queue)

    def containing(self, part: str) -> Sequence[int]:
        """Find the places in `all` of those whose names contain a text, which is in lower case."""
        return [place for place, name in enumerate(self.lower_names) if part in name] if part else range(len(self.all))


class Cached(Generic[_T]):
    """A value that is expensive to read. Concurrent callers share one read.

    The value is reused for `REST` times as long as reading it took, counting at most `read_s_max`.
    """

    def __init__(self, initial: _T, read_s_max: float = TOOK_S_MAX) -> None:
        self._value, self._read_s_max = initial, read_s_max
        self._read_s = -math.inf
        self._took_s = 0.0
        self._reading: asyncio.Task[None] | None = None

    async def get(self, read: Callable[[], Awaitable[_T]]) -> _T:
        """Return the value, and refresh it with `read` if that is due. Raises the errors of `read`."""
        age_s = time.monotonic() - self._read_s
        if age_s >= REST * self._took_s:
            if self._reading is None:
                self._reading = asyncio.create_task(self._refresh(read))
                self._reading.add_done_callback(self._done)
            if self._took_s < SLOW_S or age_s > REST * self._took_s + OLD_S:
                await asyncio.shield(self._reading)
                await time_slice.wait_for_next()  # all waiters wake together, and each may then iterate over all queues
        return self._value

    def put(self, value: _T) -> None:
        """Store a value that was just read elsewhere, and keep it for the longest possible time."""
        self._value, self._read_s, self._took_s = value, time.monotonic(), self._read_s_max

    async def _refresh(self, read: Callable[[], Awaitable[_T]]) -> None:
        began_s = time.monotonic()
        self._value = await read()
        self._read_s = time.monotonic()
        self._took_s = min(self._read_s - began_s, self._read_s_max)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._reading = None
        if not task.cancelled():
            task.exception()  # mark the error as retrieved; only callers that wait for the read receive it


async def read_own(request: web.Request, query: Returns[OutcomeT]) -> OutcomeT:
    """Ask this node's replica what it only refuses when it is damaged. Raises `ClusterError` then."""
    found = (await continue_local_read(request, query)).outcome
    if isinstance(found, Refused):
        raise ClusterError("not_done", "this node's replica is damaged")
    return found


async def _read_all(request: web.Request, patterns: list[str]) -> Queues:
    queues = Queues()
    while True:
        after = queues.all[-1].queue if queues.all else ""
        found = await read_own(request, ListQueues(after, PAGE, patterns, oldest=True))
        if not found.queues:
            return queues
        queues.add(found.queues)


class QueueTables(dict[tuple[str, ...], Cached[Queues]]):
    """One cached table for each set of name patterns that access keys have."""

    def offer(self, queues: Queues) -> None:
        """Reuse the queues that were read for the charts, if there are many, so that no page has to wait for them."""
        if len(queues.all) >= MANY:
            self.setdefault((), Cached(Queues())).put(queues)

    async def read(self, request: web.Request, patterns: tuple[str, ...]) -> Queues:
        """Return the queues that match `patterns` (none: all queues). Raises `ClusterError`."""
        table = self.get(patterns)
        if table is None:
            if len(self) >= TABLES_MAX:
                del self[next(each for each in self if each)]  # the oldest, except the expensive table of all queues
            table = self[patterns] = Cached(Queues())
        return await table.get(partial(_read_all, request, list(patterns)))


TABLES = web.AppKey("queue_tables", QueueTables)


async def visible_queues(request: web.Request) -> Queues:
    """Return all queues that the request's key may see, in order of name. Raises `Problem` and `ClusterError`."""
    return await request.config_dict[TABLES].read(request, tuple(authorize(request, ListQueues(), local=True).patterns))
