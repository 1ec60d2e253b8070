"""`current_task()`: a running task's view of its own job."""

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from trimaran.client.codec import from_json, to_json
from trimaran.client.errors import RetryLater, TrimaranError
from trimaran.client.messages import NOTE_BYTES_MAX, AsyncMessage
from trimaran.client.pickling import ProcessBound
from trimaran.tasks.retries import AttemptLimits, RetryPolicy
from trimaran.tasks.status import observe

PROGRESS_INTERVAL_S = 0.2
"""Minimum interval between a task's progress reports, because every replica writes each one to disk."""


class RunningTask(ProcessBound):
    """The current execution of a task, returned by `current_task()`.

    Attributes:
        id: The job's id.
        attempt: The number of this attempt, starting at 1.
        key: The job's lookup key; empty if it has none.
        queue: The name of the job's queue.
        sent_at: The time at which the job was enqueued.
        retry: The retry policy. A task that runs other functions, each with its own policy, can replace it.
    """

    def __init__(
        self, message: AsyncMessage[str], retry: RetryPolicy | None = None, limits: AttemptLimits | None = None
    ) -> None:
        self.retry = retry or RetryPolicy()
        self._limits = limits or AttemptLimits()
        self._message = message
        self._loop = asyncio.get_running_loop()
        self.id = message.id
        self.attempt = message.attempt
        self.key = message.key
        self.queue = message.queue.name
        self.sent_at = message.sent_at
        self._note: str | None = None
        """The report that has not been sent yet."""
        self._latest: str | None = None
        self._has_ended = False
        self._reporter: asyncio.Task[None] | None = None

    @property
    def is_cancelled(self) -> bool:
        """Whether the job was cancelled or its lease was lost. If so, the task should stop."""
        return self._message.is_lost

    def will_retry(self, error: Exception) -> bool:
        """Whether the job runs again if this attempt raises `error`."""
        return isinstance(error, RetryLater) or not self.retry.is_final(error, self.attempt, self._limits)

    def progress(self, value: Any) -> None:
        """Report progress, for `Job.progress` to return.

        This does not block. If reports come in quick succession, only the latest is sent.

        Args:
            value: Any JSON-serializable value of up to 64 KiB.

        Raises:
            ValueError: The value is too large.
        """
        note = to_json(value)
        if (size := len(note.encode())) > NOTE_BYTES_MAX:
            raise ValueError(f"a progress report has at most {NOTE_BYTES_MAX} bytes, not {size}: report less")
        if self._has_ended:  # The thread of an attempt that was cancelled or has timed out may still be running.
            return
        self._note = note
        self._latest = note
        self._loop.call_soon_threadsafe(self._start_reporter)

    def last_progress(self) -> Any:
        """Return the job's latest progress report, also of an earlier attempt, or None. A long task can resume from it.

        The report arrives as plain JSON. After a crash, the reports of the last moments may be missing.

        Raises:
            RuntimeError: The caller is an `async` task, which must await `alast_progress`.
        """
        if asyncio._get_running_loop() is self._loop:
            raise RuntimeError("last_progress() would block the worker: write `await current_task().alast_progress()`")
        return asyncio.run_coroutine_threadsafe(self._read_progress(), self._loop).result()

    async def alast_progress(self) -> Any:
        """The asyncio version of `last_progress`."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._read_progress(), self._loop))

    async def _read_progress(self) -> Any:
        note = self._latest or (await observe(self._message.queue.client, self.queue, self.id)).note
        return None if note is None else from_json(note, Any)

    async def end_reports(self) -> None:
        """Internal: accept no more progress reports, and send the latest."""
        self._has_ended = True
        await self.flush()

    async def flush(self) -> None:
        """Wait until the latest progress report has been sent."""
        if self._note is not None:  # An `async` task may have ended before the event loop started the reporter.
            self._start_reporter()
        while self._reporter is not None and not self._reporter.done():
            await asyncio.wait({self._reporter})

    def _start_reporter(self) -> None:
        if self._reporter is None or self._reporter.done():
            self._reporter = asyncio.create_task(self._report())

    async def _report(self) -> None:
        while self._note is not None and self._message.is_held:
            note, self._note = self._note, None
            with suppress(TrimaranError):  # The next lease extension detects a lost lease.
                await self._message.note(note)
            await asyncio.sleep(PROGRESS_INTERVAL_S)


CURRENT: ContextVar[RunningTask] = ContextVar("trimaran_run")


def current_task() -> RunningTask:
    """Return the task execution that the calling code belongs to. Raises `LookupError` outside a task."""
    return CURRENT.get()
