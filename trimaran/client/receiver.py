"""The state of one `receive` iterator: prefetched messages and pending acks."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from trimaran.client.base_queue import BaseQueue
from trimaran.client.errors import Unavailable
from trimaran.client.messages import AsyncMessage

T = TypeVar("T")
log = logging.getLogger("trimaran")


class Receiver(Generic[T]):
    """Returns a queue's messages one at a time, and keeps polling through outages of any length."""

    def __init__(self, queue: BaseQueue[T], fetch: Callable[[], Awaitable[list[AsyncMessage[T]]]]) -> None:
        self._queue, self._fetch = queue, fetch
        self._fetched: deque[AsyncMessage[T]] = deque()
        self._acks: set[asyncio.Future[bool | None]] = set()

    async def next(self) -> AsyncMessage[T]:
        """Return the next message, skipping prefetched messages whose lease was lost."""
        while True:
            while self._fetched:
                message = self._fetched.popleft()
                if not message.is_lost:
                    if self._fetched:  # The next message can be processed while this one's ack is in flight.
                        message.pending_acks = self._acks
                    return message
            if self._acks:  # Limit pending acks to one batch. They may also unblock messages, as in a FIFO group.
                await asyncio.wait(self._acks)
            try:
                self._fetched.extend(await self._fetch())
            except Unavailable as error:
                log.warning("receiving from %s failed, retrying: %s", self._queue.name, error)

    async def close(self) -> None:
        """Release the prefetched messages, and wait for pending acks."""
        await self._queue.client.release(self._fetched)
        if self._acks:
            await asyncio.wait(self._acks)
