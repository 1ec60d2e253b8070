"""Limits the HTTP requests in flight, because each of them needs a connection of its own."""

import asyncio
from collections import deque
from collections.abc import Callable

from trimaran.client.transport.attempts import Request

_LANES = {"extend": "extend"} | dict.fromkeys(["receive", "ack", "nack", "complete", "transactions"], "consume")
"""The lane for each last segment of a path. A lease would expire while its extension or its ack waits behind sends."""


def lane_name(request: Request) -> str:
    """Return the name of the lane in which a request takes its turn."""
    return _LANES.get(request.path.rpartition("/")[2], "other")


class Lane:
    """Gives turns to at most `limit()` requests at a time, in the order of their arrival."""

    def __init__(self, limit: Callable[[], int]) -> None:
        self._limit = limit
        self._taken = 0
        self._urgent: deque[asyncio.Future[None]] = deque()
        self._waiting: deque[asyncio.Future[None]] = deque()

    def try_enter(self) -> bool:
        """Take a turn if one is free, and return whether it was."""
        self._admit()
        is_free = self._taken < self._limit()
        self._taken += is_free
        return is_free

    async def enter(self, *, is_urgent: bool) -> None:
        """Wait for a turn, after `try_enter` has failed. Urgent requests go ahead of all others."""
        turn = asyncio.get_running_loop().create_future()
        (self._urgent if is_urgent else self._waiting).append(turn)
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.leave()
            raise

    def leave(self) -> None:
        """End a turn."""
        self._taken -= 1
        self._admit()

    def _admit(self) -> None:
        while (line := self._urgent or self._waiting) and self._taken < self._limit():
            if not (turn := line.popleft()).cancelled():
                self._taken += 1
                turn.set_result(None)
