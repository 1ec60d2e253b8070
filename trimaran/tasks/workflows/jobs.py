"""Handles for enqueued workflows."""

import re
from typing import Any

from trimaran.client.background import in_background
from trimaran.client.names import NAME
from trimaran.client.options import Duration
from trimaran.tasks.handles import AsyncHandle, Handle
from trimaran.tasks.status import Status
from trimaran.tasks.workflows.fallback.ref import FallbackRef
from trimaran.tasks.workflows.ids import CHOSEN_ID, GENERATED_ID
from trimaran.tasks.workflows.ref import WorkflowRef
from trimaran.tasks.workflows.results import TaskRegistry

_ID = re.compile(f"({CHOSEN_ID.pattern}|{GENERATED_ID.pattern})(?::({NAME.pattern}))?")
"""The id of a handle: the workflow's id in the cluster, and optionally its queue."""


def parse_id(app: TaskRegistry, handle_id: str) -> WorkflowRef | FallbackRef:
    """Return the reference for the id of a handle. Raises `ValueError` if it is malformed."""
    parts = _ID.fullmatch(handle_id)
    return FallbackRef(app, handle_id) if parts is None else WorkflowRef(app, handle_id, parts[1], parts[2] or "")


class WorkflowJob(Handle):
    """A handle for an enqueued workflow, returned by `Workflow.enqueue`.

    Attributes:
        id: The workflow's id. Pass it to `App.workflow` to get a handle in another process.
        duplicate: Whether `enqueue` found the workflow already stored under the id that it was given.
    """

    _ref: WorkflowRef | FallbackRef

    def __init__(self, ref: WorkflowRef | FallbackRef, duplicate: bool = False) -> None:
        self._ref = ref
        self.id = ref.id
        self.duplicate = duplicate

    def result(self, timeout: Duration | None = None) -> Any:
        """Wait for the workflow to finish, and return the result of its last step. That of a group is a list.

        Args:
            timeout: The longest time to wait. By default there is no limit.

        Raises:
            TaskFailed: A step was dead-lettered, was cancelled or expired, or the result is not stored.
            TimeoutError: The workflow did not finish within `timeout`.
        """
        return in_background(self._ref.result(self._ref.app.client.core, timeout))

    def status(self) -> Status:
        """Return `"running"` until the last step has succeeded or some step has ended otherwise. See `Job.status`."""
        return in_background(self._ref.status(self._ref.app.client.core))

    def cancel(self) -> None:
        """Cancel the workflow permanently, unless it has already finished.

        The messages of all its steps are removed, including the steps that were dead-lettered.

        Raises:
            NotFound: No workflow has this chosen id. Or the workflow was written to an outbox, and the cluster still
                lacks it after a wait of ten seconds. It may then run later, unless it has been forgotten.
        """
        in_background(self._ref.cancel(self._ref.app.client.core))

    def __repr__(self) -> str:
        return f"<workflow {self.id}>"


class AsyncWorkflowJob(AsyncHandle):
    """The asyncio version of `WorkflowJob`, returned by `Workflow.aenqueue`."""

    _ref: WorkflowRef | FallbackRef

    def __init__(self, ref: WorkflowRef | FallbackRef, duplicate: bool = False) -> None:
        self._ref = ref
        self.id = ref.id
        self.duplicate = duplicate

    async def result(self, timeout: Duration | None = None) -> Any:
        """Wait for the workflow to finish, and return its result. See `WorkflowJob.result`."""
        return await self._ref.result(await self._ref.app.async_client(), timeout)

    async def status(self) -> Status:
        """Return the workflow's status. See `WorkflowJob.status`."""
        return await self._ref.status(await self._ref.app.async_client())

    async def cancel(self) -> None:
        """Cancel the workflow. See `WorkflowJob.cancel`."""
        await self._ref.cancel(await self._ref.app.async_client())

    def __repr__(self) -> str:
        return f"<workflow {self.id}>"
