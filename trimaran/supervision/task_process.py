"""Task processes. Each runs one task at a time, so that killing the process stops only that task.

The worker process starts a task by sending `("run", queue, message, lease_ms)` to a task process. The task process runs
the middleware and the task's function, acks or nacks the message, and calls the failure hooks. Meanwhile, the task
process sends these events to the worker process:

- `("calling", limit_s)` just before it calls the function. `limit_s` is the time limit for the call.
- `("stuck", remaining_s, stack)` shortly before a non-async function times out. If the worker process then kills the
  task process, `stack` is added to the traceback of the failure.
- `("returned",)` when the function has ended.
- `("waiting",)` if the task is a step of a workflow, and the cluster cannot accept the step's result yet.
- `("throttled",)` if the task has throttled its queue, so that the worker process returns its prefetched tasks.
- `("ended", name, outcome, duration_s, is_reusable)` when all the work for this task is done.

If the task process dies or exceeds `limit_s`, the worker process records the task's failure.
"""

import asyncio
import logging
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from trimaran.client.errors import RetryLater, TrimaranError
from trimaran.client.messages import AsyncMessage
from trimaran.supervision import logs
from trimaran.supervision.connection import share_keys
from trimaran.supervision.journal import JournalWriter
from trimaran.supervision.options import WorkerOptions, find_app
from trimaran.supervision.processes import (
    HOOK_FAILED,
    HOOK_FAILURES_MAX,
    Child,
    Event,
    Parent,
    describe_exit,
    exit_now,
    ignore_signals,
    is_worn_out,
    kill_group,
    run_loop,
)
from trimaran.tasks.app import App
from trimaran.tasks.deadlocks import watch_queues
from trimaran.tasks.execution import Execution
from trimaran.tasks.middleware import Call
from trimaran.tasks.queue_setup import worker_queues
from trimaran.tasks.runtime.hook_calls import StartHookFailed, call_start_hooks, call_stop_hooks, conclude
from trimaran.tasks.runtime.reporting import metric_name
from trimaran.tasks.runtime.runner import CANCEL_TIMEOUT_S, LocalRunner
from trimaran.tasks.runtime.suspects import PROCESS_ENDED

IDLE_S = 60.0
"""A task process exits after this long without a task."""
EXIT_TIMEOUT_S = 5.0
"""Time for a task process to run its stop hooks and exit."""
RETRY_DELAY_S = 10.0
"""Delay for a job whose task process could not be started."""
log = logging.getLogger("trimaran")


class TaskProcesses:
    """A worker process's pool of task processes. It grows on demand.

    It calls `on_broken` if the start hooks of its processes keep failing.
    """

    def __init__(
        self,
        options: WorkerOptions,
        journal: JournalWriter,
        on_wait: Callable[[AsyncMessage[str]], None],
        on_broken: Callable[[TrimaranError], None],
    ) -> None:
        self._options = options
        self._journal = journal
        self._on_wait = on_wait
        self._on_broken = on_broken
        self._hook_failures = 0
        self._idle: list[tuple[Child, float]] = []
        """Idle processes with the time of their last task, oldest first."""
        self._exiting: set[asyncio.Task[None]] = set()

    async def run(self, message: AsyncMessage[str]) -> tuple[Event | Exception | None, float]:
        """Run a message's task in a task process.

        Returns:
            The process's `ended` event, or the failure that the caller must record, or None if the lease was lost;
            and the time since the process got the message.
        """
        result: Event | Exception | None = None
        message.logs_failure = False
        message.starts_span = False
        started_s = time.monotonic()
        # A lost lease cancels this block. At shutdown, leaving the block releases the message.
        async with message:
            child = None
            try:
                child, is_ready = self._take()
                self._journal.set_pid(message, child.pid)
                if not is_ready and (event := await child.events.get())[0] == "exited":
                    result = _not_started(f"it {describe_exit(event[1])}")
                    if event[1] == HOOK_FAILED:
                        self._count_hook_failure()
                else:
                    self._hook_failures = 0
                    started_s = time.monotonic()
                    result = await self._follow(child, message)
            except OSError as error:
                result = _not_started(str(error))
            finally:
                if child is not None:
                    self._put_back(child, result)
                    self._journal.set_pid(message, 0)
                if result is None and not message.is_lost:
                    message.queue.client.leases.recheck(message)
            message.queue.client.leases.untrack(message)  # Leaving the block must not ack the message.
        if isinstance(result, Exception):
            message.queue.client.leases.recheck(message)
        return result, time.monotonic() - started_s

    def stop_idle(self, idle_s: float = IDLE_S) -> None:
        """Stop the processes that have been idle for `idle_s`."""
        while self._idle and self._idle[0][1] + idle_s <= time.monotonic():
            self._stop(self._idle.pop(0)[0])

    async def close(self) -> None:
        """Stop all idle processes, and wait until they have exited."""
        self.stop_idle(0)
        if self._exiting:
            await asyncio.wait(self._exiting)

    def _count_hook_failure(self) -> None:
        self._hook_failures += 1
        if self._hook_failures == HOOK_FAILURES_MAX:
            self._on_broken(TrimaranError(f"a start hook failed in {HOOK_FAILURES_MAX} task processes in a row"))

    def _take(self) -> tuple[Child, bool]:
        """Return a process, and whether it has already loaded the application."""
        while self._idle:
            child, _ = self._idle.pop()
            if not child.has_exited:
                return child, True
        return Child(main, self._options), False

    async def _follow(self, child: Child, message: AsyncMessage[str]) -> Event | Exception:
        leases = message.queue.client.leases
        limit_s = None
        stack = ""
        child.send("run", message.queue.name, message.raw, message.lease_ms)
        while True:
            try:
                async with asyncio.timeout(limit_s):
                    event = await child.events.get()
            except TimeoutError:
                # Wait a moment: if this process was blocked, the child's response may have arrived without being read
                # yet.
                await asyncio.sleep(0.1)
                if child.events.empty():
                    error = TimeoutError(f"the task exceeded its timeout, and {PROCESS_ENDED}was killed")
                    error.add_note(stack)
                    return error
                continue
            match event:
                case ("calling", limit_s):
                    leases.recheck(message)
                case ("stuck", remaining_s, stuck_at):
                    limit_s = remaining_s
                    stack = stuck_at
                case ("returned",):
                    # Stop extending the lease: an extension that arrives after the child's nack would lease the message
                    # again.
                    leases.untrack(message)
                    limit_s = None
                case ("waiting",):
                    self._on_wait(message)
                case ("throttled",):
                    client = message.queue.client
                    client.start_release(client.withdraw(message.queue.name))
                case ("exited", code):
                    return ChildProcessError(f"{PROCESS_ENDED}{describe_exit(code)}")
                case _:
                    return event

    def _put_back(self, child: Child, result: Event | Exception | None) -> None:
        if not isinstance(result, tuple):
            kill_group(child.pid)
            # The child may not have its own process group yet.
            child.kill()
        elif result[-1]:
            self._idle.append((child, time.monotonic()))
        else:
            self._stop(child)

    def _stop(self, child: Child) -> None:
        async def stop() -> None:
            child.send("stop")
            try:
                async with asyncio.timeout(EXIT_TIMEOUT_S):
                    await child.events.get()
            except TimeoutError:
                kill_group(child.pid)

        task = asyncio.create_task(stop())
        self._exiting.add(task)
        task.add_done_callback(self._exiting.discard)


def _not_started(cause: str) -> RetryLater:
    """Log that a task process did not start, and return the exception that postpones its job, which is not to blame."""
    reason = f"could not start a task process: {cause}"
    log.error("%s", reason)
    return RetryLater(RETRY_DELAY_S, reason)


class _Runner(LocalRunner):
    """Notifies the worker process when the function runs, and when to kill this process."""

    def __init__(self, app: App, parent: Parent) -> None:
        super().__init__(app)
        self._parent = parent
        self.duration_s = 0.0

    def report(self, execution: Execution, duration_s: float) -> None:
        self.duration_s = duration_s
        if isinstance(execution.error, RetryLater) and execution.error.whole_queue:
            self._parent.send("throttled")
        super().report(execution, duration_s)

    def on_wait(self, message: AsyncMessage[str]) -> None:
        self._parent.send("waiting")

    async def run_async(self, call: Call, coroutine: Awaitable[Any]) -> Any:
        with self._calling(call.task.timeout_s and call.task.timeout_s + CANCEL_TIMEOUT_S):
            return await super().run_async(call, coroutine)

    async def run_blocking(self, call: Call, function: Callable[[], Any]) -> Any:
        limit_s = call.task.timeout_s
        with self._calling(limit_s):
            work = self.start_blocking(function)
            if limit_s:
                lead_s = min(limit_s / 10, 1.0)
                timer = work.get_loop().call_later(
                    limit_s - lead_s, lambda: self._parent.send("stuck", lead_s, self.threads.stack_of(work))
                )
                work.add_done_callback(lambda _: timer.cancel())
            return await work

    @contextmanager
    def _calling(self, limit_s: float | None) -> Iterator[None]:
        self._parent.send("calling", limit_s)
        try:
            yield
        finally:
            self._parent.send("returned")


def main(parent: Parent, options: WorkerOptions) -> None:
    """Run a task process."""
    if sys.platform != "win32":
        # Start a process group, so that `kill_group` also ends the task's own child processes.
        os.setsid()
    logs.install_default_handler()
    app = find_app(options.target)
    share_keys(app.key)
    logs.set_levels(options.log_level)
    ignore_signals()
    run_loop(_serve(parent, options, app))


async def _run_job(app: App, runner: _Runner, message: AsyncMessage[str]) -> Execution:
    execution = await runner.execute(message)
    await conclude(app, execution, runner.threads)
    return execution


async def _serve(parent: Parent, options: WorkerOptions, app: App) -> None:
    requests: asyncio.Queue[Event] = asyncio.Queue()
    parent.listen(requests.put_nowait, lambda: kill_group(os.getpid()))
    runner = _Runner(app, parent)
    tasks = 0
    try:
        await call_start_hooks(app, runner.threads)
    except StartHookFailed as error:
        log.error("%s", error)
        exit_now(HOOK_FAILED)
    watch_queues(options.queues or worker_queues(app))
    async with app.create_client() as client:
        client.leases.is_shared = True
        parent.send("ready")
        while (request := await requests.get())[0] == "run":
            _, queue, raw, lease_ms = request
            message = AsyncMessage(client.queue(queue, str), raw, lease_ms)
            execution = await asyncio.create_task(_run_job(app, runner, message))
            tasks += 1
            is_reusable = not (runner.threads.running or is_worn_out(options, tasks))
            parent.send("ended", metric_name(execution), execution.outcome, runner.duration_s, is_reusable)
    await call_stop_hooks(app, runner.threads)
    if runner.threads.running:  # A cancelled function is still running.
        with suppress(Exception):
            await app.close()
        exit_now(0)
