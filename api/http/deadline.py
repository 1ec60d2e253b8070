"""Deadlines for clients that a pause of the gateway cannot use up.

After a pause, such as a live migration, the event loop runs its overdue timers before it reads what has arrived. A
plain timer would then close the connections of clients that were on time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

LAST_PART = 0.1
"""The part of a deadline's time that begins only when the gateway has seen the rest pass."""


class Deadline:
    """Calls `expire` after `timeout_s`. If the gateway was paused at that time, the client gets a last part of it."""

    __slots__ = ("_expire", "_timeout_s", "_timer")

    def __init__(self, timeout_s: float, expire: Callable[[], object]) -> None:
        self._timeout_s = timeout_s
        self._expire = expire
        self._start()

    def _start(self) -> None:
        self._timer = asyncio.get_running_loop().call_later((1 - LAST_PART) * self._timeout_s, self._start_last_part)

    def _start_last_part(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(LAST_PART * self._timeout_s, self._expire)

    def restart(self) -> None:
        """Give the client the whole time again."""
        self._timer.cancel()
        self._start()

    def cancel(self) -> None:
        """Do not expire. Also drop `expire`, whose owner would otherwise form a reference cycle with this object."""
        self._timer.cancel()
        self._expire = _do_nothing


def _do_nothing() -> None:
    pass


@asynccontextmanager
async def client_timeout(timeout_s: float) -> AsyncIterator[Deadline]:
    """Like `asyncio.timeout`, but with a `Deadline`."""
    async with asyncio.timeout(None) as timeout:
        deadline = Deadline(timeout_s, lambda: None if timeout.expired() else timeout.reschedule(0))
        try:
            yield deadline
        finally:
            deadline.cancel()
