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
from trimaran.client.subscription import Subscription
from trimaran.client.workers import new_worker_name, return_after_s, worker_params

DEFAULT_BUFFER_SIZE = 100
"""Maximum number of buffered messages for a consumer without a prefetch limit."""
BUFFER_SIZE_MAX = 500
"""Maximum number of buffered messages, however high the consumer's prefetch limit is."""
GRACE_MARGIN_S = 0.3
"""The worker gives up this long before its grace period ends: the node may have noticed the disconnect first."""
log = logging.getLogger("trimaran")


class Prefetcher:
    """Keeps a buffer of received messages filled, up to the prefetch limit. It runs on the client's event loop.

    A single queue has a subscription whose credit is the free capacity. Several queues share that capacity: those with
    messages are polled round-robin, each for as many messages as fit, and the empty ones have a credit of one.

    Its messages are handled concurrently, so it takes one message of a FIFO group at a time. If its stream breaks and
    it cannot subscribe again within the grace period, the cluster passes its messages on (`trimaran.client.workers`).
    """

    def __init__(
        self,
        notify: Callable[[Exception | None], None],
        lease: Duration = LEASE_S,
        *,
        name: str = "",
        can_stop: Callable[[AsyncMessage[str]], bool] = lambda message: False,
    ) -> None:
        """Create a prefetcher without queues.

        Args:
            notify: Called with None when messages arrive, or with the error that interrupted fetching.
            lease: The lease duration, which is how soon other consumers get the messages if this machine is lost.
            name: The consumer's name. By default it is a new one.
            can_stop: Returns whether marking an unsettled message as lost stops its processing.
        """
        self.name = name or new_worker_name()
        self._grace_s = return_after_s()
        self._can_stop = can_stop
        self._grace_timers: dict[AsyncQueue[str], asyncio.TimerHandle] = {}
        self._lingering: list[tuple[AsyncQueue[str], Subscription[str]]] = []
        """The subscriptions of removed queues, which stay without credit while messages are unsettled."""
        self.prefetch = 0
        """Maximum number of messages that are buffered or unsettled; 0 means unlimited."""
        self.ranks: dict[str, int] = {}
        """By queue name. A queue is polled only while those of a lower rank are empty."""
        self.fetched: dict[str, AsyncMessage[str]] = {}
        """Buffered messages that the consumer has not taken yet, by receipt."""
        self.unsettled: dict[str, AsyncMessage[str]] = {}
        self._notify = notify
        self._lease = lease
        self._queues: list[AsyncQueue[str]] = []
        self._subscriptions: dict[AsyncQueue[str], Subscription[str]] = {}
        self._changed = asyncio.Event()
        self._polling = asyncio.Lock()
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

    def is_waiting_for(self, queue: AsyncQueue[str]) -> bool:
        """Whether the cluster may deliver from a queue now, and would also report that the queue is gone."""
        subscription = self._subscriptions.get(queue)
        return subscription is not None and subscription.is_waiting

    async def add_queue(self, queue: AsyncQueue[str], lease: Duration | None = None) -> None:
        """Start fetching from a queue. It is polled first, because the others may already have had a turn.

        `lease` replaces the prefetcher's lease duration for this queue.
        """
        if queue not in self._subscriptions:
            for other in self._subscriptions.values():
                other.set_credit(min(other.credit, 1))
            params = worker_params(self.name, lease or self._lease, self._grace_s)
            deliver = partial(self._on_messages, queue)
            on_presence = partial(self._on_presence, queue)
            self._subscriptions[queue] = Subscription(queue, params, deliver, self._on_stop, on_presence)
            self._subscriptions[queue].start()
        self._queues.insert(0, queue)
        self._changed.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def remove_queue(self, queue: AsyncQueue[str]) -> None:
        """Stop fetching from a queue, and release its buffered messages."""
        async with self._polling:
            self._queues.remove(queue)
            if queue not in self._queues:
                subscription = self._subscriptions.pop(queue)
                subscription.set_credit(0)
                self._lingering.append((queue, subscription))
                await self._stop_lingering()
                self._changed.set()
            await self._release(queue, _of_queue(self.fetched, queue))

    async def stop_fetching(self) -> None:
        """Release the buffered messages, but stay subscribed, so that the others return if this process dies."""
        await self._cancel_fetching()
        self._queues.clear()
        for queue, subscription in self._subscriptions.items():
            subscription.set_credit(0)
            await self._release(queue, _of_queue(self.fetched, queue))

    async def _cancel_fetching(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def close(self) -> None:
        """Stop fetching, and release all buffered and unsettled messages."""
        await self._cancel_fetching()
        for subscription in [*self._subscriptions.values(), *(each for _, each in self._lingering)]:
            await subscription.stop()
        for timer in self._grace_timers.values():
            timer.cancel()
        for queue in list(self._subscriptions)[:1]:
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
        for message in await queue.receive_batch(wait=0, lease=lease or self._lease, consumer=self.name):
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
            for subscription in self._subscriptions.values():
                # Restart the subscriptions that an error has stopped.
                subscription.start()
            # Poll first. Further queues are usually added meanwhile, before a single subscription gets all of the
            # capacity.
            await self._poll()
            while True:
                self._changed.clear()
                error, self._error = self._error, None
                if error is not None:
                    raise error
                if self._lingering:
                    await self._stop_lingering()
                if not self._subscriptions and not self._lingering:  # The owner may never call `close`.
                    self._task = None
                    return
                if len(self._subscriptions) == 1 or not await self._poll():
                    self._grant_credit()
                    await self._changed.wait()
        except Exception as error:
            self._notify(error)

    async def _poll(self) -> bool:
        """Fetch from the first queue in the rotation that has messages, and return whether there was one."""
        async with self._polling:
            for queue in sorted(self._queues, key=lambda queue: self.ranks.get(queue.name, 0)):
                if not self._wants_more:
                    return False
                subscription = self._subscriptions[queue]
                if not subscription.credit and (messages := await subscription.poll(self.capacity)):
                    self._on_messages(queue, messages)
                    return True
            return False

    def _grant_credit(self) -> None:
        capacity = max(0, self.capacity)
        for subscription in self._subscriptions.values():
            if len(self._subscriptions) > 1:
                subscription.set_credit(1 if self._wants_more else subscription.credit)
            # Tolerate small differences: workers adjust their limit all the time, and lowering the credit interrupts
            # the node's receive.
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

    async def _stop_lingering(self) -> None:
        for entry in list(self._lingering):
            if entry in self._lingering and not _of_queue(self.unsettled, entry[0]):
                await entry[1].stop()
                self._lingering = [each for each in self._lingering if each is not entry]

    def _on_presence(self, queue: AsyncQueue[str], is_present: bool) -> None:
        timer = self._grace_timers.get(queue)
        if not is_present and timer is None and self._grace_s is not None:
            loop = asyncio.get_running_loop()
            self._grace_timers[queue] = loop.call_later(self._grace_s - GRACE_MARGIN_S, self._give_up, queue)
        elif is_present and timer is not None:
            self._grace_timers.pop(queue).cancel()
            queue.client.leases.verify(queue)

    def _give_up(self, queue: AsyncQueue[str]) -> None:
        """Stop the work on a queue's messages as far as possible, because other consumers may be about to get them."""
        buffered = [each for each in _of_queue(self.fetched, queue) if self.fetched.pop(each.receipt, None)]
        stopped = [each for each in _of_queue(self.unsettled, queue) if each.is_held and self._can_stop(each)]
        # If the messages are still leased, releasing them keeps this delivery from counting as an attempt.
        queue.client.start_release([*buffered, *stopped])
        for message in stopped:
            message.mark_lost("the connection to the cluster broke, and could not be restored in time")
        self._changed.set()

    def _on_stop(self, error: Exception | None) -> None:
        self._error = self._error or error
        self._changed.set()

    async def _release(self, queue: BaseQueue[str], messages: list[AsyncMessage[str]]) -> None:
        """Release these messages, and wait until those of cancelled receives are released too."""
        for message in messages:
            self.fetched.pop(message.receipt, None)
            self.unsettled.pop(message.receipt, None)
        await queue.client.release(messages)


def _of_queue(messages: dict[str, AsyncMessage[str]], queue: AsyncQueue[str]) -> list[AsyncMessage[str]]:
    return [message for message in list(messages.values()) if message.queue is queue]
