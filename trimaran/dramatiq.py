"""A broker and a result backend for dramatiq: `dramatiq.set_broker(TrimaranBroker("http://a:7700"))`.

The cluster holds delayed messages and stores results, so no other service is needed.
"""

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime
from typing import Any

import dramatiq
from dramatiq.broker import Broker, Consumer, MessageProxy
from dramatiq.common import current_millis
from dramatiq.errors import ActorNotFound, ConnectionClosed, DecodeError, QueueJoinTimeout
from dramatiq.message import Message
from dramatiq.results import ResultBackend, ResultFailure, ResultMissing, Results, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT
from dramatiq.results.middleware import DEFAULT_RESULT_TTL
from dramatiq.results.result import wrap_exception, wrap_result
from dramatiq.worker import QUEUE_PREFETCH

from trimaran.adapters.broker_arguments import message_options, translate_arguments
from trimaran.adapters.intake import BrokerPrefetcher
from trimaran.adapters.payloads import HISTORY_S, from_body, from_note, not_stored, to_body, to_note
from trimaran.adapters.versions import warn_if_too_old
from trimaran.client.background import LOOP, in_background
from trimaran.client.blocking import Client, Queue
from trimaran.client.credentials import TemporaryKey
from trimaran.client.errors import APIError, DeadLetter, NotFound, Unavailable
from trimaran.client.messages import AsyncMessage, describe_error
from trimaran.client.names import sanitize_name
from trimaran.client.tracebacks import format_traceback
from trimaran.common.threads import Event

POLL_S = 0.1
"""Polling interval for `join`, and for the result of a message that has not been sent yet."""
ACK_INTERVAL_S = 0.005
"""While tasks finish in quick succession, their acks are collected for this long."""
_FINISHING: ContextVar[_Proxy | None] = ContextVar("finishing", default=None)
"""The message whose actor has ended, while middleware sends its retry, its callbacks or its pipeline's next step."""
log = logging.getLogger("trimaran")
warn_if_too_old(dramatiq)


class TrimaranBroker(Broker):
    """A dramatiq broker backed by a Trimaran cluster.

    Args:
        urls: Comma-separated node URLs. Defaults to the environment variable `TRIMARAN_URL`. If that is not set, the
            addresses of the development cluster that `trimaran local` starts are used.
        key: An access key, as `ID:SECRET`, or a `TemporaryKey`. Defaults to the environment variable `TRIMARAN_KEY`.
            Alternatively, set `TRIMARAN_KEY_ID` and `TRIMARAN_TOKEN_FILE` to use a `TemporaryKey`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        middleware: dramatiq middleware. Defaults to dramatiq's standard set.
        **options: `namespace`, and those arguments of dramatiq's Redis and RabbitMQ brokers that have an equivalent, or
            that only tune those brokers. Any other raises `TypeError`.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        key: str | TemporaryKey | None = None,
        ca: str | None = None,
        middleware: Any = None,
        **options: Any,
    ) -> None:
        super().__init__(middleware=middleware)
        self.queues: dict[str, None] = {}
        options["dramatiq_dead_message_ttl"] = os.environ.get("dramatiq_dead_message_ttl")  # noqa: SIM112
        urls, self._prefix = translate_arguments(urls, options)
        self.client = Client(urls, key=key, ca=ca)

    def queue(self, name: str) -> Queue[Any]:
        """Return the Trimaran queue for a dramatiq queue name."""
        return self.client.queue(sanitize_name(self._prefix + name))

    def _declared(self, name: str) -> Queue[Any]:
        queue = self.queue(name)
        LOOP.run(queue.core.create())
        return queue

    def declare_queue(self, queue_name: str) -> None:
        """Register a queue. It is created on first use, so that actors can be imported without a cluster."""
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = None
            self.emit_after("declare_queue", queue_name)

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Call the middleware. Raises `AccessDenied` at a worker's start if a `result_ttl` cannot take effect."""
        super().emit_before(signal, *args, **kwargs)
        if signal == "worker_boot":
            served = args[0].consumer_whitelist or self.queues
            for results in self.middleware:
                if isinstance(results, Results) and isinstance(results.backend, TrimaranResults):
                    results.backend.apply_ttls(results, served)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Call the middleware, so that `enqueue` knows the message on whose behalf the middleware sends."""
        is_finishing = signal in ("process_message", "skip_message") and isinstance(args[0], _Proxy)
        token = _FINISHING.set(args[0] if is_finishing else _FINISHING.get())
        try:
            super().emit_after(signal, *args, **kwargs)
        finally:
            _FINISHING.reset(token)

    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        """Send a message, with its `message_id` as the lookup key. `delay` is in milliseconds, up to ten years."""
        self.emit_before("enqueue", message, delay)
        try:
            self._send(message, delay)
        except Exception as error:
            # dramatiq only logs an error of middleware, and then acks the message from which the unsent work comes.
            # Keep that message as a dead letter.
            if (source := _FINISHING.get()) is not None:
                source.stuff_exception(source.last_error or error)
                source.fail()
            raise
        self.emit_after("enqueue", message, delay)
        return message

    def _send(self, message: Message[Any], delay: int | None) -> None:
        priority = message.options.get("broker_priority") or 0
        options = message_options(message.message_id, delay / 1000 if delay else None, priority)
        body = to_body(message.encode())
        try:
            self.queue(message.queue_name).send(body, **options)
        except NotFound:
            self._declared(message.queue_name).send(body, **options)

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30_000) -> Consumer:
        """Return a consumer that passes on up to `prefetch` messages at a time, and polls for `timeout` ms."""
        return _Consumer(self.queue(queue_name), prefetch, timeout)

    def flush(self, queue_name: str) -> None:
        """Delete all messages of a queue."""
        self._declared(queue_name).purge()

    def flush_all(self) -> None:
        """Delete all messages of all declared queues."""
        for queue_name in self.queues:
            self.flush(queue_name)

    def join(self, queue_name: str, *_: int, timeout: int | None = None, **_polling: int) -> None:
        """Wait until a queue is empty except for dead letters. Raises `QueueJoinTimeout` after `timeout` ms."""
        until_ms = None if timeout is None else current_millis() + timeout
        queue = self._declared(queue_name)
        while (now := queue.info())["ready"] + now["leased"] + now["delayed"]:
            if until_ms is not None and current_millis() >= until_ms:
                raise QueueJoinTimeout(queue_name)
            time.sleep(POLL_S)

    def close(self) -> None:
        """Close the connections."""
        self.client.close()


class _Proxy(MessageProxy):
    """A dramatiq message that remembers the last exception of its actor. dramatiq has no public way to read that."""

    last_error: BaseException | None = None

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.last_error = exception

    def clear_exception(self) -> None:
        super().clear_exception()
        self.last_error = None


class _Consumer(Consumer):
    """Passes messages to dramatiq, which holds at most `prefetch` of them at a time.

    Any further messages that were fetched stay in the prefetcher's buffer, from where they can be returned to the
    queue.
    """

    def __init__(self, queue: Queue[Any], prefetch: int, timeout: int) -> None:
        self._queue = queue
        self._prefetch = prefetch
        self._timeout_s = timeout / 1000
        self._wakeup = Event()
        self._prefetcher = BrokerPrefetcher(queue.core, prefetch, self._wakeup.set, grows=not QUEUE_PREFETCH)
        self._passed: dict[str, AsyncMessage[Any]] = {}
        """The messages that dramatiq is running or has in its work queue, by receipt."""
        self._finished: deque[AsyncMessage[Any]] = deque()
        """The messages that worker threads have finished, and that the event loop has yet to ack."""
        self._is_acking = False
        self._starting = LOOP.start(self._prefetcher.start("dramatiq"))
        # Wait only briefly for the start. During an outage, a longer wait would keep dramatiq's consumer thread from
        # noticing a shutdown.
        with suppress(TimeoutError):
            self._starting.result(self._timeout_s)

    def __next__(self) -> MessageProxy | None:
        if (proxy := self._take()) is not None:
            return proxy
        if self._starting.done() and not self._starting.cancelled():
            self._starting.result()
        self._wakeup.clear()
        if (proxy := self._take()) is not None:
            return proxy
        self._wakeup.wait(self._timeout_s)
        return self._take()

    def _take(self) -> MessageProxy | None:
        if self._prefetcher.permanent_error is not None:
            raise ConnectionClosed(self._prefetcher.permanent_error)
        while len(self._passed) < self._prefetch and (message := self._prefetcher.take_next()) is not None:
            try:
                proxy: Any = _Proxy(Message.decode(from_body(message)))
            except DecodeError:
                in_background(self._dead_letter(message, "not a dramatiq message"))
                continue
            proxy.receipt = message.receipt
            proxy.result = None
            self._passed[message.receipt] = message
            return proxy  # type: ignore[no-any-return]
        return None

    def _take_back(self, proxy: Any) -> AsyncMessage[Any] | None:
        """Record that dramatiq has finished with `proxy`, and return the Trimaran message that the proxy stands for.

        This makes room to pass another message to dramatiq.

        Returns None if the proxy came from an earlier `_Consumer`, which dramatiq has since closed. Closing that
        consumer already returned the message to the queue.
        """
        message = self._passed.pop(proxy.receipt, None)
        if not self._wakeup.is_set():
            self._wakeup.set()
        return message

    def ack(self, message: Any) -> None:
        """Ack the message in the background, together with any result that `TrimaranResults` attached to it."""
        if (received := self._take_back(message)) is None:
            return
        received.result = message.result
        self._finished.append(received)
        if not self._is_acking:
            self._is_acking = True
            LOOP.start(self._keep_acking())

    async def _keep_acking(self) -> None:
        """Ack the finished messages every `ACK_INTERVAL_S`. Stop after an interval in which no message has finished.

        While this coroutine runs, the worker threads need not wake the event loop for each ack. Waking the loop takes
        longer than running a short task.
        """
        while self._finished:
            self._is_acking = True
            try:
                while self._finished:
                    await self._ack_finished()
                    await self._prefetcher.refill()
                    await asyncio.sleep(ACK_INTERVAL_S)
            finally:
                # A worker thread may append a message to `_finished` just before this line. That thread sees that
                # `_is_acking` is True, and does not start this coroutine again. The outer loop picks up such a message.
                self._is_acking = False

    async def _ack_finished(self) -> None:
        while self._finished:
            await self._prefetcher.ack(self._finished.popleft())

    def nack(self, message: Any) -> None:
        """Dead-letter a message that has permanently failed, with its last exception as the reason."""
        error = message.last_error
        if (received := self._take_back(message)) is not None:
            reason = "rejected" if error is None else f"{type(error).__name__}: {describe_error(error, format)}"
            received.traceback = "" if error is None else format_traceback(error)
            # Do not log an actor's exception here. Either dramatiq has already logged the exception, or the actor
            # declares the exception as expected.
            received.logs_failure = error is None
            in_background(self._dead_letter(received, reason))

    async def _dead_letter(self, message: AsyncMessage[Any], reason: str) -> None:
        self._prefetcher.forget(message)
        await self._prefetcher.refill()
        await message.settle(DeadLetter(reason))

    def requeue(self, messages: Iterable[Any]) -> None:
        """Release messages that were not processed."""
        if received := [each for each in map(self._take_back, messages) if each is not None]:
            in_background(self._release(received))

    async def _release(self, messages: list[AsyncMessage[Any]]) -> None:
        for message in messages:
            self._prefetcher.forget(message)
        await self._queue.core.client.release(messages)

    def close(self) -> None:
        """Wait for pending acks, and release all unsettled messages."""
        self._starting.cancel()
        self._passed.clear()
        in_background(self._ack_finished())
        in_background(self._prefetcher.close())


class TrimaranResults(ResultBackend):
    """A backend for dramatiq's `Results` middleware that stores each result in its message's history.

    A result is kept for its `result_ttl`. With dramatiq's default, it is kept for as long as that history.

    Args:
        broker: The broker that delivers the messages.
        **options: Arguments for dramatiq's `ResultBackend`, such as `encoder`.
    """

    def __init__(self, broker: TrimaranBroker, **options: Any) -> None:
        super().__init__(**options)
        self._broker = broker
        self._checked_ttls: set[tuple[str, int]] = set()

    def apply_ttls(self, results: Results, queue_names: Collection[str]) -> None:
        """Internal: make these queues keep the results of their actors for as long as the actors ask."""
        with suppress(Unavailable):  # The first result tries again.
            for actor in self._broker.actors.values():
                if actor.queue_name in queue_names and actor.options.get("store_results", results.store_results):
                    self._extend_history(actor.queue_name, actor.options.get("result_ttl", results.result_ttl))

    def store_result(self, message: Any, result: Any, ttl: int) -> None:
        """Attach the result to the message, to be stored by its ack."""
        try:
            self._extend_history(message.queue_name, ttl)
        except Unavailable:
            pass  # The next result tries again.
        except APIError as refusal:
            self._checked_ttls.add((message.queue_name, ttl))
            log.error("%s: %s", message.actor_name, refusal)
        try:
            message.result = to_note(self.encoder.encode(wrap_result(result)))
        except Exception as cause:
            error = not_stored(cause)
            log.error("%s: %s", message.actor_name, error)
            message.result = to_note(self.encoder.encode(wrap_exception(error)))

    def _extend_history(self, queue_name: str, ttl: int) -> None:
        """Make a queue keep its results for at least `ttl` milliseconds."""
        if ttl == DEFAULT_RESULT_TTL or (queue_name, ttl) in self._checked_ttls:
            return
        queue = self._broker._declared(queue_name)
        if (queue.info()["settings"]["history_ms"] or 1000 * HISTORY_S) < ttl:
            queue.create(history=ttl / 1000)
        self._checked_ttls.add((queue_name, ttl))

    def _has_expired(self, message: Message[Any], acked: str) -> bool:
        """Whether the `result_ttl` of a message has passed. Its queue's history may be longer."""
        options = dict(message.options)
        with suppress(ActorNotFound):
            options = self._broker.get_actor(message.actor_name).options | options
        defaults = (each.result_ttl for each in self._broker.middleware if isinstance(each, Results))
        ttl: int = options.get("result_ttl") or next(defaults, DEFAULT_RESULT_TTL)
        return ttl != DEFAULT_RESULT_TTL and current_millis() > 1000 * datetime.fromisoformat(acked).timestamp() + ttl

    def store_exception(self, message: Any, exception: Exception, ttl: int) -> None:
        """Do nothing, because the dead letter's reason records the exception."""

    def get_result(self, message: Message[Any], *, block: bool = False, timeout: int | None = None) -> Any:
        """Return the actor's result. With `block`, wait up to `timeout` milliseconds for it.

        Raises:
            ResultMissing: The result is not available, and `block` is false.
            ResultTimeout: The result did not become available in time.
            ResultFailure: The actor failed, its result could not be stored, or the message was removed without running.
        """
        queue = self._broker.queue(message.queue_name)
        previous_id = 0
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
                if (acked := status.get("fate", {}).get("timestamp")) and self._has_expired(message, acked):
                    raise ResultMissing(message)
                return self.unwrap_result(self.encoder.decode(from_note(status["note"])))
            final = status.get("fate", {})
            if status["state"] == "dead" or final["event"] != "acked":
                reason = status.get("reason") or final.get("reason") or f"the message was {final['event']}"
                kind, colon, text = reason.partition(": ")
                raise ResultFailure(f"actor raised {reason}", kind, text) if colon else ResultFailure(reason)
            if status["message_id"] == previous_id:
                raise ResultMissing(message)
            previous_id = status["message_id"]
