"""`App`: the tasks of an application, their queues, and the way there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ParamSpec, Protocol, TypeVar, cast, overload
from weakref import WeakKeyDictionary

from trimaran.client.aliases import TASK_OPTIONS, Aliased, translate
from trimaran.client.blocking import Client
from trimaran.client.client import AsyncClient
from trimaran.client.errors import AccessDenied, Conflict, NotFound
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration, Options, Settings, encode_settings, milliseconds
from trimaran.client.queues import AsyncQueue
from trimaran.tasks import tracing
from trimaran.tasks.task import Task, TaskOptions

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
SETTINGS: Settings = {
    "attempts_max": 5,
    "backoff": {"kind": "exponential", "base_ms": 1000, "max_ms": 600_000, "jitter_percent": 20},
}
"""Of queues that are not there yet: a task that always fails is not tried for ever."""


@dataclass
class Call:
    """A call of a task, on its way into the queue or on a worker."""

    task: Task[Any, Any, Any]
    arguments: dict[str, Any]
    attributes: dict[str, Any] = field(default_factory=dict)
    """Labels that go along with it."""
    message: AsyncMessage[str] | None = None
    """The message that it came in; None: it is being sent."""


Middleware = Callable[[Call, Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""A function `async def middleware(call, call_next)` that wraps `await call_next()` and returns its result."""


@dataclass
class TaskSchedule:
    """When a task is enqueued by itself."""

    task: Task[Any, Any, Any]
    times: dict[str, Any]


class App(Aliased):
    """The tasks of an application: `app = App()`, then `@app.task`. `trimaran work MODULE:app` runs them."""

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | None = None,
        ca: str | None = None,
        queue: str = "tasks",
        queues: Mapping[str, Settings] | None = None,
        middleware: Sequence[Middleware] = (),
    ) -> None:
        """urls, key, ca: see `AsyncClient`. queue: for tasks that name none. queues: settings of queues, by name.
        middleware: goes around every call, the first outermost, where it is sent and where it runs."""
        self.queue, self.queues = queue, dict(queues or {})
        self.middleware = [*tracing.middleware(), *middleware]
        self.tasks: dict[str, Task[Any, Any, Any]] = {}
        self.schedules: list[TaskSchedule] = []
        self._key, self._ca = key, ca
        self.connect(urls)

    def connect(self, urls: str | None) -> None:
        """Use this cluster from now on."""
        self.urls = urls
        self.client = Client(urls, key=self._key, ca=self._ca)
        self._clients: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[AsyncClient, AsyncGenerator[None, None]]]
        self._clients = WeakKeyDictionary()
        """For each loop a client that is closed with it."""

    async def async_client(self) -> AsyncClient:
        """The client of the loop that runs. It is closed when the loop ends, or by `close`."""
        loop = asyncio.get_running_loop()
        found = self._clients.get(loop)
        if found is None:
            client = self.create_client()
            found = self._clients[loop] = client, _close_with_loop(client)
            await anext(found[1])
        return found[0]

    async def close(self) -> None:
        """Close the connections of this loop, and those of `enqueue`."""
        if found := self._clients.pop(asyncio.get_running_loop(), None):
            await found[1].aclose()
        await asyncio.to_thread(self.client.close)

    def create_client(self) -> AsyncClient:
        """Another client of the same cluster, for a loop of its own."""
        return AsyncClient(self.urls, key=self._key, ca=self._ca)

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...
    @overload
    def task(self, function: Callable[P, T], /) -> Task[P, T, T]: ...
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
    ) -> Any:
        """Make a function a task: `@app.task`, or `@app.task(queue="videos")`.

        name: by which workers know it, that of the function if you give none. cron, every: have it enqueued at these
        times, once for each, unless it still runs from the last time.
        """

        def decorate(function: Callable[..., Any]) -> Task[Any, Any, Any]:
            task: Task[Any, Any, Any] = Task(self, function, name or function.__name__, queue or self.queue)
            if task.name in self.tasks:
                raise ValueError(f"there is a task {task.name} already: give one of them a name")
            self.tasks[task.name] = task
            if cron or every is not None:
                times = {"cron": cron, "time_zone": time_zone} if cron else {"every_ms": milliseconds(every or 0)}
                task.signature.bind((), {})  # nobody gives it arguments
                self.schedules.append(TaskSchedule(task, times))
            return task

        return decorate if function is None else decorate(function)

    def apply_middleware(self, call: Call, handler: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Do something with the middleware around it."""
        for each in reversed(self.middleware):
            handler = partial(each, call, handler)
        return handler()

    async def send(
        self, client: AsyncClient, task: Task[Any, Any, Any], arguments: dict[str, Any], options: TaskOptions
    ) -> tuple[str, int]:
        """Enqueue a call; returns the queue, and the id there."""
        options = cast(TaskOptions, translate(options, TASK_OPTIONS, "App.send()"))
        call = Call(task, arguments, dict(options.get("attributes", {})))
        queue = client.queue(options.get("queue", task.queue), str)
        message_options = {name: value for name, value in options.items() if name not in ("queue", "idempotency_key")}

        async def send() -> int:
            send_options = cast(Options, message_options | ({"attributes": call.attributes} if call.attributes else {}))
            body, idempotency_key = task.signature.body(call.arguments), options.get("idempotency_key")
            try:
                return await queue.send(body, idempotency_key=idempotency_key, **send_options)
            except NotFound:
                await self.create_queue(queue)
                return await queue.send(body, idempotency_key=idempotency_key, **send_options)

        return queue.name, await self.apply_middleware(call, send)

    async def create_queue(self, queue: AsyncQueue[Any]) -> None:
        """Create a queue for tasks. One that is there gets the settings that are given for it, and keeps the others."""
        given = self.queues.get(queue.name, {})
        params = encode_settings({**SETTINGS, **given})
        try:
            await queue.client.nodes.request("PUT", queue.path, params, only_new=True)
        except AccessDenied:  # the key is for queues that others have created
            await queue.info()
        except Conflict as rejection:
            if rejection.error_type != "queue-exists":
                raise
            if given:
                await queue.create(**given)


async def _close_with_loop(client: AsyncClient) -> AsyncGenerator[None, None]:
    """A loop that ends closes the generators that were begun on it, and so this client."""
    async with client:
        yield


class _Decorator(Protocol):
    """What `@app.task(…)` returns."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, Coroutine[Any, Any, T], T]: ...
    @overload
    def __call__(self, function: Callable[P, T], /) -> Task[P, T, T]: ...
    def __call__(self, function: Any, /) -> Any:
        """Make the function a task."""
