"""The global search. A single result redirects to its page."""

import re
from contextlib import suppress
from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.framework.visit import Page, Visit
from trimaran.api.console.home.search_inside import Inside, search_inside
from trimaran.api.console.queues.workflows import find_workflow
from trimaran.api.console.routing.schedules import find_schedules
from trimaran.api.console.routing.topics import find_topics
from trimaran.api.gateway.workers import Worker, group_by_worker
from trimaran.api.http.problem import Problem
from trimaran.api.native.admin.access_keys import list_keys
from trimaran.api.native.consumers.live import list_live_consumers
from trimaran.api.native.overview.queue_table import visible_queues
from trimaran.api.native.search import search
from trimaran.api.native.topics import get_topic
from trimaran.api.responses import KeyOut, KeysOut, LiveConsumersOut, SearchOut, TopicOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.rights import Right
from trimaran.storage.roles import TOPICS

TOPICS_SHOWN_MAX = 20
SHOWN_MAX = 20
"""The number of schedules, workers and access keys that are shown."""
_PART_OF_NAME = re.compile(r"[A-Za-z0-9_.-]+")
_ID = r"([0-9]{1,16}|[0-9]{1,3}(?:,[0-9]{3}){1,5})"
_MESSAGE_REFERENCE = re.compile(rf"([A-Za-z0-9_.-]+)\s*/\s*{_ID}", re.ASCII)
_PRINTED_ID = re.compile(rf"(?:message )?{_ID}")


async def show(visit: Visit) -> web.Response:
    """Show the search results. The slow searches run only if the fast ones find nothing, or if the user asks."""
    params = visit.request.query
    text = params.get("text", "").strip().strip("…")  # pages abbreviate long text
    if not text:
        return await visit.render("search.html", text="")
    if path := await _path_of_reference(visit, text):
        return visit.redirect(path)
    found = await _search_index(visit, text)
    messages = found["messages"]
    topics, has_more_topics = await _topic_names(visit, text)
    schedules = await _schedule_names(visit, text)
    exact = [kind for kind, names in (("queues", found["queues"]), ("topics", topics)) if text in names]
    flows = found.get("workflows", [])
    has_others = bool(found["producers"] or found["consumers"] or text in schedules)
    is_deep = "after" in params or not (messages or found["queues"] or topics or schedules or flows)
    if len(flows) == 1 and not (is_deep or has_others or messages or exact):
        return visit.redirect(f"/console/queues/{flows[0]['queues'][0]}/workflows/{flows[0]['workflow']}")
    if not (is_deep or has_others or flows):
        # Most numbers are the id of some message, although the user may be looking for content.
        if len(messages) == 1 and not text.isdecimal() and not (found["queues"] or topics):
            (one,) = messages
            return visit.redirect(f"/console/queues/{quote(one['queue'], safe='')}/messages/{one['message_id']}")
        if len(exact) == 1 and not messages:
            return visit.redirect(f"/console/{exact[0]}/{quote(text, safe='')}")
    inside = await search_inside(visit, text, params.get("after", "")) if is_deep else Inside()
    return await visit.render(
        "search.html",
        text=text,
        found=found,
        messages=messages + inside.messages,
        workflows=flows + [each for each in inside.workflows if not (flows and each["workflow"] == text)],
        topics=topics,
        has_more_topics=has_more_topics,
        schedules=schedules,
        workers=await _workers(visit, text) if is_deep else [],
        access_keys=await _access_keys(visit, text),
        inside=inside,
        is_deep=is_deep,
        shown_max=SHOWN_MAX,
        dead_letter_queues=(await visible_queues(visit.request)).sources,
    )


async def _path_of_reference(visit: Visit, text: str) -> str:
    """Return the page of a message that is written as `queue/id`, or of a workflow that is written as `id:queue`."""
    if reference := _MESSAGE_REFERENCE.fullmatch(text):  # the page also works for a message that has left its queue
        return f"/console/queues/{reference[1]}/messages/{reference[2].replace(',', '')}"
    workflow_id, _, queue = text.partition(":")
    # Text of this form may also be a message's key, such as order:7, so redirect only if the workflow exists.
    if await find_workflow(visit, queue, workflow_id):
        return f"/console/queues/{quote(queue, safe='')}/workflows/{workflow_id}"
    return ""


async def _search_index(visit: Visit, text: str) -> SearchOut:
    """Search with the API. A text such as `5,001` may be a message's key, or its id as the pages print it."""
    found = await visit.read_local(search, SearchOut, text=text)
    if (printed := _PRINTED_ID.fullmatch(text)) and not text.isdecimal():
        by_id = await visit.read_local(search, SearchOut, text=printed[1].replace(",", ""))
        found["messages"] += [each for each in by_id["messages"] if each["by"] == "id"]
    return found


async def _schedule_names(visit: Visit, text: str) -> list[str]:
    if _PART_OF_NAME.fullmatch(text) and visit.may_somewhere(Right.READ_SCHEDULES):
        with suppress(ClusterError):
            schedules, _ = await find_schedules(visit, text, "", SHOWN_MAX + 1, by_destination=False)
            return [each["schedule"] for each in schedules]
    return []


async def _workers(visit: Visit, text: str) -> list[Worker]:
    if not visit.may_somewhere(Right.READ):
        return []
    live = await visit.read_local(list_live_consumers, LiveConsumersOut)
    return [worker for worker in group_by_worker(live["consumers"]) if worker.matches(text)]


async def _access_keys(visit: Visit, text: str) -> list[KeyOut]:
    listed = await visit.get_from_leader(list_keys, KeysOut) if visit.may(Right.ADMINISTER) else None
    part = text.lower()
    return [each for each in listed["keys"] if part in f"{each['id']}\n{each['note']}".lower()] if listed else []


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
        await visit.read_local(get_topic, TopicOut, topic=name)
    except Problem:
        return False
    return True


PAGES = (Page("/console/search", show),)
