"""The first page: what is wrong, worst first, and what to do; then how many messages there are, and who serves."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.console.charts import read_charts
from trimaran.api.console.visit import Page, Visit
from trimaran.api.overview.queue_table import Queues, visible_queues
from trimaran.cluster.client.errors import ClusterError

ALIKE = {
    "queue-waits": ("queues whose messages wait", "/console/queues?only=busy&sort=oldest&down=1"),
    "dead-letters": ("queues with dead letters", "/console/dead-letters"),
    "queue-full": ("queues that are full", "/console/queues?only=busy&sort=ready&down=1"),
}
"""Where to see those of a kind that are not told, by its code."""


async def show(visit: Visit) -> web.Response:
    """Show what is wrong, and the flow of all queues to admins."""
    found = await visit.read_local("/v1/problems")
    try:
        queues = await visible_queues(visit.request)
    except ClusterError:
        queues = Queues()  # a problem says so
    return await visit.show(
        "now.html",
        problems=found["problems"],
        more=found["more"],
        alike=ALIKE,
        queues=len(queues.all),
        total=queues.total,
        busiest=[queue for queue in queues.busiest if queue.ready],
        flow=await read_charts(visit, "/v1/flow") if visit.may(Right.INSPECT) and queues.all else None,
    )


async def lead_here(visit: Visit) -> web.Response:
    """For those who add a slash."""
    return visit.go("/console")


PAGES = (Page("/console", show), Page("/console/", lead_here))
