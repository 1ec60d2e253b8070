"""The global search. A single result redirects to its page."""

from __future__ import annotations

import re
from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.visit import Page, Visit
from trimaran.api.console.workflows import find_workflow
from trimaran.api.native.overview.queue_table import visible_queues
from trimaran.api.responses import SearchOut

_MESSAGE_REFERENCE = re.compile(r"([A-Za-z0-9_.-]+)\s*/\s*([0-9]{1,16})", re.ASCII)
_NOTHING = SearchOut(queues=[], messages=[], producers=[], consumers=[])


async def show(visit: Visit) -> web.Response:
    """Show the search results."""
    text = visit.request.query.get("text", "").strip()
    reference = _MESSAGE_REFERENCE.fullmatch(text)
    if reference is not None:  # the message page also works for a message that has left its queue
        return visit.redirect(f"/console/queues/{reference[1]}/messages/{reference[2]}")
    workflow_id, _, queue = text.partition(":")
    # Text of this form may also be a message's key, such as order:7, so redirect only if the workflow exists.
    if await find_workflow(visit, queue, workflow_id):
        return visit.redirect(f"/console/queues/{quote(queue, safe='')}/workflows/{workflow_id}")
    found = await visit.read_local("/v1/search", returns=SearchOut, text=text) if text else _NOTHING
    messages = found["messages"]
    queues = found["queues"]
    others = found["producers"] + found["consumers"]
    if len(messages) == 1 and not (queues or others):
        (one,) = messages
        return visit.redirect(f"/console/queues/{quote(one['queue'], safe='')}/messages/{one['message_id']}")
    if text in queues and not (messages or others):
        return visit.redirect(f"/console/queues/{quote(text, safe='')}")
    dead_letter_queues = (await visible_queues(visit.request)).sources if messages else {}
    return await visit.render("search.html", text=text, found=found, dead_letter_queues=dead_letter_queues)


PAGES = (Page("/console/search", show),)
