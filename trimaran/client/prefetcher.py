"""Prefetching from several queues for one consumer. The task worker and the framework adapters use it."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from weakref import WeakKeyDictionary

from trimaran.client.base_queue import LEASE_S, BaseQueue
from trimaran.client.errors import LeaseLost, TrimaranError
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration
from trimaran.client.queues import AsyncQueue
from trimaran.client.subscription import Subscription
from trimaran.client.suspects import PROCESS_TURN, Screen, Turn
from trimaran.client.workers import new_worker_name, return_after_s, worker_params

DEFAULT_BUFFER_SIZE = 100
"""Maximum number of buffered messages for a consumer without a prefetch limit."""
BUFFER_SIZE_MAX = 500
"""Maximum number of buffered messages, however high the consumer's prefetch limit is."""
GRACE_MARGIN_S = 0.3
"""A worker that has lost its connection stops work on its messages this long before the grace period ends.

The grace period is the time that the worker has to reconnect before the cluster gives the worker's messages to other
consumers. The margin is needed because the node may notice the disconnect, and start counting, before the worker does.
"""
HAND_BACKS_MAX = 4
"""How often a consumer hands back a message that an operator has taken from it, before it runs the message again.

Each time uses up one of its waiting receives, until those of all other idle consumers are ahead of them.
"""
log = logging.getLogger("trimaran")


class Prefetcher:
    """Receives messages into a buffer ahead of a consumer, up to the prefetch limit.

    A message is *fetched* while it waits in the buffer. It is *unsettled* from when the consumer takes it until the
    consumer acks or nacks it. Both fetched and unsettled messages count towards the limit.

    Each queue has a `Subscription`, whose credit is the number of messages that the cluster may deliver. With one
    queue, the credit is the free space in the buffer. With several queues, the prefetcher polls the non-empty queues in
    turn, and asks each for as many messages as fit. An empty queue gets a credit of one, so that its next message
    arrives at once.

    The consumer handles messages concurrently. To keep a FIFO group in order, the prefetcher therefore receives only
    one message of the group at a time.

    A redelivered message, and those behind it, stay in the buffer until `screen` has checked it. See
    `trimaran.client.suspects`.

    If the connection breaks, the prefetcher has a grace period of 3 seconds by default to subscribe again. After that,
    the cluster gives the prefetcher's messages to other consumers. See `trimaran.client.workers`.

    An error stops the fetching, and is passed to the callback `notify`. To recover, the consumer fixes the cause, for
    example by recreating a deleted queue, and then calls `resume`.

    Threads:
        All coroutines, and the callbacks `notify` and `can_stop`, run on the client's event loop. `track` and `forget`
        must be called on that loop. The task worker and taskiq do everything on that loop.

        kombu and dramatiq consume messages on a separate thread. That thread may call `take_next`, `take_by_receipt`,
        `record_completion` and `is_waiting_for`. It may also assign `ranks`, and read `fetched`, `unsettled` and
        `screen.pending`.

        No lock protects the buffer. `dict.pop` is atomic, so only one thread can succeed in removing a message, and
        that thread then owns the message. Copy `fetched` or `unsettled` before you iterate over it.
    """

    def __init__(
        self,
        notify: Callable[[Exception | None], None],
        lease: Duration = LEASE_S,
        *,
        name: str = "",
        can_stop: Callable[[AsyncMessage[str]], bool] = lambda message: False,
        growth_max: int | None = None,
        turn: Turn = PROCESS_TURN,
    ) -> None:
        """Create a prefetcher that has no queues yet. Add queues with `add_queue`.

        Args:
            notify: Called with None when messages arrive. Called with the error when an error stops the fetching.
            lease: The lease duration. If this machine is lost, other consumers get its messages after this time.
            name: The consumer's name. By default, a unique name is generated.
            can_stop: Returns whether `message.mark_lost` can interrupt the consumer's work on the given message. If the
                connection breaks and cannot be restored in time, the prefetcher calls `can_stop` for each unsettled
                message. If the result is true, the prefetcher releases the message and calls `mark_lost`.
            growth_max: The largest number of messages by which `adapt_limit` may raise the prefetch limit. By default
                there is no maximum.
            turn: The turn for suspects, if other processes share it.
        """
        self.name = name or new_worker_name()
        self.screen = Screen(self._on_checked, turn)
        self._grace_s = return_after_s()
        self._can_stop = can_stop
        self._grace_timers: dict[AsyncQueue[str], asyncio.TimerHandle] = {}
        self._lingering: list[tuple[AsyncQueue[str], Subscription[str]]] = []
        """The subscriptions of removed queues, which stay without credit while messages are unsettled."""
        self.prefetch = 0
        """Maximum number of messages that are buffered or unsettled; 0 means unlimited."""
        self.ranks: dict[str, int] = {}
        """The rank of each queue, by name. A queue is polled only if all queues with a smaller number are empty."""
        self._fetched: dict[str, AsyncMessage[str]] = {}
        self._unsettled: dict[str, AsyncMessage[str]] = {}
        self._hand_backs: WeakKeyDictionary[AsyncMessage[str], int] = WeakKeyDictionary()
        """For an unsettled message, how often it has arrived again and was handed back."""
        self._highest_ids: dict[str, int] = {}
        """The highest id that has arrived from each queue. A message above it needs no search for an earlier copy."""
        self._completed_s: deque[float] = deque(maxlen=None if growth_max is None else growth_max + 1)
        """The times at which the consumer recently finished a message, oldest first."""
        self._notify = notify
        self._lease = lease
        self._queues: list[AsyncQueue[str]] = []
        self._subscriptions: dict[AsyncQueue[str], Subscription[str]] = {}
        self._changed = asyncio.Event()
        self._polling = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._error: Exception | None = None

    @property
    def fetched(self) -> Mapping[str, AsyncMessage[str]]:
        """The buffered messages, which the consumer has not taken yet. They are keyed by receipt, oldest first."""
        return self._fetched

    @property
    def unsettled(self) -> Mapping[str, AsyncMessage[str]]:
        """The messages that the consumer has taken and not yet settled. They are keyed by receipt, oldest first."""
        return self._unsettled

    @property
    def capacity(self) -> int:
        """The number of messages that may be fetched now. Negative if the buffer exceeds the limit."""
        free = self.prefetch - len(self._unsettled) if self.prefetch else DEFAULT_BUFFER_SIZE
        return min(free, BUFFER_SIZE_MAX) - len(self._fetched)

    @property
    def _wants_more(self) -> bool:
        """Whether to fetch now. A request costs as much as many messages, so wait until the buffer is half empty."""
        return self.capacity > len(self._fetched)

    @property
    def queues(self) -> list[AsyncQueue[str]]:
        """The queues that messages are fetched from."""
        return list(self._queues)

    def is_waiting_for(self, queue: AsyncQueue[str]) -> bool:
        """Whether the prefetcher is waiting for messages from `queue`.

        If so, it learns of a deletion of `queue` at once.
        """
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
            take_back = partial(self._take_back, queue)
            self._subscriptions[queue] = Subscription(
                queue, params, deliver, self._on_stop, on_presence, take_back=take_back
            )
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
                self._highest_ids.pop(queue.name, None)
                subscription.set_credit(0)
                self._lingering.append((queue, subscription))
                await self._stop_lingering()
                self._changed.set()
            await self._release(queue, _of_queue(self._fetched, queue))

    async def stop_fetching(self) -> None:
        """Release the buffered messages, and fetch no more.

        The subscriptions stay open, because the consumer may still be processing messages. If this process dies, the
        cluster sees the subscriptions end, and returns those messages to their queues.
        """
        await self._cancel_fetching()
        self._queues.clear()
        for queue, subscription in self._subscriptions.items():
            subscription.set_credit(0)
            await self._release(queue, _of_queue(self._fetched, queue))

    async def _cancel_fetching(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def close(self) -> None:
        """Stop fetching, and release all buffered and unsettled messages."""
        await self._cancel_fetching()
        for subscription in [*self._subscriptions.values(), *(each for _, each in self._lingering)]:
            await subscription.stop()
        self.screen.cancel()
        for timer in self._grace_timers.values():
            timer.cancel()
        for queue in list(self._subscriptions)[:1]:
            await self._release(queue, [*self._fetched.values(), *self._unsettled.values()])

    async def resume(self, prefetch: int | None = None) -> None:
        """Recheck the capacity, optionally with a new prefetch limit. Restarts fetching after an error."""
        self.prefetch = self.prefetch if prefetch is None else prefetch
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task = asyncio.create_task(self._run())
        self._changed.set()

    def record_completion(self) -> None:
        """Record that the consumer has just finished a message. `adapt_limit` counts these calls."""
        self._completed_s.append(time.monotonic())

    async def adapt_limit(self, minimum: int, window_s: float) -> None:
        """Adjust the prefetch limit to the consumer's speed, and then resume fetching.

        The new limit is `minimum` plus roughly the number of messages that the consumer finished in the last `window_s`
        seconds. Short tasks therefore raise the limit, which keeps the consumer busy until the next fetch returns. Long
        tasks leave the limit at `minimum`, so that the waiting messages stay available to other consumers.
        """
        since_s = time.monotonic() - window_s
        while self._completed_s and self._completed_s[0] < since_s:
            self._completed_s.popleft()
        # Subtract one, because a single finished message does not show that tasks are short. A long task may just have
        # ended within the window.
        growth = max(0, len(self._completed_s) - 1)
        await self.resume(minimum + growth)

    def take_next(self) -> AsyncMessage[str] | None:
        """Take the oldest buffered message that is still leased. Returns None if there is none that may start."""
        while self._fetched:
            try:
                oldest = next(iter(self._fetched))
            except RuntimeError, StopIteration:
                # The event loop's thread changed the buffer during this lookup. Try again.
                continue
            if oldest in self.screen.pending:
                break
            if (message := self.take_by_receipt(oldest)) is not None:
                return message
        return None

    def take_by_receipt(self, receipt: str) -> AsyncMessage[str] | None:
        """Move a message from the buffer to the unsettled messages, and return the message.

        Returns None if the message is no longer in the buffer. If the message was postponed or its lease was lost,
        another consumer may have received the message by now. The message is then dropped, and None is returned.
        """
        message = self._fetched.pop(receipt, None)
        if message is None or not message.is_held:
            return None
        self._unsettled[receipt] = message
        return message

    def track(self, message: AsyncMessage[str]) -> None:
        """Add a message that was received directly, bypassing the buffer, to the unsettled messages."""
        self._unsettled[message.receipt] = message

    def forget(self, message: AsyncMessage[str]) -> None:
        """Remove a message from the unsettled messages.

        The message then no longer counts towards the prefetch limit, and `close` does not release the message.
        """
        self._unsettled.pop(message.receipt, None)

    async def release_surplus(self) -> None:
        """Release the newest buffered messages that exceed the prefetch limit."""
        if (capacity := self.capacity) < 0:
            # The consumer may take messages on another thread. The side that pops a message owns it.
            popped = [self._fetched.pop(receipt, None) for receipt in list(self._fetched)[capacity:]]
            if surplus := [message for message in popped if message is not None]:
                await self._release(surplus[0].queue, surplus)

    async def get(self, queue: AsyncQueue[str], lease: Duration | None = None) -> AsyncMessage[str] | None:
        """Receive one message without waiting, or return None if the queue is empty."""
        for message in await queue.receive_batch(wait=0, lease=lease or self._lease, consumer=self.name):
            self.track(message)
            return message
        return None

    async def settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> None:
        """Settle a message by calling `action` on it. Client errors are logged, because the message is redelivered."""
        message = self._unsettled.pop(receipt, None)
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
                if not self._subscriptions and not self._lingering:
                    # No queue is left. End this task now, because the consumer may never call `close`.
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
            elif subscription.credit > capacity * 1.25 or capacity > len(self._fetched) + 2 * subscription.credit:
                subscription.set_credit(capacity)

    def _on_messages(self, queue: AsyncQueue[str], messages: list[AsyncMessage[str]]) -> None:
        self._changed.set()
        if self.capacity > 0 and queue in self._queues:
            self._queues.append(self._queues.pop(self._queues.index(queue)))
            messages = self._hand_back_released(queue, messages)
            self.screen.check(messages)
            self._fetched |= {message.receipt: message for message in messages}
            self._notify(None)
        else:  # Other queues filled the buffer in the meantime, or the limit was lowered.
            queue.client.start_release(messages)

    def _hand_back_released(self, queue: AsyncQueue[str], messages: list[AsyncMessage[str]]) -> list[AsyncMessage[str]]:
        """Leave the messages that an operator has taken from this consumer to others, and return the rest.

        Such a message arrives with the same attempt as a delivery on which the consumer is still working.
        """
        highest_id = self._highest_ids.get(queue.name, 0)
        ids = {message.id for message in messages}
        self._highest_ids[queue.name] = max(highest_id, max(ids, default=0))
        if min(ids, default=0) > highest_id:
            return messages
        held = {(each.id, each.attempt): each for each in _of_queue(self._unsettled, queue) if each.is_held}
        kept = []
        for message in messages:
            hung = held.get((message.id, message.attempt))
            if hung is not None and (count := self._hand_backs.get(hung, 0)) < HAND_BACKS_MAX:
                self._hand_backs[hung] = count + 1
                queue.client.start_release([message])
            else:
                kept.append(message)
        return kept

    def _on_checked(self) -> None:
        for message in list(self._fetched.values()):
            if not message.is_held:
                self._fetched.pop(message.receipt, None)
        self._changed.set()
        self._notify(None)

    async def _stop_lingering(self) -> None:
        for entry in list(self._lingering):
            if entry in self._lingering and not _of_queue(self._unsettled, entry[0]):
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
        buffered = self._take_back(queue)
        stopped = [each for each in _of_queue(self._unsettled, queue) if each.is_held and self._can_stop(each)]
        # If the messages are still leased, releasing them keeps this delivery from counting as an attempt.
        queue.client.start_release([*buffered, *stopped])
        for message in stopped:
            message.mark_lost("the connection to the cluster broke, and could not be restored in time")

    def _take_back(self, queue: AsyncQueue[str]) -> list[AsyncMessage[str]]:
        self._changed.set()
        return [each for each in _of_queue(self._fetched, queue) if self._fetched.pop(each.receipt, None)]

    def _on_stop(self, error: Exception | None) -> None:
        self._error = self._error or error
        self._changed.set()

    async def _release(self, queue: BaseQueue[str], messages: list[AsyncMessage[str]]) -> None:
        """Release these messages, and wait until those of cancelled receives are released too."""
        for message in messages:
            self._fetched.pop(message.receipt, None)
            self._unsettled.pop(message.receipt, None)
        await queue.client.release(messages)


def _of_queue(messages: dict[str, AsyncMessage[str]], queue: AsyncQueue[str]) -> list[AsyncMessage[str]]:
    return [message for message in list(messages.values()) if message.queue is queue]
