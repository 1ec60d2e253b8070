"""One delivery of a task message: decode the call, run it through the middleware, and settle the message."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from datetime import UTC, datetime
from functools import partial
from typing import Any, Literal, Protocol

from trimaran.client.errors import DeadLetter, RetryLater, TrimaranError
from trimaran.client.messages import AsyncMessage, describe_error
from trimaran.client.options import delay_ms_of
from trimaran.client.tracebacks import format_traceback
from trimaran.tasks.app import App
from trimaran.tasks.completion import complete
from trimaran.tasks.hooks import Failure
from trimaran.tasks.middleware import Call
from trimaran.tasks.ownership import RESULT_BYTES_MAX, marked
from trimaran.tasks.retries import AttemptLimits, RetryPolicy, read_limits
from trimaran.tasks.running import CURRENT, RunningTask
from trimaran.tasks.schedules import is_obsolete
from trimaran.tasks.signature import NO_RESULT, UnknownCall, read_body
from trimaran.tasks.task import BoundTask
from trimaran.tasks.workflows.builder import Workflow
from trimaran.tasks.workflows.continuation import continue_as, plan_continuation
from trimaran.tasks.workflows.fallback.messages import CONTROL_TASK, Run
from trimaran.tasks.workflows.fallback.steps import handle_control
from trimaran.tasks.workflows.plan import Plan, StepInfo
from trimaran.tasks.workflows.steps import encode_result, finish_step, read_call, start_step

Outcome = Literal["done", "retry", "failed", "postponed", "interrupted"]
"""How an attempt ended. `failed` is final. `interrupted` means a lost lease, a cancelled job, or a shutdown."""
DEPLOYMENT_S = 3600.0
"""A younger job whose task is unknown is postponed without using an attempt, as a deployment may be in progress."""
POSTPONE_MAX_S = 30.0
FLUSH_S = 1.0
"""The longest time for which a task that a shutdown interrupts sends its last progress report."""
log = logging.getLogger("trimaran")


class Runner(Protocol):
    """The worker's way to run a task's function. The `run_` methods are called inside the middleware.

    An `Exception` that they raise, such as a timeout, is an ordinary failure of the attempt.
    """

    is_interrupting: bool
    """Whether the worker is cancelling its tasks in order to shut down."""

    async def run_async(self, call: Call, coroutine: Awaitable[Any]) -> Any:
        """Await the task's coroutine, and return its result."""

    async def run_blocking(self, call: Call, function: Callable[[], Any]) -> Any:
        """Call `function` outside the event loop, and return its result. It carries its own context variables."""

    def on_wait(self, message: AsyncMessage[str]) -> None:
        """Record that a workflow's step has run, and waits until the cluster accepts its result."""


class UnknownTask(LookupError):
    """The message names a task, a parameter or a schedule that the worker's application does not have."""


class Execution:
    """Runs the call in one message.

    Attributes:
        name: The name of the task; empty if the message is not a task call.
        call: The decoded call; None until `run` has decoded it, or if that failed.
        outcome: How the attempt ended, once `run` has returned.
        error: The exception that ended the attempt, if any.
    """

    def __init__(self, app: App, message: AsyncMessage[str], runner: Runner) -> None:
        self._app = app
        self.message = message
        self._runner = runner
        self.name = ""
        self.call: Call | None = None
        self.outcome: Outcome = "interrupted"
        self.error: Exception | None = None
        self._running: RunningTask | None = None
        self._has_called_function = False
        self._planned: tuple[object, Plan] | None = None
        """The work that the function has returned, and its plan."""

    @property
    def failure(self) -> Failure | None:
        """The argument for the `on_failure` hooks if the job was dead-lettered, and otherwise None."""
        if self.outcome != "failed" or self.error is None:
            return None
        message = self.message
        arguments = self.call.arguments if self.call else {}
        return Failure(self.name, message.id, message.queue.name, message.attempt, arguments, self.error)

    async def run(self, failure: Exception | None = None) -> None:
        """Run the task and settle the message. Call it in an asyncio task of its own, which a lost lease cancels.

        Raises only `CancelledError`, after releasing the message, if the worker cancels that asyncio task. If `failure`
        is given, the task has already run in a process that died, and the attempt fails with it instead of running.
        """
        async with self.message:
            try:
                await self._attempt(failure)
            except Exception as error:
                self.error = error
                await self._settle_failure(error)
                raise
            self.outcome = "done"
        if self.message.is_lost:
            self.outcome = "interrupted"

    async def _attempt(self, failure: Exception | None) -> None:
        message = self.message
        body = read_body(message.body)
        self.name = body.task
        if body.task == CONTROL_TASK:
            return await handle_control(self._app, message, body)
        try:
            task = await self._app.find_task(body)
        except LookupError as missing:
            raise self._unknown(str(missing)) from missing.__cause__
        self.name = task.name
        if "schedule" in message.raw and await is_obsolete(self._app, message, body):
            schedule = message.raw["schedule"]
            raise self._unknown(
                f"task {task.name} does not have the schedule {schedule} on this worker. If the schedule was removed "
                f"from the code, or the task has moved, run: trimaran schedules delete {schedule}"
            )
        try:
            arguments, step = read_call(self._app, task, body)
            if type(step) is StepInfo:
                await start_step(self._app, message, task, step, arguments)
        except UnknownCall as error:
            raise self._unknown(str(error)) from None
        self.call = call = Call(task, arguments, dict(message.attributes), message)
        limits = self._app.attempt_limits.get(message.queue.name, AttemptLimits())
        self._running = running = RunningTask(message, task.retry, limits)
        running.key = body.key or message.key
        if failure is not None:
            raise failure
        CURRENT.set(running)
        on_wait = partial(self._runner.on_wait, message)
        if isinstance(step, Run):
            # Middleware may ack a step to skip it. In the fallback engine, a plain ack would end the whole workflow.
            finish = partial(finish_step, self._app, message, task, step, None, on_wait)
            message.ack = lambda note=None: finish()  # type: ignore[method-assign]
        try:
            result = await self._app.apply_middleware(call, partial(self._call_function, call))
            if result is None and message.is_held and not self._has_called_function:
                raise DeadLetter("the task has not run, because middleware returned None without awaiting call_next()")
            if isinstance(result, BoundTask | Workflow):
                return await continue_as(self._app, message, task.name, step, await self._plan(result), on_wait)
            if step is not None:
                return await finish_step(self._app, message, task, step, result, on_wait)
            note = encode_result(task, result, RESULT_BYTES_MAX)
            message.result = marked(note, task.name)
            if note.startswith(NO_RESULT):
                log.warning("task %s, job %d of %s has %r", task.name, message.id, message.queue.name, note)
        except BaseException as error:
            if _is_interruption(error, is_requested=message.is_lost or self._runner.is_interrupting):
                if isinstance(error, asyncio.CancelledError) and message.is_held:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(running.end_reports(), FLUSH_S)
                raise
            await running.end_reports()
            if isinstance(error, Exception):
                raise
            raise _as_exception(error) from error

    async def _call_function(self, call: Call) -> Any:
        self._has_called_function = True
        signature = call.task.signature
        if signature.is_async:
            result = signature.call(call.arguments)
        else:
            result = await self._runner.run_blocking(call, partial(copy_context().run, _call_blocking, call))
        try:
            result = await complete(result, "task", partial(self._runner.run_async, call))
        except (SystemExit, KeyboardInterrupt) as error:
            raise _as_exception(error) from error
        if isinstance(result, BoundTask | Workflow):
            await self._plan(result)  # Inside the middleware, the new steps get the task's trace and context variables.
        return result

    async def _plan(self, work: BoundTask[Any] | Workflow) -> Plan:
        if self._planned is None or self._planned[0] is not work:
            self._planned = work, await plan_continuation(self._app, work)
        return self._planned[1]

    def _unknown(self, reason: str) -> Exception:
        """Return the exception for a call that only a newer release of the application may be able to run."""
        age_s = (datetime.now(UTC) - self.message.sent_at).total_seconds()
        if age_s >= DEPLOYMENT_S:
            return UnknownTask(reason)
        log.warning("postponing %r from %s for another worker: %r", self.message, self.message.queue.name, reason)
        return RetryLater(min(max(1.0, age_s / 4), POSTPONE_MAX_S), reason)

    async def _settle_failure(self, error: Exception) -> None:
        """Retry or dead-letter the job, as the task's policy says."""
        message = self.message
        policy = self._running.retry if self._running else RetryPolicy()
        if isinstance(error, RetryLater):
            if delay_ms_of(error.delay) is not None:
                self.outcome = "postponed"  # Leaving the message's `async with` block releases the message.
                return
            self.error = error = ValueError(
                f"RetryLater needs a delay or Retry-After value of at most ten years, not {error.delay!r}"
            )
        if not message.is_held:  # The lease was lost, or middleware has settled the message.
            return
        reason = str(error) if isinstance(error, DeadLetter) else describe_error(error)
        message.traceback = format_traceback(error)
        known = self._app.attempt_limits
        if not (isinstance(error, DeadLetter) or 0 < (policy.attempts or 0) <= message.attempt):
            with suppress(TrimaranError):
                known[message.queue.name] = await read_limits(message.queue)
        limits = known.get(message.queue.name, AttemptLimits())
        if 0 < limits.highest <= message.attempt < (policy.attempts or 0):
            reason += f" (the queue's attempts_max={limits.highest} is below the task's attempts={policy.attempts})"
        try:
            if policy.is_final(error, message.attempt, limits):
                await message.dead_letter(reason)
                self.outcome = "failed"
            else:
                await message.nack(reason, delay=policy.delay_s(message.attempt))
                self.outcome = "retry"
        except TrimaranError as failure:
            log.warning("could not settle %r from %s; it may be redelivered: %s", message, message.queue.name, failure)


def _call_blocking(call: Call) -> Any:
    try:
        return call.task.signature.call(call.arguments)
    except BaseException as error:
        # A future cannot carry `StopIteration` or an error outside `Exception`, so those are converted.
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            raise
        raise _as_exception(error) from error


def _is_interruption(error: BaseException, *, is_requested: bool) -> bool:
    """Whether `error` comes from a cancellation of the whole execution, rather than from the task's own code."""
    current = asyncio.current_task()
    return current is None or (isinstance(error, asyncio.CancelledError) and is_requested)


def _as_exception(error: BaseException) -> RuntimeError:
    """Return an ordinary failure for an exception that would otherwise stop the worker or go uncounted."""
    if isinstance(error, SystemExit):
        return RuntimeError(f"the task called sys.exit({error.code!r})")
    return RuntimeError(f"the task raised {type(error).__name__}")
