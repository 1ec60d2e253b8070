"""Avoids a request for each task: Celery's `rpc://` backend declares its reply queue before every send.

The declaration only matters if the queue was deleted. It is skipped while this process consumes the queue, because the
cluster then reports a deletion to the consumer, and the consumer creates the queue again.

A task may finish after the deletion, but before the queue exists again. So a worker that finds the reply queue missing
sends the result again a little later.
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
"""The maximum number of results that wait to be sent again. Further results are dropped.

Most missing reply queues belong to callers that have exited, so their results could never be delivered.
"""


class ReplyConsumer(Protocol):
    """A channel that consumes a reply queue."""

    def is_waiting_for(self, queue: str) -> bool:
        """Whether the channel has a receive pending on the queue, and so would notice its deletion at once."""


_CONSUMERS: WeakValueDictionary[tuple[int, str], ReplyConsumer] = WeakValueDictionary()
"""The channel that consumes each reply queue, by process id and queue name.

The key has the process id because a forked child inherits this dictionary, but not the parent's connections.
"""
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
    except TrimaranError:  # The task has already finished, so there is no caller to raise the error to.
        return
    finally:
        _RESENDING.discard(send)
