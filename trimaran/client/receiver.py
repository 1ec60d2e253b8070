"""Fetches the messages of one `receive`, some ahead if it shall."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from trimaran.client.errors import Unavailable
from trimaran.client.options import Duration

if TYPE_CHECKING:
    from trimaran.client.messages import AsyncMessage
    from trimaran.client.queues import AsyncQueue

T = TypeVar("T")
log = logging.getLogger("trimaran")


class Receiver(Generic[T]):
    """Messages one after the other, for ever, whatever outage there is."""

    def __init__(
        self, queue: AsyncQueue[T], prefetch: int, lease: Duration, consumer: str, where: Mapping[str, Any] | None
    ) -> None:
        self._queue, self._ahead, self._lease, self._consumer, self._where = queue, prefetch, lease, consumer, where
        self._fetched: deque[AsyncMessage[T]] = deque()
        self._acks: set[asyncio.Future[bool | None]] = set()

    async def next(self) -> AsyncMessage[T]:
        """The next message. One that was lost while it waited here is left out."""
        while True:
            while self._fetched:
                message = self._fetched.popleft()
                if not message.is_lost:
                    if self._fetched:  # there is something to do while it is acked
                        message.pending_acks = self._acks
                    return message
            if self._acks:  # so there are never more than one fetch's, and what they hold back can be fetched
                await asyncio.wait(self._acks)
            try:
                self._fetched.extend(
                    await self._queue.receive_batch(
                        self._ahead, lease=self._lease, consumer=self._consumer, where=self._where
                    )
                )
            except Unavailable as error:
                log.warning("%s goes on waiting for messages: %s", self._queue.name, error)

    async def close(self) -> None:
        """Hand back what was not begun, and wait until the others are acked."""
        await self._queue.client.release(self._fetched)
        if self._acks:
            await asyncio.wait(self._acks)
