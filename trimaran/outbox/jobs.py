"""Handles for tasks and workflows in the outbox. Their messages have no id yet, so they are found by a key."""

import asyncio
import math
from contextlib import suppress
from typing import Any, NamedTuple, cast

from trimaran.client.background import in_background
from trimaran.client.client import AsyncClient
from trimaran.client.errors import NotFound, Unavailable
from trimaran.client.leases import deadline_s, now_s, remaining_s
from trimaran.client.options import Duration
from trimaran.tasks.app import App
from trimaran.tasks.jobs import AsyncJob, Job
from trimaran.tasks.status import observe
from trimaran.tasks.task import Task
from trimaran.tasks.workflows.jobs import AsyncWorkflowJob, WorkflowJob
from trimaran.tasks.workflows.ref import WorkflowRef

POLL_MIN_S = 0.05
POLL_MAX_S = 1.0
RESPONSE_S = 2.0
"""The time that a request gets even if the caller's timeout is shorter."""


class PendingRef(NamedTuple):
    """Identifies a job, or a workflow if `task` is None. Without a `key`, it cannot be found."""

    app: App
    task: Task[Any, Any, Any] | None
    id: str
    queue: str
    key: str | None
    fingerprint: str = ""

    @classmethod
    def of(cls, task: Task[Any, Any, Any], job_id: str, queue: str | None) -> PendingRef:
        """Return the reference to a job that has no key of its own."""
        return cls(cast(App, task.app), task, job_id, queue or task.queue, job_id)

    def workflow(self, *, is_stored: bool) -> WorkflowRef:
        """Return the reference to the workflow."""
        return WorkflowRef(
            self.app, self.id, self.key or "", self.queue, is_stored=is_stored, fingerprint=self.fingerprint
        )

    async def message_id(self, client: AsyncClient, until_s: float) -> int:
        """Wait until the cluster has the job, and return its id, or 0 for a workflow. See `OutboxJob.relayed`."""
        if self.key is None:
            raise ValueError("a job with its own key or dedup_id has no handle: use a key, and queue.wait_for(key=…)")
        pause_s = POLL_MIN_S
        while True:
            with suppress(NotFound, Unavailable, TimeoutError):
                async with asyncio.timeout(None if until_s == math.inf else max(RESPONSE_S, until_s - now_s())):
                    if self.task is not None:
                        return (await observe(client, self.queue, self.key)).id
                    if await self.workflow(is_stored=False).status(client) != "unknown":
                        return 0
            if now_s() >= until_s:
                raise TimeoutError(
                    f"job {self.id} has not been found in {self.queue}: check that its transaction has committed, and "
                    "see `trimaran outbox status`; a queue that deduplicates by content may also have dropped it"
                )
            await asyncio.sleep(min(pause_s, until_s - now_s()))
            pause_s = min(1.5 * pause_s, POLL_MAX_S)


class OutboxJob[T, H]:
    """A handle for a task or a workflow, returned by `Outbox.enqueue`. Wait on it only after the commit.

    Attributes:
        id: A task's id for `OutboxJob.of`, or a workflow's id for `App.workflow`.
    """

    def __init__(self, ref: PendingRef) -> None:
        self._ref = ref
        self.id = ref.id

    @staticmethod
    def of(task: Task[Any, Any, T], job_id: str, *, queue: str | None = None) -> OutboxJob[T, Job[T]]:
        """Return a handle for a job that any process has put into the outbox.

        Pass `queue` if the job was not sent to the task's default queue.
        """
        return OutboxJob(PendingRef.of(task, job_id, queue))

    def relayed(self, timeout: Duration | None = None) -> H:
        """Wait until the relay has sent the row, and return the ordinary `Job` or `WorkflowJob`.

        Raises:
            TimeoutError: The cluster does not have the job. It never will if the transaction was rolled back.
            Conflict: A workflow with other steps has the chosen id.
            ValueError: The task was enqueued with a `key` or a `dedup_id` of its own.
        """
        app, task, _, queue, *_ = self._ref
        message_id = in_background(self._ref.message_id(app.client.core, deadline_s(timeout)))
        if task is None:
            return cast(H, WorkflowJob(self._ref.workflow(is_stored=True)))
        return cast(H, task.job(message_id, queue=queue))

    def result(self, timeout: Duration | None = None) -> T:
        """Wait for the result. The errors are those of `relayed` and of `Job.result`."""
        until_s = deadline_s(timeout)
        return cast(Job[T], self.relayed(timeout)).result(remaining_s(until_s))

    def __repr__(self) -> str:
        return f"<outbox job {self.id}>"


class AsyncOutboxJob[T, H]:
    """The asyncio version of `OutboxJob`, returned by `AsyncOutbox.enqueue`."""

    def __init__(self, ref: PendingRef) -> None:
        self._ref = ref
        self.id = ref.id

    @staticmethod
    def of(task: Task[Any, Any, T], job_id: str, *, queue: str | None = None) -> AsyncOutboxJob[T, AsyncJob[T]]:
        """Return a handle for a job that any process has put into the outbox.

        Pass `queue` if the job was not sent to the task's default queue.
        """
        return AsyncOutboxJob(PendingRef.of(task, job_id, queue))

    async def relayed(self, timeout: Duration | None = None) -> H:
        """Wait until the relay has sent the row, and return the ordinary `AsyncJob` or `AsyncWorkflowJob`."""
        app, task, _, queue, *_ = self._ref
        message_id = await self._ref.message_id(await app.async_client(), deadline_s(timeout))
        if task is None:
            return cast(H, AsyncWorkflowJob(self._ref.workflow(is_stored=True)))
        return cast(H, task.ajob(message_id, queue=queue))

    async def result(self, timeout: Duration | None = None) -> T:
        """Wait for the result. See `OutboxJob.result`."""
        until_s = deadline_s(timeout)
        return await cast(AsyncJob[T], await self.relayed(timeout)).result(remaining_s(until_s))

    def __repr__(self) -> str:
        return f"<outbox job {self.id}>"
