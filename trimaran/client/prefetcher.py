"""Fetches messages of several queues for one consumer, which takes them at its own pace: what adapters are made of."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from trimaran.client.errors import LeaseLost, TrimaranError
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Duration
from trimaran.client.queues import LEASE_S, WAIT_S, AsyncQueue

DEFAULT_BUFFER_SIZE = 100
"""So many messages are fetched at once, and wait here, for a consumer without a limit of its own."""
BUFFER_SIZE_MAX = 500
"""The same for a consumer whose own limit is higher."""
log = logging.getLogger("trimaran")


class Prefetcher:
    """Fetches messages as long as there is room for more. It lives on the client's loop.

    Queues that have messages are asked in turns, for as many as there is room for. Those that have none are waited at,
    all at once.
    """

    def __init__(self, notify: Callable[[Exception | None], None], lease: Duration = LEASE_S) -> None:
        """tell: is called when there are messages, or when there never will be. lease: how soon others get them if this
        process dies."""
        self.prefetch = 0
        """How many may be here without being settled; 0: any number."""
        self.fetched: dict[str, AsyncMessage[str]] = {}
        """Messages that no consumer has seen yet, by receipt."""
        self.unsettled: dict[str, AsyncMessage[str]] = {}
        self._notify, self._lease = notify, lease
        self._queues: list[AsyncQueue[str]] = []
        self._long_polls: dict[AsyncQueue[str], asyncio.Task[None]] = {}
        self._changed, self._polling = asyncio.Event(), asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    @property
    def capacity(self) -> int:
        """How many messages may be fetched now."""
        free = self.prefetch - len(self.unsettled) if self.prefetch else DEFAULT_BUFFER_SIZE
        return min(free, BUFFER_SIZE_MAX) - len(self.fetched)

    @property
    def _wants_more(self) -> bool:
        """Whether to fetch now. A request costs as much as many messages, so half of the stock is used up first."""
        return self.capacity > len(self.fetched)

    @property
    def queues(self) -> list[AsyncQueue[str]]:
        """Those that messages are fetched from."""
        return list(self._queues)

    async def add_queue(self, queue: AsyncQueue[str]) -> None:
        """Fetch from this queue, too. It comes first, for the others may have had their turn."""
        self._queues.insert(0, queue)
        self._changed.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def remove_queue(self, queue: AsyncQueue[str]) -> None:
        """Fetch no more from it, and hand back what nobody has seen."""
        async with self._polling:
            self._queues.remove(queue)
            if wait := self._long_polls.pop(queue, None):
                await _cancel(wait)  # what it was about to bring is handed back
            unseen = [message for message in list(self.fetched.values()) if message.queue is queue]
            await self._release(queue, unseen)

    async def close(self) -> None:
        """Hand back all that is not settled."""
        for task in (self._task, *self._long_polls.values()):
            if task is not None:
                await _cancel(task)
        for queue in self._queues[:1]:
            await self._release(queue, [*self.fetched.values(), *self.unsettled.values()])

    async def resume(self, prefetch: int | None = None) -> None:
        """There may be room now. After an error it begins anew."""
        self.prefetch = self.prefetch if prefetch is None else prefetch
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task = asyncio.create_task(self._run())
        self._changed.set()

    async def release_surplus(self) -> None:
        """Hand back the newest of the fetched messages for which there is no room any more."""
        if self.capacity < 0 and (surplus := list(self.fetched.values())[self.capacity :]):
            await self._release(surplus[0].queue, surplus)

    async def get(self, queue: AsyncQueue[str]) -> AsyncMessage[str] | None:
        """Fetch a message for somebody who does not wait."""
        for message in await queue.receive_batch(wait=0, lease=self._lease):
            self.unsettled[message.receipt] = message
            return message
        return None

    async def settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> None:
        """Be done with a message."""
        message = self.unsettled.pop(receipt, None)
        self._changed.set()
        if message is None:
            return
        try:
            await action(message)
        except LeaseLost as lost:
            log.warning("%s: it may be delivered once more", lost)
        except TrimaranError as error:
            log.error("%r of %s will be delivered once more: %s", message, message.queue.name, error)

    async def _run(self) -> None:
        try:
            while True:
                self._changed.clear()
                if not await self._poll():
                    for queue in self._queues if self._wants_more else ():
                        if queue not in self._long_polls:
                            self._long_polls[queue] = asyncio.create_task(self._long_poll(queue))
                    await self._changed.wait()
        except Exception as error:
            self._notify(error)

    async def _poll(self) -> bool:
        """Fetch from the first queue that has something. It goes to the end of the line."""
        async with self._polling:
            for queue in list(self._queues):
                if not self._wants_more:
                    return False
                if queue not in self._long_polls and (
                    messages := await queue.receive_batch(self.capacity, wait=0, lease=self._lease)
                ):
                    self._queues.append(self._queues.pop(self._queues.index(queue)))
                    self._add_fetched(messages)
                    return True
            return False

    async def _long_poll(self, queue: AsyncQueue[str]) -> None:
        try:
            messages = await queue.receive_batch(wait=WAIT_S, lease=self._lease)
            if self.capacity > 0:
                self._add_fetched(messages)
            else:  # other queues were faster
                await self._release(queue, messages)
        except Exception as error:
            self._notify(error)
        finally:
            if self._long_polls.get(queue) is asyncio.current_task():
                del self._long_polls[queue]
            self._changed.set()

    def _add_fetched(self, messages: Iterable[AsyncMessage[str]]) -> None:
        self.fetched |= {message.receipt: message for message in messages}
        self._notify(None)

    async def _release(self, queue: AsyncQueue[str], messages: list[AsyncMessage[str]]) -> None:
        """Hand back these, and what cancelled receives were about to bring."""
        for message in messages:
            self.fetched.pop(message.receipt, None)
            self.unsettled.pop(message.receipt, None)
        await queue.client.release(messages)


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait({task})
