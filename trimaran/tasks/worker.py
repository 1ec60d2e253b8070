"""Workers: they run the tasks of an application, so many at a time, until they are told to stop."""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any

import msgspec

from trimaran.client.aliases import Aliased
from trimaran.client.client import AsyncClient
from trimaran.client.codec import to_json
from trimaran.client.errors import NotFound, TrimaranError, Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration, milliseconds
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.queues import LEASE_S
from trimaran.tasks.app import App, Call
from trimaran.tasks.signature import CallBody

CONCURRENCY = 10
GRACE_S = 25.0
"""How long tasks that run may take when the worker is to stop: Kubernetes waits for 30 s."""
CANCEL_TIMEOUT_S = 5.0
"""How long tasks have to clean up when they are broken off."""
PREFETCH_WINDOW_S = 0.1
"""As many tasks are fetched ahead as have ended in this time: none that take long, so that nothing waits here for what
another worker could do; and of short ones enough to be busy until the next come."""
RELEASE_INTERVAL_S = 1.0
"""How often tasks are handed back that were fetched while work was short, and now wait behind long ones."""
PROGRESS_INTERVAL_S = 0.2
"""Progress is told no more often: every replica writes it down."""
ERROR_BACKOFF_S = 1.0
"""How long to wait after an error before messages are fetched again."""
log = logging.getLogger("trimaran")
_read_body = msgspec.json.Decoder(CallBody).decode


class RunningTask(Aliased):
    """The run of a task that is under way. `current_task()` has it."""

    def __init__(self, message: AsyncMessage[str]) -> None:
        self._message, self._loop = message, asyncio.get_running_loop()
        self.id, self.attempt, self.key = message.id, message.attempt, message.key
        self.queue, self.sent_at = message.queue.name, message.sent_at
        self._note: str | None = None
        self._reporter: asyncio.Task[None] | None = None

    @property
    def is_cancelled(self) -> bool:
        """Whether going on is for nothing: somebody has cancelled it, or its lease was lost."""
        return self._message.is_lost

    def progress(self, value: Any) -> None:
        """Tell how far it is, in whatever words. This takes no time: of what is said quickly, the last is sent."""
        self._note = to_json(value)
        self._loop.call_soon_threadsafe(self._start_reporter)

    async def flush(self) -> None:
        """Wait until what was told last is known."""
        while self._reporter is not None and not self._reporter.done():
            await asyncio.wait({self._reporter})

    def _start_reporter(self) -> None:
        if self._reporter is None or self._reporter.done():
            self._reporter = asyncio.create_task(self._report())

    async def _report(self) -> None:
        while self._note is not None and self._message.is_held:
            note, self._note = self._note, None
            with suppress(TrimaranError):  # the next extension says what is wrong with the lease
                await self._message.note(note)
            await asyncio.sleep(PROGRESS_INTERVAL_S)


_CURRENT: ContextVar[RunningTask] = ContextVar("trimaran_run")


def current_task() -> RunningTask:
    """The run of the task that calls this. Raises `LookupError` where none runs."""
    return _CURRENT.get()


class Worker(Aliased):
    """Runs the tasks of an application. Functions that block have a thread each."""

    def __init__(
        self,
        app: App,
        *,
        concurrency: int = CONCURRENCY,
        queues: Sequence[str] = (),
        grace: Duration = GRACE_S,
        lease: Duration = LEASE_S,
    ) -> None:
        """queues: only these; all that the tasks name if you give none. grace: see `GRACE_S`. lease: how soon others
        get what this worker runs, if it dies."""
        self.app, self.concurrency, self._grace_s = app, concurrency, milliseconds(grace) / 1000
        self._lease = lease
        self._busy = 0
        self._finished_s: deque[float] = deque()
        """When tasks have ended lately."""
        self._acks: set[asyncio.Future[bool | None]] = set()
        self._queues = queues or sorted({app.queue, *app.queues, *(task.queue for task in app.tasks.values())})
        self._threads = ThreadPoolExecutor(concurrency, thread_name_prefix="task")
        self._running: set[asyncio.Task[None]] = set()
        self._stop, self._force_stop = asyncio.Event(), asyncio.Event()
        self.was_interrupted = False
        """Whether tasks were not at their end when it stopped."""
        self._error: Exception | None = None
        self._blocking: set[Future[Any]] = set()

    @property
    def has_running_tasks(self) -> bool:
        """Whether something runs that cannot be stopped: functions in threads, and what does not hear of its end."""
        return bool(self._blocking or self._running)

    @property
    def is_stopping(self) -> bool:
        """Whether it was told to stop."""
        return self._stop.is_set()

    def stop(self) -> None:
        """Begin nothing new; `run` ends when all that runs has ended, or its time is over."""
        self._stop.set()

    def force_stop(self) -> None:
        """Break off what still runs: other workers get it."""
        self._force_stop.set()

    async def run(self) -> None:
        """Work until `stop`. Raises `APIError` if the cluster does not let it work."""
        async with self.app.create_client() as client:
            self._prefetcher = Prefetcher(self._dispatch, self._lease)
            startup, stop = asyncio.create_task(self._start(client)), asyncio.create_task(self._stop.wait())
            try:
                await asyncio.wait({startup, stop}, return_when=asyncio.FIRST_COMPLETED)
                if startup.done():
                    await startup
                    while not stop.done():
                        await self._adjust_prefetch()
                        await self._prefetcher.release_surplus()
                        await asyncio.wait({stop}, timeout=RELEASE_INTERVAL_S)
            finally:
                self._stop.set()
                stop.cancel()
                startup.cancel()
                await self._shut_down()
        if self._error is not None:
            raise self._error

    async def _start(self, client: AsyncClient) -> None:
        """Create what is missing, as soon as a node answers, and fetch messages from then on."""
        while True:
            try:
                for name in self._queues:
                    await self.app.create_queue(client.queue(name, str))
                await self._schedule(client)
                break
            except Unavailable as error:
                log.warning("the worker waits for the cluster: %s", error)
        await self._prefetcher.resume(self.concurrency)
        for name in self._queues:
            await self._prefetcher.add_queue(client.queue(name, str))
        log.info("%d tasks of %s, %d at a time", len(self.app.tasks), ", ".join(self._queues), self.concurrency)

    async def _shut_down(self) -> None:
        """Hand back what was not begun, and let the others end."""
        for queue in self._prefetcher.queues:
            await self._prefetcher.remove_queue(queue)
        if self._running:
            log.info("stopping: %d tasks have %g s to end", len(self._running), self._grace_s)
            await self._wait_for_running()
        if self._running:
            self.was_interrupted = True
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running, timeout=CANCEL_TIMEOUT_S)
        await self._prefetcher.close()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _wait_for_running(self) -> None:
        """Wait for what runs, as long as it may take."""
        force_stop = asyncio.create_task(self._force_stop.wait())
        with suppress(TimeoutError):
            async with asyncio.timeout(self._grace_s):
                while self._running and not force_stop.done():
                    await asyncio.wait({force_stop, *self._running}, return_when=asyncio.FIRST_COMPLETED)
        force_stop.cancel()

    async def _schedule(self, client: AsyncClient) -> None:
        """Have the cluster enqueue what is to run at set times. A plan that is there goes on as it was."""
        for schedule in self.app.schedules:
            task = schedule.task
            params = {
                "queue": task.queue,
                "message": {"body": task.signature.body({})},
                "overlap": "skip",
                **schedule.times,
            }
            name = re.sub(r"[^A-Za-z0-9_-]", "-", f"{task.queue}-{task.name}")[:80]
            await client.request("PUT", f"/v1/schedules/{name}", params)

    def _dispatch(self, error: Exception | None) -> None:
        """Begin what has come; or see to it that more comes."""
        if self._stop.is_set():
            return
        if error is not None:
            log.warning("no messages for %g s: %s", ERROR_BACKOFF_S, error)
            asyncio.get_running_loop().call_later(ERROR_BACKOFF_S, lambda: self._spawn(self._recover(error)))
            return
        while self._prefetcher.fetched and self._busy < self.concurrency:
            receipt, message = next(iter(self._prefetcher.fetched.items()))
            self._prefetcher.unsettled[receipt] = self._prefetcher.fetched.pop(receipt)
            if message.is_lost:
                del self._prefetcher.unsettled[receipt]
            else:
                self._busy += 1
                self._spawn(self._process(message))

    def _spawn(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _recover(self, error: Exception) -> None:
        """Go on after an error, unless that would come to the same."""
        if self._stop.is_set():
            return
        if isinstance(error, TrimaranError) and not isinstance(error, Unavailable | NotFound):
            self._error = error
            self.stop()
            return
        if isinstance(error, NotFound):
            async with self.app.create_client() as client:
                for name in self._queues:
                    with suppress(TrimaranError):
                        await self.app.create_queue(client.queue(name, str))
        await self._prefetcher.resume()

    async def _process(self, message: AsyncMessage[str]) -> None:
        message.pending_acks = self._acks
        try:
            async with message:
                body = _read_body(message.body)
                task = self.app.tasks.get(body.task)
                if task is None:
                    raise LookupError(f"this worker has no task {body.task}")
                call = Call(task, task.signature.read(body.arguments), dict(message.attributes), message)
                _CURRENT.set(run := RunningTask(message))
                try:
                    message.result = task.signature.result_body(
                        await self.app.apply_middleware(call, lambda: self._call(call))
                    )
                except Exception:
                    await run.flush()
                    raise
        finally:
            self._busy -= 1
            self._prefetcher.unsettled.pop(message.receipt, None)
            self._finished_s.append(time.monotonic())
            self._dispatch(None)
            await self._adjust_prefetch()

    async def _adjust_prefetch(self) -> None:
        """Fetch as far ahead as tasks have ended lately: see `PREFETCH_WINDOW_S`."""
        since_s = time.monotonic() - PREFETCH_WINDOW_S
        while self._finished_s and self._finished_s[0] < since_s:
            self._finished_s.popleft()
        await self._prefetcher.resume(self.concurrency + max(0, len(self._finished_s) - 1))

    async def _call(self, call: Call) -> Any:
        try:
            if inspect.iscoroutinefunction(call.task.function):
                return await call.task.signature.call(call.arguments)
            work = self._threads.submit(copy_context().run, _call_blocking, call)
            self._blocking.add(work)
            work.add_done_callback(self._blocking.discard)
            return await asyncio.wrap_future(work)
        except SystemExit as error:  # that is the task's end, and not the worker's
            raise RuntimeError(f"it has called sys.exit({error.code!r})") from error


def _call_blocking(call: Call) -> Any:
    try:
        return call.task.signature.call(call.arguments)
    except StopIteration as error:  # which would never come out of a future
        raise RuntimeError("it has raised StopIteration") from error
