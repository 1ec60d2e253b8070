"""Sample all queues from the node's own replica. One gateway per node does this.

Rates are differences between counters that the queues keep anyway, so sending, receiving and acking do no extra work.
"""

import asyncio
import time
from collections.abc import AsyncIterator

import structlog

from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.flow_history import ALL_QUEUES, INCOMPLETE, STEP_S, FlowHistory, Measured, work_series
from trimaran.api.native.overview.queue_table import Queues, QueueTables
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.replica.skipped_ids import ID_GAP_MIN
from trimaran.storage.operations.queues import ListQueues, QueueInfo, QueueList

PAGE = 50
"""The number of queues per query. A concurrent request waits about 1 ms for such a query."""
PAUSE_S = 0.01
"""The pause between pages, so that a request waits for at most one. 10,000 queues still fit easily into one step."""

_log = structlog.get_logger()


class FlowRecorder:
    """Compares the counters of all queues with the previous sample, and adds the differences to the history."""

    def __init__(self, client: ShardRouter, history: FlowHistory, tables: QueueTables) -> None:
        self._client = client
        self._history = history
        self._tables = tables
        self._totals: dict[int, tuple[int, int]] | None = None
        """The total inflow and outflow of each series at the previous sample; None if there is no valid one."""
        self._acked: dict[int, int] = {}
        self._last_s = 0.0
        self._last_wall_s = 0
        self._is_incomplete = False
        """Whether the latest listing may lack the queues of a shard."""

    async def run(self) -> None:
        """Take a sample at every step, until cancelled."""
        last_error = ""
        while True:
            await asyncio.sleep(STEP_S - time.time() % STEP_S + 0.1)  # avoid the boundary between two steps
            try:
                await self.sample(int(time.time()), time.monotonic())
                last_error = ""
            except ClusterError as error:
                if error.detail != last_error:
                    _log.warning("sampling the queues failed; charts will have a gap", cause=error.detail)
                last_error = error.detail

    async def sample(self, now_s: int, monotonic_s: float) -> None:
        """Take one sample. Raises `ClusterError`."""
        before, self._totals = self._totals, None
        shard, *data_shards = self._client.status().shards
        if shard.trouble or shard.shortage:
            # Skip the sample: a replica that is catching up would show a burst of messages, and a full disk needs its
            # space for the queues.
            return
        totals: dict[int, tuple[int, int]] = {}
        acked: dict[int, int] = {}
        measured: dict[int, Measured] = {}
        queues = Queues()
        combined = (0, 0, 0, 0)
        async for series, queue in self._queues(queues):
            totals[series] = came, went = _totals(queue)
            # An old queue that the previous sample lacks was in a shard that could not be read. Its totals must not
            # count as new traffic.
            has_returned = data_shards and queue.created_ms < 1000 * (self._last_wall_s - STEP_S)
            # A new queue skips the ids of a deleted one, and those that restores have skipped. They are no traffic.
            unused = max(0, came - max(queue.counts.sent, came - went + queue.counts.acked))
            came_before, went_before = (before or {}).get(series, (came, went) if has_returned else (unused, unused))
            if came - came_before >= ID_GAP_MIN:  # a forced recovery has skipped ids
                came_before = came
                went_before = went
            oldest_s = max(0, now_s - queue.oldest_ms // 1000) if queue.oldest_ms else 0
            row = max(0, came - came_before), max(0, went - went_before), queue.ready, oldest_s
            if any(row):
                measured[series] = row
            counts = queue.counts
            acked_before = self._acked.get(series, counts.acked if has_returned else 0)
            acked[series] = counts.acked
            # Progress is judged only where messages wait or get lost.
            if (oldest_s or counts.expired or counts.dropped) and (row[0] or counts.acked > acked_before):
                measured[work_series(series)] = row[0], max(0, counts.acked - acked_before), 0, 0
        async for batch in in_batches(zip(queues.series, queues.all, strict=True)):
            for series, queue in batch:
                if series in measured:
                    came, went, ready, oldest_s = measured[series]
                    if queue.queue in queues.sources:  # dead letters are no backlog
                        ready = oldest_s = 0
                    combined = combined[0] + came, combined[1] + went, combined[2] + ready, max(combined[3], oldest_s)
        if self._is_incomplete:
            measured = dict.fromkeys((INCOMPLETE, *totals), (0, 0, 0, 0)) | measured
        covered_ms = max(1, round(1000 * (monotonic_s - self._last_s)))
        self._totals = totals
        self._acked = acked
        self._last_s = monotonic_s
        self._last_wall_s = now_s
        if before is not None:
            await self._history.add(now_s, covered_ms, measured | {ALL_QUEUES: combined})

    async def _queues(self, queues: Queues) -> AsyncIterator[tuple[int, QueueInfo]]:
        """Yield all queues with their series, and add them to `queues`."""
        after = ""
        self._is_incomplete = False
        while True:
            response = await self._client.read_local(ListQueues(after, PAGE, oldest=True), timeout_ms=1000 * STEP_S)
            if not isinstance(response.outcome, QueueList):
                raise ClusterError("not_done", "this node's replica cannot list its queues")
            if self._client.data_shards and response.staleness_ms is None:
                self._is_incomplete = True
            if not response.outcome.queues:
                self._tables.offer(queues)
                return
            page = response.outcome.queues
            queues.add(page)
            for each in zip(queues.series[-len(page) :], page, strict=True):
                yield each
            after = page[-1].queue
            await asyncio.sleep(PAUSE_S)


def _totals(queue: QueueInfo) -> tuple[int, int]:
    """Return a queue's total inflow and outflow. Purged messages are excluded, since they do not reflect its drain
    rate.
    """
    arrived = queue.last_id
    return arrived, arrived - queue.ready - queue.leased - queue.delayed - queue.counts.purged
