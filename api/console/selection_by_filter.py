"""Retry or delete all messages that match a list's filters: first a count, and then the change."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from trimaran.api.console.forms import read_number
from trimaran.api.console.visit import Visit, path_of
from trimaran.api.native.messages.tasks import has_task_lists
from trimaran.api.responses import MatchingOut
from trimaran.cluster.client.errors import ClusterError

WORK_S = 15.0
"""After this time a page shows its progress, and offers to continue. Proxies commonly wait for 30 s or more."""
COUNT_S = 5.0
_FILTERS = ("state", "task", "reason_type", "source")


@dataclass
class Progress:
    """The sum of the responses so far. `cursor` is None before the first one, and after the last."""

    last_id: int | None = None
    cursor: str | None = None
    messages: Counter[str] = field(default_factory=Counter)
    failed: Counter[str] = field(default_factory=Counter)
    is_complete: bool = False


async def confirm(visit: Visit, action: str) -> web.Response:
    """Count the messages that match the filters in the page's address, by state."""
    filters = _filters(visit.request.query)
    progress = Progress()
    await _run(visit, action, filters | {"dry_run": True}, progress, COUNT_S)
    return await _render(visit, action, filters, progress, is_preview=True)


async def perform(visit: Visit, action: str) -> web.Response:
    """Start or continue the confirmed change. It leaves out the messages that were sent after the count."""
    progress = Progress(read_number(visit.form, "last_id"), visit.form.get("cursor") or None)
    filters = _filters(visit.form)
    error = await _change(visit, action, filters, progress)
    return await _render(visit, action, filters, progress, earlier=read_number(visit.form, "earlier"), error=error)


async def retry_all_now(visit: Visit) -> web.Response:
    """End the delay of all messages that wait for a retry."""
    queue = visit.path_params["queue"]
    if has_task_lists(visit.request, queue):
        progress = Progress()
        filters = {"state": "retrying"}
        error = await _change(visit, "retry", filters, progress)
        if progress.failed or not progress.is_complete:
            return await _render(visit, "retry", filters, progress, error=error)
    else:
        await visit.call("POST", path_of(queue, "retry-now"))
    return visit.redirect(visit.request.path, "retried-now")


async def _change(visit: Visit, action: str, filters: dict[str, Any], progress: Progress) -> str:
    """Change messages for a limited time. Return the error of the cluster, if the change can continue after it."""
    try:
        await _run(visit, action, filters, progress, WORK_S)
    except ClusterError as error:
        if progress.last_id is None:
            raise
        return error.detail
    return ""


def _filters(given: Mapping[str, str]) -> dict[str, Any]:
    """Return the filters. An empty task or reason selects the messages that have none."""
    return {name: given[name] for name in _FILTERS if name in given and (given[name] or name != "state")}


async def _run(visit: Visit, action: str, params: dict[str, Any], progress: Progress, duration_s: float) -> None:
    path = path_of(visit.path_params["queue"], f"{action}-matching")
    deadline_s = time.monotonic() + duration_s
    while True:
        position = {"last_id": progress.last_id, "cursor": progress.cursor}
        part = await visit.call("POST", path, params | position, returns=MatchingOut, part=progress.cursor or "")
        progress.messages.update(part["messages"])
        progress.failed.update(part["failed"])
        progress.last_id = part["last_id"]
        progress.cursor = part["cursor"]
        progress.is_complete = part["cursor"] is None
        if progress.is_complete or time.monotonic() >= deadline_s:
            return


async def _render(
    visit: Visit,
    action: str,
    filters: dict[str, Any],
    progress: Progress,
    *,
    is_preview: bool = False,
    earlier: int = 0,
    error: str = "",
) -> web.Response:
    """Show a count or a result. `earlier` is the number of messages that previous pages have changed."""
    return await visit.render(
        "selection_by_filter.html",
        503 if error else 200,
        queue=visit.path_params["queue"],
        action=action,
        filters=filters,
        progress=progress,
        count=earlier + progress.messages.total(),
        is_preview=is_preview,
        error=error,
    )
