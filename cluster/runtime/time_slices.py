"""Limits how long one event-loop iteration runs.

The loop runs all ready callbacks before it polls for I/O again. A burst of requests that arrive or wake up together
would cause one very long iteration, during which no other connection is served. Work on a request therefore starts only
while the iteration's time slice has time left, and otherwise waits for the next iteration.
"""

import asyncio
import time

SLICE_S = 0.02
"""Length of a slice. Work that has already started takes at most 30 ms."""


class TimeSlice:
    """Tracks the current time slice. An iteration may use up a slice that an earlier one began, and begin one more."""

    def __init__(self) -> None:
        self._since_s = 0.0
        self._loop: asyncio.AbstractEventLoop | None = None
        """The loop, until the iteration that began the slice has ended."""

    def is_used_up(self) -> bool:
        """Whether this iteration's time is used up. If so, call `wait_for_next` before starting work."""
        if (now_s := time.monotonic()) - self._since_s <= SLICE_S:
            return False
        if (loop := asyncio.get_running_loop()) is self._loop:
            return True
        self._since_s = now_s
        self._loop = loop
        loop.call_soon(setattr, self, "_loop", None)
        return False

    async def wait_for_next(self) -> None:
        """Yield until an event-loop iteration has time left. Waiters resume in arrival order."""
        await asyncio.sleep(0)
        while self.is_used_up():  # noqa: ASYNC110 - each turn is one iteration
            await asyncio.sleep(0)


time_slice = TimeSlice()
