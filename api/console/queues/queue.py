"""The pages of one queue: messages, charts and consumers."""

import time
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

import msgspec
from aiohttp import web

from trimaran.api.console.framework.visit import Page, Visit
from trimaran.api.console.queues import consumers, selection, selection_by_filter
from trimaran.api.console.queues.charts import read_charts
from trimaran.api.gateway.workers import group_by_worker
from trimaran.api.http.problem import invalid
from trimaran.api.native.consumers.holders import list_waiting
from trimaran.api.native.consumers.live import list_live_consumers
from trimaran.api.native.messages.inspection import list_messages
from trimaran.api.native.messages.tasks import count_retries
from trimaran.api.native.overview.queue_table import STATES, Queues, visible_queues
from trimaran.api.native.problems.interruptions import stopped_resources
from trimaran.api.native.problems.push import visible_targets
from trimaran.api.native.problems.report import problem_out, problems_of
from trimaran.api.native.problems.stuck import StuckWork, find_stuck_messages
from trimaran.api.native.queues import get_queue, pause_queue, resume_queue
from trimaran.api.native.search import search
from trimaran.api.responses import LiveConsumersOut, PageOut, QueueOut, SearchOut, WaitingOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.base.wording import counted
from trimaran.storage.rights import Right

PAGE = 50
"""The number of messages on a page. Their bodies are read to render it."""
SEARCH_S = 4.0
"""When the list of messages is filtered by task or group, one request searches the queue for at most this long."""
_FILTERS = ("state", "order", "reason_type", "source", "group", "key")
_STATE_TABS = ("all", "ready", "leased", "delayed", "retrying", "scheduled", "dead")


async def show(visit: Visit) -> web.Response:
    """List the queue's messages, or those that contain the search text."""
    name = visit.path_params["queue"]
    params = visit.request.query
    summary = await _summary(visit)
    if contains := params.get("containing", "").strip():
        found = await visit.read_local(search, SearchOut, queue=name, text=contains, after=params.get("after") or 0)
        return await visit.render("queue_search.html", **summary, contains=contains, found=found)
    if not visit.may(Right.READ, name):
        return await visit.render("queue.html", **summary, messages=None)
    filters = {each: params[each] for each in _FILTERS if params.get(each)}
    # For these two filters, an empty value is meaningful: it selects the messages without a reason or without a task.
    filters |= {each: params[each] for each in ("reason_type", "task") if each in params}
    messages, next_page = await _messages(visit, filters, is_dead_letter_queue=summary["is_dead_letter_queue"])
    is_filtered = filters.get("state", "all") != "all" or bool(filters.keys() & {"task", "reason_type", "group"})

    def query(**changed: object) -> str:
        return urlencode({key: value for key, value in (filters | changed).items() if value is not None})

    return await visit.render(
        "queue.html",
        **summary,
        messages=[_row(message, name) for message in messages],
        next_page=next_page,
        is_first_page=not (params.get("cursor") or params.get("after")),
        can_retry=any(not selection.why_no_retry(visit, message, name) for message in messages),
        message_key=filters.get("key", ""),
        state=filters.get("state", "all"),
        states=_STATE_TABS,
        is_filtered=is_filtered and "key" not in filters,
        order=filters.get("order", "newest"),
        dead_letters_elsewhere=_dead_letters_elsewhere(visit, summary),
        page=PAGE,
        query=query,
    )


def _dead_letters_elsewhere(visit: Visit, summary: dict[str, Any]) -> tuple[str, str] | None:
    """Say where the queue's dead letters go, with a link if the visitor may read them there."""
    target = summary["queue"]["settings"]["dead_letter_queue"]
    if target and not visit.may(Right.READ, target):
        return f"Dead letters go to {target}", ""
    if summary["dead_elsewhere"] is None:
        return None
    _, count = summary["dead_elsewhere"]
    return f"The dead-letter queue {target} holds {counted(count, 'dead letter')}", f"/console/queues/{target}"


async def _messages(
    visit: Visit, filters: dict[str, str], *, is_dead_letter_queue: bool
) -> tuple[Sequence[selection.Message], dict[str, Any]]:
    """Return a page of messages, and the parameters that lead to the next page if there is one."""
    name = visit.path_params["queue"]
    params = visit.request.query
    if key := filters.get("key"):
        found = await visit.get(list_messages, PageOut, queue=name, key=key, limit=PAGE, after=params.get("after") or 0)
        messages = found["messages"]
        return messages, {"after": messages[-1]["message_id"]} if len(messages) >= PAGE else {}
    if is_dead_letter_queue and filters.get("state") == "dead":
        filters = filters | {"state": "all"}
    deadline_s = time.monotonic() + SEARCH_S
    page = await visit.browse(name, **filters, limit=PAGE, cursor=params.get("cursor") or "0-0")
    summaries = page["messages"]
    is_sparse = "task" in filters or "group" in filters
    while is_sparse and page["cursor"] and len(summaries) < PAGE and time.monotonic() < deadline_s:
        page = await visit.browse(name, **filters, limit=PAGE - len(summaries), cursor=page["cursor"])
        summaries += page["messages"]
    return summaries, {"cursor": page["cursor"]} if page["cursor"] else {}


def _row(message: selection.Message, queue: str) -> dict[str, object]:
    """Return a message for the template. One that was found by its key has a body instead of an excerpt."""
    is_dead = selection.is_dead_letter(message, queue)
    row = {
        **message,
        "is_dead": is_dead,
        "error": message["dead"]["reason"] if is_dead else message.get("last_error", ""),
    }
    if isinstance(body := row.get("body"), bytes):
        return row | {"body_bytes": len(body)}
    return row if body is None else row | {"excerpt": body}


async def post(visit: Visit) -> web.Response:
    """Handle a button of the queue page: pause or resume the queue, or retry or delete some of its messages."""
    match visit.form.get("do", ""):
        case "pause" | "resume" as action:
            await visit.call(pause_queue if action == "pause" else resume_queue, queue=visit.path_params["queue"])
            return visit.redirect(visit.request.path, f"queue-{action}d")
        case "retry" | "delete" as action:
            return await selection.confirm(visit, action)
        case "retry-confirmed" | "delete-confirmed" as action:
            return await selection.perform(visit, action.removesuffix("-confirmed"))
        case "retry-matching" | "delete-matching" as action:
            return await selection_by_filter.confirm(visit, action.removesuffix("-matching"))
        case "retry-matching-confirmed" | "delete-matching-confirmed" as action:
            return await selection_by_filter.perform(visit, action.removesuffix("-matching-confirmed"))
        case "retry-now":
            return await selection_by_filter.confirm(visit, "retry", "retrying")
    raise invalid("do", "unknown action", "Go back and use one of the page's buttons.")


async def show_flow(visit: Visit) -> web.Response:
    """Show charts of the queue's rates, depth and age."""
    return await visit.render("queue_flow.html", **await _summary(visit))


async def show_consumers(visit: Visit) -> web.Response:
    """List the consumers that wait for messages or hold leases, and their filters."""
    name = visit.path_params["queue"]
    live = await visit.get(list_live_consumers, LiveConsumersOut, queue=name)
    waiting = await visit.get_from_leader(list_waiting, WaitingOut, queue=name)
    workers = group_by_worker(live["consumers"])
    summary = await _summary(visit)
    return await visit.render("queue_consumers.html", **summary, live=live, workers=workers, waiting=waiting)


async def _summary(visit: Visit) -> dict[str, Any]:
    """Return the template context for the summary at the top of each of these pages."""
    name = visit.path_params["queue"]
    queue = await visit.get(get_queue, QueueOut, queue=name)
    now_ms = time.time_ns() // 1_000_000
    try:
        queues = await visible_queues(visit.request)
        stuck = await find_stuck_messages(
            visit.request, [queues.by_name[name]] if name in queues.by_name else [], now_ms
        )
        pushed = [each for each in await visible_targets(visit.request) if each.queue == name]
    except ClusterError:
        # Show the page without these problems. The leader has already supplied the rest of it.
        queues = Queues()
        stuck = StuckWork()
        pushed = []
    # Find the queue's problems here. GET /v1/problems lists only ten queues per kind of problem, and might omit it.
    found = problems_of(queues, name, now_ms, stuck, pushed)
    target = queues.by_name.get(queue["settings"]["dead_letter_queue"])
    is_dead_letter_queue = name in queues.sources
    counts = {state: queue[state] for state in STATES}
    retries = None
    may_have_retries = queue["delayed"] > 0 and not is_dead_letter_queue
    if may_have_retries:
        retries = await count_retries(visit.request, name)
        may_have_retries = retries.count > 0 or retries.resume is not None
    push_state = next(("unconfirmed" if each.is_pending else each.health.state for each in pushed), None)
    if pushed and f"push:{name}" in await stopped_resources(visit.request, f"push:{name}"):
        push_state = "stopped"
    return {
        "queue": queue,
        "retries": retries,
        "can_retry_now": may_have_retries and visit.may(Right.MANAGE, name),
        "push_state": push_state,
        "counts": {"dead": sum(counts.values())} if is_dead_letter_queue else counts,
        "is_dead_letter_queue": is_dead_letter_queue,
        "dead_elsewhere": None if target is None else (target.queue, queues.count(target, "dead")),
        "problems": msgspec.to_builtins([problem_out(each) for each in found]),
        "flow": await read_charts(visit, name, is_dead_letter_queue=is_dead_letter_queue),
    }


PAGES = (
    Page("/console/queues/{queue}", show, post),
    Page("/console/queues/{queue}/flow", show_flow),
    Page("/console/queues/{queue}/consumers", show_consumers, consumers.release),
)
