"""Prefetching from several queues for one consumer. The task worker and the kombu and dramatiq adapters use it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from trimaran.client.base_queue import BaseQueue
from trimaran.client.errors import LeaseLost, TrimaranError
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration
from trimaran.client.queues import LEASE_S, AsyncQueue
from trimaran.client.subscription import Subscription, receive_params

DEFAULT_BUFFER_SIZE = 100
"""Maximum number of buffered messages for a consumer without a prefetch limit."""
BUFFER_SIZE_MAX = 500
"""Maximum number of buffered messages, however high the consumer's prefetch limit is."""
log = logging.getLogger("trimaran")


class Prefetcher:
    """Keeps a buffer of received messages filled, up to the prefetch limit. It runs on the client's event loop.

    A single queue has a subscription whose credit is the free capacity. Several queues share that capacity: those with
    messages are polled round-robin, each for as many messages as fit, and the empty ones have a credit of one.
    """

    def __init__(self, notify: Callable[[Exception | None], None], lease: Duration = LEASE_S) -> None:
        """Create a prefetcher without queues.

        Args:
            notify: Called with None when messages arrive, or with the error that interrupted fetching.
            lease: The lease duration, which is how soon other consumers get the messages if this process dies.
        """
        self.prefetch = 0
        """Maximum number of messages that are buffered or unsettled; 0 means unlimited."""
        self.fetched: dict[str, AsyncMessage[str]] = {}
        """Buffered messages that the consumer has not taken yet, by receipt."""
        self.unsettled: dict[str, AsyncMessage[str]] = {}
        self._notify, self._lease = notify, lease
        self._queues: list[AsyncQueue[str]] = []
        self._leases: dict[AsyncQueue[str], Duration] = {}
        self._subscriptions: dict[AsyncQueue[str], Subscription[str]] = {}
        self._changed, self._polling = asyncio.Event(), asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._error: Exception | None = None

    @property
    def capacity(self) -> int:
        """The number of messages that may be fetched now. Negative if the buffer exceeds the limit."""
        free = self.prefetch - len(self.unsettled) if self.prefetch else DEFAULT_BUFFER_SIZE
        return min(free, BUFFER_SIZE_MAX) - len(self.fetched)

    @property
    def _wants_more(self) -> bool:
        """Whether to fetch now. A request costs as much as many messages, so wait until the buffer is half empty."""
        return self.capacity > len(self.fetched)

    @property
    def queues(self) -> list[AsyncQueue[str]]:
        """The queues that messages are fetched from."""
        return list(self._queues)

    async def add_queue(self, queue: AsyncQueue[str], lease: Duration | None = None) -> None:
        """Start fetching from a queue. It is polled first, because the others may already have had a turn.

        `lease` replaces the prefetcher's lease duration for this queue.
        """
        self._leases[queue] = lease or self._lease
        if queue not in self._subscriptions:
            for other in self._subscriptions.values():
                other.set_credit(min(other.credit, 1))
            params, deliver = receive_params(self._leases[queue]), partial(self._on_messages, queue)
            self._subscriptions[queue] = Subscription(queue, params, deliver, self._on_stop)
        self._queues.insert(0, queue)
        self._changed.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def remove_queue(self, queue: AsyncQueue[str]) -> None:
        """Stop fetching from a queue, and release its buffered messages."""
        async with self._polling:
            self._queues.remove(queue)
            if queue not in self._queues:
                del self._leases[queue]
                await self._subscriptions.pop(queue).stop()
                self._changed.set()
            unseen = [message for message in list(self.fetched.values()) if message.queue is queue]
            await self._release(queue, unseen)

    async def close(self) -> None:
        """Stop fetching, and release all buffered and unsettled messages."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        for subscription in list(self._subscriptions.values()):
            await subscription.stop()
        for queue in self._queues[:1]:
            await self._release(queue, [*self.fetched.values(), *self.unsettled.values()])

    async def resume(self, prefetch: int | None = None) -> None:
        """Recheck the capacity, optionally with a new prefetch limit. Restarts fetching after an error."""
        self.prefetch = self.prefetch if prefetch is None else prefetch
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task = asyncio.create_task(self._run())
        self._changed.set()

    async def release_surplus(self) -> None:
        """Release the newest buffered messages that exceed the prefetch limit."""
        if (capacity := self.capacity) < 0:
            # The consumer may take messages on another thread. The side that pops a message owns it.
            popped = [self.fetched.pop(receipt, None) for receipt in list(self.fetched)[capacity:]]
            if surplus := [message for message in popped if message is not None]:
                await self._release(surplus[0].queue, surplus)

    async def get(self, queue: AsyncQueue[str], lease: Duration | None = None) -> AsyncMessage[str] | None:
        """Receive one message without waiting, or return None if the queue is empty."""
        for message in await queue.receive_batch(wait=0, lease=lease or self._lease):
            self.unsettled[message.receipt] = message
            return message
        return None

    async def settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> None:
        """Settle a message by calling `action` on it. Client errors are logged, because the message is redelivered."""
        message = self.unsettled.pop(receipt, None)
        self._changed.set()
        if message is None:
            return
        try:
            await action(message)
        except LeaseLost as lost:
            log.warning("%s; the message may be redelivered", lost)
        except TrimaranError as error:
            log.error("could not settle %r from %s; it will be redelivered: %s", message, message.queue.name, error)

    async def _run(self) -> None:
        try:
            await self._poll()  # Further queues are usually added meanwhile, before one gets all of the capacity.
            while True:
                self._changed.clear()
                error, self._error = self._error, None
                if error is not None:
                    raise error
                if len(self._subscriptions) == 1 or not await self._poll():
                    self._grant_credit()
                    await self._changed.wait()
        except Exception as error:
            self._notify(error)

    async def _poll(self) -> bool:
        """Fetch from the first queue in the rotation that has messages, and return whether there was one."""
        async with self._polling:
            for queue in list(self._queues):
                if not self._wants_more:
                    return False
                if not self._subscriptions[queue].credit and (
                    messages := await queue.receive_batch(self.capacity, wait=0, lease=self._leases[queue])
                ):
                    self._on_messages(queue, messages)
                    return True
            return False

    def _grant_credit(self) -> None:
        capacity = max(0, self.capacity)
        for subscription in self._subscriptions.values():
            if len(self._subscriptions) > 1:
                subscription.set_credit(1 if self._wants_more else subscription.credit)
            # Workers adjust their limit all the time, and lowering the credit interrupts the node's receive.
            elif subscription.credit > capacity * 1.25 or capacity > len(self.fetched) + 2 * subscription.credit:
                subscription.set_credit(capacity)

    def _on_messages(self, queue: AsyncQueue[str], messages: list[AsyncMessage[str]]) -> None:
        self._changed.set()
        if self.capacity > 0 and queue in self._queues:
            self._queues.append(self._queues.pop(self._queues.index(queue)))
            self.fetched |= {message.receipt: message for message in messages}
            self._notify(None)
        else:  # Other queues filled the buffer in the meantime, or the limit was lowered.
            queue.client.start_release(messages)

    def _on_stop(self, error: Exception | None) -> None:
        self._error = self._error or error
        self._changed.set()

    async def _release(self, queue: BaseQueue[str], messages: list[AsyncMessage[str]]) -> None:
        """Release these messages, and wait until those of cancelled receives are released too."""
        for message in messages:
            self.fetched.pop(message.receipt, None)
            self.unsettled.pop(message.receipt, None)
        await queue.client.release(messages)
