"""The queue list. Sorting, filtering and paging happen on the server, so the page stays fast with 10,000 queues."""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from math import inf
from typing import Any
from urllib.parse import quote, urlencode

from aiohttp import web

from trimaran.api.console.framework.visit import Page, Visit
from trimaran.api.http.request import check_queue
from trimaran.api.native.consumers.live import find_consumers
from trimaran.api.native.overview import flow
from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.flow_history import STEP_S, TIERS, Direction, FlowHistory, Rates, Sample
from trimaran.api.native.overview.queue_table import STATES, Queues, visible_queues
from trimaran.api.native.problems.stuck import StuckWork, find_stuck_messages
from trimaran.api.native.queues import put_queue
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.rights import Right

PAGE = 100
SPARK_EVERY = 3
"""A sparkline uses every third sample: 30 points are enough for its width."""
SPARK_HEIGHT = 90
SORTS: dict[str, Callable[[Queues, QueueInfo], Any]] = {
    **{state: partial(Queues.count, state=state) for state in STATES},
    "oldest": lambda queues, queue: -queue.oldest_ms if queue.oldest_ms and queues.count(queue, "ready") else -inf,
    "bytes": lambda _, queue: queue.bytes,
}
RATE_SORTS: dict[str, Direction] = {"in": "came", "out": "went"}
KINDS: dict[str, tuple[str, Callable[[Queues, QueueInfo], object]]] = {
    "": ("all", lambda _, queue: True),
    "busy": ("with messages", lambda _, queue: queue.ready or queue.leased or queue.delayed or queue.dead),
    "idle": ("ready, but none leased", lambda queues, queue: queues.count(queue, "ready") and not queue.leased),
    "dead": ("with dead letters", SORTS["dead"]),
    "paused": ("paused", lambda _, queue: queue.settings.paused),
    "throttled": ("throttled", lambda _, queue: queue.throttle),
}


async def show(visit: Visit) -> web.Response:
    """Show one page of queues. The filter, order and page number are in the URL."""
    params = visit.request.query
    queues = await visible_queues(visit.request)
    name = params.get("name", "")
    only = params.get("only", "")
    sort = params.get("sort", "queue")
    is_descending = params.get("down") == "1"
    sort = sort if sort in SORTS or sort in RATE_SORTS else "queue"
    only = only if only in KINDS else ""
    history = visit.request.app[flow.HISTORY]
    found = queues.containing(name.strip().lower())
    if only:
        is_selected = KINDS[only][1]
        found = [
            index async for batch in in_batches(found) for index in batch if is_selected(queues, queues.all[index])
        ]
    found = await _sorted(queues, found, sort, is_descending, history)
    number = params.get("page", "1")
    page = min(max(int(number) if number.isdecimal() and len(number) < 7 else 1, 1), max(1, -(-len(found) // PAGE)))
    shown = {queues.series[index]: queues.all[index] for index in found[(page - 1) * PAGE : page * PAGE]}
    rates = None
    stuck = StuckWork()
    with suppress(ClusterError):  # without the history, show the queues without rates
        rates = await history.rates(flow.now_s(), list(shown))
        with_losses = [queue for queue in shown.values() if (counts := queue.counts).expired or counts.dropped]
        stuck = await find_stuck_messages(visit.request, with_losses, time.time_ns() // 1_000_000)
    names = {series: queue.queue for series, queue in shown.items()}
    readable = [each for each in names.values() if visit.may(Right.READ, each)]
    consumers, incomplete = await find_consumers(visit.request, readable, [])

    def query(**changed: object) -> str:
        chosen = {"name": name, "only": only, "sort": sort, "down": int(is_descending), "page": page} | changed
        return urlencode({key: value for key, value in chosen.items() if value not in ("", None)})

    return await visit.render(
        "queues.html",
        shown=shown.values(),
        queues=queues,
        # Count each consumer name only once per queue. A task worker and its supervisor are two processes that share a
        # name, and should count as one consumer.
        consumers=Counter(queue for queue, _ in {(queue, name or process) for queue, name, process in consumers}),
        incomplete=incomplete,
        losing={found.queue for found in stuck.findings(queues.sources) if found.code == "messages-lost"},
        rates={} if rates is None else {each: rates.get(series, Rates()) for series, each in names.items()},
        sparks={} if rates is None else await _sparks(history, shown),
        found=len(found),
        all=len(queues.all),
        first=(page - 1) * PAGE + 1,
        last=(page - 1) * PAGE + len(shown),
        page=page,
        name=name,
        only=only,
        kinds={value: text for value, (text, _) in KINDS.items()},
        sort=sort,
        is_descending=is_descending,
        query=query,
    )


async def _sorted(
    queues: Queues, indexes: Sequence[int], sort: str, is_descending: bool, history: FlowHistory
) -> Sequence[int]:
    """Sort indexes into `queues.all`, which is ordered by name."""
    if sort in RATE_SORTS:
        try:
            sums = await history.sums(flow.now_s(), RATE_SORTS[sort])
        except ClusterError:
            return indexes
        values = map(sums.get, queues.series, repeat(0))
    elif sort in SORTS:
        values = map(partial(SORTS[sort], queues), queues.all)
    else:
        return indexes[::-1] if is_descending else indexes
    column = [*batch async for batch in in_batches(values)]
    return sorted(indexes, key=column.__getitem__, reverse=is_descending)


async def _sparks(history: FlowHistory, queues: dict[int, QueueInfo]) -> dict[str, str]:
    """Return the sparkline path for each queue that recently had ready messages. `queues` is keyed by series."""
    since_s = flow.now_s() - TIERS[STEP_S]
    found: dict[int, list[Sample]] = defaultdict(list)
    with suppress(ClusterError):
        for sample in await history.read(list(queues), STEP_S, since_s, SPARK_EVERY):
            found[sample.series].append(sample)
    sparks = {}
    for series, samples in found.items():
        if top := max(each.ready for each in samples):
            path = ""
            previous_s = 0
            for each in samples:
                point = f"{(each.at_s - since_s) // STEP_S},{SPARK_HEIGHT * (top - each.ready) // top}"
                # After a gap, a new line starts. Repeating its first point makes an isolated sample visible.
                path += f"M{point} {point}" if each.at_s - previous_s > SPARK_EVERY * STEP_S else f" {point}"
                previous_s = each.at_s
            sparks[queues[series].queue] = path
            await asyncio.sleep(0)  # 100 sparklines take several milliseconds, so let other requests run
    return sparks


async def post(visit: Visit) -> web.Response:
    """Create a queue."""
    name = visit.form.get("queue", "").strip()
    check_queue(name, "queue")
    await visit.call(put_queue, body={"fifo": True} if visit.form.get("fifo") else {}, only_new=True, queue=name)
    return visit.redirect(f"/console/queues/{quote(name, safe='')}", "created")


PAGES = (Page("/console/queues", show, post),)
