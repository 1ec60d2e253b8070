"""Passes of the event loop: what is ready runs one after the other, and only then does the loop ask for what is new.

A crowd that comes or is woken together would make one very long pass, in which nobody else is heard. So work for a
request begins only while a pass is young, and waits for the next one otherwise.
"""

from __future__ import annotations

import asyncio
import time

SLICE_S = 0.02
"""So old may a pass be when further work begins in it; what has begun takes 30 ms at worst."""


class TimeSlice:
    """Tells when this process's loop should turn to others. Between crowds it may guess wrong, which costs one pass."""

    def __init__(self) -> None:
        self._since_s = 0.0
        """A moment in the latest pass of which anything is known."""

    def is_used_up(self) -> bool:
        """Whether this pass has taken long already: `await next()` then, and begin."""
        return time.monotonic() - self._since_s > SLICE_S

    async def wait_for_next(self) -> None:
        """Go on in a pass that is young; who came first does so first."""
        while True:
            known_s = self._since_s
            await asyncio.sleep(0)
            if self._since_s == known_s:  # nobody has come to this pass before
                self._since_s = time.monotonic()
                return
            if not self.is_used_up():
                return


time_slice = TimeSlice()
