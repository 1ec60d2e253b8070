"""Processes of a node: they die with their parent, log in one way, and end at the first unexpected error."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import resource
import signal
import sys
import time
from collections.abc import Coroutine
from math import inf
from typing import Any, NoReturn

import structlog

PR_SET_PDEATHSIG = 1
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
REUSED_BYTES = 16 * 1024 * 1024
"""Free memory that a process keeps: enough for the copies of some large batches."""

EXIT_FAILED = 70
"""Exit code of a process that could not trust itself any more (EX_SOFTWARE)."""

EXIT_DISK_FAILED = 74
"""Exit code when the disk has failed (EX_IOERR): nothing gets better by starting again, so do not."""


def python(module: str, *arguments: str) -> tuple[str, ...]:
    """The command line of a module of ours, run by this Python.

    -P: else the current folder came first, and whoever has put a `signal.py` there would be run as this user.
    """
    return (sys.executable, "-P", "-m", module, *arguments)


def worker(module: str, *arguments: str) -> tuple[str, ...]:
    """The command line of one of a node's processes."""
    return python("trimaran.cluster.runtime.launcher", module, *arguments)


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when its parent dies, even by SIGKILL. `parent` is the parent's pid."""
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # it died before the kernel was asked
        os._exit(EXIT_FAILED)


def reuse_memory() -> None:
    """Have malloc keep some memory that was freed. Else each buffer of a large frame is new pages from the kernel."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # musl has none
    if mallopt is not None:
        mallopt(M_MMAP_THRESHOLD, REUSED_BYTES // 4)
        mallopt(M_TRIM_THRESHOLD, REUSED_BYTES)


def raise_descriptor_limit(wanted: int) -> int:
    """Raise the number of files and sockets this process may have open towards `wanted`. Returns what it is then."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def configure_logging(log_format: str, level: str, **context: Any) -> None:
    """Log to stderr: "json" for machines, "console" for people. `context` is in every line.

    A node's processes share it: a line is one write, so that none gets into another's.
    """
    renderer: Any = structlog.processors.JSONRenderer()
    if log_format == "console":
        renderer = structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty())
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso"),
            structlog.processors.format_exc_info,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelName(level.upper())),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    structlog.contextvars.bind_contextvars(**context)


class RateLimitedWarning:
    """A warning that remote clients can trigger at will. It is logged at most every `INTERVAL_S`, with a count.

    This keeps them from flooding the log.
    """

    INTERVAL_S = 10.0

    def __init__(self, event: str) -> None:
        self._event, self._count, self._logged_s = event, 0, -inf
        self.total = 0
        """Number of times that it was due since the process began."""

    def warn(self, **context: Any) -> None:
        """Log the warning with this `context`, or only count it if one was logged lately."""
        self._count += 1
        self.total += 1
        now_s = time.monotonic()
        if now_s - self._logged_s > self.INTERVAL_S:
            structlog.get_logger().warning(self._event, count=self._count, **context)
            self._count, self._logged_s = 0, now_s


def fail(event: str, error: BaseException, *, code: int = EXIT_FAILED, with_traceback: bool = True) -> NoReturn:
    """Log why, and end this process at once: nothing it holds can be trusted, and nothing more may leave it."""
    structlog.get_logger().critical(event, error=f"{type(error).__name__}: {error}", exc_info=with_traceback and error)
    sys.stderr.flush()
    os._exit(code)


def exit_on_unhandled_error(loop: asyncio.AbstractEventLoop) -> None:
    """An exception that nobody caught in a callback or task ends the process instead of being logged and forgotten."""

    def handle(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception") or RuntimeError(context["message"])
        fail("unexpected error", error)

    loop.set_exception_handler(handle)


def forever(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """A task that only ends when it is cancelled. Any other end is a surprise, and told at once.

    asyncio tells of a task's exception only when the task is collected: never, for one that somebody holds. And a task
    may cancel itself, by a future that it waits for: then it tells nobody at all.
    """
    task = asyncio.ensure_future(coroutine)

    def on_done(task: asyncio.Task[None]) -> None:
        if not task.cancelling():
            error = None if task.cancelled() else task.exception()
            message = f"{task.get_coro()} has ended"
            task.get_loop().call_exception_handler({"message": message, "exception": error or RuntimeError(message)})

    task.add_done_callback(on_done)
    return task
