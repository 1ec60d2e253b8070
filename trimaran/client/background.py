"""The background event loop that runs the requests of blocking clients and extends their leases.

Its thread starts with the first request, and again in each forked process.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Protocol, TypeVar
from weakref import WeakKeyDictionary, WeakSet

if TYPE_CHECKING:
    from aiohttp import ClientSession

T = TypeVar("T")


class _ManagedClient(Protocol):
    """The client methods that the loop calls after a fork and at interpreter exit."""

    def reset_after_fork(self) -> object: ...
    def close(self) -> None: ...


class _Loop:
    """An event loop in a daemon thread, shared by all blocking clients of the process."""

    def __init__(self) -> None:
        self._start_lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._inherited: list[object] = []
        self.is_shut_down = False

    def start(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine on the loop, starting the thread if necessary."""
        with self._start_lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(target=self._loop.run_forever, name="trimaran", daemon=True)
                self._thread.start()
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. Interrupting the wait cancels the coroutine."""
        if not self.can_block:
            coroutine.close()
            raise RuntimeError("a Client cannot be used during interpreter shutdown or on its own background thread")
        future = self.start(coroutine)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @property
    def can_block(self) -> bool:
        """Whether the caller can wait for the loop. That would hang on the loop's own thread, and after shutdown."""
        return not self.is_shut_down and threading.current_thread() is not self._thread

    def shutdown(self) -> None:
        """Close all clients and release their messages. Called at exit, while daemon threads are still running."""
        if self._loop is not None:
            for client in list(CLIENTS):
                client.close()
            for session, loop in list(SESSIONS.items()):
                if loop is self._loop:
                    self.run(session.close())
        self.is_shut_down = True

    def reset_after_fork(self) -> None:
        """Discard the parent's thread and connections in a forked process.

        The inherited objects stay referenced forever. If the child closed their connections, the parent would stop
        receiving responses on them.
        """
        inherited = [*self._inherited, self._loop, *(client.reset_after_fork() for client in list(CLIENTS))]
        self.__init__()  # type: ignore[misc]
        self._inherited = inherited


LOOP = _Loop()
CLIENTS: WeakSet[_ManagedClient] = WeakSet()
SESSIONS: WeakKeyDictionary[ClientSession, asyncio.AbstractEventLoop] = WeakKeyDictionary()
"""All HTTP sessions, including those of unclosed clients, which aiohttp would otherwise warn about at exit."""
atexit.register(LOOP.shutdown)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=LOOP.reset_after_fork)


def in_background(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the shared background loop and return its result."""
    return LOOP.run(coroutine)
