"""The supervisor of `trimaran work`, which starts, replaces and stops worker processes, and protects their messages.

When a worker process dies, its prefetched messages are released without counting an attempt. The tasks that were
running stay in its journal, with their leases extended, and the next process runs each of them in a task process. So
only the culprit fails. Meanwhile the supervisor's own subscriptions, which have no credit, keep the cluster from
passing those messages on. They end if the whole worker dies.
"""

import asyncio
import logging
import math
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Coroutine
from contextlib import AsyncExitStack, suppress
from multiprocessing.sharedctypes import RawValue
from typing import Any

from trimaran.client.base_client import RELEASE_TIMEOUT_S
from trimaran.client.base_queue import LEASE_S
from trimaran.client.client import AsyncClient
from trimaran.client.errors import TrimaranError
from trimaran.client.leases import RECEIPTS_MAX
from trimaran.client.subscription import Subscription
from trimaran.client.transport import program_keys
from trimaran.client.workers import return_after_s, worker_params
from trimaran.outbox.store import Lag
from trimaran.supervision import monitoring, reload, worker_process
from trimaran.supervision.journal import RUNNING, Entry, Journal
from trimaran.supervision.options import WorkerOptions
from trimaran.supervision.processes import HOOK_FAILED, HOOK_FAILURES_MAX, Child, describe_exit, kill_group
from trimaran.supervision.status import Report, Stats, Status
from trimaran.tasks.runtime.runner import CANCEL_TIMEOUT_S

TICK_S = 0.25
"""Interval between checks of the worker processes, or a tenth of the lease if that is shorter."""
RESTART_DELAY_S = 1.0
"""Delay before replacing a worker process that exited before it was ready."""
BLOCKED_LEASES_MAX = 2
"""A process that is blocked for this many leases is killed, unless it can hold no other job.

Nodes may push messages to its free slots. Those never reach the journal, so each loses an attempt.
"""
BLOCKED_S_MIN = 5.0
"""A process is not killed for being blocked before this time, however short the lease is."""
HEALTHY_S = 120.0
"""The worker is unhealthy when it has had no running process for this long."""
EXIT_TIMEOUT_S = 2 * CANCEL_TIMEOUT_S
"""Time after the grace period in which a process must cancel its tasks, run its stop hooks and exit."""
UNRESPONSIVE_S = 2.0
"""After the grace period, a process whose last heartbeat is this old is killed at once."""
KILLED = -9
"""The exit code of a process that got SIGKILL, which is no sign of a broken application."""
log = logging.getLogger("trimaran")


class _Process:
    """The supervisor's record of a worker process. `heard_s` is the time of its last heartbeat."""

    def __init__(self, child: Child, journal: Journal) -> None:
        self.child = child
        self.journal = journal
        self.is_loaded = False
        self.is_ready = False
        self.is_leaving = False
        self.has_stopped = False
        self.heard_s = -math.inf
        self.grace_end_s = math.inf
        self.extended_s = -math.inf
        self.running = 0
        self.outbox_lag: Lag | None = None
        self.was_blocked = False
        self.error: Exception | None = None


class Supervisor:
    """Keeps `count` worker processes running until SIGTERM or SIGINT."""

    def __init__(self, options: WorkerOptions, count: int) -> None:
        self._options = options
        self._count = count
        self._leases_s: dict[str, float] = {}
        """The length of a lease in each queue, as the worker processes have reported it."""
        self._processes: set[_Process] = set()
        self._slots: set[asyncio.Task[None]] = set()
        self._missing_slots = count
        self._grace_s = return_after_s()
        self._presence: dict[Journal, list[Subscription[str]]] = {}
        self._extensions: set[asyncio.Task[None]] = set()
        self._turn: Any = RawValue("d")
        self._client: AsyncClient | None = None
        self._stopping = asyncio.Event()
        self._source_changed = asyncio.Event()
        self._has_been_ready = False
        self._logged: set[str] = set()
        self._was_interrupted = False
        self._error: Exception | None = None
        self._heard_s = time.monotonic()
        self._stats = Stats()
        self._restarts = Counter[str]()

    @property
    def _shortest_lease_s(self) -> float:
        return min(self._leases_s.values(), default=LEASE_S)

    async def run(self) -> int:
        """Return the exit code, which is 1 if running tasks were interrupted.

        Raises:
            ValueError: The application was not found.
            TrimaranError: The application failed to load, or the cluster rejected it.
        """
        loop = asyncio.get_running_loop()
        signal.signal(signal.SIGTERM, lambda *_: loop.call_soon_threadsafe(self._stop))
        signal.signal(signal.SIGINT, lambda *_: loop.call_soon_threadsafe(self._interrupt))
        async with AsyncExitStack() as stack:
            if self._options.http:
                await stack.enter_async_context(monitoring.serve(self._options.http, self._report))
            if self._options.reload:
                stack.callback(asyncio.create_task(reload.watch(self._reload)).cancel)
            while self._fill_slots():
                done, _ = await asyncio.wait(self._slots, timeout=min(TICK_S, self._shortest_lease_s / 10))
                self._slots -= done
                for slot in done:
                    slot.result()
                for process in self._processes:
                    self._check(process)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)
        if self._client is not None:
            await self._client.close()
        if self._error is not None:
            raise self._error
        return int(self._was_interrupted)

    def _fill_slots(self) -> bool:
        """Start the missing slots, and return whether there is any slot.

        Replacements wait while the leaving processes use up the concurrency, which limits the number of processes.
        """
        leaving = sum(process.running for process in self._processes if process.is_leaving)
        if leaving < self._count * self._options.concurrency and not self._stopping.is_set():
            self._slots |= {asyncio.create_task(self._keep_slot()) for _ in range(self._missing_slots)}
            self._missing_slots = 0
        return bool(self._slots)

    async def _keep_slot(self) -> None:
        """Run a process, and replace it whenever it crashes. All of these processes use the same journal.

        A process that leaves in an orderly way is replaced by a new slot while it finishes its tasks. If it crashes
        during that time, a temporary process finishes them.
        """
        journal = Journal(self._options.concurrency)
        is_temporary = False
        hook_failures = 0
        while not self._stopping.is_set():
            source_changed = self._source_changed
            child = Child(worker_process.main, self._options, journal, self._turn, is_temporary, self._logged)
            process = _Process(child, journal)
            process.is_leaving = is_temporary
            self._processes.add(process)
            code = await self._follow(process)
            hook_failures = hook_failures + 1 if code == HOOK_FAILED and not process.is_ready else 0
            if hook_failures >= (HOOK_FAILURES_MAX if self._has_been_ready else 1):
                process.error = TrimaranError("a start hook failed: see its exception in the log")
            await self._recover(process, code)
            self._processes.remove(process)
            is_temporary = process.is_leaving
            if is_temporary and not journal.entries():
                break
            if not process.is_ready:
                if not journal.entries():  # A worker that cannot start must not stay the active consumer of a queue.
                    await self._stay_present(journal, [])
                waits = [asyncio.create_task(event.wait()) for event in (self._stopping, source_changed)]
                timeout_s = None if self._options.reload else RESTART_DELAY_S
                await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                for wait in waits:
                    wait.cancel()
        await self._release(journal, journal.entries())
        await self._stay_present(journal, [])

    async def _stay_present(self, journal: Journal, queues: list[str]) -> None:
        """Subscribe to exactly these queues under the name of a journal's processes."""
        previous = self._presence.pop(journal, [])
        if self._client is not None and self._grace_s is not None and queues:
            params = worker_params(journal.consumer, self._shortest_lease_s, self._grace_s)
            self._presence[journal] = [
                Subscription(self._client.queue(name, str), params, self._client.start_release, lambda error: None)
                for name in queues
            ]
            for subscription in self._presence[journal]:
                subscription.start()
        for subscription in previous:
            await subscription.stop()

    async def _follow(self, process: _Process) -> int:
        """Handle a process's events, and return its exit code."""
        while True:
            match await process.child.events.get():
                case ("heartbeat", running, stats):
                    process.running = running
                    self._heard_s = time.monotonic()
                    process.heard_s = self._heard_s
                    if stats is not None:
                        self._stats.merge(stats)
                case ("keys", keys):
                    program_keys.remember(keys)
                case ("outbox", lag):
                    process.outbox_lag = lag
                case ("loaded", connection):
                    process.is_loaded = True
                    process.heard_s = time.monotonic()
                    if self._client is None or self._options.reload:
                        previous, self._client = self._client, AsyncClient(**connection)
                        if previous is not None:
                            await previous.close()
                case ("ready", leases_s, logged):
                    self._logged |= logged
                    self._leases_s |= leases_s
                    process.is_ready = True
                    self._has_been_ready = True
                    # A reload replaces the client, so the presence must then be announced again.
                    if self._options.reload or process.journal not in self._presence:
                        await self._stay_present(process.journal, list(leases_s))
                case ("retiring", reason):
                    self._replace(process, reason)
                case ("failed", is_usage_error, text):
                    process.error = ValueError(text) if is_usage_error else TrimaranError(text)
                case ("stopped", was_interrupted):
                    process.has_stopped = True
                    process.grace_end_s = min(process.grace_end_s, time.monotonic())
                    self._was_interrupted |= was_interrupted and self._stopping.is_set()
                case ("exited", code):
                    process.running = 0
                    return int(code)

    async def _recover(self, process: _Process, code: int) -> None:
        """Clean up after a process that has exited. Suspects stay in its journal."""
        journal = process.journal
        entries = process.journal.entries()
        running = [entry for entry in entries if entry.state == RUNNING]
        for entry in running:
            if entry.pid:
                kill_group(entry.pid)
        was_asked_to_stop = process.grace_end_s < math.inf
        if process.error is not None or not (process.is_ready or was_asked_to_stop):
            self._failed_to_start(process, code)
        elif not process.has_stopped and process.is_loaded:
            tasks = "1 task" if len(running) == 1 else f"{len(running)} tasks"
            log.error("worker process %d %s with %s running", process.child.pid, describe_exit(code), tasks)
            self._was_interrupted |= self._stopping.is_set() and bool(running)
            self._restarts["blocked" if process.was_blocked else "crash"] += 1
        kept = running if process.is_ready and not was_asked_to_stop else []
        for entry in kept:
            journal.keep(entry)
        await self._release(journal, [entry for entry in entries if entry not in kept])

    def _failed_to_start(self, process: _Process, code: int) -> None:
        """Exit if the first processes cannot start or the cluster rejects one. Otherwise the slot tries again."""
        error = process.error or TrimaranError(f"the worker process {describe_exit(code)} during start-up")
        if self._options.reload:
            log.error("%s; waiting for a source file to change", error)
        elif (self._has_been_ready or code == KILLED) and not (process.is_loaded and process.error):
            log.error("%s; trying again", error)
        else:
            self._error = self._error or error
            self._stop()

    def _check(self, process: _Process) -> None:
        """Extend the leases of a process that cannot do so itself, and kill a process that is overdue."""
        now_s = time.monotonic()
        lease_s = self._shortest_lease_s
        silent_s = now_s - process.heard_s
        entries = process.journal.entries()
        if (silent_s > lease_s / 5 or not process.is_ready) and now_s - process.extended_s > lease_s / 4 and entries:
            process.extended_s = now_s
            self._in_background(self._extend(entries))
        if process.child.has_exited or process.was_blocked:
            return
        is_unresponsive = silent_s > UNRESPONSIVE_S and not process.has_stopped
        is_blocked = process.is_ready and silent_s > max(BLOCKED_S_MIN, BLOCKED_LEASES_MAX * lease_s)
        if now_s > process.grace_end_s + (0 if is_unresponsive else EXIT_TIMEOUT_S):
            reason = "it did not stop in time"
        elif any(entry.state == RUNNING and 0 < entry.deadline_s < now_s for entry in entries):
            reason = "a task has not stopped at its timeout"
        elif is_blocked and not process.has_stopped and (self._options.concurrency > 1 or len(entries) > 1):
            reason = f"a task has blocked it for {silent_s:.0f} s"
        else:
            return
        log.error("killing worker process %d: %s", process.child.pid, reason)
        process.was_blocked = True
        process.child.kill()

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._extensions.add(task)
        task.add_done_callback(self._extensions.discard)

    async def _extend(self, entries: list[Entry]) -> None:
        assert self._client is not None, "a process that has held messages has sent its connection"
        for name, receipts in _receipts_by_queue(entries).items():
            lease_s = self._leases_s.get(name, LEASE_S)
            for start in range(0, len(receipts), RECEIPTS_MAX):
                params = {"receipts": receipts[start : start + RECEIPTS_MAX], "lease_ms": round(1000 * lease_s)}
                path = f"{self._client.queue(name).path}/extend"
                with suppress(TrimaranError, TimeoutError):
                    async with asyncio.timeout(lease_s):
                        await self._client.nodes.request(
                            "POST", path, params, deduplicate=False, response_timeout_s=max(1.0, lease_s / 5)
                        )

    async def _release(self, journal: Journal, entries: list[Entry]) -> None:
        """Release messages without counting an attempt, and remove them from the journal."""
        with suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_TIMEOUT_S):
                for name, receipts in _receipts_by_queue(entries).items():
                    assert self._client is not None, "a process that has held messages has sent its connection"
                    await self._client.queue(name).release(receipts)
        for entry in entries:
            journal.remove(entry)

    def _replace(self, process: _Process, reason: str) -> None:
        """Request a new slot for a process that takes no more tasks."""
        if not (process.is_leaving or self._stopping.is_set()):
            log.info("replacing worker process %d: %s", process.child.pid, reason)
            process.is_leaving = True
            self._restarts[reason] += 1
            self._missing_slots += 1

    def _reload(self, path: str) -> None:
        log.info("%s has changed", path)
        self._source_changed.set()
        self._source_changed = asyncio.Event()
        for process in self._processes:
            if not process.child.has_exited:
                self._replace(process, "reload")
                self._ask_to_stop(process, self._options.grace_s)

    def _interrupt(self) -> None:
        self._stop(is_forced=self._stopping.is_set())

    def _stop(self, *, is_forced: bool = False) -> None:
        self._stopping.set()
        for process in self._processes:
            self._ask_to_stop(process, 0 if is_forced else self._options.grace_s)

    def _ask_to_stop(self, process: _Process, grace_s: float) -> None:
        process.grace_end_s = min(process.grace_end_s, time.monotonic() + grace_s)
        if process.is_loaded:
            process.child.send("stop" if grace_s else "force_stop")
        else:
            # The process is still importing the application, so it has fetched nothing.
            process.child.kill()

    def _report(self) -> Report:
        status = self._status()
        latest = max(self._processes, key=lambda each: each.heard_s, default=None)
        return Report(
            unhealthy="" if status.is_healthy else "no worker process is running",
            unready="" if status.ready_processes else "no worker process is taking tasks",
            lag=None if latest is None else latest.outbox_lag,
            workers=status,
        )

    def _status(self) -> Status:
        ready = [each for each in self._processes if each.is_ready and not (each.is_leaving or each.child.has_exited)]
        return Status(
            is_healthy=any(each.is_ready for each in self._processes) or time.monotonic() - self._heard_s < HEALTHY_S,
            ready_processes=0 if self._stopping.is_set() else len(ready),
            running_tasks=sum(process.running for process in self._processes),
            restarts=self._restarts,
            stats=self._stats,
        )


def _receipts_by_queue(entries: list[Entry]) -> dict[str, list[str]]:
    receipts = defaultdict(list)
    for entry in entries:
        receipts[entry.queue].append(entry.receipt)
    return receipts
