"""The page that lists the dead letters of all queues, grouped by reason."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.console.redrive import grouping
from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.http.problem import Problem
from trimaran.api.native.overview.problems import dead_letters
from trimaran.api.native.overview.queue_table import visible_queues
from trimaran.api.responses import DeadLettersOut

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
        found = DeadLettersOut(groups=[], complete=True, after=0)
        if number < QUEUES_MAX:
            try:
                found = await visit.read_local(
                    path_of(name, "dead-letters"), returns=DeadLettersOut, group_by=grouping(visit)
                )
            except Problem as problem:
                if problem.status not in (403, 404):  # 404 means that the queue was just deleted
                    raise
        groups = found["groups"]
        is_complete = found["complete"]
        is_partial = len(groups) > GROUPS_MAX or not is_complete
        rows.append(
            {
                "name": name,
                "count": count,
                "groups": groups[:GROUPS_MAX],
                "is_complete": is_complete,
                "is_partial": is_partial,
            }
        )
    return await visit.render(
        "dead_letters.html", queues=rows, group_by=grouping(visit), more=max(0, len(counts) - SHOWN_MAX)
    )


PAGES = (Page("/console/dead-letters", show),)
