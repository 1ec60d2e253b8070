"""The global search. A single result redirects to its page."""

from __future__ import annotations

import re
from contextlib import suppress
from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.topics import find_topics
from trimaran.api.console.visit import Page, Visit
from trimaran.api.console.workflows import find_workflow
from trimaran.api.http.problem import Problem
from trimaran.api.native.overview.queue_table import visible_queues
from trimaran.api.responses import SearchOut, TopicOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.rights import Right
from trimaran.storage.roles import TOPICS

TOPICS_SHOWN_MAX = 20
_PART_OF_NAME = re.compile(r"[A-Za-z0-9_.-]+")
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
    topics, has_more_topics = await _topic_names(visit, text)
    if len(messages) == 1 and not (queues or topics or others):
        (one,) = messages
        return visit.redirect(f"/console/queues/{quote(one['queue'], safe='')}/messages/{one['message_id']}")
    exact = [kind for kind, names in (("queues", queues), ("topics", topics)) if text in names]
    if len(exact) == 1 and not (messages or others):
        return visit.redirect(f"/console/{exact[0]}/{quote(text, safe='')}")
    dead_letter_queues = (await visible_queues(visit.request)).sources if messages else {}
    return await visit.render(
        "search.html",
        text=text,
        found=found,
        topics=topics,
        has_more_topics=has_more_topics,
        dead_letter_queues=dead_letter_queues,
    )


async def _topic_names(visit: Visit, text: str) -> tuple[list[str], bool]:
    """Return the first few topic names that contain `text`, and whether more topics may match."""
    if not (_PART_OF_NAME.fullmatch(text) and visit.may_somewhere(Right.LOOK)):
        return [], False
    # If the topics cannot be read, the search still shows its other results.
    with suppress(ClusterError):
        topics, after = await find_topics(visit, text, "", TOPICS_SHOWN_MAX)
        names = [each["topic"] for each in topics]
        if after and text > after and await _is_topic(visit, text):
            names.insert(0, text)
        return names, bool(after)
    return [], True


async def _is_topic(visit: Visit, name: str) -> bool:
    if not visit.may(Right.LOOK, name, TOPICS):
        return False
    try:
        await visit.read_local(f"/v1/topics/{name}", returns=TopicOut)
    except Problem:
        return False
    return True


PAGES = (Page("/console/search", show),)
