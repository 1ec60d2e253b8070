"""The dead letters of one queue: their reasons, a redrive preview, and the redrive tasks."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote, unquote

from aiohttp import web

from trimaran.api.console.framework.forms import read_number
from trimaran.api.console.framework.preview import Preview, read_queue
from trimaran.api.console.framework.visit import Page, Visit
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.problem import Problem
from trimaran.api.native.redrive import cancel_redrive, group_dead_letters, list_redrives, start_redrive, undo_redrive
from trimaran.api.responses import DeadLettersOut, DeadOut, PreviewOut, RedriveOut, RedrivesOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.queries.reason_types import reason_type
from trimaran.storage.rights import Right

GROUPS_MAX = 50
"""The maximum number of reasons shown, most frequent first."""


async def task_groups(visit: Visit, queue: str) -> DeadLettersOut | None:
    """Return a queue's dead letters, grouped by the task that they call.

    Return None if the query fails, or if it stops early without a task call, because a query by reason gets further.
    This query is expensive because it reads message bodies, so it goes to this node's own replica, not to the leader.
    """
    # Ignore errors. When this function returns None, the caller groups the dead letters by reason instead. If that
    # second query also fails, the caller shows the second query's error.
    with suppress(Problem, ClusterError):
        found = await visit.read_local(group_dead_letters, DeadLettersOut, queue=queue, group_by="task")
        if any(group["task"] for group in found["groups"]):
            return found
        for group in found["groups"]:
            del group["task"]
        return found if found["complete"] else None
    return None


def reason_link(visit: Visit, dead: DeadOut, task: str) -> dict[str, str]:
    """Return the parameters of this page that select the group of a dead letter."""
    level = visit.request.app[CLIENT].level_for(visit.path_params["queue"])
    link = {"reason": reason_type(dead["reason"], level), "from": dead["queue"], "by": "reason_type"}
    return link | {"task": task} if task else link


async def show(visit: Visit) -> web.Response:
    """Show the reasons, the tasks, and a preview for the selected reason."""
    queue = visit.path_params["queue"]
    params = visit.request.query
    if by_task := await task_groups(visit, queue):
        found = by_task
    else:
        found = await visit.get(group_dead_letters, DeadLettersOut, queue=queue, group_by="reason_type")
    tasks = await _tasks(visit)
    reason = params.get("reason")
    counts = preview = None
    # Check the right before requesting a preview, because a refused request would appear in the audit log.
    may_move = visit.may(Right.MANAGE, queue)
    # A page that reports a result has no preview, which would look as if the redrive still had to be started.
    if found["groups"] and may_move and not visit.is_stale and "done" not in params:
        with suppress(ClusterError):  # without a leader nothing can be moved, as the page's banner explains
            dry_run = {"dry_run": True, **_filter(params, reason)}
            info = await read_queue(visit)
            counts = await visit.call(start_redrive, PreviewOut, dry_run, queue=queue)
            preview = Preview(info["last_id"], counts["as_of"])
    selection = {name: params.get(name) for name in ("from", "by", "task")}
    return await visit.render(
        "redrive.html",
        queue=queue,
        groups=found["groups"][:GROUPS_MAX],
        is_complete=found["complete"] and len(found["groups"]) <= GROUPS_MAX,
        tasks=tasks,
        undone=_undone(tasks),
        returned=lambda number: sum(task["moved"] for task in tasks if task.get("undoes") == number),
        reason=reason,
        selection=selection | {"reason": None if reason is None else quote(reason)},
        is_running=any(task["state"] == "running" for task in tasks),
        counts=counts,
        preview=preview,
        may_move=may_move,
    )


async def _tasks(visit: Visit) -> list[RedriveOut]:
    return (await visit.get(list_redrives, RedrivesOut, queue=visit.path_params["queue"]))["tasks"]


def _undone(tasks: list[RedriveOut]) -> set[int]:
    """Return the numbers of the tasks whose undo has finished. An undo that was interrupted can be started again."""
    return {task["undoes"] for task in tasks if "undoes" in task and task["state"] == "done"}


def _filter(given: Mapping[str, str], reason: str | None) -> dict[str, Any]:
    dead = {"task": [given["task"]]} if "task" in given else {}
    if reason is not None:
        field = "reason_type" if given.get("by") == "reason_type" else "reason"
        dead |= {field: [reason], "queue": [given.get("from", "")]}
    return {"filter": {"dead": dead}} if dead else {}


def _reason(form: dict[str, str]) -> str | None:
    """Decode the form's reason. It is percent-encoded, because browsers alter line breaks and NUL in a field."""
    return unquote(form["reason"]) if "reason" in form else None


async def post(visit: Visit) -> web.Response:
    """Start the previewed redrive, or stop or undo a task."""
    queue = visit.path_params["queue"]
    form = visit.form
    here = visit.request.path
    if form.get("do") == "start":
        rate = form.get("rate", "")
        limit: dict[str, Any] = {"rate": {"messages": int(rate)}} if rate.isdecimal() and len(rate) < 8 else {}
        preview = Preview.confirmed(visit)
        limit["as_of"] = preview.as_of
        limit["last_id"] = preview.last_id if form.get("beyond") else read_number(form, "scanned")
        selection = _filter(form, _reason(form))
        await visit.call(start_redrive, body=selection | limit, queue=queue)
        return visit.redirect(here, "redriving")
    task = read_number(form, "task")
    if form.get("do") == "stop":
        await visit.call(cancel_redrive, queue=queue, task=task)
        return visit.redirect(here, "stopped")
    if task in _undone(await _tasks(visit)):
        detail = f"Redrive {task} has already been undone, as far as that was possible."
        raise Problem(409, "already-undone", "There is nothing to undo", detail, remedy="Nothing was changed.")
    await visit.call(undo_redrive, queue=queue, task=task)
    return visit.redirect(here, "undoing")


PAGES = (Page("/console/dead-letters/{queue}", show, post),)
