"""The asyncio loop on a thread of its own that works for blocking clients, and extends their leases meanwhile.

It begins with the first request, and anew in a process that was forked.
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
    """A client, as far as the loop sees to it at a fork and at the end."""

    def reset_after_fork(self) -> object: ...
    def close(self) -> None: ...


class _Loop:
    """An asyncio loop on a thread. One serves all clients of a process."""

    def __init__(self) -> None:
        self._start_lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._inherited: list[object] = []
        self.is_shut_down = False

    def start(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Have it done there."""
        with self._start_lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(target=self._loop.run_forever, name="trimaran", daemon=True)
                self._thread.start()
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Do it there, and wait for it. An interrupted wait cancels it."""
        if not self.can_block:
            coroutine.close()
            raise RuntimeError("a Client cannot be used here: Python ends, or this is the thread that does its work")
        future = self.start(coroutine)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @property
    def can_block(self) -> bool:
        """Whether what is waited for could ever come: not on the loop's own thread, and not when that has ended."""
        return not self.is_shut_down and threading.current_thread() is not self._thread

    def shutdown(self) -> None:
        """Python ends: hand back what is held, while threads still run."""
        if self._loop is not None:
            for client in list(CLIENTS):
                client.close()
            for session, loop in list(SESSIONS.items()):
                if loop is self._loop:
                    self.run(session.close())
        self.is_shut_down = True

    def reset_after_fork(self) -> None:
        """This process was forked, and the thread is its parent's. So are the connections: they are kept for ever, as
        the parent would not hear of its answers any more if they were closed here."""
        inherited = [*self._inherited, self._loop, *(client.reset_after_fork() for client in list(CLIENTS))]
        self.__init__()  # type: ignore[misc]
        self._inherited = inherited


LOOP = _Loop()
CLIENTS: WeakSet[_ManagedClient] = WeakSet()
SESSIONS: WeakKeyDictionary[ClientSession, asyncio.AbstractEventLoop] = WeakKeyDictionary()
"""All connections, also of clients that nobody has closed: aiohttp would complain of them when Python ends."""
atexit.register(LOOP.shutdown)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=LOOP.reset_after_fork)


def in_background(coroutine: Coroutine[Any, Any, T]) -> T:
    """Do it on the loop that serves all clients, and wait for it."""
    return LOOP.run(coroutine)
