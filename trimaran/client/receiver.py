"""The state of one `receive` iterator: its subscription, prefetched messages and pending acks."""

import asyncio
import logging
import time
from collections import deque
from contextlib import suppress
from typing import Any

from trimaran.client.base_queue import BaseQueue
from trimaran.client.errors import Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.subscription import Subscription
from trimaran.client.suspects import Screen

SHORT_WORK_S = 0.05
SHORT_WORK_STREAK = 16
"""After this many messages in a row that each took less than `SHORT_WORK_S`, an ack also asks for more messages."""
AWAY_S = 0.5
"""A consumer that takes no message for this long, or up to twice as long, stops fetching ahead."""
log = logging.getLogger("trimaran")


class Receiver[T]:
    """Returns a queue's messages one at a time, and keeps receiving through outages of any length.

    A consumer with long work gets messages only while it waits for one, so it takes none from idle consumers. With
    short work, it asks for more together with an ack, which saves a round of replication. If it then stays away, that
    request is withdrawn.
    """

    def __init__(self, queue: BaseQueue[T], prefetch: int, params: dict[str, Any]) -> None:
        if prefetch < 1:
            raise ValueError(f"prefetch must be at least 1, not {prefetch}")
        self._queue = queue
        self._prefetch = prefetch
        params = params | {"one_per_group": False}  # `_release_successors` keeps each group in order
        self._subscription = Subscription(queue, params, self._on_messages, self._on_stop, take_back=self._take_back)
        self._fetched: deque[AsyncMessage[T]] = deque()
        self._acks: set[asyncio.Future[bool | None]] = set()
        self._changed = asyncio.Event()
        self._screen = Screen(self._changed.set)
        self._error: Exception | None = None
        self._streak = 0
        self._taken_s = 0.0
        self._is_closed = False
        self._is_waiting = False
        self._away_timer: asyncio.TimerHandle | None = None

    def take(self) -> AsyncMessage[T] | None:
        """Return the next message if that needs no waiting, and otherwise call `next`. Any thread may call this."""
        is_short = time.monotonic() - self._taken_s < SHORT_WORK_S
        self._streak = self._streak + 1 if is_short else 0
        return self._pop() if len(self._acks) < self._prefetch else None

    async def next(self) -> AsyncMessage[T]:
        """Wait for the next message, after `take` has returned None."""
        # Limit pending acks to one batch. They may also unblock messages, as in a FIFO group.
        if len(self._acks) >= self._prefetch or (self._acks and self._streak < SHORT_WORK_STREAK):
            await asyncio.wait(self._acks)
        while (message := self._pop()) is None:
            error, self._error = self._error, None
            if isinstance(error, Unavailable):
                log.warning("receiving from %s failed, retrying: %s", self._queue.name, error)
            elif error is not None:
                raise error
            if not self._fetched:  # Otherwise the next message is being checked.
                self._subscription.set_credit(self._prefetch)
            self._changed.clear()
            self._is_waiting = True
            try:
                await self._changed.wait()
            finally:
                self._is_waiting = False
        return message

    async def close(self) -> None:
        """Release the prefetched messages, and wait for pending acks."""
        self._is_closed = True
        if self._away_timer is not None:
            self._away_timer.cancel()
        await self._subscription.stop()
        self._screen.cancel()
        await self._queue.client.release(self._fetched)
        if self._acks:
            await asyncio.wait(self._acks)

    def _pop(self) -> AsyncMessage[T] | None:
        """Return the next prefetched message that is still leased, unless it is being checked."""
        while self._fetched:
            try:
                if self._fetched[0].receipt in self._screen.pending:
                    break
                message = self._fetched.popleft()
            except IndexError:
                # `_take_back` has removed the last message on another thread.
                break
            if message.is_held:
                if self._fetched:  # The next message can be processed while this one's ack is in flight.
                    message.pending_acks = self._acks
                message._on_ack = self._on_ack
                self._taken_s = time.monotonic()
                return message
        return None

    def _on_ack(self, ack: asyncio.Future[bool | None]) -> None:
        """With short work, refill the buffer once it is half empty. A request costs as much as many messages."""
        buffered = len(self._fetched)
        work_s = time.monotonic() - self._taken_s
        if not buffered:  # The consumer waits for this ack, which does not count as work.
            ack.add_done_callback(lambda _: setattr(self, "_taken_s", time.monotonic() - work_s))
        is_short = work_s < SHORT_WORK_S and self._streak >= SHORT_WORK_STREAK
        if is_short and 2 * (buffered + self._subscription.credit) < self._prefetch and not self._is_closed:
            self._subscription.set_credit(self._prefetch - buffered)
            self._watch()

    def _on_messages(self, messages: list[AsyncMessage[T]]) -> None:
        for message in messages:
            if message.group:
                message._on_return = self._release_successors
        self._screen.check(messages)
        self._fetched.extend(messages)
        if self._streak < SHORT_WORK_STREAK:
            self._subscription.set_credit(0)
        if self._subscription.credit or not self._is_waiting:
            self._watch()
        self._changed.set()

    def _release_successors(self, failed: AsyncMessage[T]) -> None:
        """Release the prefetched messages that follow a message in its group, so that they do not overtake it."""
        following = [each for each in self._fetched.copy() if each.group == failed.group and each.id > failed.id]
        self._queue.client.start_release(following)

    def _watch(self) -> None:
        if self._away_timer is None and not self._is_closed:
            self._away_timer = asyncio.get_running_loop().call_later(AWAY_S, self._check_away, self._taken_s)

    def _check_away(self, taken_s: float) -> None:
        """Leave further messages to other consumers if this one has taken none since `taken_s`."""
        self._away_timer = None
        if self._is_waiting:
            return
        if self._taken_s != taken_s:
            self._watch()
            return
        self._streak = 0
        self._subscription.set_credit(0)
        # Release the buffered messages, unless the application has asked for a buffer with a larger prefetch.
        if self._prefetch == 1:
            self._queue.client.start_release(self._take_back())

    def _take_back(self) -> list[AsyncMessage[T]]:
        unseen = []
        with suppress(IndexError):  # Another thread may take the oldest message meanwhile.
            while True:
                unseen.append(self._fetched.pop())
        self._changed.set()
        return unseen

    def _on_stop(self, error: Exception | None) -> None:
        self._error = error
        self._changed.set()
