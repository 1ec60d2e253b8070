"""Saves one request per task when Celery uses the `rpc://` result backend.

That backend collects results in a reply queue, and declares the queue again before it sends each task. The repeated
declaration is useful only if the queue has been deleted. While this process consumes the reply queue, the transport
skips the declaration. If the queue is deleted, the cluster tells the consumer, and the consumer recreates the queue.
Before the first `get()` there is no consumer, so the transport skips only the declarations that closely follow another.

A task may finish in the short time between the deletion and the recreation. A worker that finds the reply queue missing
therefore sends the task's final state again a little later.

The queue's name comes from the id of the thread or greenlet that sends the task, and those ids are reused. Each thread
or greenlet has its own backend, which goes on consuming after its owner has ended. `share_rpc_backends` therefore gives
each reply queue a single backend.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from typing import Any, Protocol
from weakref import WeakValueDictionary

lazy from celery import Celery
lazy from celery.backends.rpc import ResultConsumer, RPCBackend

from trimaran.adapters.kombu_apps import reply_queue_of
from trimaran.client.background import LOOP
from trimaran.client.errors import NotFound, TrimaranError

RESEND_DELAYS_S = (0.25, 2.0)
"""The pause before each retry of a result whose reply queue was missing.

Short pauses are enough, because a consumer recreates its deleted reply queue within milliseconds.
"""
RESENDS_MAX = 100
"""The maximum number of results that can be waiting for a retry. Any result beyond this number is dropped.

Dropping is acceptable because most of these retries would fail anyway. A missing reply queue usually means that the
process that wanted the result has exited.
"""


class ReplyConsumer(Protocol):
    """A channel that consumes a reply queue."""

    def is_waiting_for(self, queue: str) -> bool:
        """Whether the channel is waiting for messages from `queue`, and so would learn at once of a deletion."""


_CONSUMERS: WeakValueDictionary[tuple[int, str], ReplyConsumer] = WeakValueDictionary()
"""The channel that consumes each reply queue, by process id and queue name.

The process id keeps a forked child from using its parent's entries. The child inherits this dictionary, but the
parent's channels do not consume in the child.
"""
_RESENDING: dict[tuple[str, str], object] = {}
"""The result that waits for a retry, by reply queue and task id."""
os.register_at_fork(after_in_child=_RESENDING.clear)


def register_consumer(queue: str, consumer: ReplyConsumer) -> None:
    """Record that `consumer` consumes the reply queue `queue`, and will recreate the queue if the queue is deleted."""
    _CONSUMERS[os.getpid(), queue] = consumer


def has_consumer(queue: str) -> bool:
    """Whether a queue is a reply queue for which this process has started a consumer."""
    return (os.getpid(), queue) in _CONSUMERS


def is_watched(queue: str) -> bool:
    """Whether this process would learn at once of a deletion of the reply queue `queue`.

    If so, `queue_declare` need not check that the queue exists.
    """
    consumer = _CONSUMERS.get((os.getpid(), queue))
    return consumer is not None and consumer.is_waiting_for(queue)


def resend_later(queue: str, task_id: str, send: Callable[[], Awaitable[object]]) -> None:
    """Retry, in the background, the send of a result whose reply queue was missing.

    If the retries fail, the result is dropped.
    """
    if not LOOP.is_shut_down and len(_RESENDING) < RESENDS_MAX:
        _RESENDING[queue, task_id] = send
        LOOP.start(_resend((queue, task_id), send))


def cancel_resend(queue: str, task_id: str) -> None:
    """Give up the retry of a task's result, because a later state of that task is about to be sent."""
    _RESENDING.pop((queue, task_id), None)


async def _resend(key: tuple[str, str], send: Callable[[], Awaitable[object]]) -> None:
    try:
        for delay_s in RESEND_DELAYS_S:
            await asyncio.sleep(delay_s)
            with suppress(NotFound):
                if _RESENDING.get(key) is send:
                    await send()
                return
    except TrimaranError:  # The task has already finished, so there is no caller to raise the error to.
        return
    finally:
        if _RESENDING.get(key) is send:
            cancel_resend(*key)


@cache
def share_rpc_backends() -> None:
    """Patch Celery, once per process, so that a reply queue has one backend, and that backend has one consumer.

    A second consumer would take results that the caller waits for on the first.
    """
    usual_backend = Celery.backend.fget
    usual_consume_from = ResultConsumer.consume_from

    def backend(app: Any) -> Any:
        own = usual_backend(app)
        if isinstance(own, RPCBackend) and (queue := reply_queue_of(app)):
            backends = vars(app).setdefault("_trimaran_backends", {})
            own = app._backend = backends.setdefault((os.getpid(), queue), own)
        return own

    def consume_from(consumer: Any, task_id: str) -> None:
        # All greenlets share one backend if the application was created before the process was monkey-patched.
        locks = vars(consumer).setdefault("_trimaran_locks", {})
        with locks.setdefault(os.getpid(), threading.RLock()):
            usual_consume_from(consumer, task_id)

    Celery.backend = property(backend)
    ResultConsumer.consume_from = consume_from
