"""`InMemoryCluster`, and its clients."""

import os
from collections.abc import Sequence
from types import TracebackType
from typing import Any

from trimaran.client.background import in_background
from trimaran.client.blocking import Client as BlockingClient
from trimaran.client.blueprint import PortableClient
from trimaran.client.client import AsyncClient
from trimaran.client.options import Duration
from trimaran.tasks.app import App
from trimaran.tasks.task import Task
from trimaran.testing.enqueued import EnqueuedJob
from trimaran.testing.harness import Harness
from trimaran.testing.node import Node
from trimaran.testing.production import Production

IDLE_TIMEOUT_S = 60.0


class _HarnessClient(PortableClient):
    """What both test clients know about their cluster."""

    url: str
    """The cluster's URL, for other clients and libraries."""
    application_key: str | None
    """The access key, as ID:SECRET, that has the `grants` passed to `InMemoryCluster`. None without `grants`."""
    _started: tuple[int, Harness] | None = None
    """The process that runs the cluster, and the harness there."""

    def _attach(self, harness: Harness, url: str) -> None:
        self._started = os.getpid(), harness
        self.url = url
        self.application_key = harness.keys.application

    @property
    def _harness(self) -> Harness:
        if self._started is None or self._started[0] != os.getpid():
            raise RuntimeError("a child process can use the test cluster, but not control it: call this in the test")
        return self._started[1]

    @property
    def node(self) -> Node:
        """The cluster's node."""
        return self._harness.node

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_started": None}


class AsyncTestClient(AsyncClient, _HarnessClient):
    """An `AsyncClient` for an `InMemoryCluster`, with the additional methods of `TestClient`."""

    async def advance_time(self, duration: Duration) -> None:
        """Advance the cluster's clock. See `TestClient.advance_time`."""
        await self._harness.advance_time(duration)

    async def run_until_idle(self, *, delayed: bool = False, timeout: Duration = IDLE_TIMEOUT_S) -> None:
        """Run the application's jobs until none is ready or running. See `TestClient.run_until_idle`."""
        await self._harness.run_until_idle(delayed=delayed, timeout=timeout)

    async def enqueued(self, task: Task[Any, Any, Any] | str | None = None) -> list[EnqueuedJob]:
        """Return the jobs that were enqueued, oldest first. See `TestClient.enqueued`."""
        return _of_task(await self._harness.log.jobs(self), task)


class TestClient(BlockingClient, _HarnessClient):
    """A `Client` for an `InMemoryCluster`, which can also advance the cluster's clock, and run and list jobs."""

    __test__ = False  # Stop pytest from collecting this class as a test.

    def advance_time(self, duration: Duration) -> None:
        """Advance the cluster's clock. Delays elapse, leases expire, and schedules send the messages that are due.

        Running tasks of the application keep their leases.
        """
        in_background(self._harness.advance_time(duration))

    def run_until_idle(self, *, delayed: bool = False, timeout: Duration = IDLE_TIMEOUT_S) -> None:
        """Run the application's jobs, and the jobs that they enqueue, until none is ready or running.

        A task's failure is not raised here: `job.result()` raises it.

        Args:
            delayed: Also run delayed jobs, retries and the jobs of throttled queues, by advancing the clock. It does
                not advance to the timeout of a signal.
            timeout: The longest time to wait.

        Raises:
            TimeoutError: Jobs are still waiting or running after `timeout`.
        """
        in_background(self._harness.run_until_idle(delayed=delayed, timeout=timeout))

    def enqueued(self, task: Task[Any, Any, Any] | str | None = None) -> list[EnqueuedJob]:
        """Return the jobs that were enqueued, oldest first, except those that were removed before they ran.

        Args:
            task: List only the jobs of this task, or of the task with this name.
        """
        return _of_task(in_background(self._harness.log.jobs(self.core)), task)


def _of_task(jobs: list[EnqueuedJob], task: Task[Any, Any, Any] | str | None) -> list[EnqueuedJob]:
    name = task.name if isinstance(task, Task) else task
    return [job for job in jobs if name in (None, job.task)]


class InMemoryCluster:
    """A context manager that runs an empty cluster in this process, and returns a client for it.

    `with` returns a `TestClient`, and `async with` an `AsyncTestClient`. Within the block, every client that was
    given no URLs uses this cluster too, even if it was created earlier.

    Args:
        app: An application to connect to the cluster for the duration of the block.
        worker: Whether a worker runs the application's tasks in the background throughout the block. If false, tasks
            run only while you call the client's `run_until_idle`.
        grants: The rights that the application's access key has in production, such as `["consumer:orders"]`. In the
            test, the application then uses an access key with exactly these rights. The client that `with` returns
            still has all rights.
        definitions: The path of a definitions file, as for `trimaran apply`. The file is applied to the cluster before
            the application starts.
    """

    def __init__(
        self,
        app: App | None = None,
        *,
        worker: bool = True,
        grants: Sequence[str] | None = None,
        definitions: str | os.PathLike[str] | None = None,
    ) -> None:
        self._app = app
        self._production = Production(grants, definitions)
        self._keeps_worker = worker

    async def __aenter__(self) -> AsyncTestClient:
        url = await self._start(in_thread=False)
        client = self._async = AsyncTestClient(url, key=self._harness.keys.admin)
        client._attach(self._harness, url)
        return client

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._harness.stop_worker()
        finally:
            if self._app is not None:
                await self._app.close()
            self._harness.restore_clients()
            await self._async.close()
            await self._harness.node.stop()

    def __enter__(self) -> TestClient:
        url = in_background(self._start(in_thread=True))
        client = self._blocking = TestClient(url, key=self._harness.keys.admin)
        client._attach(self._harness, url)
        return client

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            in_background(self._harness.stop_worker())
        finally:
            if self._app is not None:
                self._app.client.close()
            self._harness.restore_clients()
            self._blocking.close()
            in_background(self._harness.node.stop())

    async def _start(self, *, in_thread: bool) -> str:
        self._harness = Harness(self._app, self._production, keeps_worker=self._keeps_worker, in_thread=in_thread)
        return await self._harness.start()
