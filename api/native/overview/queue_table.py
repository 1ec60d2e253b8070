"""A cached table of all queues with their counts, read from this node's own replica, for sorting and searching."""

import asyncio
import heapq
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial
from operator import attrgetter
from typing import Final

from aiohttp import web

from trimaran.api.aws.policies import Denial, denial_of
from trimaran.api.gateway.submit import authorize_local_read, continue_local_read
from trimaran.api.native.overview.flow_history import series_of
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.queues import ListQueues, QueueInfo
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.roles import admits

PAGE = 100
"""The number of queues per query. The replica serves other requests between two pages."""
REUSE_FACTOR = 20
"""A cached value is reused for this many times its read duration. That limits the replica's time spent on it to 5 %,
however many clients ask.
"""
READ_S_MAX = 1.0
"""The longest read duration that counts. A longer read was stalled, and must not keep a table stale for minutes."""
SLOW_S = 0.05
"""If a read takes longer than this, callers get the previous value while it is refreshed in the background."""
OVERDUE_S = 20.0
"""Callers do wait for the refresh if it is overdue by this long, because much may have changed."""
MANY_QUEUES = 2000
"""The number of queues from which a table that is a few seconds old is better than waiting for a fresh one."""
TABLES_MAX = 16
"""The maximum number of cached tables. Keys with the same queue patterns share one."""
BUSIEST = 5
"""The number of queues in `Queues.busiest`."""
STATES: Final = ("ready", "leased", "delayed", "dead")


class Queues:
    """Queues in order of name, with indexes and totals for the pages.

    These are updated as each page of queues is read, so that no request has to iterate over all queues for them.
    """

    def __init__(self, queues: Sequence[QueueInfo] = (), patterns: Sequence[str] = ()) -> None:
        self._patterns = list(patterns)
        self.all: list[QueueInfo] = []
        self.lower_names: list[str] = []
        """The lowercase names, in the order of `all`."""
        self.series: list[int] = []
        """The series ids in the chart history, in the order of `all`."""
        self.by_name: dict[str, QueueInfo] = {}
        self.sources: dict[str, list[str]] = {}
        """The names of the source queues of each dead-letter queue."""
        self.at_risk: list[QueueInfo] = []
        """The queues that have dead letters, a dead-letter queue or a size limit."""
        self.expecting_encryption: list[str] = []
        """The queues for which an SQS client has explicitly enabled server-side encryption."""
        self.denials: dict[str, Denial] = {}
        """What the SQS `Policy` of a queue denies, if it has a `Deny`."""
        self._busiest: list[QueueInfo] = []
        self._total = dict.fromkeys(STATES, 0)
        self.add(queues)

    def add(self, queues: Sequence[QueueInfo]) -> None:
        """Append the next page of queues."""
        self.all += queues
        self.series += map(series_of, queues)
        self._busiest = sorted([*self._busiest, *queues], key=attrgetter("ready"), reverse=True)[:BUSIEST]
        for state in STATES:
            self._total[state] += sum(map(attrgetter(state), queues))
        for queue in queues:
            name = queue.queue
            settings = queue.settings
            self.by_name[name] = queue
            self.lower_names.append(name.lower())
            for target in queue.dead_letter_queues:
                self.sources.setdefault(target, []).append(name)
            if queue.dead or settings.dead_letter_queue or settings.messages_max or settings.bytes_max:
                self.at_risk.append(queue)
            if (sqs := settings.sqs) and (sqs.get("KmsMasterKeyId") or sqs.get("SqsManagedSseEnabled") == "true"):
                self.expecting_encryption.append(name)
            if "Policy" in sqs and (denial := denial_of(sqs["Policy"])):
                self.denials[name] = denial

    def is_missing(self, name: str) -> bool:
        """Whether a queue is known not to exist. Nothing is known about names outside the table's patterns."""
        return name not in self.by_name and admits(self._patterns, name)

    def count(self, queue: QueueInfo, state: str) -> int:
        """Return a queue's count as the console shows it: all messages in a dead-letter queue are dead."""
        if queue.queue not in self.sources:
            return int(getattr(queue, state))
        return queue.ready + queue.leased + queue.delayed + queue.dead if state == "dead" else 0

    @cached_property
    def total(self) -> dict[str, int]:
        """The sums of `count` by state. Like `busiest`, it is valid only after the last page was added."""
        targets = [self.by_name[name] for name in self.sources if name in self.by_name]
        moved = {state: sum(map(attrgetter(state), targets)) for state in STATES}
        total = {state: self._total[state] - moved[state] for state in STATES}
        return total | {"dead": total["dead"] + sum(moved.values())}

    @cached_property
    def busiest(self) -> list[QueueInfo]:
        """The queues with the most ready messages, other than dead-letter queues."""
        if any(queue.queue in self.sources for queue in self._busiest):
            others = (queue for queue in self.all if queue.ready and queue.queue not in self.sources)
            return heapq.nlargest(BUSIEST, others, key=attrgetter("ready"))
        return self._busiest

    def containing(self, part: str) -> Sequence[int]:
        """Return the indexes in `all` of the queues whose names contain `part`, which must be lowercase."""
        return [index for index, name in enumerate(self.lower_names) if part in name] if part else range(len(self.all))


class Cached[T]:
    """A value that is expensive to read. Concurrent callers share one read.

    The value is reused for `REUSE_FACTOR` times as long as reading it took, counting at most `read_s_max`.
    """

    def __init__(self, initial: T, read_s_max: float = READ_S_MAX) -> None:
        self._value = initial
        self._read_s_max = read_s_max
        self._read_s = -math.inf
        self._took_s = 0.0
        self._reading: asyncio.Task[None] | None = None

    async def get(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the value, and refresh it with `read` if that is due. Raises the errors of `read`."""
        age_s = time.monotonic() - self._read_s
        if age_s >= REUSE_FACTOR * self._took_s:
            if self._reading is None:
                self._reading = asyncio.create_task(self._refresh(read))
                self._reading.add_done_callback(self._done)
            if self._took_s < SLOW_S or age_s > REUSE_FACTOR * self._took_s + OVERDUE_S:
                await asyncio.shield(self._reading)
                # All waiters wake together, and each may then iterate over all queues, so spread them over time slices.
                await time_slice.wait_for_next()
        return self._value

    @property
    def latest(self) -> T:
        """The last value that was read, however old it is."""
        return self._value

    def put(self, value: T) -> None:
        """Store a value that was just read elsewhere, and keep it for the longest possible time."""
        self._value = value
        self._read_s = time.monotonic()
        self._took_s = self._read_s_max

    async def _refresh(self, read: Callable[[], Awaitable[T]]) -> None:
        began_s = time.monotonic()
        self._value = await read()
        self._read_s = time.monotonic()
        self._took_s = min(self._read_s - began_s, self._read_s_max)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._reading = None
        if not task.cancelled():
            task.exception()  # mark the error as retrieved; only callers that wait for the read receive it


async def read_local[OutcomeT: Outcome](request: web.Request, query: Returns[OutcomeT]) -> OutcomeT:
    """Run a query that this node's replica refuses only when it is damaged. Raises `ClusterError` in that case."""
    found = (await continue_local_read(request, query)).outcome
    if isinstance(found, Refused):
        raise ClusterError("not_done", "this node's replica is damaged")
    return found


async def _read_all(request: web.Request, patterns: list[str]) -> Queues:
    queues = Queues(patterns=patterns)
    while True:
        after = queues.all[-1].queue if queues.all else ""
        found = await read_local(request, ListQueues(after, PAGE, patterns, oldest=True))
        if not found.queues:
            return queues
        queues.add(found.queues)


class QueueTables(dict[tuple[str, ...], Cached[Queues]]):
    """One cached table for each set of name patterns that access keys have."""

    def offer(self, queues: Queues) -> None:
        """Reuse the queues that were read for the charts, if there are many, so that no page has to wait for them."""
        if len(queues.all) >= MANY_QUEUES:
            self.setdefault((), Cached(Queues())).put(queues)

    async def read(self, request: web.Request, patterns: tuple[str, ...]) -> Queues:
        """Return the queues that match `patterns` (none: all queues). Raises `ClusterError`."""
        table = self.get(patterns)
        if table is None:
            if len(self) >= TABLES_MAX:
                # Evict the oldest table, but never that of all queues, which is the most expensive to read.
                del self[next(each for each in self if each)]
            table = self[patterns] = Cached(Queues())
        return await table.get(partial(_read_all, request, list(patterns)))


TABLES = web.AppKey("queue_tables", QueueTables)


async def visible_queues(request: web.Request) -> Queues:
    """Return all queues that the request's key may see, in order of name. Raises `Problem` and `ClusterError`."""
    return await request.config_dict[TABLES].read(request, tuple(authorize_local_read(request, ListQueues()).patterns))
