"""Tasks: functions that run here when they are called, and on a worker when they are enqueued."""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, Unpack

from trimaran.client.aliases import Aliased
from trimaran.client.background import in_background
from trimaran.client.options import Options
from trimaran.tasks.jobs import AsyncJob, Job, JobRef
from trimaran.tasks.signature import Signature

if TYPE_CHECKING:
    from trimaran.tasks.app import App

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


class TaskOptions(Options, total=False):
    """Options of a call: those of a message, and these."""

    queue: str
    """Another queue than the task's own."""
    idempotency_key: str
    """A name for this call: however often it is enqueued under it within ten minutes, it runs once."""


class Task(Aliased, Generic[P, R, T]):
    """A function of an application. `R` is what a call returns, `T` what comes of it: of a coroutine, its result."""

    def __init__(self, app: App, function: Callable[P, R], name: str, queue: str) -> None:
        self.app, self.function, self.name, self.queue = app, function, name, queue
        self.signature = Signature(function, name)
        update_wrapper(self, function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run it here and now."""
        return self.function(*args, **kwargs)

    def using(self, **options: Unpack[TaskOptions]) -> TaskWithOptions[P, T]:
        """Enqueue it with options: `render.using(delay=60, priority=9).enqueue(7)`."""
        return TaskWithOptions(self, options)

    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> Job[T]:
        """Have a worker run it. It is on the disks of a majority when this returns."""
        return self.using().enqueue(*args, **kwargs)

    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> AsyncJob[T]:
        """The same for asyncio."""
        return await self.using().aenqueue(*args, **kwargs)

    def job(self, job_id: int, *, queue: str | None = None) -> Job[T]:
        """The job that has this id, whoever has enqueued it."""
        return Job(JobRef(self, queue or self.queue, job_id))

    def ajob(self, job_id: int, *, queue: str | None = None) -> AsyncJob[T]:
        """The same for asyncio."""
        return AsyncJob(JobRef(self, queue or self.queue, job_id))

    def __repr__(self) -> str:
        return f"<task {self.name}>"


class TaskWithOptions(Generic[P, T]):
    """A task with options for its next call."""

    def __init__(self, task: Task[P, Any, T], options: TaskOptions) -> None:
        self._task, self._options = task, options

    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> Job[T]:
        """Have a worker run it."""
        arguments = self._task.signature.bind(args, kwargs)
        app = self._task.app
        return Job(JobRef(self._task, *in_background(app.send(app.client.core, self._task, arguments, self._options))))

    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> AsyncJob[T]:
        """The same for asyncio."""
        arguments, app = self._task.signature.bind(args, kwargs), self._task.app
        return AsyncJob(
            JobRef(self._task, *await app.send(await app.async_client(), self._task, arguments, self._options))
        )
