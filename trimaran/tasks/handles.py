"""What the handles of workflows and of jobs share: counting steps, listing them, and sending signals."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Protocol

from trimaran.client.background import in_background
from trimaran.client.blocking import Client
from trimaran.client.client import AsyncClient

StepState = Literal["waiting", "blocked", "ready", "delayed", "running", "dead", "succeeded", "failed", "cancelled"]


@dataclass(frozen=True)
class StepCounts:
    """The number of a workflow's steps in each state. `total` grows when a step continues as other work.

    Attributes:
        total: All steps.
        waiting: Steps whose predecessor has not finished.
        blocked: Steps that are due, but whose queue is full, over a quota or missing.
        enqueued: Steps that are ready, delayed or running, or that wait for a signal.
        dead: Dead letters. The workflow continues when they are retried.
        succeeded: Steps that have returned a result or other work.
        failed: Steps that were removed without a result, or dead-lettered in a group that allows failures.
        cancelled: Steps without which the workflow has ended.
    """

    total: int = 0
    waiting: int = 0
    blocked: int = 0
    enqueued: int = 0
    dead: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0


@dataclass(frozen=True)
class WorkflowStep:
    """A step of a workflow. A field is None if it does not apply, or if the access key may not read it.

    Attributes:
        node: The step's number in the workflow.
        name: The name of the step's task.
        state: A state of `StepCounts`. Instead of `enqueued`, it is `ready`, `delayed` or `running`.
        queue: The name of the step's queue.
        job_id: The id of the step's message.
        arguments: The step's arguments as one line of text, which may be shortened.
        attempts: The number of attempts so far.
        progress: The latest progress report.
        error: The error of the latest failed attempt.
        signal: The name of the signal for which the step waits.
        due: The end of the step's delay, or of its wait for the signal.
    """

    node: int
    name: str
    state: StepState
    queue: str | None
    job_id: int | None
    arguments: str | None
    attempts: int | None
    progress: Any
    error: str | None
    signal: str | None
    due: datetime | None


StepPage = tuple[list[WorkflowStep], int | None]
"""Some steps, and the start of the next page."""


class Clients(Protocol):
    """The part of `App` that provides cluster connections."""

    client: Client

    async def async_client(self) -> AsyncClient:
        """Return the client of the running event loop."""


class AnyTask(Protocol):
    """A `Task` or a `Signal`."""

    name: str


class SignalOf[T](Protocol):
    """A `Signal`."""

    name: str

    def encode(self, value: T) -> str:
        """Return a value as JSON."""


class StepRequests(Protocol):
    """Makes the requests for `Handle` and `AsyncHandle`."""

    @property
    def app(self) -> Clients:
        """The application."""

    async def counts(self, client: AsyncClient, name: str | None) -> StepCounts:
        """Count all steps, or those of the task with this name."""

    async def steps(self, client: AsyncClient, start: int) -> StepPage:
        """Return a page of steps."""

    async def signal(self, client: AsyncClient, name: str, value: str, replace: bool) -> None:
        """Send a signal, whose value is JSON text."""


class Handle:
    """The methods that `Job` and `WorkflowJob` share."""

    _ref: StepRequests

    def counts(self, task: AnyTask | str | None = None) -> StepCounts:
        """Count the workflow's steps by state. A job that has not continued as a workflow has no steps.

        Args:
            task: Count only the steps of this task or signal, or of the task with this name.

        Raises:
            NotFound: The workflow is not stored.
        """
        return in_background(self._ref.counts(self._ref.app.client.core, _name_of(task)))

    def steps(self) -> Iterator[WorkflowStep]:
        """Iterate over the workflow's steps. Those that a task has returned follow the others. See `counts`."""
        start: int | None = 0
        while start is not None:
            page, start = in_background(self._ref.steps(self._ref.app.client.core, start))
            yield from page

    def signal[V](self, signal: SignalOf[V], value: V, *, replace: bool = False) -> None:
        """Send a signal to the workflow. An early signal is kept for its step, and a repeated one takes effect once.

        Args:
            signal: A signal from `App.signal`.
            value: The result of the step that waits for it. Its JSON may have 64 KiB.
            replace: Whether to overwrite another value that was sent for this signal.

        Raises:
            TypeError: The value does not have the signal's type.
            Conflict: The signal has another value, its timeout has passed, or the workflow has ended.
            NotFound: The workflow is not stored, or the job has not continued as a workflow yet.
        """
        in_background(self._ref.signal(self._ref.app.client.core, *_encoded(signal, value), replace))


class AsyncHandle:
    """The methods that `AsyncJob` and `AsyncWorkflowJob` share."""

    _ref: StepRequests

    async def counts(self, task: AnyTask | str | None = None) -> StepCounts:
        """Count the workflow's steps by state. See `WorkflowJob.counts`."""
        return await self._ref.counts(await self._ref.app.async_client(), _name_of(task))

    async def steps(self) -> AsyncIterator[WorkflowStep]:
        """Iterate over the workflow's steps, with `async for`. See `WorkflowJob.steps`."""
        start: int | None = 0
        while start is not None:
            page, start = await self._ref.steps(await self._ref.app.async_client(), start)
            for step in page:
                yield step

    async def signal[V](self, signal: SignalOf[V], value: V, *, replace: bool = False) -> None:
        """Send a signal to the workflow. See `WorkflowJob.signal`."""
        await self._ref.signal(await self._ref.app.async_client(), *_encoded(signal, value), replace)


def _name_of(task: AnyTask | str | None) -> str | None:
    return task if task is None or isinstance(task, str) else getattr(task, "step_name", task.name)


def _encoded[V](signal: SignalOf[V], value: V) -> tuple[str, str]:
    if not hasattr(signal, "name"):
        raise TypeError(f"give a signal from app.signal(), not {signal!r:.100}")
    return signal.name, signal.encode(value)
