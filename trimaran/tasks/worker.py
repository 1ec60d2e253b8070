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

from trimaran.client.client import AsyncClient
from trimaran.client.codec import to_json
from trimaran.client.errors import NoAnswer, NotFound, TrimaranError
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration, milliseconds
from trimaran.client.prefetcher import Intake
from trimaran.client.queues import LEASE_S
from trimaran.tasks.app import App, Call
from trimaran.tasks.signature import CallBody

AT_A_TIME = 10
GRACE_S = 25.0
"""How long tasks that run may take when the worker is to stop: Kubernetes waits for 30 s."""
BREAK_OFF_S = 5.0
"""How long tasks have to clean up when they are broken off."""
AHEAD_S = 0.1
"""As many tasks are fetched ahead as have ended in this time: none that take long, so that nothing waits here for what
another worker could do; and of short ones enough to be busy until the next come."""
SHED_S = 1.0
"""How often tasks are handed back that were fetched while work was short, and now wait behind long ones."""
PROGRESS_S = 0.2
"""Progress is told no more often: every replica writes it down."""
PAUSE_S = 1.0
"""How long to wait after an error before messages are fetched again."""
log = logging.getLogger("trimaran")
_read_body = msgspec.json.Decoder(CallBody).decode


class Run:
    """The run of a task that is under way. `current()` has it."""

    def __init__(self, message: AsyncMessage[str]) -> None:
        self._message, self._loop = message, asyncio.get_running_loop()
        self.id, self.attempt, self.key = message.id, message.attempt, message.key
        self.queue, self.sent = message.queue.name, message.sent
        self._note: str | None = None
        self._telling: asyncio.Task[None] | None = None

    @property
    def is_cancelled(self) -> bool:
        """Whether going on is for nothing: somebody has cancelled it, or its lease was lost."""
        return self._message.is_lost

    def progress(self, value: Any) -> None:
        """Tell how far it is, in whatever words. This takes no time: of what is said quickly, the last is sent."""
        self._note = to_json(value)
        self._loop.call_soon_threadsafe(self._begin_telling)

    async def finish(self) -> None:
        """Wait until what was told last is known."""
        while self._telling is not None and not self._telling.done():
            await asyncio.wait({self._telling})

    def _begin_telling(self) -> None:
        if self._telling is None or self._telling.done():
            self._telling = asyncio.create_task(self._tell())

    async def _tell(self) -> None:
        while self._note is not None and self._message.is_held:
            note, self._note = self._note, None
            with suppress(TrimaranError):  # the next extension says what is wrong with the lease
                await self._message.note(note)
            await asyncio.sleep(PROGRESS_S)


_CURRENT: ContextVar[Run] = ContextVar("trimaran_run")


def current() -> Run:
    """The run of the task that calls this. Raises `LookupError` where none runs."""
    return _CURRENT.get()


class Worker:
    """Runs the tasks of an application. Functions that block have a thread each."""

    def __init__(
        self,
        app: App,
        *,
        at_a_time: int = AT_A_TIME,
        queues: Sequence[str] = (),
        grace: Duration = GRACE_S,
        lease: Duration = LEASE_S,
    ) -> None:
        """queues: only these; all that the tasks name if you give none. grace: see `GRACE_S`. lease: how soon others
        get what this worker runs, if it dies."""
        self.app, self.at_a_time, self._grace_s = app, at_a_time, milliseconds(grace) / 1000
        self._lease = lease
        self._busy = 0
        self._ended_s: deque[float] = deque()
        """When tasks have ended lately."""
        self._acks: set[asyncio.Future[bool | None]] = set()
        self._queues = queues or sorted({app.queue, *app.queues, *(task.queue for task in app.tasks.values())})
        self._threads = ThreadPoolExecutor(at_a_time, thread_name_prefix="task")
        self._running: set[asyncio.Task[None]] = set()
        self._stop, self._hurry = asyncio.Event(), asyncio.Event()
        self.has_broken_off = False
        """Whether tasks were not at their end when it stopped."""
        self._error: Exception | None = None
        self._blocking: set[Future[Any]] = set()

    @property
    def is_blocked(self) -> bool:
        """Whether something runs that cannot be stopped: functions in threads, and what does not hear of its end."""
        return bool(self._blocking or self._running)

    @property
    def is_stopping(self) -> bool:
        """Whether it was told to stop."""
        return self._stop.is_set()

    def stop(self) -> None:
        """Begin nothing new; `run` ends when all that runs has ended, or its time is over."""
        self._stop.set()

    def hurry(self) -> None:
        """Break off what still runs: other workers get it."""
        self._hurry.set()

    async def run(self) -> None:
        """Work until `stop`. Raises `Refused` if the cluster does not let it work."""
        async with self.app.own_client() as client:
            self._intake = Intake(self._tell, self._lease)
            beginning, stop = asyncio.create_task(self._begin_work(client)), asyncio.create_task(self._stop.wait())
            try:
                await asyncio.wait({beginning, stop}, return_when=asyncio.FIRST_COMPLETED)
                if beginning.done():
                    await beginning
                    while not stop.done():
                        await self._fit_intake()
                        await self._intake.shed()
                        await asyncio.wait({stop}, timeout=SHED_S)
            finally:
                self._stop.set()
                stop.cancel()
                beginning.cancel()
                await self._finish()
        if self._error is not None:
            raise self._error

    async def _begin_work(self, client: AsyncClient) -> None:
        """Create what is missing, as soon as a node answers, and fetch messages from then on."""
        while True:
            try:
                for name in self._queues:
                    await self.app.create_queue(client.queue(name, str))
                await self._schedule(client)
                break
            except NoAnswer as error:
                log.warning("the worker waits for the cluster: %s", error)
        await self._intake.go_on(self.at_a_time)
        for name in self._queues:
            await self._intake.begin(client.queue(name, str))
        log.info("%d tasks of %s, %d at a time", len(self.app.tasks), ", ".join(self._queues), self.at_a_time)

    async def _finish(self) -> None:
        """Hand back what was not begun, and let the others end."""
        for queue in self._intake.queues:
            await self._intake.end(queue)
        if self._running:
            log.info("stopping: %d tasks have %g s to end", len(self._running), self._grace_s)
            await self._all_ended()
        if self._running:
            self.has_broken_off = True
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running, timeout=BREAK_OFF_S)
        await self._intake.close()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _all_ended(self) -> None:
        """Wait for what runs, as long as it may take."""
        hurry = asyncio.create_task(self._hurry.wait())
        with suppress(TimeoutError):
            async with asyncio.timeout(self._grace_s):
                while self._running and not hurry.done():
                    await asyncio.wait({hurry, *self._running}, return_when=asyncio.FIRST_COMPLETED)
        hurry.cancel()

    async def _schedule(self, client: AsyncClient) -> None:
        """Have the cluster enqueue what is to run at set times. A plan that is there goes on as it was."""
        for plan in self.app.plans:
            task = plan.task
            wish = {"queue": task.queue, "message": {"body": task.signature.body({})}, "overlap": "skip", **plan.times}
            name = re.sub(r"[^A-Za-z0-9_-]", "-", f"{task.queue}-{task.name}")[:80]
            await client.request("PUT", f"/v1/schedules/{name}", wish)

    def _tell(self, error: Exception | None) -> None:
        """Begin what has come; or see to it that more comes."""
        if self._stop.is_set():
            return
        if error is not None:
            log.warning("no messages for %g s: %s", PAUSE_S, error)
            asyncio.get_running_loop().call_later(PAUSE_S, lambda: self._begin(self._recover(error)))
            return
        while self._intake.fetched and self._busy < self.at_a_time:
            receipt, message = next(iter(self._intake.fetched.items()))
            self._intake.unsettled[receipt] = self._intake.fetched.pop(receipt)
            if message.is_lost:
                del self._intake.unsettled[receipt]
            else:
                self._busy += 1
                self._begin(self._work(message))

    def _begin(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _recover(self, error: Exception) -> None:
        """Go on after an error, unless that would come to the same."""
        if self._stop.is_set():
            return
        if isinstance(error, TrimaranError) and not isinstance(error, NoAnswer | NotFound):
            self._error = error
            self.stop()
            return
        if isinstance(error, NotFound):
            async with self.app.own_client() as client:
                for name in self._queues:
                    with suppress(TrimaranError):
                        await self.app.create_queue(client.queue(name, str))
        await self._intake.go_on()

    async def _work(self, message: AsyncMessage[str]) -> None:
        message.acks_behind = self._acks
        try:
            async with message:
                body = _read_body(message.body)
                task = self.app.tasks.get(body.task)
                if task is None:
                    raise LookupError(f"this worker has no task {body.task}")
                call = Call(task, task.signature.read(body.arguments), dict(message.attributes), message)
                _CURRENT.set(run := Run(message))
                try:
                    message.result = task.signature.result_body(await self.app.around(call, lambda: self._call(call)))
                except Exception:
                    await run.finish()
                    raise
        finally:
            self._busy -= 1
            self._intake.unsettled.pop(message.receipt, None)
            self._ended_s.append(time.monotonic())
            self._tell(None)
            await self._fit_intake()

    async def _fit_intake(self) -> None:
        """Fetch as far ahead as tasks have ended lately: see `AHEAD_S`."""
        since_s = time.monotonic() - AHEAD_S
        while self._ended_s and self._ended_s[0] < since_s:
            self._ended_s.popleft()
        await self._intake.go_on(self.at_a_time + max(0, len(self._ended_s) - 1))

    async def _call(self, call: Call) -> Any:
        try:
            if inspect.iscoroutinefunction(call.task.function):
                return await call.task.signature.call(call.arguments)
            work = self._threads.submit(copy_context().run, _block, call)
            self._blocking.add(work)
            work.add_done_callback(self._blocking.discard)
            return await asyncio.wrap_future(work)
        except SystemExit as error:  # that is the task's end, and not the worker's
            raise RuntimeError(f"it has called sys.exit({error.code!r})") from error


def _block(call: Call) -> Any:
    try:
        return call.task.signature.call(call.arguments)
    except StopIteration as error:  # which would never come out of a future
        raise RuntimeError("it has raised StopIteration") from error
