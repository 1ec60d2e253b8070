"""One attempt of a Django task on a worker: its signals, its database connections, and its record."""

import json
import os
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from traceback import format_exception
from typing import Any

from django.db import close_old_connections, reset_queries

from trimaran.adapters.django_api import base, signals
from trimaran.adapters.django_results import TRACEBACK_CHARACTERS_MAX, Record, load_task, new_record, to_note, to_result
from trimaran.client.errors import RetryLater, TrimaranError
from trimaran.client.messages import AsyncMessage
from trimaran.tasks.middleware import Call
from trimaran.tasks.running import current_task


@dataclass
class _Attempt:
    message: AsyncMessage[str]
    previous: Record
    """The record of the previous attempt; empty if there is none."""
    failure_note: str | None = None


_ATTEMPT: ContextVar[_Attempt] = ContextVar("trimaran_django_attempt")


async def keep_records(call: Call, call_next: Callable[[], Awaitable[Any]]) -> Any:
    """Middleware that loads the previous attempt's record, and stores that of a failed attempt."""
    if (message := call.message) is None:
        return await call_next()
    attempt = _Attempt(message, {})
    if message.attempt > 1:
        with suppress(TrimaranError):
            path = f"{message.queue.path}/await?message_id={message.id}"
            completion = (await message.queue.client.nodes.request("GET", path)).document
            attempt.previous = json.loads(completion.get("note", "{}"))
    _ATTEMPT.set(attempt)
    try:
        return await call_next()
    except Exception:
        if attempt.failure_note is not None:
            with suppress(TrimaranError):
                await message.note(attempt.failure_note)
        raise


@contextmanager
def like_a_request() -> Iterator[None]:
    """Treat this thread's database connections as Django does around a request."""
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


def run_attempt(backend: Any, path: str, args: list[Any], kwargs: dict[str, Any]) -> Record:
    """Call a task, and return the record of its success. A failure is raised, for the retry policy to decide."""
    attempt = _ATTEMPT.get()
    message = attempt.message
    result_id = f"{attempt.message.queue.name}:{attempt.message.id}"
    record = _start(attempt, new_record(path, args, kwargs, message.raw))
    result = to_result(backend, record, result_id, "RUNNING")
    signals.task_started.send_robust(type(backend), task_result=result)

    def finish(status: str) -> None:
        record["finished_at"] = _now(record["last_attempted_at"])
        # The task may have broken or outlasted the database connection that the signal's receivers use.
        if backend.app.in_test_thread is None:
            close_old_connections()
        if message.is_held:  # Otherwise the attempt has timed out or was cancelled, and its outcome does not count.
            signals.task_finished.send_robust(type(backend), task_result=to_result(backend, record, result_id, status))

    try:
        task = load_task(path)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        returned = task.call(*context, *result.args, **result.kwargs)
        # Pass the return value as an argument, because `TaskResult` applies Django's rules for JSON values to those.
        (record["return"],) = to_result(backend, record | {"args": [returned]}, result_id, "RUNNING", task).args
    except RetryLater:
        raise
    except BaseException as error:
        trace = "".join(format_exception(error))[-TRACEBACK_CHARACTERS_MAX:]
        record["errors"].append([f"{type(error).__module__}.{type(error).__qualname__}", trace])
        failure = error if isinstance(error, Exception) else RuntimeError(f"the task raised {error!r}")
        if not current_task().will_retry(failure):
            finish("FAILED")
            if message.is_held:
                backend.app.reported_failures.add(result_id)
        attempt.failure_note = to_note(record)
        if failure is error:
            raise
        raise failure from error
    finish("SUCCESSFUL")
    return record


def _start(attempt: _Attempt, record: Record) -> Record:
    """Add the earlier attempts and the start of this one to a new record."""
    previous = attempt.previous
    earlier = attempt.message.attempt - 1
    now = _now(previous.get("last_attempted_at") or record["enqueued_at"])
    workers = [*previous.get("worker_ids", []), *[""] * earlier][:earlier]
    return record | {
        "errors": previous.get("errors", []),
        "started_at": previous.get("started_at", now),
        "last_attempted_at": now,
        "worker_ids": [*workers, f"{socket.gethostname()}:{os.getpid()}"],
    }


def _now(earliest: str) -> str:
    """Return the current time, or `earliest` if that came from a clock that is ahead of this one."""
    return max(datetime.now(UTC), datetime.fromisoformat(earliest)).isoformat()
