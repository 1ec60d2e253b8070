"""The pages that retry or delete all messages which match a list's filters.

The first page counts the messages and asks for confirmation. The second makes the change.
"""

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from trimaran.api.console.framework.forms import read_number
from trimaran.api.console.framework.preview import Preview, read_queue
from trimaran.api.console.framework.visit import Visit
from trimaran.api.native.messages.matching import delete_matching, retry_matching
from trimaran.api.responses import MatchingOut
from trimaran.cluster.client.errors import ClusterError

WORK_S = 15.0
"""The maximum time that one request spends on retrying or deleting messages. If messages remain, the page shows the
progress so far, with a button to continue. The value is well below the 30 s after which proxies commonly time out.
"""
COUNT_S = 5.0
_FILTERS = ("state", "task", "group", "reason_type", "source")


@dataclass
class Progress:
    """The running totals of the API calls that one console request makes to count, retry or delete messages.

    `cursor` is the position at which the next call continues. It is None before the first call, and when no messages
    remain to be scanned.
    """

    last_id: int | None = None
    cursor: str | None = None
    as_of: str | None = None
    messages: Counter[str] = field(default_factory=Counter)
    failed: Counter[str] = field(default_factory=Counter)
    is_complete: bool = False


async def confirm(visit: Visit, action: str, state: str = "") -> web.Response:
    """Show the confirmation page, with the number of matching messages in each state.

    The filters are taken from the query string. `state` replaces the one there.
    """
    filters = _filters(visit.request.query) | ({"state": state} if state else {})
    await read_queue(visit)  # ties the form to this queue
    progress = Progress()
    await _call_repeatedly(visit, action, filters | {"dry_run": True}, progress, COUNT_S)
    return await _render(visit, action, filters, progress, is_preview=True)


async def perform(visit: Visit, action: str) -> web.Response:
    """Start or continue retrying or deleting the matching messages, after the user has confirmed.

    Messages that have begun to match since the confirmation page was shown are left alone.
    """
    preview = Preview.confirmed(visit)
    progress = Progress(preview.last_id, visit.form.get("cursor") or None, preview.as_of)
    filters = _filters(visit.form)
    earlier = read_number(visit.form, "earlier")
    error = ""
    try:
        await _call_repeatedly(visit, action, filters, progress, WORK_S)
    except ClusterError as unavailable:  # the page offers to continue
        error = unavailable.detail
    return await _render(visit, action, filters, progress, earlier=earlier, error=error)


def _filters(given: Mapping[str, str]) -> dict[str, Any]:
    """Pick the filters from a form or a query string.

    An empty `task` is kept, because it selects the messages without a task. The same holds for `reason_type`.
    """
    return {name: given[name] for name in _FILTERS if name in given} | {"state": given.get("state") or "all"}


async def _call_repeatedly(
    visit: Visit, action: str, params: dict[str, Any], progress: Progress, duration_s: float
) -> None:
    change = retry_matching if action == "retry" else delete_matching
    deadline_s = time.monotonic() + duration_s
    while True:
        position = {"last_id": progress.last_id, "cursor": progress.cursor, "as_of": progress.as_of}
        name = f"{'count' if 'dry_run' in params else ''}{progress.cursor or ''}"
        part = await visit.call(change, MatchingOut, params | position, part=name, queue=visit.path_params["queue"])
        progress.messages.update(part["messages"])
        progress.failed.update(part["failed"])
        progress.last_id = part["last_id"]
        progress.cursor = part["cursor"]
        progress.as_of = part["as_of"]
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
    """Render the confirmation page or the result page.

    `earlier` is the number of messages that were already changed before the user pressed the button to continue.
    """
    return await visit.render(
        "selection_by_filter.html",
        503 if error else 200,
        queue=visit.path_params["queue"],
        action=action,
        filters=filters,
        progress=progress,
        preview=Preview(progress.last_id or 0, progress.as_of),
        count=earlier + progress.messages.total(),
        is_preview=is_preview,
        error=error,
    )
