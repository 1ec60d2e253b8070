"""The requests that follow, signal and cancel a workflow that the cluster stores."""

import asyncio
import math
from contextlib import suppress
from dataclasses import fields
from datetime import datetime
from typing import Any
from urllib.parse import urlencode

from trimaran.client.client import AsyncClient
from trimaran.client.codec import from_json
from trimaran.client.errors import Conflict, NotFound, TaskFailed
from trimaran.client.leases import now_s
from trimaran.client.options import Duration
from trimaran.tasks.deadlocks import check_wait
from trimaran.tasks.handles import StepCounts, StepPage, WorkflowStep
from trimaran.tasks.signature import NoResult
from trimaran.tasks.status import JobState, Status, wait_until_ended
from trimaran.tasks.workflows import results
from trimaran.tasks.workflows.ids import GENERATED_ID, outbox_age_s
from trimaran.tasks.workflows.plan import label
from trimaran.tasks.workflows.results import TaskRegistry

_NOT_STORED = ("queue-not-found", "workflow-not-found")
"""The errors for a workflow that the cluster does not have. Another 404, such as a proxy's, says nothing about it."""
FORGOTTEN = "it is not stored: its queue was deleted, or it finished longer ago than that queue's history setting"
IN_OUTBOX = "it may still be in the outbox: check that its transaction has committed, and see `trimaran outbox status`"
RELAY_POLL_S = 0.2
CANCEL_WAIT_S = 10.0
"""How long `cancel` and `signal` wait for a workflow that is still in an outbox table to reach the cluster.

A relay process sends the outbox's rows. If that relay dies, another relay takes over within about half of this time.
"""
RESULT_WAIT_S = 24 * 3600.0
"""An older workflow from an outbox may have finished and been forgotten, so `result` stops waiting for a relay."""


class WorkflowRef:
    """Identifies a workflow, and makes the requests for both `WorkflowJob` and `AsyncWorkflowJob`.

    Without a `queue`, the first request looks it up. `is_stored` says that the workflow has reached the cluster.
    With a `fingerprint`, a stored workflow that has another one raises `Conflict`.
    """

    def __init__(
        self,
        app: TaskRegistry,
        handle_id: str,
        workflow_id: str,
        queue: str,
        *,
        is_stored: bool = False,
        fingerprint: str = "",
    ) -> None:
        self.app = app
        self.id = handle_id
        self._workflow_id = workflow_id
        self._queue = queue
        self._queues = [queue]
        self._was_found = is_stored
        self._fingerprint = fingerprint

    def _relay_wait_s(self, age_max_s: float = math.inf) -> float | None:
        """Return how long a call may wait for a missing workflow, or None if that cannot be in an outbox."""
        if self._was_found:
            return None
        if (age_s := outbox_age_s(self._workflow_id)) is not None:
            return math.inf if age_s < age_max_s else 0
        if GENERATED_ID.fullmatch(self._workflow_id):
            return None
        # A chosen id does not say whether the workflow was written to an outbox, or when.
        if self.app.outbox is not None:
            return CANCEL_WAIT_S
        return None if self._queue else 0

    def _why_missing(self) -> str:
        return FORGOTTEN if self._relay_wait_s() is None else f"{FORGOTTEN}; or {IN_OUTBOX}"

    async def _path(self, client: AsyncClient) -> str:
        if not self._queue:
            found = (await client.nodes.request("GET", f"/v1/workflows/{self._workflow_id}")).document["workflows"]
            if not found:
                title = f"There is no workflow {self.id} that this access key may see"
                problem = {"type": "urn:trimaran:workflow-not-found", "title": title}
                raise NotFound(404, problem | {"remedy": f"Check the id. Otherwise {self._why_missing()}"})
            if len(found) > 1:
                ids = ", ".join(sorted(f"{self.id}:{each['queues'][0]}" for each in found))
                problem = {"type": "urn:trimaran:workflow-exists", "title": f"Several workflows have the id {self.id}"}
                raise Conflict(409, problem | {"remedy": f"Use one of {ids}"})
            self._queue = found[0]["queues"][0]
            self._was_found = True
        return f"/v1/queues/{self._queue}/workflows/{self._workflow_id}"

    async def _get(self, client: AsyncClient, rest: str) -> Any:
        document = (await client.nodes.request("GET", await self._path(client) + rest)).document
        self._was_found = True
        return document

    async def _post(self, client: AsyncClient, rest: str, document: Any = None) -> None:
        """Make a request that is idempotent by itself. It waits for a workflow that may be in an outbox."""
        started_s = now_s()
        while True:
            try:
                await client.nodes.request("POST", await self._path(client) + rest, document, deduplicate=False)
                return
            except NotFound as error:
                if error.error_type not in _NOT_STORED:
                    raise
                if now_s() - started_s >= min(self._relay_wait_s() or 0, CANCEL_WAIT_S):
                    raise
            await asyncio.sleep(RELAY_POLL_S)

    async def result(self, client: AsyncClient, timeout: Duration | None) -> Any:
        """Wait until the workflow ends, and return its result."""
        started_s = now_s()

        async def poll(wait_s: float) -> JobState:
            check_wait(self._queues, timeout)
            state = await self._observe(client, wait_s)
            if state.status == "unknown" and now_s() - started_s < (self._relay_wait_s(RESULT_WAIT_S) or 0):
                await asyncio.sleep(min(wait_s, RELAY_POLL_S))
                return state._replace(status="ready")
            return state

        try:
            state = await wait_until_ended(poll, timeout)
        except TimeoutError:
            cause = "is still running" if self._was_found else f"has not been found; {IN_OUTBOX}"
            raise TimeoutError(f"workflow {self.id} {cause}") from None
        if state.status != "succeeded":
            raise TaskFailed("workflow", state.reason)
        try:
            return await results.fetch(client, await self._path(client) + "/result", self.app.tasks)
        except NoResult as error:
            raise TaskFailed("workflow", str(error)) from None
        except NotFound:
            raise TaskFailed("workflow", FORGOTTEN) from None

    async def status(self, client: AsyncClient) -> Status:
        """Return the workflow's current status."""
        return (await self._observe(client, 0)).status

    async def cancel(self, client: AsyncClient) -> None:
        """Cancel the workflow."""
        try:
            await self._post(client, "/cancel")
        except NotFound as error:
            if error.error_type not in _NOT_STORED:
                raise
            if self._relay_wait_s() is not None:
                error.remedy = f"It was not cancelled: {self._why_missing()}"
                raise

    async def signal(self, client: AsyncClient, name: str, value: str, replace: bool) -> None:
        """Send a signal, whose value is JSON text."""
        await self._post(client, f"/signals/{name}", {"value": from_json(value, Any), "replace": replace})

    async def counts(self, client: AsyncClient, name: str | None) -> StepCounts:
        """Count all steps, or those of the task with this name."""
        found = await self._get(client, "" if name is None else "?" + urlencode({"name": label(name)}))
        counts = found["steps"] if name is None else found["steps_by_name"].get(label(name), {})
        return StepCounts(*(counts.get(field.name, 0) for field in fields(StepCounts)))

    async def steps(self, client: AsyncClient, start: int) -> StepPage:
        """Return a page of steps."""
        page = await self._get(client, f"/steps?start={start}")
        return [_step(each) for each in page["steps"]], page.get("next")

    async def _observe(self, client: AsyncClient, wait_s: float) -> JobState:
        try:
            found = await self._get(client, f"?wait_ms={round(1000 * wait_s)}")
        except NotFound as error:
            if error.error_type not in _NOT_STORED:
                raise
            return JobState("unknown", "", 0, reason=self._why_missing())
        if self._fingerprint and found.get("fingerprint", self._fingerprint) != self._fingerprint:
            problem = {"type": "urn:trimaran:workflow-exists", "title": f"Other steps have the id {self.id}"}
            raise Conflict(409, problem | {"remedy": "These steps do not run: see `trimaran outbox status`"})
        self._queues = found["queues"]
        return JobState("running" if found["status"] == "uploading" else found["status"], "", 0, reason=_reason(found))


def _step(found: dict[str, Any]) -> WorkflowStep:
    state = found.get("message_state", "ready") if found["state"] == "enqueued" else found["state"]
    progress = found.get("progress")
    with suppress(ValueError):  # A consumer that is not a task may store any text.
        progress = from_json(progress or "null", Any)
    return WorkflowStep(
        node=found["node"],
        name=found["name"],
        state="running" if state == "leased" else state,
        queue=found.get("queue"),
        job_id=found.get("message_id"),
        arguments=found.get("arguments"),
        attempts=found.get("attempts"),
        progress=progress,
        error=found.get("error"),
        signal=found.get("signal"),
        due=datetime.fromisoformat(found["due"]) if "due" in found else None,
    )


def _reason(workflow: dict[str, Any]) -> str:
    """Return why a workflow that is not running has no result."""
    step = next((each for each in workflow["failures"] if not each["tolerated"]), None)
    if step is None or (workflow["ended"] and not step["removed"]):
        return "it was cancelled"
    place = f", job {step['message_id']} of {step['queue']}" if "message_id" in step else ""
    return f"step {step['name']}{place}: {step['reason']}"
