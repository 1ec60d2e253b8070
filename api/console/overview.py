"""The overview page: problems with their remedies, most severe first, followed by message counts and nodes."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.console.charts import read_charts
from trimaran.api.console.visit import Page, Visit
from trimaran.api.overview.queue_table import Queues, visible_queues
from trimaran.cluster.client.errors import ClusterError

MORE_LINKS = {
    "queue-waits": ("queues with a backlog", "/console/queues?only=busy&sort=oldest&down=1"),
    "dead-letters": ("queues with dead letters", "/console/dead-letters"),
    "queue-full": ("full queues", "/console/queues?only=busy&sort=ready&down=1"),
}
"""By problem code: a description of the problems that are not listed, and the page that shows them all."""


async def show(visit: Visit) -> web.Response:
    """Show the problems. Admins also get charts of all queues."""
    found = await visit.read_local("/v1/problems")
    try:
        queues = await visible_queues(visit.request)
    except ClusterError:
        queues = Queues()  # the list of problems reports this failure
    return await visit.render(
        "overview.html",
        problems=found["problems"],
        more=found["more"],
        more_links=MORE_LINKS,
        queues=len(queues.all),
        total=queues.total,
        busiest=[queue for queue in queues.busiest if queue.ready],
        flow=await read_charts(visit, "/v1/flow") if visit.may(Right.INSPECT) and queues.all else None,
    )


async def strip_slash(visit: Visit) -> web.Response:
    """Redirect /console/ to /console."""
    return visit.redirect("/console")


PAGES = (Page("/console", show), Page("/console/", strip_slash))
