"""First steps: four commands for this very node, each ticked off as soon as the queue shows that it was run."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import SETTINGS


async def show(visit: Visit) -> web.Response:
    """Show the steps, for a queue that the key is for."""
    request, patterns = visit.request, ("*",) if visit.key is None else visit.key.queues
    name = next((each.replace("*", "hello") for each in patterns if "*" in each), "hello")
    try:
        queue = await visit.look(path_of(name))
    except Problem:  # there is none yet, or none for this key
        queue = None
    counts = [queue is not None and queue["counts"][each] > 0 for each in ("sent", "delivered", "acked")]
    url = request.app[SETTINGS].public_url or f"{request.scheme}://{request.host}"
    return await visit.show("first_steps.html", name=name, queue=queue, ticks=[queue is not None, *counts], url=url)


PAGES = (Page("/console/first-steps", show),)
