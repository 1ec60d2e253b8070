"""The pages of one queue: messages, charts and consumers."""

from __future__ import annotations

import time
from typing import Any

import msgspec
from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.console.charts import read_charts
from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.overview.problems import problem_out, problems_of
from trimaran.api.overview.queue_table import Queues, visible_queues
from trimaran.api.overview.stuck import StuckWork, find_stuck_messages
from trimaran.cluster.client.errors import ClusterError

PAGE = 50
"""The number of messages on a page. Their bodies are read to render it."""


async def show(visit: Visit) -> web.Response:
    """List the queue's messages, or those that contain the search text."""
    name, params = visit.path_params["queue"], visit.request.query
    summary = await _summary(visit)
    contains, wanted = (
        params.get("contains", "").strip(),
        {each: params[each] for each in ("after", "key") if params.get(each)},
    )
    if contains:
        found = await visit.read_local("/v1/search", queue=name, text=contains, after=wanted.get("after", 0))
        return await visit.render("queue_search.html", **summary, contains=contains, found=found)
    messages = None
    if visit.may(Right.READ):
        messages = (await visit.get(path_of(name, "messages"), limit=PAGE, **wanted))["messages"]
    return await visit.render("queue.html", **summary, messages=messages, message_key=wanted.get("key", ""), page=PAGE)


async def show_flow(visit: Visit) -> web.Response:
    """Show charts of the queue's rates, depth and age."""
    return await visit.render("queue_flow.html", **await _summary(visit))


async def show_consumers(visit: Visit) -> web.Response:
    """List the consumers that hold leases, and their filters."""
    found = await visit.get(path_of(visit.path_params["queue"], "holders"))
    return await visit.render("queue_consumers.html", **await _summary(visit), **found)


async def _summary(visit: Visit) -> dict[str, Any]:
    """Return the template context for the summary at the top of each of these pages."""
    name = visit.path_params["queue"]
    queue = await visit.get(path_of(name))
    now_ms = time.time_ns() // 1_000_000
    try:
        queues = await visible_queues(visit.request)
        stuck = await find_stuck_messages(
            visit.request, [queues.by_name[name]] if name in queues.by_name else [], now_ms
        )
    except ClusterError:
        queues, stuck = Queues(), StuckWork()  # the leader has supplied the rest of the page
    # GET /v1/problems lists only ten queues per kind of problem, so it might omit this one.
    found = problems_of(queues, name, now_ms, stuck)
    problems = msgspec.to_builtins([problem_out(each) for each in found])
    return {"queue": queue, "problems": problems, "flow": await read_charts(visit, path_of(name, "flow"))}


PAGES = (
    Page("/console/queues/{queue}", show),
    Page("/console/queues/{queue}/flow", show_flow),
    Page("/console/queues/{queue}/consumers", show_consumers),
)
