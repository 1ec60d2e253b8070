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


class _Served(Protocol):
    """A client, as far as the loop sees to it at a fork and at the end."""

    def begin_anew(self) -> object: ...
    def close(self) -> None: ...


class _Loop:
    """An asyncio loop on a thread. One serves all clients of a process."""

    def __init__(self) -> None:
        self._begin = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._parents: list[object] = []
        self.has_ended = False

    def start(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Have it done there."""
        with self._begin:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(target=self._loop.run_forever, name="trimaran", daemon=True)
                self._thread.start()
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        """Do it there, and wait for it. An interrupted wait cancels it."""
        if not self.may_wait:
            work.close()
            raise RuntimeError("a Client cannot be used here: Python ends, or this is the thread that does its work")
        done = self.start(work)
        try:
            return done.result()
        except BaseException:
            done.cancel()
            raise

    @property
    def may_wait(self) -> bool:
        """Whether what is waited for could ever come: not on the loop's own thread, and not when that has ended."""
        return not self.has_ended and threading.current_thread() is not self._thread

    def end(self) -> None:
        """Python ends: hand back what is held, while threads still run."""
        if self._loop is not None:
            for client in list(CLIENTS):
                client.close()
            for session, loop in list(SESSIONS.items()):
                if loop is self._loop:
                    self.do(session.close())
        self.has_ended = True

    def begin_anew(self) -> None:
        """This process was forked, and the thread is its parent's. So are the connections: they are kept for ever, as
        the parent would not hear of its answers any more if they were closed here."""
        parents = [*self._parents, self._loop, *(client.begin_anew() for client in list(CLIENTS))]
        self.__init__()  # type: ignore[misc]
        self._parents = parents


LOOP = _Loop()
CLIENTS: WeakSet[_Served] = WeakSet()
SESSIONS: WeakKeyDictionary[ClientSession, asyncio.AbstractEventLoop] = WeakKeyDictionary()
"""All connections, also of clients that nobody has closed: aiohttp would complain of them when Python ends."""
atexit.register(LOOP.end)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=LOOP.begin_anew)


def in_background(work: Coroutine[Any, Any, T]) -> T:
    """Do it on the loop that serves all clients, and wait for it."""
    return LOOP.do(work)
