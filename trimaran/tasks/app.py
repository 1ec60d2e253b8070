"""`App`: an application's task registry, queue settings and cluster connections."""

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Protocol, TypeForm, overload
from weakref import WeakKeyDictionary

lazy from sqlalchemy import URL, Engine

from trimaran.client.background import in_background
from trimaran.client.blocking import Client
from trimaran.client.blueprint import Blueprint
from trimaran.client.client import RETRY_TIMEOUT_S, AsyncClient
from trimaran.client.credentials import TemporaryKey
from trimaran.client.errors import TaskFailed
from trimaran.client.options import Duration, Settings, milliseconds
from trimaran.client.pickling import Portable
from trimaran.client.queues import AsyncQueue
from trimaran.client.transport.preloading import preload
from trimaran.tasks import tracing
from trimaran.tasks.batches import batch_refs, read_results, refs_of
from trimaran.tasks.hooks import FailureHook, WorkerHook
from trimaran.tasks.jobs import AsyncJob, Job
from trimaran.tasks.middleware import Call, Middleware, call_middleware
from trimaran.tasks.pickling import Connection, reduce_app
from trimaran.tasks.queue_setup import DEFAULT_QUEUE_SETTINGS as DEFAULT_QUEUE_SETTINGS
from trimaran.tasks.queue_setup import is_declared_fifo, set_up_queue
from trimaran.tasks.redefinition import Definition, current_origin
from trimaran.tasks.retries import AttemptLimits, Backoff, RetryOn, RetryPolicy
from trimaran.tasks.schedules import TaskSchedule, resume_schedules
from trimaran.tasks.sending import send_batch, send_call
from trimaran.tasks.signals import Signal, TimeoutFunction, task_name_of
from trimaran.tasks.signature import CallBody
from trimaran.tasks.task import BoundTask, Task, TaskOptions
from trimaran.tasks.timing import schedule_times
from trimaran.tasks.values.work import Work
from trimaran.tasks.workflows.builder import Member, Workflow
from trimaran.tasks.workflows.jobs import AsyncWorkflowJob, WorkflowJob, parse_id
from trimaran.tasks.workflows.ref import WorkflowRef
lazy from trimaran.outbox.database import Database

preload()

type OutboxDatabase = str | URL | Engine | Database
"""An alias is evaluated on demand, so `inspect.signature(App)` works without SQLAlchemy."""
type ReturnedWork[T] = Work[T] | Coroutine[Any, Any, Work[T]]
type AnyJob[T] = Job[T] | AsyncJob[T]


class App(Portable):
    """A registry of tasks. Define tasks with `@app.task`, and run them with `trimaran work MODULE:app`.

    Args:
        urls: Comma-separated node URLs. Defaults to the environment variable `TRIMARAN_URL`. If that is not set, the
            addresses of the development cluster that `trimaran local` starts are used.
        key: An access key, as `ID:SECRET`, or a `TemporaryKey`. Defaults to the environment variable `TRIMARAN_KEY`.
            Alternatively, set `TRIMARAN_KEY_ID` and `TRIMARAN_TOKEN_FILE` to use a `TemporaryKey`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        queue: The queue for tasks that do not name one.
        queues: Queue settings by queue name, such as `{"payments": {"attempts_max": 10}}`. If the settings name a
            `dead_letter_queue`, the application also creates that queue. Workers consume a dead-letter queue only if a
            task names it in the task's `queue` option.
        topics: The names of the topics to which tasks publish. A worker creates those that are missing, if its access
            key may. `trimaran needs` lists them, and lets the worker's key publish to them.
        middleware: Functions that wrap both the enqueuing and the execution of every task, outermost first.
        enqueue_timeout: How long `enqueue` keeps retrying while the cluster is down, before it raises `Unavailable`.
            The default is one minute.
        workflow_fallback: Whether a workflow that the cluster refuses to store runs with its state in its own
            messages, for example if the access key may not send to all its queues. By default, `enqueue` raises.
        outbox: A database with an outbox table, given as an SQLAlchemy URL or a synchronous `Engine`. `trimaran work`
            then sends the rows of that table to the cluster. `Task.enqueue` still sends directly to the cluster.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | TemporaryKey | None = None,
        ca: str | None = None,
        queue: str = "tasks",
        queues: Mapping[str, Settings] | None = None,
        topics: Sequence[str] = (),
        middleware: Sequence[Middleware] = (),
        enqueue_timeout: Duration | None = None,
        workflow_fallback: bool = False,
        outbox: OutboxDatabase | None = None,
    ) -> None:
        self.enqueue_timeout_s = None if enqueue_timeout is None else milliseconds(enqueue_timeout) / 1000
        if self.enqueue_timeout_s is not None and self.enqueue_timeout_s <= 0:
            raise ValueError(f"enqueue_timeout must be positive, not {enqueue_timeout!r}")
        if isinstance(topics, str):
            raise TypeError(f"topics must be a list, such as [{topics!r}]")
        self.topics = sorted(set(topics))
        self.queue = queue
        self.queues = dict(queues or {})
        self.workflow_fallback = workflow_fallback
        self.outbox = outbox
        self.middleware = [*tracing.middleware(), *middleware]
        self._start_registry(current_origin().module)
        self.start_hooks: list[WorkerHook] = []
        self.stop_hooks: list[WorkerHook] = []
        self.failure_hooks: list[FailureHook] = []
        self.key = key
        """Internal: the `key` of the clients that `connect` and `create_client` make."""
        self._ca = ca
        self.connect(urls)

    def _start_registry(self, module: str | None) -> None:
        self._module = module
        self._identity = os.urandom(16)
        self._original: App | None = None
        """The application that this is a copy of, if another process has sent it with another connection."""
        self._definitions: dict[str, Definition] = {}
        self.tasks: dict[str, Task[Any, Any, Any]] = {}
        self.schedules: list[TaskSchedule] = []
        self.attempt_limits: dict[str, AttemptLimits] = {}
        """Internal: the limits of each queue, as last seen."""

    def connect(self, urls: str | None) -> None:
        """Point the application at another cluster. Existing jobs use that cluster too."""
        self.urls = urls
        self._use(Client(urls, key=self.key, ca=self._ca, retry_timeout=self._retry_timeout_s), None)

    def _adopt(self, connection: Connection) -> None:
        """Use the connection that another process has sent."""
        given = connection.asynchronous.arguments
        self.urls = given.urls
        self.key = given.key
        self._ca = given.ca
        self._use(Client.from_blueprint(connection.blocking), connection.asynchronous)

    def _blueprints(self) -> Connection:
        return Connection(self.client.blueprint, self.create_client().blueprint)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduce_app(self)

    def _use(self, client: Client, adopted: Blueprint | None) -> None:
        self.client = client
        self._adopted = adopted
        self._clients: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[AsyncClient, AsyncGenerator[None]]]
        self._clients = WeakKeyDictionary()
        """The client of each event loop, with the generator that closes it when the loop shuts down."""

    @property
    def _retry_timeout_s(self) -> float:
        """Retries end before `enqueue_timeout` does, so that their error can name the cause and the outcome."""
        return RETRY_TIMEOUT_S if self.enqueue_timeout_s is None else 0.8 * self.enqueue_timeout_s

    async def async_client(self) -> AsyncClient:
        """Return the client of the running event loop. It is closed when the loop shuts down, or by `close`."""
        loop = asyncio.get_running_loop()
        entry = self._clients.get(loop)
        if entry is None:
            client = self.create_client()
            if self.enqueue_timeout_s is not None:
                client.nodes.retry_timeout_s = self._retry_timeout_s
            entry = self._clients[loop] = client, _close_with_loop(client)
            await anext(entry[1])
        return entry[0]

    async def close(self) -> None:
        """Close the running event loop's client, and the blocking client that `enqueue` uses."""
        if entry := self._clients.pop(asyncio.get_running_loop(), None):
            await entry[1].aclose()
        await asyncio.to_thread(self.client.close)

    @property
    def connection(self) -> dict[str, Any]:
        """Internal: the arguments with which another process creates a client for the application's cluster."""
        return {"urls": self.urls, "key": self.key, "ca": self._ca}

    def create_client(self) -> AsyncClient:
        """Return a new client for the application's cluster. The caller must close it."""
        if self._adopted is not None:
            return AsyncClient.from_blueprint(self._adopted)
        return AsyncClient(self.urls, key=self.key, ca=self._ca)

    @overload
    def task[**P, T](self, function: Callable[P, ReturnedWork[T]], /) -> Task[P, Any, T]: ...
    @overload
    def task[**P, T](self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...
    @overload
    def task[**P, T](self, function: Callable[P, T], /) -> Task[P, T, T]: ...
    @overload
    def task(
        self,
        function: None = None,
        /,
        *,
        name: str = "",
        queue: str = "",
        cron: str = "",
        time_zone: str = "UTC",
        every: Duration | None = None,
        timeout: Duration | None = None,
        attempts: int | None = None,
        backoff: Backoff | None = None,
        retry_on: RetryOn | None = None,
    ) -> _Decorator: ...
    def task(
        self,
        function: Any = None,
        /,
        *,
        name: str = "",
        queue: str = "",
        cron: str = "",
        time_zone: str = "UTC",
        every: Duration | None = None,
        timeout: Duration | None = None,
        attempts: int | None = None,
        backoff: Backoff | None = None,
        retry_on: RetryOn | None = None,
    ) -> Any:
        """Register a function as a task: `@app.task`, or `@app.task(queue="videos")`.

        Args:
            function: A regular or `async` function. Its type hints decode its arguments and its result.
            name: The name by which workers look up the task. Defaults to the function's name.
            queue: The task's queue. Defaults to the application's.
            cron: A cron expression that makes the task periodic. An occurrence is skipped while the previous one
                is still waiting or running.
            time_zone: The time zone of `cron`.
            every: An interval, instead of `cron` and `time_zone`.
            timeout: The longest time that an attempt may take. The worker then stops it, and it counts as failed.
            attempts: The number of attempts, including the first. Defaults to the queue's `attempts_max`.
            backoff: The delay before the first retry, which doubles for each further one, up to ten minutes. It can
                also be a function from the number of the failed attempt to a delay. Defaults to the queue's backoff.
            retry_on: The exception classes to retry, or a function that returns whether to retry an exception. Any
                other exception dead-letters the job at once. By default, all are retried.

        Raises:
            ValueError: Another task has this name, or an option is invalid.
            TypeError: A periodic task has required arguments.
        """

        def decorate(function: Callable[..., Any]) -> Task[Any, Any, Any]:
            task_name = name or function.__name__
            try:
                times = schedule_times(cron, time_zone, every)
                options = queue or self.queue, times, timeout, attempts, backoff, retry_on
                return self._define_task(task_name, Definition(function, options, current_origin()))
            except ValueError as error:
                raise ValueError(f"cannot define task {task_name}: {error}") from None

        return decorate if function is None else decorate(function)

    def _define_task(self, name: str, definition: Definition) -> Task[Any, Any, Any]:
        queue, times, timeout, attempts, backoff, retry_on = definition.options
        if timeout is not None and milliseconds(timeout) <= 0:
            raise ValueError(f"timeout must be positive, not {timeout!r}: omit it for no limit")
        task: Task[Any, Any, Any] = Task(self, definition.function, name, queue)
        task.timeout_s = None if timeout is None else milliseconds(timeout) / 1000
        task.retry = RetryPolicy(attempts, backoff, retry_on)
        self._register(task, times, definition)
        return task

    def _register(self, task: Task[Any, Any, Any], times: dict[str, Any] | None, definition: Definition) -> None:
        known = self.tasks.get(task.name)
        if known is not None and not definition.may_replace(self._definitions[task.name]):
            raise ValueError(f"a task named {task.name} is already registered: pass name= to one of them")
        attempts_max = self.queues.get(task.queue, {}).get("attempts_max", 0)
        if 0 < attempts_max < (task.retry.attempts or 0):
            raise ValueError(
                f"attempts={task.retry.attempts} exceeds attempts_max={attempts_max}, which App(queues=) sets for "
                f"queue {task.queue}: raise that, or give the task a queue of its own"
            )
        if times is not None:
            # Fail now if the task needs arguments, because periodic tasks are called without any.
            task.signature.bind((), {})
        self.tasks[task.name] = task
        self._definitions[task.name] = definition
        self.schedules[:] = [each for each in self.schedules if each.task is not known]
        if times is not None:
            self.schedules.append(TaskSchedule(task, times, is_declared_fifo(self, task.queue)))

    @property
    def queue_names(self) -> list[str]:
        """The names of the queues of the application and its tasks, sorted."""
        return sorted({self.queue, *self.queues, *(task.queue for task in self.tasks.values())})

    async def find_task(self, body: CallBody) -> Task[Any, Any, Any]:
        """Internal: return the task that runs a received call. Raises `LookupError` if this worker lacks it."""
        if (task := self.tasks.get(body.task)) is None:
            raise LookupError(f"task {body.task} is not registered on this worker")
        return task

    def enqueue_batch[T](self, calls: Iterable[BoundTask[T]], *, idempotency_key: str | None = None) -> list[Job[T]]:
        """Enqueue up to 1,000 calls atomically, and return their jobs in order.

            app.enqueue_batch(render.bind(video) for video in videos)

        Args:
            calls: Calls of any of the application's tasks, from `Task.bind`.
            idempotency_key: Identifies the batch across your own retries, for ten minutes.

        Raises:
            TypeError: An argument would not arrive intact.
            APIError: The cluster rejected a message, so none was enqueued.
            Unavailable: No node completed the request in time.
        """
        calls = list(calls)
        places = in_background(send_batch(self, self.client.core, calls, idempotency_key))
        return list(map(Job, batch_refs(calls, places)))

    async def aenqueue_batch[T](
        self, calls: Iterable[BoundTask[T]], *, idempotency_key: str | None = None
    ) -> list[AsyncJob[T]]:
        """The asyncio version of `enqueue_batch`."""
        calls = list(calls)
        places = await send_batch(self, await self.async_client(), calls, idempotency_key)
        return list(map(AsyncJob, batch_refs(calls, places)))

    @overload
    def results[T](
        self, jobs: Iterable[AnyJob[T]], timeout: Duration | None = None, *, allow_failures: Literal[False] = False
    ) -> list[T]: ...
    @overload
    def results[T](
        self, jobs: Iterable[AnyJob[T]], timeout: Duration | None = None, *, allow_failures: bool
    ) -> list[T | TaskFailed]: ...
    def results(
        self, jobs: Iterable[AnyJob[Any]], timeout: Duration | None = None, *, allow_failures: bool = False
    ) -> list[Any]:
        """Wait for any number of jobs, and return their results in order. One request reads up to 100 results.

        Args:
            jobs: Jobs of any of the application's tasks and queues.
            timeout: The longest time to wait for all of them. By default there is no limit.
            allow_failures: Whether the list has a `TaskFailed` for each job that has no result.

        Raises:
            TaskFailed: A job has no result, and all jobs before it have one. The later jobs are not cancelled.
            TimeoutError: A job did not finish within `timeout`. You can call `results` again.
            NotFound: The cluster has no record of a job.
            Unavailable: The cluster is unreachable, as for `Job.result`.
        """
        return in_background(read_results(self.client.core, refs_of(self, jobs), timeout, allow_failures))

    @overload
    async def aresults[T](
        self, jobs: Iterable[AnyJob[T]], timeout: Duration | None = None, *, allow_failures: Literal[False] = False
    ) -> list[T]: ...
    @overload
    async def aresults[T](
        self, jobs: Iterable[AnyJob[T]], timeout: Duration | None = None, *, allow_failures: bool
    ) -> list[T | TaskFailed]: ...
    async def aresults(
        self, jobs: Iterable[AnyJob[Any]], timeout: Duration | None = None, *, allow_failures: bool = False
    ) -> list[Any]:
        """The asyncio version of `results`."""
        return await read_results(await self.async_client(), refs_of(self, jobs), timeout, allow_failures)

    def chain(self, *steps: Member) -> Workflow:
        """Return a workflow that runs the steps one after the other: `app.chain(download.bind(url), resize).enqueue()`.

        Args:
            *steps: Calls from `Task.bind`, in which `PREVIOUS` stands for the previous step's result; tasks, also
                from `Task.using`, which get that result as their first argument; or other workflows.
        """
        return Workflow(self, steps, is_group=False)

    def group(self, members: Iterable[Member], *, allow_failures: bool = False) -> Workflow:
        """Return a workflow that runs the members in parallel. Its result is the list of their results, in order.

            app.group(render.bind(video) for video in videos).then(publish).enqueue()

        Args:
            members: Steps, as in `chain`.
            allow_failures: Whether the group succeeds even if members fail. The list then has a `TaskFailed` for each
                of them. By default, the group waits until a dead-lettered member is retried.
        """
        return Workflow(self, members, is_group=True, allow_failures=allow_failures)

    def signal[T](self, name: str, value_type: TypeForm[T], *, queue: str = "") -> Signal[T]:
        """Define a signal, for which a step can wait: `approval = app.signal("approval", bool)`.

        Args:
            name: The name under which it is sent: 1 to 100 letters, digits, hyphens and underscores.
            value_type: The type of its value, such as `str` or a dataclass. The value is sent as JSON.
            queue: The queue of the waiting steps, whose workers handle the timeouts. Defaults to the application's.

        Raises:
            ValueError: The name is invalid, or another signal has it.
        """
        task_name = task_name_of(name)
        function = TimeoutFunction(type(None) if value_type is None else value_type)
        options = queue or self.queue, None, None, None, None, None
        definition = Definition(function, options, current_origin())
        if task_name in self.tasks and not definition.may_replace(self._definitions[task_name]):
            raise ValueError(f"a signal named {name} is already defined: rename one of them")
        return Signal(self._define_task(task_name, definition), function.value_type)

    def workflow(self, workflow_id: str) -> WorkflowJob:
        """Return a handle for an existing workflow, which any process may have enqueued. This makes no request.

        Args:
            workflow_id: The `id` of a handle, or the one that `enqueue` was given. If workflows of several queues have
                it, the handle's methods raise `Conflict`. Then add the queue, as in `invoice-7:documents`.
        """
        return WorkflowJob(parse_id(self, workflow_id))

    def aworkflow(self, workflow_id: str) -> AsyncWorkflowJob:
        """Like `workflow`, but return an `AsyncWorkflowJob`."""
        return AsyncWorkflowJob(parse_id(self, workflow_id))

    def continuation(self, workflow_id: str, queue: str) -> WorkflowRef:
        """Internal: return the reference to the workflow as which a job has continued."""
        return WorkflowRef(self, f"{workflow_id}:{queue}", workflow_id, queue, is_stored=True)

    def on_start[W: WorkerHook](self, hook: W) -> W:
        """Register a regular or `async` function that each worker calls before it runs its first task.

        If the function raises an exception, the worker stops without taking a job.
        """
        self.start_hooks.append(hook)
        return hook

    def on_stop[W: WorkerHook](self, hook: W) -> W:
        """Register a regular or `async` function that each worker calls at shutdown, after its last task."""
        self.stop_hooks.append(hook)
        return hook

    def on_failure[F: FailureHook](self, hook: F) -> F:
        """Register a regular or `async` function that is called with a `Failure` when a job's last attempt fails."""
        self.failure_hooks.append(hook)
        return hook

    def apply_middleware(self, call: Call, handler: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Internal: call `handler` through the middleware chain."""
        for each in reversed(self.middleware):
            handler = partial(call_middleware, each, call, handler)
        return handler()

    async def send(
        self, client: AsyncClient, task: Task[Any, Any, Any], arguments: dict[str, Any], options: TaskOptions
    ) -> tuple[str, int]:
        """Internal: enqueue a call, creating the queue if necessary. Returns the queue name and the message id."""
        return await send_call(self, client, task, arguments, options)

    async def create_queue(self, queue: AsyncQueue[Any]) -> None:
        """Create a task queue, or apply the settings given in `queues` to it. Make it allow its tasks' `attempts`."""
        await set_up_queue(self, queue)
        await resume_schedules(self, queue)


async def _close_with_loop(client: AsyncClient) -> AsyncGenerator[None]:
    """Keep `client` open until the event loop shuts down, which closes all its asynchronous generators."""
    async with client:
        yield


class _Decorator(Protocol):
    """The decorator that `@app.task(...)` returns."""

    @overload
    def __call__[**P, T](self, function: Callable[P, ReturnedWork[T]], /) -> Task[P, Any, T]: ...
    @overload
    def __call__[**P, T](
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> Task[P, Coroutine[Any, Any, T], T]: ...
    @overload
    def __call__[**P, T](self, function: Callable[P, T], /) -> Task[P, T, T]: ...
    def __call__(self, function: Any, /) -> Any:
        """Register the function as a task."""
