"""The tutorial page: four commands for this node, each ticked off once the queue's counters show that it ran."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.access.authentication import GRANT
from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import SETTINGS
from trimaran.api.responses import QueueOut
from trimaran.storage.rights import Right
from trimaran.storage.roles import QUEUES, of_kind


async def show(visit: Visit) -> web.Response:
    """Show the steps, using a queue name that the visitor's key covers."""
    request = visit.request
    patterns = request[GRANT].patterns(Right.MANAGE if visit.may_somewhere(Right.MANAGE) else Right.LOOK)
    name = next((each.replace("*", "hello") for each in of_kind(patterns, QUEUES) if "*" in each), "hello")
    try:
        queue = await visit.get(path_of(name), returns=QueueOut)
    except Problem:  # the queue does not exist yet, or the key does not cover it
        queue = None
    counts = [queue is not None and queue["counts"][each] > 0 for each in ("sent", "delivered", "acked")]
    url = request.app[SETTINGS].public_url or f"{request.scheme}://{request.host}"
    return await visit.render("first_steps.html", name=name, queue=queue, ticks=[queue is not None, *counts], url=url)


PAGES = (Page("/console/first-steps", show),)
