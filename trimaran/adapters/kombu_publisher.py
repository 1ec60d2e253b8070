"""Publishes a Celery worker's monitoring events, and its replies to control commands, in the background.

The worker sends these messages from its main loop. If that loop waited for the cluster to confirm each message, the
worker could not dispatch tasks in the meantime.
"""

import asyncio
import atexit
import os
from collections import deque
from concurrent.futures import Future
from typing import Any
from uuid import uuid4
from weakref import WeakSet

from trimaran.adapters.amqp_arguments import warn_once
from trimaran.client.background import LOOP
from trimaran.client.client import AsyncClient
from trimaran.client.errors import TrimaranError, Unavailable

BUFFER_SIZE = 10_000
BATCH_SIZE = 500
BATCH_BYTES = 512 * 1024
LINGER_S = 0.05
"""The pause after a batch is sent. It lets messages accumulate for the next batch."""
FLUSH_TIMEOUT_S = 2.0


class Publisher:
    """Buffers messages, and publishes them in order.

    During an outage, the publisher keeps retrying. When the buffer is full, the oldest message is dropped.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._process = os.getpid()
        self._waiting: deque[tuple[str, dict[str, Any]]] = deque(maxlen=BUFFER_SIZE)
        self._sending = asyncio.Lock()
        self._is_scheduled = False
        self._drains: deque[Future[None]] = deque(maxlen=2)
        """The futures of the last two calls of `_drain`.

        No earlier call can still be running: one call sends, and at most one other call waits for the lock `_sending`.
        """
        _PUBLISHERS.add(self)

    def publish(self, topic_path: str, message: dict[str, Any]) -> None:
        """Buffer a message, given in the format of the HTTP API."""
        if len(self._waiting) == BUFFER_SIZE:
            warn_once("Dropping the oldest Celery events, because the cluster is unavailable or too slow.")
        self._waiting.append((topic_path, message))
        if not self._is_scheduled:
            self._is_scheduled = True
            self._drains.append(LOOP.start(self._drain()))

    def flush(self) -> None:
        """Wait for the buffered messages to be sent. If that takes longer than `FLUSH_TIMEOUT_S`, cancel the sending.

        In a forked child process this method does nothing, because the parent process sends the buffered messages.
        """
        try:
            if self._drains and self._process == os.getpid():
                self._drains[-1].result(FLUSH_TIMEOUT_S)
        except TimeoutError:
            warn_once("Dropping unsent Celery events, because the cluster is unavailable or too slow.")
            while self._drains:
                self._drains.pop().cancel()
            self._is_scheduled = False

    async def _drain(self) -> None:
        async with self._sending:
            self._is_scheduled = False
            while self._waiting:
                await self._send_batch()
                await asyncio.sleep(LINGER_S if len(self._waiting) < BATCH_SIZE else 0)

    async def _send_batch(self) -> None:
        path, first = self._waiting.popleft()
        batch = [first]
        size = len(first["body"])
        while self._waiting and self._waiting[0][0] == path and len(batch) < BATCH_SIZE:
            if (size := size + len(self._waiting[0][1]["body"])) > BATCH_BYTES:
                break
            batch.append(self._waiting.popleft()[1])
        key = uuid4().hex
        while True:
            try:
                await self._client.request("POST", f"{path}/messages", {"messages": batch}, idempotency_key=key)
            except Unavailable:
                await asyncio.sleep(1)
                continue
            except TrimaranError as error:
                warn_once(f"Dropping Celery events or control replies for {path}: {error}")
            return


_PUBLISHERS: WeakSet[Publisher] = WeakSet()


@atexit.register
def _flush_all() -> None:
    for publisher in list(_PUBLISHERS):
        publisher.flush()
