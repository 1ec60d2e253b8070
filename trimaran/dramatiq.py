"""A broker and a result backend for dramatiq: `dramatiq.set_broker(TrimaranBroker("http://a:7700"))`.

The cluster holds delayed messages and stores results, so no other service is needed.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from typing import Any

from dramatiq.broker import Broker, Consumer, MessageProxy
from dramatiq.common import current_millis
from dramatiq.errors import ConnectionClosed, DecodeError, QueueJoinTimeout
from dramatiq.message import Message
from dramatiq.results import ResultBackend, ResultFailure, ResultMissing, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT
from dramatiq.results.result import wrap_result

from trimaran.client.background import LOOP, in_background
from trimaran.client.blocking import Client, Queue
from trimaran.client.errors import NotFound
from trimaran.client.messages import AsyncMessage
from trimaran.client.names import sanitize_name
from trimaran.client.options import Options
from trimaran.client.prefetcher import Prefetcher

POLL_S = 0.1
"""Polling interval for `join`, and for the result of a message that has not been sent yet."""


class TrimaranBroker(Broker):
    """A dramatiq broker backed by a Trimaran cluster.

    Args:
        urls: Comma-separated node URLs. Defaults to `TRIMARAN_URL`, then to the nodes of `trimaran local`.
        key: An access key, as `ID:SECRET`. Defaults to `TRIMARAN_KEY`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        middleware: dramatiq middleware. Defaults to dramatiq's standard set.
    """

    def __init__(
        self, urls: str | None = None, *, key: str | None = None, ca: str | None = None, middleware: Any = None
    ) -> None:
        super().__init__(middleware=middleware)
        self.queues: dict[str, None] = {}
        self.client = Client(urls, key=key, ca=ca)

    def queue(self, name: str) -> Queue[str]:
        """Return the Trimaran queue for a dramatiq queue name."""
        return self.client.queue(sanitize_name(name), str)

    def declare_queue(self, queue_name: str) -> None:
        """Register a queue. It is created on first use, so that actors can be imported without a cluster."""
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = None
            self.emit_after("declare_queue", queue_name)

    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        """Send a message, with its `message_id` as the lookup key. `delay` is in milliseconds, up to ten years."""
        self.emit_before("enqueue", message, delay)
        options = Options(key=message.message_id)
        if delay:
            options["delay"] = delay / 1000
        if (priority := message.options.get("broker_priority")) is not None:
            options["priority"] = priority
        queue, body = self.queue(message.queue_name), message.encode().decode()
        try:
            queue.send(body, **options)
        except NotFound:
            queue.create().send(body, **options)
        self.emit_after("enqueue", message, delay)
        return message

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30_000) -> Consumer:
        """Return a consumer that holds up to `prefetch` messages. `timeout` is its polling time in milliseconds."""
        return _Consumer(self.queue(queue_name).create(), prefetch, timeout)

    def flush(self, queue_name: str) -> None:
        """Delete all messages of a queue."""
        self.queue(queue_name).create().purge()

    def flush_all(self) -> None:
        """Delete all messages of all declared queues."""
        for queue_name in self.queues:
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until a queue is empty except for dead letters. Raises `QueueJoinTimeout` after `timeout` ms."""
        until_ms = None if timeout is None else current_millis() + timeout
        queue = self.queue(queue_name).create()
        while (now := queue.info())["ready"] + now["leased"] + now["delayed"]:
            if until_ms is not None and current_millis() >= until_ms:
                raise QueueJoinTimeout(queue_name)
            time.sleep(POLL_S)

    def close(self) -> None:
        """Close the connections."""
        self.client.close()


class _Consumer(Consumer):
    def __init__(self, queue: Queue[str], prefetch: int, timeout: int) -> None:
        self._timeout_s, self._wakeup, self._error = timeout / 1000, threading.Event(), None
        self._prefetcher = Prefetcher(self._notify)
        in_background(self._prefetcher.resume(prefetch))
        in_background(self._prefetcher.add_queue(queue.core))

    def _notify(self, error: Exception | None) -> None:
        self._error = self._error or error  # type: ignore[assignment]
        self._wakeup.set()

    def __next__(self) -> MessageProxy | None:
        if not self._prefetcher.fetched:
            LOOP.start(self._prefetcher.resume())  # The buffer is empty.
            self._wakeup.wait(self._timeout_s)
        self._wakeup.clear()
        if self._error is not None:
            raise ConnectionClosed(self._error)
        for receipt in list(self._prefetcher.fetched):
            message = self._prefetcher.fetched.pop(receipt)
            self._prefetcher.unsettled[receipt] = message
            try:
                proxy: Any = MessageProxy(Message.decode(message.body.encode()))
            except (DecodeError, TypeError, ValueError):
                in_background(
                    self._prefetcher.settle(receipt, lambda message: message.dead_letter("not a dramatiq message"))
                )
                continue
            proxy.receipt, proxy.result = receipt, None
            return proxy  # type: ignore[no-any-return]
        return None

    def ack(self, message: Any) -> None:
        """Ack the message, together with any result that `TrimaranResults` attached to it."""
        in_background(self._prefetcher.settle(message.receipt, lambda received: received.ack(message.result)))

    def nack(self, message: Any) -> None:
        """Dead-letter a message that has permanently failed, with its last exception as the reason."""
        error = message._exception
        reason = "rejected" if error is None else f"{type(error).__name__}: {error}"
        in_background(self._prefetcher.settle(message.receipt, lambda received: received.dead_letter(reason)))

    def requeue(self, messages: Iterable[Any]) -> None:
        """Release messages that were not processed."""
        for message in messages:
            in_background(self._prefetcher.settle(message.receipt, AsyncMessage.release))

    def close(self) -> None:
        """Release all unsettled messages."""
        in_background(self._prefetcher.close())


class TrimaranResults(ResultBackend):
    """A backend for dramatiq's `Results` middleware that stores each result in its message's history.

    Args:
        broker: The broker that delivers the messages.
        **options: Arguments for dramatiq's `ResultBackend`, such as `encoder`.
    """

    def __init__(self, broker: TrimaranBroker, **options: Any) -> None:
        super().__init__(**options)
        self._broker = broker

    def store_result(self, message: Any, result: Any, ttl: int) -> None:
        """Attach the result to the message, to be stored by its ack. `ttl` is ignored."""
        message.result = self.encoder.encode(wrap_result(result)).decode()

    def store_exception(self, message: Any, exception: Exception, ttl: int) -> None:
        """Do nothing, because the dead letter's reason records the exception."""

    def get_result(self, message: Message[Any], *, block: bool = False, timeout: int | None = None) -> Any:
        """Return the actor's result. With `block`, wait up to `timeout` milliseconds for it.

        Raises:
            ResultMissing: The result is not available, and `block` is false.
            ResultTimeout: The result did not become available in time.
            ResultFailure: The actor failed, or the message was removed without running.
        """
        queue, previous_id = self._broker.queue(message.queue_name), 0
        until_ms = current_millis() + (DEFAULT_TIMEOUT if timeout is None else timeout)
        while True:  # dramatiq retries by sending a new message with the same key.
            left_s = max(0, until_ms - current_millis()) / 1000 if block else 0
            try:
                status = queue.wait_for(key=message.message_id, timeout=left_s)
            except NotFound:  # A pipeline sends each step only after the previous one has finished.
                if not left_s:
                    raise (ResultTimeout if block else ResultMissing)(message) from None
                time.sleep(min(POLL_S, left_s))
                continue
            except TimeoutError:
                raise (ResultTimeout if block else ResultMissing)(message) from None
            if "note" in status:
                return self.unwrap_result(self.encoder.decode(status["note"].encode()))
            fate = status.get("fate", {})
            if status["state"] == "dead" or fate["event"] != "acked":
                reason = status.get("reason") or fate.get("reason") or f"the message was {fate['event']}"
                kind, colon, text = reason.partition(": ")
                raise ResultFailure(f"actor raised {reason}", kind, text) if colon else ResultFailure(reason)
            if status["message_id"] == previous_id:
                raise ResultMissing(message)
            previous_id = status["message_id"]
