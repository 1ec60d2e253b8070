"""A worker process of `trimaran work`: a `Worker` that reports to a supervisor, and can run tasks in child processes.

The worker process sends these events to the supervisor process:

- `("loaded", connection)` after importing the application. `connection` holds the arguments for creating a client.
- `("ready", leases_s, logged)` when the worker starts to fetch messages. `leases_s` has the lease of each queue.
  `logged` has its warnings about declarations, which later worker processes do not repeat.
- `("heartbeat", running, stats)` several times a second.
- `("keys", keys)` when the worker's temporary keys have changed. The supervisor passes the keys on to the worker
  processes that it starts later.
- `("outbox", lag)` with each heartbeat, if the worker runs an outbox relay and metrics are enabled.
- `("retiring", reason)` when the worker takes no more tasks and should be replaced.
- `("failed", is_usage_error, text)` if the worker cannot run at all.
- `("stopped", was_interrupted)` after shutting down. The supervisor treats an exit without this event as a crash.

The supervisor can send `("stop",)` and `("force_stop",)` to the worker process.
"""

import asyncio
import gc
import inspect
import logging
import math
import signal
import time
import traceback
from collections.abc import Awaitable
from contextlib import AsyncExitStack, suppress
from typing import Any

import msgspec

from trimaran.client.base_queue import LEASE_S
from trimaran.client.client import AsyncClient
from trimaran.client.declarations import LOGGED
from trimaran.client.errors import APIError, RetryLater, TrimaranError, Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.suspects import Turn
from trimaran.client.transport import program_keys
from trimaran.outbox.relay import Relay
from trimaran.outbox.watcher import Watcher
from trimaran.supervision import logs
from trimaran.supervision.connection import connection_for_supervisor, share_keys
from trimaran.supervision.journal import RUNNING, Entry, Journal, JournalWriter
from trimaran.supervision.options import AppNotFound, WorkerOptions, find_app
from trimaran.supervision.processes import HOOK_FAILED, Event, Parent, exit_now, ignore_signals, is_worn_out, run_loop
from trimaran.supervision.status import Stats
from trimaran.supervision.task_process import TaskProcesses
from trimaran.tasks.app import App
from trimaran.tasks.execution import Execution
from trimaran.tasks.middleware import Call
from trimaran.tasks.runtime.hook_calls import StartHookFailed, conclude
from trimaran.tasks.runtime.reporting import log_attempt, metric_name
from trimaran.tasks.runtime.runner import CANCEL_TIMEOUT_S, LocalRunner
from trimaran.tasks.worker import Worker

HEARTBEAT_S = 0.25
"""Interval between heartbeats, or a tenth of the lease if that is shorter."""
BLOCKED_S = 0.25
"""A heartbeat that is this late shows that a task has blocked the event loop."""
SUSPECTS_MAX = 4
"""The most suspects that run at the same time, each in its own task process."""
GC_THRESHOLD = 5000
DEFAULT_GC_THRESHOLD = 2000
"""Python's default. Any other threshold was set by the application."""
log = logging.getLogger("trimaran")


class _Named(msgspec.Struct):
    task: str


_read_name = msgspec.json.Decoder(_Named).decode


class _Runner(LocalRunner):
    """Counts attempts, and has the supervisor enforce the timeouts of coroutines that cannot be cancelled."""

    def __init__(self, app: App, journal: JournalWriter, stats: Stats | None) -> None:
        super().__init__(app)
        self._journal = journal
        self.stats = stats
        self._blocked_s = 0.0
        self._wake_s = math.inf
        self.inconclusive: set[AsyncMessage[str]] = set()
        """Messages whose timeout may be the fault of another task. They run again in a task process."""

    @property
    def blocked_s(self) -> float:
        """The total time for which the event loop has been blocked, as measured by `pause`."""
        late_s = time.monotonic() - self._wake_s
        return self._blocked_s + (late_s if late_s > BLOCKED_S else 0)

    async def pause(self, duration_s: float) -> None:
        """Sleep, and count a late wake-up as blocked time."""
        self._wake_s = time.monotonic() + duration_s
        await asyncio.sleep(duration_s)
        self._blocked_s = self.blocked_s
        self._wake_s = math.inf

    def report(self, execution: Execution, duration_s: float) -> None:
        if execution.message not in self.inconclusive:
            log_attempt(execution, duration_s)
            if self.stats is not None:
                self.count(metric_name(execution), execution.outcome, duration_s)

    def count(self, name: str, outcome: str, duration_s: float) -> None:
        if self.stats is not None:
            self.stats.add(name, outcome, duration_s)

    async def limit(self, call: Call, work: Awaitable[Any]) -> Any:
        message = call.message
        timeout_s = call.task.timeout_s
        blocked_s = self.blocked_s
        assert message is not None
        assert timeout_s is not None
        deadline_s = time.monotonic() + timeout_s
        self._journal.set_deadline(message, deadline_s + CANCEL_TIMEOUT_S)
        try:
            return await super().limit(call, work)
        except TimeoutError:
            if time.monotonic() < deadline_s or self.blocked_s - blocked_s < timeout_s / 10:
                raise
            self.inconclusive.add(message)
            # Without a tracked lease, the execution leaves the message unsettled.
            message.queue.client.leases.untrack(message)
            raise RetryLater from None
        finally:
            self._journal.set_deadline(message, 0)


class SupervisedWorker(Worker):
    """The worker of a worker process. If `is_temporary`, it only runs the suspects that it finds in the journal."""

    def __init__(
        self,
        app: App,
        options: WorkerOptions,
        parent: Parent,
        journal: Journal,
        turn: Turn,
        is_temporary: bool,
        relay: Relay | None,
    ) -> None:
        super().__init__(
            app, concurrency=options.concurrency, queues=options.queues, grace=options.grace_s, lease=options.lease_s
        )
        self._options = options
        self._parent = parent
        self._sent_keys: program_keys.Keys = {}
        self._turn = turn
        self._is_temporary = is_temporary
        self._inherited = journal
        self._journal = JournalWriter(journal)
        self._name = journal.consumer
        self._runner: _Runner = _Runner(app, self._journal, Stats(app.tasks) if options.http else None)
        self._task_processes = TaskProcesses(options, self._journal, self._runner.on_wait, self._fail)
        self._relay = relay
        self._watcher = Watcher(getattr(app, "watched_databases", {}) if options.relays_outbox else {})
        self._suspect_slots = asyncio.Semaphore(SUSPECTS_MAX)
        self._tasks_max = options.tasks_max or math.inf
        self._killable = {
            name
            for name, task in app.tasks.items()
            if task.timeout_s is not None and not inspect.iscoroutinefunction(task.function)
        }
        """The tasks that always run in a task process, because a thread cannot be stopped at their timeout."""

    async def run(self) -> None:
        """Run tasks, and the relay until they have finished. See `Worker.run`."""
        async with self._watcher.running():
            if self._relay is None:
                return await super().run()
            relaying = asyncio.create_task(self._relay.run())
            try:
                await super().run()
            finally:
                self._relay.stop()
                await relaying

    def retire(self, reason: str) -> None:
        """Take no more tasks, and exit when the running ones have finished. The supervisor starts a replacement."""
        if not self.is_stopping:
            self._stop.set()
            self.send_heartbeat()
            self._parent.send("retiring", reason)

    async def send_heartbeats(self) -> None:
        """Report to the supervisor, and do periodic housekeeping, until cancelled."""
        while True:
            self.send_heartbeat()
            self._journal.sweep()
            self._task_processes.stop_idle()
            if self._runner.threads.abandoned >= self.concurrency:
                self.retire("stuck_threads")
            elif reason := is_worn_out(self._options, self._started):
                self.retire(reason)
            await self._runner.pause(min([HEARTBEAT_S, *(each / 10 for each in self._leases_s.values())]))

    def send_heartbeat(self) -> None:
        """Send the number of running tasks, and the statistics since the previous heartbeat."""
        self._send_keys()
        stats = self._runner.stats
        self._parent.send("heartbeat", self._busy, stats)
        if stats is not None:
            self._runner.stats = Stats()
            if self._relay is not None:
                self._parent.send("outbox", self._watcher.highest(self._relay.lag))

    def _send_keys(self) -> None:
        if (keys := program_keys.all_keys()) != self._sent_keys:
            self._sent_keys = keys
            self._parent.send("keys", keys)

    async def _start_fetching(self, client: AsyncClient) -> None:
        client.leases.is_shared = True
        await asyncio.gather(*(self._adopt(client, entry) for entry in self._inherited.entries()))
        self._send_keys()
        self._parent.send("ready", self._leases_s, set(LOGGED))
        if self._is_temporary:
            self._stop.set()
        else:
            await super()._start_fetching(client)

    async def _adopt(self, client: AsyncClient, entry: Entry) -> None:
        """Run a task that was running when the previous process died, under the same lease and attempt."""
        queue = client.queue(entry.queue, str)
        listed = None
        with suppress(APIError):
            while listed is None:
                with suppress(Unavailable):
                    listed = await client.request("GET", f"{queue.path}/messages/{entry.id}")
        if listed is not None and (listed["state"], listed["attempts"]) == ("leased", entry.attempt):
            raw = listed | {"receipt": entry.receipt, "attempt": entry.attempt}
            lease_ms = round(1000 * self._leases_s.get(entry.queue, LEASE_S))
            message = AsyncMessage(queue, raw, lease_ms, is_repeat=True)
            self._journal.add(message, RUNNING)
            self._prefetcher.track(message)
            self._start_task(message, is_suspect=True)
        self._inherited.remove(entry)

    async def _shut_down(self) -> None:
        await super()._shut_down()
        await self._task_processes.close()

    def _on_fetched(self, error: Exception | None) -> None:
        # Add the new messages to the journal, the shared table that tells the supervisor which messages this process
        # holds. New messages are at the end of the buffer, so go backwards and stop at the first message that the
        # journal already has.
        for message in reversed(list(self._prefetcher.fetched.values())):
            if not self._journal.add(message):
                break
        super()._on_fetched(error)

    async def _execute(self, message: AsyncMessage[str], *, is_suspect: bool = False) -> Execution | None:
        self._journal.start(message)
        if self._started >= self._tasks_max:
            self.retire("max_tasks")
        try:
            if self._killable and _name_of(message) in self._killable:
                return await self._execute_apart(message, is_suspect=False)
            if not is_suspect:
                execution = await self._runner.execute(message)
                if message not in self._runner.inconclusive:
                    return execution
                self._runner.inconclusive.remove(message)
                message.queue.client.leases.recheck(message)
                await conclude(self.app, execution, self._runner.threads)
            return await self._execute_apart(message, is_suspect=True)
        finally:
            self._journal.finish(message)

    async def _execute_apart(self, message: AsyncMessage[str], *, is_suspect: bool) -> Execution | None:
        """Run a task in a task process. That process calls the failure hooks itself, unless it dies."""
        async with AsyncExitStack() as stack:
            if is_suspect:
                await stack.enter_async_context(self._suspect_slots)
            result, duration_s = await self._task_processes.run(message)
        if isinstance(result, Exception):
            return await self._runner.execute(message, result, duration_s)
        if result is None:
            self._runner.count(name if (name := _name_of(message)) in self.app.tasks else "", "interrupted", duration_s)
        else:
            self._runner.count(*result[1:4])
        return None


def _name_of(message: AsyncMessage[str]) -> str:
    """Return the name of a message's task, or "" if the message is not a task call."""
    try:
        return _read_name(message.body).task
    except ValueError, msgspec.DecodeError, RecursionError:
        return ""


def main(
    parent: Parent, options: WorkerOptions, journal: Journal, turn: Turn, is_temporary: bool, logged: set[str]
) -> None:
    """Run a worker process."""
    LOGGED.update(logged)
    logs.install_default_handler()
    try:
        app = find_app(options.target)
        share_keys(app.key)
        connection = connection_for_supervisor(app)
        relay = Relay(app.outbox, **app.connection) if app.outbox and options.relays_outbox else None
    except (ValueError, TrimaranError) as error:
        if not isinstance(error, AppNotFound):
            traceback.print_exc()
        parent.send("failed", isinstance(error, ValueError), str(error))
        return
    logs.set_levels(options.log_level)
    ignore_signals()
    parent.send("loaded", connection)
    _tune_garbage_collector()
    run_loop(_work(parent, SupervisedWorker(app, options, parent, journal, turn, is_temporary, relay)))


def _tune_garbage_collector() -> None:
    """Stop rescanning the imported modules, and let prefetched messages finish before a collection examines them."""
    gc.freeze()
    if gc.get_threshold()[0] == DEFAULT_GC_THRESHOLD:
        gc.set_threshold(GC_THRESHOLD)


async def _work(parent: Parent, worker: SupervisedWorker) -> None:
    loop = asyncio.get_running_loop()

    def on_command(command: Event) -> None:
        worker.stop()
        if command[0] == "force_stop":
            worker.force_stop()

    def on_supervisor_exit() -> None:
        loop.call_soon_threadsafe(on_command, ("force_stop",))
        time.sleep(3 * CANCEL_TIMEOUT_S)
        exit_now(1)

    def on_heartbeats_end(task: asyncio.Task[None]) -> None:
        log.error(
            "a task has cancelled the worker's own coroutines", exc_info=not task.cancelled() and task.exception()
        )
        exit_now(1)

    parent.listen(on_command, on_supervisor_exit)
    signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(worker.retire, "signal"))
    heartbeats = asyncio.create_task(worker.send_heartbeats())
    heartbeats.add_done_callback(on_heartbeats_end)
    try:
        await worker.run()
    except StartHookFailed as error:
        log.error("%s", error)
        exit_now(HOOK_FAILED)
    except TrimaranError as error:
        parent.send("failed", False, str(error))
    heartbeats.remove_done_callback(on_heartbeats_end)
    heartbeats.cancel()
    ignore_signals()
    worker.send_heartbeat()
    parent.send("stopped", worker.was_interrupted)
    if worker.has_running_tasks:  # A normal exit could wait for those tasks.
        await worker.app.close()
        log.warning("exiting with tasks still running: they did not stop when they were cancelled")
        exit_now(1)
