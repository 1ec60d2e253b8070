"""The worker, which runs an application's tasks concurrently until it is stopped."""

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from trimaran.client.base_queue import LEASE_S
from trimaran.client.client import AsyncClient
from trimaran.client.errors import NotFound, TrimaranError, Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration, milliseconds
from trimaran.client.pickling import ProcessBound
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.suspects import PROCESS_TURN
from trimaran.tasks.app import App
from trimaran.tasks.deadlocks import watch_queues
from trimaran.tasks.execution import Execution
from trimaran.tasks.queue_setup import set_up_worker_queues, worker_queues
from trimaran.tasks.running import RunningTask as RunningTask
from trimaran.tasks.running import current_task as current_task
from trimaran.tasks.runtime.hook_calls import call_start_hooks, call_stop_hooks, conclude
from trimaran.tasks.runtime.runner import CANCEL_TIMEOUT_S, LocalRunner
from trimaran.tasks.runtime.suspects import has_ended_process
from trimaran.tasks.runtime.waiting_steps import WaitingStepsLimit
from trimaran.tasks.schedules import restore_schedules, sync_schedules

CONCURRENCY = 10
GRACE_S = 25.0
"""Default time for running tasks to finish at shutdown. Kubernetes kills a pod after 30 seconds."""
PREFETCH_WINDOW_S = 0.1
"""The worker prefetches about as many tasks as it has finished in the last `PREFETCH_WINDOW_S` seconds."""
ADJUST_EVERY = 32
"""While at least this many tasks are prefetched, the limit is adjusted only once for this many tasks."""
RELEASE_INTERVAL_S = 1.0
"""Interval for releasing prefetched tasks that are now waiting behind long-running ones."""
ERROR_BACKOFF_S = 1.0
"""Delay before fetching again after an error."""
log = logging.getLogger("trimaran")


class Worker(ProcessBound):
    """Runs an application's tasks: `async` functions on the event loop, and regular functions in a thread pool.

    Use this class to embed a worker in your own program. Unlike `trimaran work`, this class runs all tasks in the
    current process, and has no supervisor. That has two consequences:

    - The worker cannot stop a regular function that exceeds its timeout.
    - One task can affect all others. If a task crashes the process, or blocks the process for longer than `lease`,
      every job that the worker holds uses up one attempt.

    Args:
        app: The application whose tasks to run.
        concurrency: The maximum number of tasks that run at the same time.
        queues: The names of the queues to consume. By default, the worker consumes all queues that the application or
            its tasks name. A dead-letter queue is included only if a task uses it.
        grace: How long running tasks may take to finish after `stop` is called.
        lease: If this worker hangs or its machine is lost, other workers get its jobs after this time. The
            default is the `lease` setting of each queue.
    """

    _remedy = "pass the App to the other process, and create the worker there"

    def __init__(
        self,
        app: App,
        *,
        concurrency: int = CONCURRENCY,
        queues: Sequence[str] = (),
        grace: Duration = GRACE_S,
        lease: Duration | None = None,
    ) -> None:
        self.app = app
        self.concurrency = concurrency
        self._grace_s = milliseconds(grace) / 1000
        self._lease = lease
        self._leases_s: dict[str, float] = {}
        """The length of a lease in each queue, once the queues are set up."""
        self._name = ""
        self._busy = 0
        self._started = 0
        self._extra_slots: set[AsyncMessage[str]] = set()
        """The waiting steps for which the worker has added a slot."""
        self._tasks_max = math.inf
        self._chosen_queues = queues
        """The `queues` argument. If the caller named no queues, the worker consumes the application's queues."""
        self._queues = queues or worker_queues(app)
        self._runner = LocalRunner(app)
        self._turn = PROCESS_TURN
        self._running: set[asyncio.Task[None]] = set()
        self._stop = asyncio.Event()
        """Set when the worker takes no more tasks."""
        self._grace_started = asyncio.Event()
        self._force_stop = asyncio.Event()
        self._has_called_start_hooks = False
        self.was_interrupted = False
        """Whether shutdown cancelled tasks that were still running."""
        self._error: Exception | None = None

    @property
    def has_running_tasks(self) -> bool:
        """Whether any task is still running. After shutdown, these are threads and tasks that ignore cancellation."""
        return bool(self._runner.threads.running or self._running)

    @property
    def is_stopping(self) -> bool:
        """Whether shutdown has started."""
        return self._stop.is_set()

    def stop(self) -> None:
        """Start a graceful shutdown. `run` returns when the running tasks finish or the grace period ends."""
        self._stop.set()
        self._grace_started.set()

    def force_stop(self) -> None:
        """End the grace period that `stop` started. Running tasks are cancelled and released to other workers."""
        self._force_stop.set()

    async def run(self) -> None:
        """Create the application's queues and schedules, and run tasks until `stop` is called.

        Outages of the cluster are logged and retried.

        Raises:
            APIError: The cluster rejected the worker, for example because its access key lacks permission.
            TrimaranError: A start hook failed.
        """
        self._loop = asyncio.get_running_loop()
        async with self.app.create_client() as client:
            can_stop = self._runner.cancellable.__contains__
            self._prefetcher = Prefetcher(self._on_fetched, name=self._name, can_stop=can_stop, turn=self._turn)
            startup = asyncio.create_task(self._start(client))
            stop = asyncio.create_task(self._stop.wait())
            try:
                await asyncio.wait({startup, stop}, return_when=asyncio.FIRST_COMPLETED)
                if startup.done():
                    await startup
                    limit = WaitingStepsLimit(self._prefetcher, self.concurrency)
                    while not stop.done():
                        await limit.apply(self._runner.waiting)
                        self._add_slots()
                        await self._adjust_prefetch()
                        await self._prefetcher.release_surplus()
                        await asyncio.wait({stop}, timeout=RELEASE_INTERVAL_S)
            finally:
                if not self.is_stopping:
                    self.stop()
                stop.cancel()
                startup.cancel()
                await self._shut_down()
        if self._error is not None:
            raise self._error

    async def _start(self, client: AsyncClient) -> None:
        """Create the queues and schedules, retrying until the cluster is available, and then start fetching."""
        await call_start_hooks(self.app, self._runner.threads)
        watch_queues(self._queues)
        self._context = copy_context()  # Every job starts from a copy of this context.
        self._has_called_start_hooks = True
        while True:
            try:
                self._queues = await set_up_worker_queues(self.app, client, self._chosen_queues)
                await sync_schedules(self.app, client)
                with suppress(NotFound):  # a queue was deleted meanwhile, so create it again
                    self._leases_s = {name: await self._lease_s(client, name) for name in self._queues}
                    break
            except Unavailable as error:
                log.warning("waiting for the cluster: %s", error)
        await self._start_fetching(client)

    async def _lease_s(self, client: AsyncClient, queue: str) -> float:
        if self._lease is not None:
            return milliseconds(self._lease) / 1000
        lease_ms: int = (await client.queue(queue).info())["settings"]["lease_ms"]
        return lease_ms / 1000 or LEASE_S

    async def _start_fetching(self, client: AsyncClient) -> None:
        await self._prefetcher.resume(self.concurrency)
        for name in self._queues:
            await self._prefetcher.add_queue(client.queue(name, str), self._leases_s[name])
        log.info(
            "worker started: %d %s registered, queues %s, concurrency %d",
            len(self.app.tasks),
            "task" if len(self.app.tasks) == 1 else "tasks",
            ", ".join(self._queues),
            self.concurrency,
        )

    async def _shut_down(self) -> None:
        """Release prefetched tasks, wait for the running ones, and cancel those that exceed the grace period."""
        for queue in self._prefetcher.queues:
            await self._prefetcher.remove_queue(queue)
        # A process that is being replaced has no deadline, except for steps that may be waiting for its replacement.
        while len(self._running) > len(self._runner.waiting) and not self._grace_started.is_set():
            await self._wait_for_running(self._grace_started, RELEASE_INTERVAL_S)
        if self._running:
            log.info("stopping: %d running tasks have %g s to finish", len(self._running), self._grace_s)
            await self._wait_for_running(self._force_stop, self._grace_s)
        if self._running:
            self.was_interrupted = True
            self._runner.is_interrupting = True
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running, timeout=CANCEL_TIMEOUT_S)
        await self._prefetcher.close()
        if self._has_called_start_hooks:
            await call_stop_hooks(self.app, self._runner.threads)
        self._runner.threads.close()

    async def _wait_for_running(self, event: asyncio.Event, timeout_s: float) -> None:
        """Wait until the running tasks finish, `event` is set, or the timeout passes."""
        waiter = asyncio.create_task(event.wait())
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._running and not waiter.done():
                    await asyncio.wait({waiter, *self._running}, return_when=asyncio.FIRST_COMPLETED)
        waiter.cancel()

    def _on_fetched(self, error: Exception | None) -> None:
        """Start the tasks that have arrived, or schedule recovery from a fetch error."""
        if error is None:
            self._dispatch()
        elif not self._stop.is_set():
            log.warning("fetching tasks failed; retrying in %g s: %s", ERROR_BACKOFF_S, error)
            asyncio.get_running_loop().call_later(ERROR_BACKOFF_S, lambda: self._spawn(self._recover(error)))

    def _dispatch(self) -> None:
        """Start prefetched tasks in the free slots."""
        slots = self.concurrency + len(self._extra_slots)
        while self._busy < slots and self._started < self._tasks_max and not self._stop.is_set():
            message = self._prefetcher.take_next()
            if message is None:
                return
            self._started += 1
            self._start_task(message)

    def _start_task(self, message: AsyncMessage[str], is_suspect: bool = False) -> None:
        self._busy += 1
        self._spawn(self._process(message, is_suspect))

    def _spawn(self, work: Any) -> None:
        task = self._loop.create_task(work, context=self._context.copy())
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _recover(self, error: Exception) -> None:
        """Resume fetching after an error, recreating deleted queues. Stops the worker if the error is permanent."""
        if self._stop.is_set():
            return
        if isinstance(error, TrimaranError) and not isinstance(error, Unavailable | NotFound):
            self._fail(error)
            return
        if isinstance(error, NotFound):
            try:
                await self._restore()
            except Unavailable:
                # Try the restore again later. Fetching would not notice that only the schedules are still missing.
                self._on_fetched(error)
                return
            except TrimaranError as rejection:
                log.warning("could not restore the schedules of periodic tasks: %s", rejection)
        await self._prefetcher.resume()

    def _fail(self, error: Exception) -> None:
        """Shut down gracefully, and make `run` raise `error`."""
        self._error = error
        self.stop()

    async def _restore(self) -> None:
        """Create the queues and schedules that the cluster no longer has."""
        async with self.app.create_client() as client:
            for name in self._queues:
                with suppress(TrimaranError):
                    await self.app.create_queue(client.queue(name, str))
            await restore_schedules(self.app, client, self._queues)

    async def _process(self, message: AsyncMessage[str], is_suspect: bool) -> None:
        """Run a message's task in the slot that the caller has reserved, and then call the failure hooks."""
        # Let the ack run in the background. Closing the client waits for it.
        message.pending_acks = set()
        try:
            if message.attempt > 1 and not is_suspect:
                is_suspect = message in self._prefetcher.screen.admitted or await has_ended_process(message)
            execution = await self._execute(message, is_suspect=is_suspect)
        finally:
            self._busy -= 1
            self._runner.waiting.discard(message)
            self._extra_slots.discard(message)
            # A message that is still held at an interruption stays listed, so that closing the client releases it.
            if not (message.is_held and self._runner.is_interrupting):
                self._prefetcher.forget(message)
            self._prefetcher.record_completion()
            self._dispatch()
            buffered = len(self._prefetcher.fetched)
            if buffered < ADJUST_EVERY or not buffered % ADJUST_EVERY:
                await self._adjust_prefetch()
        if execution is not None and execution.error is not None:
            await conclude(self.app, execution, self._runner.threads)

    async def _execute(self, message: AsyncMessage[str], *, is_suspect: bool = False) -> Execution | None:
        """Run a task and settle its message. Returns the execution, unless another process concludes it."""
        return await self._runner.execute(message)

    def _add_slots(self) -> None:
        """Add a slot for each waiting step, because this worker may have to drain the full queue."""
        self._extra_slots = set(self._runner.waiting)
        self._dispatch()

    async def _adjust_prefetch(self) -> None:
        """Set the prefetch limit to the number of tasks that can run at once, plus extra if tasks finish quickly."""
        await self._prefetcher.adapt_limit(self.concurrency + len(self._extra_slots), PREFETCH_WINDOW_S)
