"""Sends a workflow to the cluster."""

import re
from contextlib import suppress
from typing import Any

from trimaran.client.base_client import BaseClient
from trimaran.client.client import AsyncClient
from trimaran.client.errors import APIError, NotFound, TooLarge, TrimaranError
from trimaran.client.queues import AsyncQueue
from trimaran.tasks.sending import Producer, transact, within_timeout
from trimaran.tasks.workflows.application import WorkflowApp
from trimaran.tasks.workflows.fallback.planner import first_message
from trimaran.tasks.workflows.fallback.ref import FallbackRef
from trimaran.tasks.workflows.plan import Plan
from trimaran.tasks.workflows.ref import WorkflowRef


async def upload(app: WorkflowApp, client: AsyncClient, plan: Plan) -> tuple[WorkflowRef | FallbackRef, bool]:
    """Upload a workflow, which starts once it is complete. Returns its reference, and whether it was a duplicate."""
    try:
        is_duplicate = await _upload_parts(app, client, plan)
    except APIError as rejection:
        if rejection.error_type == "workflow-exists":
            rejection.remedy = (
                f"Choose another id, or get the stored workflow with app.workflow({plan.id!r}). A repetition must have "
                "the same tasks, arguments and options, so do not compute them from the current time"
            )
        if (remedy := _remedy(rejection)) is None:
            raise
        rejection.remedy = remedy
        if not app.workflow_fallback:
            raise
        if plan.allows_failures or plan.has_chosen_id or plan.signals:
            rejection.remedy += ". The fallback engine cannot run a workflow with an id, a signal or allow_failures"
            raise
        message, handle_id = first_message(plan)
        try:
            await within_timeout(app, transact(app, client, [message]))
        except TooLarge:
            raise rejection from None
        return FallbackRef(app, handle_id), False
    return WorkflowRef(app, plan.handle_id, plan.id, plan.queue, is_stored=True), is_duplicate


async def _upload_parts(app: Producer, client: AsyncClient, plan: Plan) -> bool:
    stored: dict[str, Any] = {}
    is_duplicate = False
    for part in plan.uploads():
        try:
            is_duplicate = await within_timeout(app, _upload_part(app, client, plan, part))
        except APIError as rejection:
            name_step(rejection, part)
            # Abandon the upload with a short timeout. Otherwise the earlier parts would hold their quota for ten
            # minutes. Under a chosen id, they may belong to another caller too, whose upload must go on.
            if stored and not plan.has_chosen_id:
                with suppress(TrimaranError):
                    await within_timeout(app, _upload_part(app, client, plan, stored | {"timeout_ms": 1}))
            raise
        stored = part
    return is_duplicate


def name_step(rejection: APIError, part: dict[str, Any]) -> None:
    """Add the rejected step to an error. That gives only a position in one request, which the caller has never seen."""
    if found := re.match(r"\$\.nodes\[(\d+)\]", rejection.problem.get("field", "")):
        node = part["nodes"][int(found[1])]
        number = part["first"] + int(found[1])
        if "message" in node:
            rejection.add_note(f"That is node {number} of the workflow: task {node['name']} in queue {node['queue']}.")


async def _upload_part(app: Producer, client: AsyncClient, plan: Plan, part: dict[str, Any]) -> bool:
    response = await post_part(app, client, plan, f"{client.queue(plan.queue).path}/workflows/{plan.id}", part)
    return bool(response.get("duplicate"))


async def post_part(
    app: Producer, client: BaseClient, plan: Plan, path: str, part: dict[str, Any], key: str | None = None
) -> Any:
    """Send a part of a plan with an idempotency key, creating its queues if necessary. Returns the response."""
    try:
        return (await client.nodes.request("POST", path, part, idempotency_key=key)).document
    except NotFound as error:
        if error.error_type != "queue-not-found":
            raise
    for name in sorted(plan.queues):
        queue = AsyncQueue(client, name, str)
        try:
            await queue.info()
        except NotFound:
            await app.create_queue(queue)
    return (await client.nodes.request("POST", path, part, idempotency_key=key)).document


def _remedy(rejection: APIError) -> str | None:
    """Return the remedy for a rejection that a workflow without a record may avoid, and None for any other."""
    if rejection.status == 403 or rejection.error_type == "queue-not-found":
        return "Create all queues of the workflow, and allow this access key to send to them"
    if rejection.error_type == "workflow-invalid" and rejection.problem.get("subtype") != "bytes-max":
        return rejection.remedy
    return None
