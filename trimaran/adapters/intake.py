"""Fetching ahead and acking in the background, for the workers of dramatiq and taskiq."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from trimaran.adapters.queue_rules import warn_about_rules
from trimaran.client.base_queue import LEASE_S
from trimaran.client.errors import NotFound, TrimaranError, Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.queues import AsyncQueue

WINDOW_S = 0.1
"""The prefetch limit is raised by about the number of tasks that finished in the last `WINDOW_S` seconds."""
GROWTH_MAX = 400
"""The most by which the prefetch limit grows."""
PENDING_ACKS_MAX = 1000
"""With this many unconfirmed acks, a further ack waits. It bounds the finished tasks that a crash can repeat."""
REVIEW_INTERVAL_S = 1.0
"""Interval for releasing prefetched messages that now wait behind long tasks, and for recovering from errors."""
log = logging.getLogger("trimaran")


def lease_of(info: dict[str, Any]) -> float:
    """Return the lease duration in seconds for a consumer of the queue that `info` describes."""
    return float(info["settings"]["lease_ms"] / 1000 or LEASE_S)


class BrokerPrefetcher(Prefetcher):
    """A prefetcher for one queue that recovers from errors by itself, and sends acks in the background.

    The prefetcher keeps retrying during an outage. If the queue is deleted, the prefetcher creates the queue again.

    The docstring of `Prefetcher` says which thread may use which member. In addition, the consumer's thread may read
    `permanent_error`.

    Args:
        queue: The queue to consume. Messages are leased for the duration in the queue's `lease` setting.
        prefetch: The lowest prefetch limit, which is the number of messages to hold when tasks run slowly.
        wake_consumer: Called when messages have arrived, or when `permanent_error` has been set.
        grows: Whether the prefetch limit rises above `prefetch` when tasks finish quickly.
    """

    def __init__(
        self, queue: AsyncQueue[Any], prefetch: int, wake_consumer: Callable[[], None], *, grows: bool
    ) -> None:
        super().__init__(self._on_fetched, growth_max=GROWTH_MAX if grows else 0)
        self._queue = queue
        self._prefetch_min = prefetch
        self._wake_consumer = wake_consumer
        self._acks: set[asyncio.Future[bool | None]] = set()
        self._reviewer: asyncio.Task[None] | None = None
        self._temporary_error: Exception | None = None
        """The `Unavailable` or `NotFound` error that has stopped the fetching. `_review` clears it and tries again."""
        self.permanent_error: Exception | None = None
        """An error that retrying will not cure, such as a revoked access key."""

    async def start(self, framework: str = "the framework") -> None:
        """Create the queue if it does not exist, and start fetching. Warnings name the `framework`."""
        await self._queue.create()
        info = await self._queue.info()
        warn_about_rules(framework, info)
        await self.resume(self._prefetch_min)
        await self.add_queue(self._queue, lease_of(info))
        self._reviewer = asyncio.create_task(self._review())

    async def ack(self, message: AsyncMessage[Any], *, wait: bool = False) -> None:
        """Ack a message with its `result`. A failure is only logged, because the message is then redelivered."""
        self.forget(message)
        self.record_completion()
        if not wait and len(self._acks) < PENDING_ACKS_MAX:
            message.pending_acks = self._acks
        await message.settle(None)

    async def refill(self) -> None:
        """Set the prefetch limit from the recent completion rate, and fetch if the buffer has free space."""
        if self._temporary_error is None:
            await self.adapt_limit(self._prefetch_min, WINDOW_S)

    async def stop_fetching(self) -> None:
        self._stop_reviewing()
        await super().stop_fetching()

    async def close(self) -> None:
        """Stop fetching, release all buffered and unsettled messages, and wait for pending acks."""
        self._stop_reviewing()
        await super().close()
        if self._acks:
            await asyncio.wait(self._acks)

    def _on_fetched(self, error: Exception | None) -> None:
        if isinstance(error, Unavailable | NotFound):
            self._temporary_error = error
            return
        self.permanent_error = self.permanent_error or error
        self._wake_consumer()

    async def _review(self) -> None:
        """Periodically recover from a temporary error, and release the messages that exceed the prefetch limit."""
        while True:
            await asyncio.sleep(REVIEW_INTERVAL_S)
            if (error := self._temporary_error) is not None:
                log.warning("receiving from %s failed, retrying: %s", self._queue.name, error)
                if isinstance(error, NotFound):
                    with suppress(TrimaranError):
                        await self._queue.create()
                self._temporary_error = None
            await self.refill()
            await self.release_surplus()

    def _stop_reviewing(self) -> None:
        if self._reviewer is not None:
            self._reviewer.cancel()
