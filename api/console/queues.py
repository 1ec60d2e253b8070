"""All queues: sorted, filtered and cut into pages here, so that ten thousand of them are as quick as ten."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from operator import itemgetter
from typing import Any
from urllib.parse import quote, urlencode

from aiohttp import web

from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.overview import flow
from trimaran.api.overview.flow_history import STEP_S, TIERS, FlowHistory, Rates, Sample, series_of
from trimaran.api.overview.queue_table import visible_queues
from trimaran.api.overview.turns import in_turns
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.queues import QueueInfo

PAGE = 100
SPARK_EVERY = 3
"""One sample in so many is drawn beside a queue: thirty points are enough for a line as long as a word."""
SPARK_HEIGHT = 9
SORTS: dict[str, Callable[[QueueInfo], Any]] = {
    "queue": lambda queue: queue.queue,
    "ready": lambda queue: queue.ready,
    "leased": lambda queue: queue.leased,
    "delayed": lambda queue: queue.delayed,
    "dead": lambda queue: queue.dead,
    "oldest": lambda queue: -queue.oldest_ms if queue.oldest_ms else float("-inf"),
    "bytes": lambda queue: queue.bytes,
}
KINDS: dict[str, tuple[str, Callable[[QueueInfo], object]]] = {
    "": ("all", lambda queue: True),
    "busy": ("with messages", lambda queue: queue.ready or queue.leased or queue.delayed or queue.dead),
    "idle": ("ready, and nobody takes any", lambda queue: queue.ready and not queue.leased),
    "dead": ("with dead messages", lambda queue: queue.dead),
}


async def show(visit: Visit) -> web.Response:
    """A page of them; all that was chosen is in the address."""
    asked, queues = visit.request.query, await visible_queues(visit.request)
    name, only = asked.get("name", ""), asked.get("only", "")
    sort, is_down = asked.get("sort", "queue"), asked.get("down") == "1"
    history, rates, idle = visit.request.app[flow.HISTORY], None, Rates()
    with suppress(ClusterError):  # the queues are shown without their flow then
        rates = await history.rates(flow.now_s())

    def rates_of(queue: QueueInfo) -> Rates:
        return rates.get(series_of(queue), idle) if rates else idle

    sorts = SORTS | {"in": lambda queue: rates_of(queue).in_per_s, "out": lambda queue: rates_of(queue).out_per_s}
    sort, only = sort if sort in sorts else "queue", only if only in KINDS else ""
    part, is_chosen = name.strip().lower(), KINDS[only][1]
    found = [
        (sorts[sort](queue), queue)
        async for some in in_turns(queues)
        for queue in some
        if part in queue.queue.lower() and is_chosen(queue)
    ]
    found.sort(key=itemgetter(0), reverse=is_down)
    number = asked.get("page", "1")
    page = min(max(int(number) if number.isdecimal() and len(number) < 7 else 1, 1), max(1, -(-len(found) // PAGE)))
    shown = [queue for _, queue in found[(page - 1) * PAGE : page * PAGE]]

    def query(**changed: object) -> str:
        chosen = {"name": name, "only": only, "sort": sort, "down": int(is_down), "page": page} | changed
        return urlencode({key: value for key, value in chosen.items() if value not in ("", None)})

    return await visit.show(
        "queues.html",
        shown=shown,
        rates={} if rates is None else {queue.queue: rates_of(queue) for queue in shown},
        sparks={} if rates is None else await _sparks(history, shown),
        found=len(found),
        all=len(queues),
        first=(page - 1) * PAGE + 1,
        last=(page - 1) * PAGE + len(shown),
        page=page,
        name=name,
        only=only,
        kinds={value: text for value, (text, _) in KINDS.items()},
        sort=sort,
        is_down=is_down,
        query=query,
    )


async def _sparks(history: FlowHistory, queues: list[QueueInfo]) -> dict[str, str]:
    """Draw how many messages were ready lately, as points of a line, for each queue that had any."""
    names, since_s = {series_of(queue): queue.queue for queue in queues}, flow.now_s() - TIERS[STEP_S]
    found: dict[str, list[Sample]] = defaultdict(list)
    with suppress(ClusterError):
        for sample in await history.read(list(names), STEP_S, since_s, SPARK_EVERY):
            found[names[sample.series]].append(sample)
    sparks = {}
    for name, samples in found.items():
        if top := max(each.ready for each in samples):
            points = (((each.at_s - since_s) // STEP_S, SPARK_HEIGHT * (1 - each.ready / top)) for each in samples)
            sparks[name] = " ".join(f"{x},{y:.1f}" for x, y in points)
            await asyncio.sleep(0)  # a hundred of them take some milliseconds
    return sparks


async def act(visit: Visit) -> web.Response:
    """Make a queue."""
    name = visit.form.get("queue", "").strip()
    await visit.act("PUT", path_of(name or "-"), {}, **{"If-None-Match": "*"})
    return visit.go(f"/console/queues/{quote(name, safe='')}", "created")


PAGES = (Page("/console/queues", show, act),)
