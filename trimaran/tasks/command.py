"""`trimaran work`: runs a worker in this process, or supervises several worker processes."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from threading import Thread
from typing import Any, NamedTuple

from trimaran.tasks.app import App
from trimaran.tasks.worker import Worker

DEFAULT_NAME = "app"
RESTART_DELAY_S = 1.0
"""Delay before a worker process that has exited is replaced."""
SIGNALS = (signal.SIGTERM, signal.SIGINT)
log = logging.getLogger("trimaran")


class WorkerOptions(NamedTuple):
    """The options of a worker process. `target` locates the application, as `MODULE:NAME`."""

    target: str
    concurrency: int
    queues: Sequence[str]
    grace_s: float
    lease_s: float


def find_app(target: str) -> App:
    """Import the application that `target` names. Raises `ValueError` if it is not found."""
    module_name, _, name = target.partition(":")
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        exists = find_spec(module_name) is not None
    except (ModuleNotFoundError, ValueError):
        exists = False
    if not exists:
        raise ValueError(f"module {module_name} not found: give MODULE:APP, such as shop.tasks:app")
    app = getattr(import_module(module_name), name or DEFAULT_NAME, None)
    if not isinstance(app, App):
        raise ValueError(
            f"{name or DEFAULT_NAME} in {module_name} is not an App: give MODULE:APP, such as shop.tasks:app"
        )
    return app


def run(options: WorkerOptions, processes: int) -> int:
    """Run workers until SIGTERM or SIGINT. Returns the exit code, which is 1 if running tasks were interrupted."""
    return _run_in_process(options) if processes == 1 else _Supervisor(options, processes).run()


def _run_in_process(options: WorkerOptions) -> int:
    """Run one worker in this process, and return its exit code."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    app = find_app(options.target)
    factory: Any = import_module("uvloop").new_event_loop if find_spec("uvloop") else None
    with asyncio.Runner(loop_factory=factory) as runner:
        worker = runner.run(_run_worker(app, options))
    return 1 if worker.was_interrupted else 0


async def _run_worker(app: App, options: WorkerOptions) -> Worker:
    worker = Worker(
        app, concurrency=options.concurrency, queues=options.queues, grace=options.grace_s, lease=options.lease_s
    )
    loop, parent = asyncio.get_running_loop(), multiprocessing.parent_process()

    def interrupt() -> None:
        worker.force_stop() if worker.is_stopping else worker.stop()

    def stop_after(process: BaseProcess) -> None:
        process.join()
        with suppress(RuntimeError):  # The loop is closed: the worker has already stopped.
            loop.call_soon_threadsafe(worker.stop)

    _on_signal(loop, signal.SIGTERM, worker.stop)
    _on_signal(loop, signal.SIGINT, interrupt)
    if parent is not None:  # Watch the parent from a thread, because the Windows event loop cannot watch a process.
        Thread(target=stop_after, args=(parent,), daemon=True).start()
    await worker.run()
    if worker.has_running_tasks:  # A normal exit would wait for those tasks.
        await app.close()
        log.warning("exiting with tasks still running: they did not finish within the grace period")
        logging.shutdown()
        os._exit(1)
    return worker


def _on_signal(loop: asyncio.AbstractEventLoop, number: int, handle: Callable[[], None]) -> None:
    try:
        loop.add_signal_handler(number, handle)
    except NotImplementedError:  # Windows
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(handle))


class _Supervisor:
    """Starts worker processes, and replaces any that exits."""

    def __init__(self, options: WorkerOptions, processes: int) -> None:
        self._run_worker, self._count, self._is_stopping = options, processes, False
        self._processes: list[Any] = []

    def run(self) -> int:
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
        find_app(self._run_worker.target)  # Report import errors once, instead of in every worker.
        for each in SIGNALS:
            signal.signal(each, self._stop)
        self._processes = [self._start() for _ in range(self._count)]
        codes = list[int]()
        while self._processes:
            with suppress(InterruptedError):  # Ctrl-C on Windows
                wait([process.sentinel for process in self._processes])
            for process in [process for process in self._processes if not process.is_alive()]:
                self._processes.remove(process)
                stopped_during_startup = self._is_stopping and process.exitcode == -signal.SIGTERM
                codes.append(0 if stopped_during_startup else process.exitcode or 0)
                if not self._is_stopping:
                    log.error("worker %d exited with code %s; starting a replacement", process.pid, process.exitcode)
                    time.sleep(RESTART_DELAY_S)
                    self._processes.append(self._start())
        return max(map(abs, codes))

    def _start(self) -> Any:
        process = multiprocessing.get_context("spawn").Process(target=_run_child, args=(self._run_worker,))
        process.start()
        if self._is_stopping:
            process.terminate()
        return process

    def _stop(self, *_: object) -> None:
        self._is_stopping = True
        if sys.platform == "win32":  # `terminate` would kill running tasks, and Ctrl-C reaches the workers anyway
            return
        for process in self._processes:
            with suppress(ProcessLookupError):
                process.terminate()


def _run_child(options: WorkerOptions) -> None:
    sys.exit(_run_in_process(options))
