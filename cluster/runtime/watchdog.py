"""Exits a process whose event loop is stuck in an endless computation, so that it is restarted.

Only the CPU time of the loop's thread counts. A slow disk, a busy machine or a paused VM never causes an exit.

A separate thread watches the loop. If native code is stuck while it holds the interpreter lock, that thread cannot run
either. The thread therefore keeps restarting a kernel timer of the process's CPU time, whose signal ends the process.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog

from trimaran.cluster.runtime.process import EXIT_FAILED

STUCK_CPU_S = 30.0
"""CPU time after which one iteration of the loop counts as endless. A tick normally takes milliseconds."""

_CHECKS_PER_LIMIT = 10


@contextmanager
def watchdog(is_exempt: Callable[[], bool] = lambda: False, limit_s: float = STUCK_CPU_S) -> Iterator[None]:
    """Watch the running loop. `is_exempt` is called in another thread, and says whether long work is expected now."""
    loop = asyncio.get_running_loop()
    thread_id = threading.get_ident()
    clock = time.pthread_getcpuclockid(thread_id)
    log = structlog.get_logger().bind(**structlog.contextvars.get_contextvars())
    responded = threading.Event()
    stopped = threading.Event()

    def watch() -> None:
        since_s = time.clock_gettime(clock)
        loop.call_soon_threadsafe(responded.set)
        while not stopped.wait(limit_s / _CHECKS_PER_LIMIT):
            # The kernel timer has twice the limit, so it expires only if this thread cannot run. 0 turns it off.
            timer_s = 0 if is_exempt() else 2 * limit_s
            signal.setitimer(signal.ITIMER_VIRTUAL, timer_s)
            cpu_s = time.clock_gettime(clock)
            if responded.is_set() or is_exempt():
                since_s = cpu_s
                responded.clear()
                loop.call_soon_threadsafe(responded.set)
            elif cpu_s - since_s > limit_s:
                stack = "".join(traceback.format_stack(sys._current_frames()[thread_id]))
                log.critical("the event loop is stuck: exiting", cpu_s=round(cpu_s - since_s), stack=stack)
                os._exit(EXIT_FAILED)

    # When the kernel timer expires, print the stacks of all threads before its signal ends the process.
    faulthandler.register(signal.SIGVTALRM, chain=True)
    thread = threading.Thread(target=watch, name="watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
