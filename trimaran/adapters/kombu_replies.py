"""Saves the request with which Celery's `rpc://` backend declares its reply queue before every task.

That declaration only matters if the queue was deleted. While the process consumes the queue, the cluster reports a
deletion to that consumer, which creates the queue again, so the declaration can be skipped. A task that is sent in
between may finish before the queue is back. Its worker therefore sends the result again a little later.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol
from weakref import WeakValueDictionary

from trimaran.client.background import LOOP
from trimaran.client.errors import NotFound, TrimaranError

RESEND_DELAYS_S = (0.25, 2.0)
"""The pauses before further attempts to send a result. A consumer restores its queue within milliseconds."""
RESENDS_MAX = 100
"""The number of results that may wait at once. Most missing queues belong to callers that have exited."""


class ReplyConsumer(Protocol):
    """A channel that consumes a reply queue."""

    def is_waiting_for(self, queue: str) -> bool:
        """Whether it waits for messages of the queue, so that it would notice the queue's deletion at once."""


_CONSUMERS: WeakValueDictionary[tuple[int, str], ReplyConsumer] = WeakValueDictionary()
"""By process id and queue name. A forked child inherits the entries, but not their connections."""
_RESENDING: set[object] = set()
os.register_at_fork(after_in_child=_RESENDING.clear)


def register_consumer(queue: str, consumer: ReplyConsumer) -> None:
    """Record that a channel of this process consumes a reply queue, and restores it after a deletion."""
    _CONSUMERS[os.getpid(), queue] = consumer


def has_consumer(queue: str) -> bool:
    """Whether a queue is a reply queue for which this process has started a consumer."""
    return (os.getpid(), queue) in _CONSUMERS


def is_watched(queue: str) -> bool:
    """Whether a reply queue needs no declaration, because this process would notice that it is missing."""
    consumer = _CONSUMERS.get((os.getpid(), queue))
    return consumer is not None and consumer.is_waiting_for(queue)


def resend_later(send: Callable[[], Awaitable[object]]) -> None:
    """Send a result again in the background, after its queue was not found. If that fails too, it is dropped."""
    if not LOOP.is_shut_down and len(_RESENDING) < RESENDS_MAX:
        _RESENDING.add(send)
        LOOP.start(_resend(send))


async def _resend(send: Callable[[], Awaitable[object]]) -> None:
    try:
        for delay_s in RESEND_DELAYS_S:
            await asyncio.sleep(delay_s)
            with suppress(NotFound):
                await send()
                return
    except TrimaranError:  # The task is done, and nothing is left that could handle the error.
        return
    finally:
        _RESENDING.discard(send)
