"""Fetching ahead and acking in the background, for the workers of dramatiq and taskiq."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from trimaran.adapters.queue_rules import warn_about_rules
from trimaran.client.errors import NotFound, TrimaranError, Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.queues import LEASE_S, AsyncQueue

WINDOW_S = 0.1
"""The prefetch limit grows by the number of tasks that finished within this window, so long tasks do not raise it."""
EXTRA_MAX = 400
"""The most by which the prefetch limit grows."""
PENDING_ACKS_MAX = 1000
"""With this many unconfirmed acks, a further ack waits. It bounds the finished tasks that a crash can repeat."""
REVIEW_INTERVAL_S = 1.0
"""Interval for releasing prefetched messages that now wait behind long tasks, and for recovering from errors."""
log = logging.getLogger("trimaran")


def lease_of(info: dict[str, Any]) -> float:
    """Return the lease duration in seconds for a consumer of the queue that `info` describes."""
    return float(info["settings"]["lease_ms"] / 1000 or LEASE_S)


class Intake:
    """Keeps a worker supplied with the messages of one queue. It runs on the client's event loop.

    It continues through outages, and creates the queue again if it is deleted.

    Args:
        queue: The queue to consume. Its `lease` setting applies.
        prefetch: How many messages to hold while tasks are long.
        notify: Called when messages have arrived or `error` was set.
        grows: Whether to hold more messages while tasks are short.
    """

    def __init__(self, queue: AsyncQueue[Any], prefetch: int, notify: Callable[[], None], *, grows: bool) -> None:
        self._queue = queue
        self._prefetch = prefetch
        self._notify = notify
        self._prefetcher = Prefetcher(self._on_fetched)
        self._finished_s: deque[float] = deque(maxlen=EXTRA_MAX + 1 if grows else 0)
        self._acks: set[asyncio.Future[bool | None]] = set()
        self._interruption: Exception | None = None
        self._reviewer: asyncio.Task[None] | None = None
        self.error: Exception | None = None
        """An error that retrying will not cure, such as a revoked access key."""

    async def start(self, framework: str = "the framework") -> None:
        """Create the queue if it does not exist, and start fetching. Warnings name the `framework`."""
        await self._queue.declare()
        info = await self._queue.info()
        warn_about_rules(framework, info)
        await self._prefetcher.resume(self._prefetch)
        await self._prefetcher.add_queue(self._queue, lease_of(info))
        self._reviewer = asyncio.create_task(self._review())

    def take(self) -> AsyncMessage[Any] | None:
        """Return the next prefetched message that is still leased, if any. One other thread may call this."""
        fetched = self._prefetcher.fetched
        while fetched:
            try:
                message = fetched.pop(next(iter(fetched)))
            except (KeyError, RuntimeError, StopIteration):  # The event loop changed the buffer in between.
                continue
            if not message.is_lost:
                self._prefetcher.unsettled[message.receipt] = message
                return message
        return None

    def forget(self, message: AsyncMessage[Any]) -> None:
        """Stop counting a taken message towards the prefetch limit."""
        self._prefetcher.unsettled.pop(message.receipt, None)

    async def ack(self, message: AsyncMessage[Any], *, wait: bool = False) -> None:
        """Ack a message with its `result`. A failure is only logged, because the message is then redelivered."""
        self.forget(message)
        self._finished_s.append(time.monotonic())
        if not wait and len(self._acks) < PENDING_ACKS_MAX:
            message.pending_acks = self._acks
        await message.settle(None)

    async def refill(self) -> None:
        """Set the prefetch limit from the recent completion rate, and fetch if the buffer has free space."""
        since_s = time.monotonic() - WINDOW_S
        while self._finished_s and self._finished_s[0] < since_s:
            self._finished_s.popleft()
        if self._interruption is None:
            await self._prefetcher.resume(self._prefetch + max(0, len(self._finished_s) - 1))

    async def stop_fetching(self) -> None:
        """Release the prefetched messages. Until `close`, those that were taken still return if this process dies."""
        if self._reviewer is not None:
            self._reviewer.cancel()
        await self._prefetcher.stop_fetching()

    async def close(self) -> None:
        """Stop fetching, release the messages that count towards the prefetch limit, and wait for pending acks."""
        if self._reviewer is not None:
            self._reviewer.cancel()
        await self._prefetcher.close()
        if self._acks:
            await asyncio.wait(self._acks)

    def _on_fetched(self, error: Exception | None) -> None:
        if isinstance(error, Unavailable | NotFound):
            self._interruption = error
            return
        self.error = self.error or error
        self._notify()

    async def _review(self) -> None:
        while True:
            await asyncio.sleep(REVIEW_INTERVAL_S)
            if (error := self._interruption) is not None:
                log.warning("receiving from %s failed, retrying: %s", self._queue.name, error)
                if isinstance(error, NotFound):
                    with suppress(TrimaranError):
                        await self._queue.declare()
                self._interruption = None
            await self.refill()
            await self._prefetcher.release_surplus()
