"""All queues with their counts, read from this node's own replica: for whoever sorts or searches them."""

from __future__ import annotations

import asyncio
import math
import time

from aiohttp import web

from trimaran.api.access.authentication import admitted
from trimaran.api.native.submit import look_on
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.passes import passes
from trimaran.storage.operations.entry import Outcome, Query
from trimaran.storage.operations.queues import ListQueues, QueueInfo, QueueList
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


class QueueTable:
    """The queues as they were a moment ago. Whoever asks while they are read shares the answer."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        """patterns: for the names of those that are read."""
        self._patterns = list(patterns)
        self._queues: list[QueueInfo] = []
        self._read_s = -math.inf
        self._took_s = 0.0
        self._reading: asyncio.Task[None] | None = None

    async def read(self, request: web.Request) -> list[QueueInfo]:
        """All queues in order of name. Raises `Problem` and `ClusterError`."""
        age_s = time.monotonic() - self._read_s
        if age_s >= REST * self._took_s:
            if self._reading is None:
                self._reading = asyncio.create_task(self._read(request))
                self._reading.add_done_callback(self._done)
            if self._took_s < SLOW_S or age_s > REST * self._took_s + OLD_S:
                await asyncio.shield(self._reading)
                await passes.next()  # all who waited wake together, and each goes through all queues
        return self._queues

    def take(self, queues: list[QueueInfo]) -> None:
        """Keep queues that somebody else has just read, for as long as a table is ever kept."""
        self._queues, self._read_s, self._took_s = queues, time.monotonic(), TOOK_S_MAX

    async def _read(self, request: web.Request) -> None:
        began_s = time.monotonic()
        self._queues = await _read_all(request, self._patterns)
        self._read_s = time.monotonic()
        self._took_s = min(self._read_s - began_s, TOOK_S_MAX)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._reading = None
        if not task.cancelled():
            task.exception()  # those who wait are told; nobody else is


async def read_own(request: web.Request, query: Query) -> Outcome:
    """Ask this node's replica what it only refuses when it is damaged. Raises `ClusterError` then."""
    found = (await look_on(request, query)).outcome
    if isinstance(found, Refused):
        raise ClusterError("not_done", "this node's replica is damaged")
    return found


async def _read_all(request: web.Request, patterns: list[str]) -> list[QueueInfo]:
    queues: list[QueueInfo] = []
    while True:
        after = queues[-1].queue if queues else ""
        found = await read_own(request, ListQueues(after, PAGE, patterns, oldest=True))
        assert isinstance(found, QueueList)
        if not found.queues:
            return queues
        queues += found.queues


class QueueTables(dict[tuple[str, ...], QueueTable]):
    """A table for each set of patterns for names that keys have."""

    def offer(self, queues: list[QueueInfo]) -> None:
        """Take all queues as they were read for the charts, if they are many: then no page has to wait for them."""
        if len(queues) >= MANY:
            self.setdefault((), QueueTable(())).take(queues)


TABLES = web.AppKey("queue_tables", QueueTables)


async def visible_queues(request: web.Request) -> list[QueueInfo]:
    """All queues that the request's key may see, in order of name. Raises `Problem` and `ClusterError`."""
    tables = request.config_dict[TABLES]
    patterns = tuple(admitted(request, ListQueues(), here=True).patterns)
    table = tables.get(patterns)
    if table is None:
        if len(tables) >= TABLES_MAX:
            tables.clear()
        table = tables[patterns] = QueueTable(patterns)
    return await table.read(request)
