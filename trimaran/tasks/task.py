"""`Task`: a function that runs locally when it is called, and on a worker when it is enqueued."""

from collections.abc import Callable
from copy import copy
from functools import update_wrapper
from typing import Any, Protocol, Unpack

from trimaran.client.background import in_background
from trimaran.client.client import AsyncClient
from trimaran.client.options import Options
from trimaran.client.pickling import Portable
from trimaran.tasks.jobs import AsyncJob, Job, JobApp, JobRef
from trimaran.tasks.pickling import TaskPickle
from trimaran.tasks.retries import RetryPolicy
from trimaran.tasks.signature import Signature
from trimaran.tasks.values.codec import Previous
from trimaran.tasks.values.work import Unbound, Work


class _Previous(Previous):
    __doc__ = Previous.__doc__

    def __reduce__(self) -> str:
        return "PREVIOUS"  # Workflows recognize it by its identity.


PREVIOUS: Any = _Previous()


class TaskOptions(Options, total=False):
    """Options for enqueuing a task: all message options, and the following."""

    queue: str
    """The queue to use instead of the task's own."""
    idempotency_key: str
    """Identifies this call across your own retries. Enqueuing it again within ten minutes returns the same job."""


class TaskSender(JobApp, Protocol):
    """The part of `App` that enqueues tasks."""

    async def send(
        self, client: AsyncClient, task: Task[Any, Any, Any], arguments: dict[str, Any], options: TaskOptions
    ) -> tuple[str, int]:
        """Enqueue a call, and return the queue name and the message id."""


class Task[**P, R, T](Portable, Unbound):
    """A function registered with `@app.task`.

    `P` is the function's parameters and `R` its return type. `T` is the type of a job's result, which for an `async`
    function is the awaited value. The methods remove calls and workflows from a union such as `BoundTask[int] | int`.

    Attributes:
        app: The application that the task belongs to.
        function: The undecorated function.
        name: The name by which workers look up the task.
        queue: The name of the task's default queue.
        timeout_s: The time limit of an attempt in seconds, or None.
        retry: The task's `attempts`, `backoff` and `retry_on`.
    """

    def __init__(self, app: TaskSender, function: Callable[P, R], name: str, queue: str) -> None:
        # `update_wrapper` comes first, because it copies the function's attributes over this object's.
        update_wrapper(self, function)
        self.app = app
        self.function = function
        self.name = name
        self.queue = queue
        self.signature = Signature(function, name)
        self.timeout_s: float | None = None
        self.retry = RetryPolicy()

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function directly, without a worker."""
        return self.function(*args, **kwargs)

    def using(self, **options: Unpack[TaskOptions]) -> TaskWithOptions[P, T]:
        """Set options for enqueuing: `render.using(delay=60, priority=9).enqueue(7)`.

        Args:
            **options: `queue`, `idempotency_key`, and the message options of `Queue.send`.
        """
        return TaskWithOptions(self, options)

    def enqueue[V](self: Task[P, R, V | Work[object]], *args: P.args, **kwargs: P.kwargs) -> Job[V]:
        """Enqueue a call, and return its job once a majority of the replicas has it on disk.

        The queue is created if it does not exist.

        Raises:
            TypeError: The arguments do not match the function's signature, or would not arrive intact.
            APIError: The cluster rejected the message, for example because the queue is full.
            Unavailable: No node completed the request in time.
        """
        return self.using().enqueue(*args, **kwargs)

    async def aenqueue[V](self: Task[P, R, V | Work[object]], *args: P.args, **kwargs: P.kwargs) -> AsyncJob[V]:
        """The asyncio version of `enqueue`."""
        return await self.using().aenqueue(*args, **kwargs)

    def bind[V](self: Task[P, R, V | Work[object]], *args: P.args, **kwargs: P.kwargs) -> BoundTask[V]:
        """Return a call without enqueuing it, for `App.enqueue_batch`, `App.chain` or `App.group`."""
        return self.using().bind(*args, **kwargs)

    def job[V](self: Task[P, R, V | Work[object]], job_id: int, *, queue: str | None = None) -> Job[V]:
        """Return a handle for an existing job, which any process may have enqueued.

        If the id is that of another task's job, the handle's methods raise `NotFound`. A job that was removed without a
        result has no task any more, so any handle can read its status and its history.

        Args:
            job_id: The job's `id`.
            queue: The job's queue, if it is not the task's default queue.
        """
        return Job(JobRef(self.app, self.signature, queue or self.queue, job_id))

    def ajob[V](self: Task[P, R, V | Work[object]], job_id: int, *, queue: str | None = None) -> AsyncJob[V]:
        """Like `job`, but return an `AsyncJob`."""
        return AsyncJob(JobRef(self.app, self.signature, queue or self.queue, job_id))

    def enqueued(self, queue: str, job_id: int) -> JobRef[Any]:
        """Internal: return the reference to a job of this task that has just been enqueued."""
        return JobRef(self.app, self.signature, queue, job_id, is_checked=True)

    def __reduce__(self) -> tuple[Any, ...]:
        return TaskPickle(self.app, self.name).__reduce__()

    def __repr__(self) -> str:
        return f"<task {self.name}>"


class TaskWithOptions[**P, T](Unbound):
    """A task with options for enqueuing, returned by `Task.using`."""

    def __init__(self, task: Task[P, Any, T], options: TaskOptions) -> None:
        self._task = task
        self._options = options

    def __repr__(self) -> str:
        return repr(self._task)

    def enqueue[V](self: TaskWithOptions[P, V | Work[object]], *args: P.args, **kwargs: P.kwargs) -> Job[V]:
        """Enqueue a call with these options. See `Task.enqueue`."""
        arguments = self._task.signature.bind(args, kwargs)
        app = self._task.app
        queue, job_id = in_background(app.send(app.client.core, self._task, arguments, self._options))
        return Job(self._task.enqueued(queue, job_id))

    async def aenqueue[V](self: TaskWithOptions[P, V | Work[object]], *args: P.args, **kwargs: P.kwargs) -> AsyncJob[V]:
        """The asyncio version of `enqueue`."""
        arguments = self._task.signature.bind(args, kwargs)
        app = self._task.app
        queue, job_id = await app.send(await app.async_client(), self._task, arguments, self._options)
        return AsyncJob(self._task.enqueued(queue, job_id))

    def bind[V](self: TaskWithOptions[P, V | Work[object]], *args: P.args, **kwargs: P.kwargs) -> BoundTask[V]:
        """Return a call with these options, without enqueuing it. See `Task.bind`."""
        return BoundTask(self._task, self._task.signature.bind(args, kwargs), self._options)

    def as_step(self) -> BoundTask[T]:
        """Internal: return a call that gets the previous result as its first argument, if the task has parameters."""
        signature = self._task.signature
        return BoundTask(self._task, signature.bind((PREVIOUS,) if signature.has_parameters else (), {}), self._options)


class BoundTask[T](Work[T]):
    """A call of a task that has not been enqueued, returned by `Task.bind`. It can be used any number of times."""

    def __init__(self, task: Task[Any, Any, Any], arguments: dict[str, Any], options: TaskOptions) -> None:
        self.task = task
        self._arguments = arguments
        self.options = options

    def copy_arguments(self) -> dict[str, Any]:
        """Internal: return the arguments in a dictionary that middleware may change."""
        return copy(self._arguments)

    def __repr__(self) -> str:
        return f"<call of task {self.task.name}>"
