"""The console pages that list a queue's workflows and show one workflow, with forms to retry, signal or cancel it."""

import re

import msgspec
from aiohttp import web

from trimaran.api.console.framework.forms import encoded, read_number
from trimaran.api.console.framework.visit import Page, Visit
from trimaran.api.gateway.workflow_outline import awaited_signal, outline, step_state
from trimaran.api.http.problem import Problem, invalid
from trimaran.api.native.queues import get_queue
from trimaran.api.native.redrive import retry_dead_letter
from trimaran.api.native.workflows.control import cancel_workflow, signal_workflow
from trimaran.api.native.workflows.state import get_workflow, list_steps, list_workflows
from trimaran.api.responses import (
    ListedOut,
    QueueOut,
    SignalSentOut,
    WorkflowOut,
    WorkflowsOut,
    WorkflowStepsOut,
    WorkflowSummaryOut,
)
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.workflows.commands import WORKFLOW_ID
from trimaran.storage.records.workflows import STATUSES, STEP_KEY_PREFIX
from trimaran.storage.rights import Right

PAGE = 50
"""The number of workflows on a page."""
TITLE_STEPS = 20
TITLE_TASKS = 3
"""A workflow without a name is listed by this many tasks, which are taken from about its last `TITLE_STEPS` steps."""
_STEP_KEY = re.compile(rf"{STEP_KEY_PREFIX}([^/]+)/([0-9]{{1,9}})")


async def show_list(visit: Visit) -> web.Response:
    """List the workflows that belong to the queue, newest first."""
    name = visit.path_params["queue"]
    params = visit.request.query
    filters = {each: params[each] for each in ("status", "start") if params.get(each)}
    queue = await visit.get(get_queue, QueueOut, queue=name)
    found = await visit.get(list_workflows, WorkflowsOut, queue=name, limit=PAGE, **filters)
    return await visit.render(
        "queue_workflows.html",
        queue=queue,
        found=found,
        titles={each["workflow"]: each["name"] or await _tasks_of(visit, each) for each in found["workflows"]},
        chosen=filters.get("status", "any"),
        statuses=("any", *STATUSES),
    )


async def _tasks_of(visit: Visit, workflow: WorkflowSummaryOut) -> str:
    """Return the names of a workflow's last tasks, as the title of one that has no name."""
    names = {"queue": workflow["queues"][0], "workflow": workflow["workflow"]}
    start = max(0, workflow["steps"]["total"] - TITLE_STEPS)
    try:
        page = await visit.get_from_leader(list_steps, WorkflowStepsOut, start=start, **names)
    except Problem:  # it has expired since it was listed
        return ""
    tasks = list(dict.fromkeys(step["name"] for step in page["steps"] if step["name"])) if page else []
    return ", ".join(tasks if len(tasks) <= TITLE_TASKS else ["…", *tasks[-TITLE_TASKS:]])


async def show(visit: Visit) -> web.Response:
    """Show a workflow."""
    workflow = await visit.get(get_workflow, WorkflowOut, **visit.path_params)
    start = visit.request.query.get("start") or 0
    page = await visit.get(list_steps, WorkflowStepsOut, start=start, **visit.path_params)
    steps = workflow["steps"]
    failures = workflow["failures"]
    is_open = workflow["ended"] is None
    dead = [each for each in failures if not (each["removed"] or each["tolerated"])]
    retryable = [each for each in dead if is_open and "message_id" in each]
    is_manager = all(visit.may(Right.MANAGE, name) for name in workflow["queues"])
    has_steps_left = steps["total"] > steps["succeeded"] + steps["failed"] + steps["cancelled"]
    return await visit.render(
        "workflow.html",
        workflow=workflow,
        step_page=page,
        rows=outline(page),
        step_state=step_state,
        awaited_signal=awaited_signal,
        can_signal=is_manager and is_open,
        retryable=retryable,
        unlisted=max(0, steps["dead"] + steps["failed"] - len(failures)),
        redrive_queues=sorted({each["queue"] for each in retryable}) if steps["dead"] > len(dead) else [],
        can_cancel=is_manager and (is_open or (has_steps_left and workflow["status"] != "cancelled")),
    )


async def post(visit: Visit) -> web.Response:
    """Retry a dead step, send a signal, or cancel the workflow."""
    form = visit.form
    queue = visit.path_params["queue"]
    workflow = visit.path_params["workflow"]
    match form.get("do"):
        case "retry":
            await visit.call(retry_dead_letter, queue=form.get("queue", ""), message_id=read_number(form, "message_id"))
            return visit.redirect(visit.request.rel_url.raw_path, "retried")
        case "signal":
            body = {"value": _read_value(form.get("value", "")), "replace": bool(form.get("replace"))}
            name = form.get("signal", "").strip()
            sent = await visit.call(signal_workflow, SignalSentOut, body, queue=queue, workflow=workflow, signal=name)
            done = "signal-repeated" if sent["duplicate"] else f"signal-{sent['state']}"
            return visit.redirect(visit.request.rel_url.raw_path, done)
        case "cancel":
            await visit.call(cancel_workflow, queue=queue, workflow=workflow)
            return visit.redirect(visit.request.rel_url.raw_path, "workflow-cancelled")
    raise invalid("do", "unknown action", "Go back and use one of the page's buttons.")


def _read_value(text: str) -> object:
    try:
        value = msgspec.json.decode(text)
    except ValueError, RecursionError:
        raise invalid("value", "this is not JSON", 'Write a text in double quotes, as in "yes".') from None
    encoded(value, "value")
    return value


async def find_workflow(visit: Visit, queue: str, workflow_id: str) -> WorkflowOut | None:
    """Return a workflow if the visitor can open it now. The arguments may be any text."""
    if not (queue and WORKFLOW_ID.fullmatch(workflow_id) and visit.may(Right.LOOK, queue)):
        return None
    try:
        return await visit.get(get_workflow, WorkflowOut, queue=queue, workflow=workflow_id)
    except Problem, ClusterError:
        return None


async def workflow_of_step(visit: Visit, queue: str, message: ListedOut) -> WorkflowOut | None:
    """Return the workflow that a message's key names. The fallback engine uses such keys too, but keeps no record."""
    if (key := _STEP_KEY.fullmatch(message.get("key", ""))) is None:
        return None
    return await find_workflow(visit, message["dead"]["queue"] if "dead" in message else queue, key[1])


async def signal_of_step(visit: Visit, workflow: WorkflowOut, message: ListedOut) -> str:
    """Return the name of the signal for which a step's message waits, or an empty string."""
    key = _STEP_KEY.fullmatch(message.get("key", ""))
    if key is None or all(each["state"] != "waiting" for each in workflow["signals"]):
        return ""
    names = {"queue": workflow["queues"][0], "workflow": workflow["workflow"]}
    page = await visit.get(list_steps, WorkflowStepsOut, start=key[2], **names)
    return next((awaited_signal(each) for each in page["steps"] if each["node"] == int(key[2])), "")


PAGES = (
    Page("/console/queues/{queue}/workflows", show_list),
    Page("/console/queues/{queue}/workflows/{workflow}", show, post),
)
