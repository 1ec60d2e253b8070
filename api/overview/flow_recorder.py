"""Samples of all queues from the node's own replica. One gateway of each node does it.

Rates are differences of counters that the queues have anyway: sending, receiving and acking do nothing for them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import structlog

from trimaran.api.overview.flow_history import ALL_QUEUES, STEP_S, FlowHistory, Measured
from trimaran.api.overview.queue_table import Queues, QueueTables
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.queues import ListQueues, QueueInfo, QueueList

PAGE = 50
"""Queues that are read at a time: a request that comes meanwhile waits for about a millisecond."""
PAUSE_S = 0.01
"""Between two pages, so that a request meets one of them at most. 10,000 queues are still read well within a step."""

_log = structlog.get_logger()


class FlowRecorder:
    """Compares all queues with how they were the last time, and adds that to the history."""

    def __init__(self, client: ClusterClient, history: FlowHistory, tables: QueueTables) -> None:
        self._client, self._history, self._tables = client, history, tables
        self._totals: dict[int, tuple[int, int]] | None = None
        """How many messages had come and gone by the last time, by series; None: that is not known."""
        self._last_s = 0.0

    async def run(self) -> None:
        """Take a sample at each step, for ever."""
        trouble = ""
        while True:
            await asyncio.sleep(STEP_S - time.time() % STEP_S + 0.1)  # not at the edge between two steps
            try:
                await self.sample(int(time.time()), time.monotonic())
                trouble = ""
            except ClusterError as error:
                if error.detail != trouble:
                    _log.warning("charts will have a gap", cause=error.detail)
                trouble = error.detail

    async def sample(self, now_s: int, monotonic_s: float) -> None:
        """Take one sample. Raises `ClusterError`."""
        before, self._totals = self._totals, None
        shard = self._client.status().shards[0]
        if shard.trouble or shard.shortage:
            return  # catching up would look like a burst of messages; and the last room on a disk is for the queues
        totals: dict[int, tuple[int, int]] = {}
        measured: dict[int, Measured] = {}
        whole = (0, 0, 0, 0)
        async for series, queue in self._queues():
            totals[series] = came, went = _totals(queue)
            had_come, had_gone = (before or {}).get(series, (0, 0))
            oldest_s = max(0, now_s - queue.oldest_ms // 1000) if queue.oldest_ms else 0
            row = max(0, came - had_come), max(0, went - had_gone), queue.ready, oldest_s
            if any(row):
                measured[series] = row
                whole = whole[0] + row[0], whole[1] + row[1], whole[2] + row[2], max(whole[3], row[3])
        covered_ms = max(1, round(1000 * (monotonic_s - self._last_s)))
        self._totals, self._last_s = totals, monotonic_s
        if before is not None:
            await self._history.add(now_s, covered_ms, measured | {ALL_QUEUES: whole})

    async def _queues(self) -> AsyncIterator[tuple[int, QueueInfo]]:
        after, queues = "", Queues()
        while True:
            look = await self._client.read_local(ListQueues(after, PAGE, oldest=True), timeout_ms=1000 * STEP_S)
            if not isinstance(look.outcome, QueueList):
                raise ClusterError("not_done", "this node's replica cannot list its queues")
            if not look.outcome.queues:
                self._tables.offer(queues)
                return
            page = look.outcome.queues
            queues.add(page)
            for each in zip(queues.series[-len(page) :], page, strict=True):
                yield each
            after = page[-1].queue
            await asyncio.sleep(PAUSE_S)


def _totals(queue: QueueInfo) -> tuple[int, int]:
    """Count the messages that ever came and went. Purged ones are left out: they say nothing of how fast it drains."""
    return queue.last_id, queue.last_id - queue.ready - queue.leased - queue.delayed - queue.counts.purged
