"""The page that lists the dead letters of all queues, grouped by reason."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.http.problem import Problem
from trimaran.api.overview.problems import dead_letters
from trimaran.api.overview.queue_table import visible_queues

QUEUES_MAX = 20
"""The number of queues whose reasons are shown. Each needs a scan of its dead letters."""
GROUPS_MAX = 5
SHOWN_MAX = 100
"""The maximum number of queues on the page."""


async def show(visit: Visit) -> web.Response:
    """List the queues with dead letters, largest count first."""
    counts = sorted((await dead_letters(await visible_queues(visit.request))).items(), key=lambda each: -each[1])
    rows = []
    for number, (name, count) in enumerate(counts[:SHOWN_MAX]):
        groups = []
        if number < QUEUES_MAX:
            try:
                groups = (await visit.get(path_of(name, "dead-letters")))["groups"][:GROUPS_MAX]
            except Problem as problem:
                if problem.status not in (403, 404):  # 404 means that the queue was just deleted
                    raise
        rows.append({"name": name, "count": count, "groups": groups})
    return await visit.render("dead_letters.html", queues=rows, more=max(0, len(counts) - SHOWN_MAX))


PAGES = (Page("/console/dead-letters", show),)
