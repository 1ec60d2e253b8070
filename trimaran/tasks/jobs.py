"""Jobs: handles for enqueued tasks, which give access to their results and progress."""

from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any, Protocol

from trimaran.client.background import in_background
from trimaran.client.client import AsyncClient
from trimaran.client.codec import from_json
from trimaran.client.completions import ReadAhead
from trimaran.client.errors import NotFound, TaskFailed
from trimaran.client.leases import deadline_s, remaining_s
from trimaran.client.options import Duration
from trimaran.client.pickling import Portable
from trimaran.client.queues import AsyncQueue
from trimaran.client.sent import Duplicate
from trimaran.common.task_marks import task_checksum
from trimaran.tasks.deadlocks import check_wait
from trimaran.tasks.handles import AsyncHandle, Clients, Handle, StepCounts, StepPage, StepRequests
from trimaran.tasks.ownership import stored_task
from trimaran.tasks.pickling import TaskPickle
from trimaran.tasks.signature import NoResult, Signature
from trimaran.tasks.status import CONTINUED, CONTINUED_NOTE, JobState, Status, interpret, observe, wait_until_ended


class Continuation(StepRequests, Protocol):
    """The workflow as which a job has continued."""

    async def result(self, client: AsyncClient, timeout: Duration | None) -> Any:
        """Wait until it ends, and return its result."""

    async def status(self, client: AsyncClient) -> Status:
        """Return its current status."""


class JobApp(Clients, Protocol):
    """The part of `App` that jobs need."""

    def continuation(self, workflow_id: str, queue: str) -> Continuation:
        """Return the reference to a workflow."""


class JobRef[T](Portable):
    """Identifies a job, and makes the requests for both `Job` and `AsyncJob`.

    Every request raises `NotFound` if the job belongs to another task. `is_checked` says that it is known not to.
    """

    def __init__(
        self, app: JobApp, signature: Signature, queue: str, message_id: int, *, is_checked: bool = False
    ) -> None:
        self.app = app
        self.signature = signature
        self.queue = queue
        self.id = int(message_id)
        self.duplicate = isinstance(message_id, Duplicate)
        self._is_checked = is_checked
        self._workflow: Continuation | None = None
        self.ahead: ReadAhead | None = None
        """Reads the results of the job's batch."""

    def __reduce__(self) -> tuple[Any, ...]:
        state = {"duplicate": self.duplicate, "_is_checked": self._is_checked}
        return methodcaller("enqueued", self.queue, self.id), (TaskPickle(self.app, self.signature.name),), state

    async def _check_task(self, client: AsyncClient) -> None:
        if self._is_checked:
            return
        task = await stored_task(client, self.queue, self.id)
        if task not in ("", self.signature.name):
            raise self._not_found()
        self._is_checked = bool(task)

    async def _observe(self, client: AsyncClient, wait_s: float = 0, ahead: ReadAhead | None = None) -> JobState:
        if ahead is None or "task_checksum" not in ahead.peek(client.nodes, self.id):
            await self._check_task(client)
        if ahead is None:
            state = await observe(client, self.queue, self.id, wait_s)
        else:
            state = await interpret(client, self.queue, await ahead.read(client.nodes, self.id, wait_s), wait_s)
        if state.task_checksum not in (None, task_checksum(self.signature.name)):
            raise self._not_found()
        if state.workflow:
            self._workflow = self.app.continuation(state.workflow, state.queue)
        return state

    async def _continuation(self, client: AsyncClient) -> Continuation | None:
        """Return the workflow as which the job has continued, if any."""
        if self._workflow is None and (await self._observe(client)).note == CONTINUED_NOTE and not self._workflow:
            raise _missing("workflow", f"Job {self.id} of {self.queue} has no workflow", CONTINUED.capitalize())
        return self._workflow

    async def _checked_queue(self, client: AsyncClient) -> AsyncQueue[Any]:
        if not self._is_checked:
            await self._observe(client)
        return client.queue(self.queue, str)

    def _not_found(self) -> NotFound:
        title = f"Task {self.signature.name} has no job {self.id} in queue {self.queue}"
        return _missing("message", title, "Get the handle from the task that enqueued the job")

    async def result(self, client: AsyncClient, timeout: Duration | None, ahead: ReadAhead | None = None) -> T:
        """Wait until the job ends, and return its result."""
        check_wait([self.queue], timeout)
        until_s = deadline_s(timeout)
        result: T
        if self._workflow is None:
            state = await wait_until_ended(partial(self._observe, client, ahead=ahead or self.ahead), timeout)
        if self._workflow is not None:
            result = await self._workflow.result(client, remaining_s(until_s))
            return result
        try:
            result = self.signature.read_result(state.result_note(self.signature.name))
        except NoResult as error:
            raise TaskFailed(self.signature.name, str(error)) from None
        return result

    async def status(self, client: AsyncClient) -> Status:
        """Return the job's current status."""
        if self._workflow is None:
            status = (await self._observe(client)).status
        return status if self._workflow is None else await self._workflow.status(client)

    async def progress(self, client: AsyncClient) -> Any:
        """Return the job's latest progress report. Returns None if there is no report, or if the job has succeeded."""
        if self._workflow is None:
            state = await self._observe(client)
        if self._workflow is None:
            has_report = state.status != "succeeded" and state.note not in (None, CONTINUED_NOTE)
            return from_json(state.note or "", Any) if has_report else None
        start: int | None = 0
        with suppress(NotFound):
            while start is not None:
                steps, start = await self._workflow.steps(client, start)
                for step in steps:
                    if step.progress is not None:
                        return step.progress
        return None

    async def counts(self, client: AsyncClient, name: str | None) -> StepCounts:
        """Count the steps as which the job has continued."""
        workflow = await self._continuation(client)
        return StepCounts() if workflow is None else await workflow.counts(client, name)

    async def steps(self, client: AsyncClient, start: int) -> StepPage:
        """Return a page of the steps as which the job has continued."""
        workflow = await self._continuation(client)
        return ([], None) if workflow is None else await workflow.steps(client, start)

    async def signal(self, client: AsyncClient, name: str, value: str, replace: bool) -> None:
        """Send a signal to the workflow as which the job has continued."""
        if (workflow := await self._continuation(client)) is None:
            remedy = "Send the signal later, or enqueue the job as app.chain(call), which keeps an early signal"
            raise _missing("workflow", f"Job {self.id} of {self.queue} has not continued as a workflow", remedy)
        await workflow.signal(client, name, value, replace)

    async def cancel(self, client: AsyncClient) -> None:
        """Cancel the job.

        If the job was dead-lettered and then redriven, it has a new id, and is cancelled by that id.
        """
        queue = await self._checked_queue(client)
        try:
            await queue.cancel(self.id)
        except NotFound:
            state = await self._observe(client)
            if state.id == self.id:
                raise
            await client.queue(state.queue, str).cancel(state.id)  # The job was redriven, and has a new id.

    async def why(self, client: AsyncClient) -> list[dict[str, Any]]:
        """Return the reasons why the job cannot run now."""
        return await (await self._checked_queue(client)).why(self.id)

    async def history(self, client: AsyncClient) -> list[dict[str, Any]]:
        """Return the job's events, oldest first."""
        return await (await self._checked_queue(client)).history(self.id)


def _missing(kind: str, title: str, remedy: str) -> NotFound:
    return NotFound(404, {"type": f"urn:trimaran:{kind}-not-found", "title": title, "remedy": remedy})


class Job[T](Handle):
    """A handle for an enqueued task, returned by `Task.enqueue`. If the task returns work, the handle follows that.

    Attributes:
        id: The id of the task's message. Pass it to `Task.job` to get a handle in another process.
        queue: The name of the job's queue.
        duplicate: Whether `enqueue` returned an existing job, because of a unique key or deduplication.
    """

    _ref: JobRef[T]

    def __init__(self, ref: JobRef[T]) -> None:
        self._ref = ref
        self.id = ref.id
        self.queue = ref.queue
        self.duplicate = ref.duplicate

    @property
    def _client(self) -> AsyncClient:
        """The application's current client. It is not cached, because a fork replaces it."""
        return self._ref.app.client.core

    def result(self, timeout: Duration | None = None) -> T:
        """Wait for the task to finish, and return its result.

        Args:
            timeout: The longest time to wait. By default there is no limit.

        Raises:
            TaskFailed: The task was dead-lettered, was cancelled or expired, or its result is not stored.
            TimeoutError: The task did not finish within `timeout`.
            NotFound: The cluster has no record of the job.
            Unavailable: The cluster has been unreachable for at least a minute, or is unreachable when `timeout` ends.
                The job is not cancelled, so you can call `result` again.
        """
        return in_background(self._ref.result(self._client, timeout))

    def status(self) -> Status:
        """Return the job's status, without waiting.

        Returns:
            `"ready"`, `"delayed"` (also between retries), `"running"`, `"succeeded"`, `"failed"` (dead-lettered),
            `"cancelled"` (also purged or evicted), `"expired"`, or `"unknown"` if its outcome is no longer stored.

        Raises:
            NotFound: The cluster has no record of the job.
        """
        return in_background(self._ref.status(self._client))

    def progress(self) -> Any:
        """Return the task's latest progress report, or None if it has not reported any or has completed.

        If the task has returned work, this is the report of the first unfinished step that has one.
        """
        return in_background(self._ref.progress(self._client))

    def cancel(self) -> None:
        """Cancel the job.

        A running `async` task is cancelled. A regular function must check `current_task().is_cancelled`.
        """
        in_background(self._ref.cancel(self._client))

    def why(self) -> list[dict[str, Any]]:
        """Return the reasons why the job cannot run now, as `Queue.why` does."""
        return in_background(self._ref.why(self._client))

    def history(self) -> list[dict[str, Any]]:
        """Return the job's events, oldest first."""
        return in_background(self._ref.history(self._client))

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.queue}: {self._ref.signature.name}>"


class AsyncJob[T](AsyncHandle):
    """The asyncio version of `Job`, returned by `Task.aenqueue`."""

    _ref: JobRef[T]

    def __init__(self, ref: JobRef[T]) -> None:
        self._ref = ref
        self.id = ref.id
        self.queue = ref.queue
        self.duplicate = ref.duplicate

    async def _client(self) -> AsyncClient:
        return await self._ref.app.async_client()

    async def result(self, timeout: Duration | None = None) -> T:
        """Wait for the task to finish, and return its result. See `Job.result` for the errors."""
        return await self._ref.result(await self._client(), timeout)

    async def status(self) -> Status:
        """Return the job's status, without waiting. See `Job.status`."""
        return await self._ref.status(await self._client())

    async def progress(self) -> Any:
        """Return the task's latest progress report, or None if it has not reported any or has completed."""
        return await self._ref.progress(await self._client())

    async def cancel(self) -> None:
        """Cancel the job. See `Job.cancel`."""
        await self._ref.cancel(await self._client())

    async def why(self) -> list[dict[str, Any]]:
        """Return the reasons why the job cannot run now, as `Queue.why` does."""
        return await self._ref.why(await self._client())

    async def history(self) -> list[dict[str, Any]]:
        """Return the job's events, oldest first."""
        return await self._ref.history(await self._client())

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.queue}: {self._ref.signature.name}>"
