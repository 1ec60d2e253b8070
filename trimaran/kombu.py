"""A transport for Celery and kombu: `trimaran://ID:SECRET@a:7700;trimaran://b:7700`.

Importing this module registers the URL scheme with kombu. Exchanges map to topics, and bindings to subscriptions. The
cluster handles delays, expiry and priorities.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any
from uuid import uuid4

import kombu
from kombu.entity import TRANSIENT_DELIVERY_MODE
from kombu.transport import TRANSPORT_ALIASES, virtual
from kombu.utils.json import loads

import trimaran
from trimaran import AccessDenied, APIError, AsyncMessage, Client, NotFound, TrimaranError, Unavailable
from trimaran.adapters.amqp_arguments import warn_ignored
from trimaran.adapters.kombu_envelopes import BODY_BYTES_MAX, COMPRESSED, drop_overridden_eta, encode, send_options
from trimaran.adapters.kombu_options import url_parts, warn_about_options
from trimaran.adapters.kombu_publisher import Publisher
from trimaran.adapters.kombu_replies import has_consumer, register_consumer, resend_later
from trimaran.adapters.kombu_topology import LITERAL_KEY, NO_KEY, Topology, has_wildcards, is_celery_event_exchange
from trimaran.adapters.kombu_waker import HubWaker
from trimaran.adapters.kombu_worker import adapt_worker
from trimaran.adapters.queue_rules import warn_celery_about_rules
from trimaran.adapters.versions import warn_if_too_old
from trimaran.client.aliases import Aliased
from trimaran.client.background import LOOP
from trimaran.client.names import sanitize_name
from trimaran.client.options import Options, encode_options
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.threads import Event

RETRY_TIMEOUT_S = 10.0
"""How long a request is retried before the error is raised to kombu, which then reconnects."""
PROBE_TIMEOUT_S = 2.0
"""How long a new connection waits for one node before it tries the next."""
ACK_WAIT_S = 0.05
"""The longest wait of an ack for others. If a worker is killed meanwhile, those tasks run again."""
RESULT_ACK_FACTOR = 10
"""The acks of `rpc://` results wait this many times as long, because no other process would receive those results."""
SETTINGS_CHECK_INTERVAL_S = 5.0
LIMITS_ON_UNACKED = ("fifo", "concurrency_max", "group_concurrency_max", "messages_max", "bytes_max")
"""The queue settings with which an unacked message can hold up others."""
CONTROL_REPLIES = re.compile(r"reply\..+\.pidbox")
WORKER_EVENTS = re.compile(
    r"worker\.(online|heartbeat|offline)"
    r"|task\.(multi|received|started|succeeded|failed|retried|revoked|rejected|cancelled)"
)
"""The routing keys of a worker's own events. Others come from processes that may exit without flushing a buffer."""
PART_OF = "kombu-part-of"
"""The attribute of each part of a control reply that exceeds one message: an id, and the length of the whole."""
REPLY_QUEUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The name of a reply queue of Celery's `rpc://`. A result for a caller that has exited is dropped."""
log = logging.getLogger("trimaran")


class Channel(Topology):
    """A kombu channel on the Trimaran client. It bypasses kombu's emulation of acks and routing for simpler brokers."""

    do_restore = False

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._notify = connection.notify
        self._transport_options = connection.client.transport_options
        self._prefetcher = Prefetcher(self._on_fetched)
        self._is_event_exchange = lru_cache(is_celery_event_exchange)
        self._parts: dict[str, str] = {}
        """The control replies that have arrived in part."""
        self._consumers: dict[str, str] = {}
        """Queue names by consumer tag."""
        self._callbacks: dict[str, tuple[str, Callable[[Any], None], bool]] = {}
        """For each queue, its name in kombu, its callback, and whether messages are acked before the callback runs."""
        self._keep_alives: dict[str, Future[None]] = {}
        self.deferrable: set[str] = set()
        """Internal: the receipts whose acks may wait: Celery's late acks, and those of `rpc://` results."""
        self._ack_timer: Future[None] | None = None
        self._acked_s = self._settings_checked_s = float("-inf")
        self._priority_refused_s: dict[str, float] = {}
        """When each queue last refused a priority."""

    def close(self) -> None:
        """Cancel the consumers, and release all unsettled messages."""
        if not self.closed and self.connection.belongs_to_this_process:
            self.cancel_consumers()
            LOOP.run(self._prefetcher.close())
        self._consumers.clear()
        super().close()

    def cancel_consumers(self) -> None:
        """Internal: cancel all consumers of this channel."""
        for tag in list(self._consumers):
            self.basic_cancel(tag)

    def basic_publish(self, message: dict[str, Any], exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Publish to the exchange, or else send to the queue `routing_key`. Tasks and results are durable on return."""
        self._inplace_augment_message(message, exchange, routing_key)
        body = encode(message)
        options = send_options(message, self._get_message_priority(message), self._transport_options)
        is_transient = message["properties"].get("delivery_mode") == TRANSIENT_DELIVERY_MODE
        if exchange:
            self._publish(body, exchange, routing_key, options, is_transient and "task" not in message["headers"])
            return
        try:
            self._send(routing_key, body, options, has_own_priority=bool(self._get_message_priority(message)))
        except NotFound:
            is_reply = message["properties"].get("correlation_id") and REPLY_QUEUE.fullmatch(routing_key)
            if is_reply and "task" not in message["headers"]:
                resend_later(partial(self._queue(routing_key).core.send, body, **options))
            elif not is_transient:
                raise

    def _send(self, queue: str, body: str, options: Options, *, has_own_priority: bool) -> None:
        """Send to a queue. If it has no priorities, omit the one that `lowest_first` gives to a message without any."""
        if "priority" in options and not has_own_priority:
            if time.monotonic() - self._priority_refused_s.get(queue, float("-inf")) > SETTINGS_CHECK_INTERVAL_S:
                try:
                    self._queue(queue).send(body, **options)
                    return
                except APIError as rejection:
                    if rejection.error_type != "priority-not-allowed":
                        raise
                self._priority_refused_s[queue] = time.monotonic()
            del options["priority"]
        self._queue(queue).send(body, **options)

    def _publish(self, body: str, exchange: str, routing_key: str, options: Options, is_transient: bool) -> None:
        """Publish to an exchange. A worker's own events and control replies are only buffered."""
        attributes = {LITERAL_KEY: routing_key} if has_wildcards(routing_key) else {}
        routing_key = routing_key or NO_KEY
        is_reply = is_transient and CONTROL_REPLIES.fullmatch(exchange)
        is_buffered = is_reply or (
            is_transient and WORKER_EVENTS.fullmatch(routing_key) and self._is_event_exchange(exchange)
        )
        parts = [body]
        if is_reply and len(body) > BODY_BYTES_MAX:  # Its queue has only one consumer, which joins the parts.
            attributes[PART_OF] = f"{uuid4()} {len(body)}"
            parts = [body[at : at + BODY_BYTES_MAX] for at in range(0, len(body), BODY_BYTES_MAX)]
        if attributes:
            options["attributes"] = attributes
        for part in parts:
            if is_buffered and LOOP.has_thread and not LOOP.is_shut_down and self.connection.belongs_to_this_process:
                message = encode_options(options) | {"body": part, "routing_key": routing_key}
                self.connection.publisher.publish(self._topic(exchange), message)
            else:
                topic = self._client.topic(sanitize_name(self._prefix + exchange), str)
                topic.publish(part, routing_key=routing_key, **options)

    def encode_body(self, body: str | bytes, encoding: str | None = None) -> tuple[str, str | None]:
        """Leave text unencoded so that it is readable in the queue, and encode bytes as base64."""
        return (body, None) if isinstance(body, str) else super().encode_body(body, "base64")

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Limit the number of unsettled messages on this channel to `prefetch_count`."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        LOOP.run(self._prefetcher.resume(prefetch_count))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **options: Any
    ) -> None:
        """Start fetching messages from a queue for `callback`."""
        warn_ignored("consumer", options.get("arguments"))
        if (info := self._info(queue)) is not None:
            warn_celery_about_rules(info)
        target = self._queue(queue)
        self._consumers[consumer_tag] = queue
        self._callbacks[target.name] = queue, callback, no_ack
        if (strategy := self._transport_options.get("queue_order_strategy")) in ("priority", "sorted"):
            names = sorted(self._consumers.values()) if strategy == "sorted" else self._consumers.values()
            self._prefetcher.ranks = {self._queue(name).name: rank for rank, name in enumerate(names)}
        LOOP.run(self._prefetcher.add_queue(target.core, self._lease(queue)))
        if queue in self._temporary:
            self._delete_at_exit(queue)
            self._expire_when_abandoned(queue)
            self._keep_alives[consumer_tag] = LOOP.start(self._keep_alive(queue))
        if queue == self._reply_queue and queue in self._restorable:
            register_consumer(queue, self)

    def is_waiting_for(self, queue: str) -> bool:
        """Internal: whether this channel waits for messages of a queue."""
        return queue in self._consumers.values() and self._prefetcher.is_waiting_for(self._queue(queue).core)

    def _on_fetched(self, error: Exception | None) -> None:
        if isinstance(error, NotFound):
            LOOP.start(self._restore())
        else:
            self._notify(error)

    async def _restore(self) -> None:
        """Bring back a queue that was deleted, or that expired because this process could not poll it.

        An error would make Celery reconnect, and so release the tasks that it is running.
        """
        try:
            for queue in list(self._consumers.values()):
                await self._refresh(queue)
            await self._prefetcher.resume()
        except Exception as failure:
            self._notify(failure)

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop a consumer, and delete its queue if that is exclusive or auto-delete."""
        if (queue := self._consumers.pop(consumer_tag, None)) is None:
            return
        self.deferrable.clear()
        LOOP.run(self._prefetcher.remove_queue(self._queue(queue).core))
        self._parts.clear()
        for timer in filter(None, (self._ack_timer, self._keep_alives.pop(consumer_tag, None))):
            timer.cancel()
        if queue in self._temporary:
            self.discard(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Return one message without waiting, or None if the queue is empty."""
        try:
            message = LOOP.run(self._prefetcher.get(self._queue(queue).core, self._lease(queue)))
        except NotFound:
            if has_consumer(queue):  # Its declaration may have been skipped. That consumer restores the queue.
                return None
            raise
        return None if message is None else self._to_kombu(message, no_ack)

    def deliver(self) -> int:
        """Pass the prefetched messages to their callbacks, and return how many there were."""
        count = 0
        for receipt in list(self._prefetcher.fetched):
            message = self._prefetcher.fetched.pop(receipt, None)
            if message is None:  # An earlier callback cancelled this message's consumer.
                continue
            if message.is_lost:  # Another consumer may have the message by now.
                LOOP.start(self._prefetcher.resume())
                continue
            self._prefetcher.unsettled[receipt] = message
            whole = None
            if part_of := str(message.attributes.get(PART_OF, "")):
                whole = self._parts.pop(part_of, "") + message.body
                if not part_of.endswith(f" {len(whole)}"):
                    self._parts[part_of] = whole
                    self.basic_ack(receipt)
                    continue
            count += 1
            queue, callback, no_ack = self._callbacks[message.queue.name]
            if no_ack and queue == self._reply_queue:
                self.deferrable.add(receipt)
            if (converted := self._to_kombu(message, no_ack, whole)) is not None:
                callback(converted)
        if count:
            LOOP.start(self._prefetcher.resume())
        return count

    def consumed_queues(self) -> list[str]:
        """Internal: return the cluster's names of the queues that this channel consumes."""
        return [self._queue(queue).name for queue in self._consumers.values()]

    def deliver_cancelled(self, queue: str, payload: dict[str, Any]) -> None:
        """Internal: pass on a message that has been deleted from one of those queues. Settling it has no effect."""
        if queue in self.consumed_queues():
            _, callback, _ = self._callbacks[queue]
            callback(self.Message(payload, channel=self))

    def _to_kombu(self, message: AsyncMessage[str], no_ack: bool, whole: str | None = None) -> Any:
        """Convert a message to kombu's class. A message in another format is dead-lettered, and None is returned."""
        try:
            payload = loads(whole or message.body)
            payload["properties"]["delivery_tag"] = message.receipt
            payload["properties"]["delivery_info"]["redelivered"] = message.attempt > 1
            converted = self.Message(payload, channel=self)
            drop_overridden_eta(converted.headers)
            if payload.get(COMPRESSED):  # The application may publish these headers again, with the plain body.
                del converted.headers["compression"]
        except (ValueError, TypeError, KeyError) as error:
            log.error("dead-lettering %r from %s: not a kombu message: %r", message, message.queue.name, error)
            self._settle(message.receipt, lambda message: message.dead_letter("not a kombu message")).result()
            return None
        if no_ack:
            self.basic_ack(message.receipt)
        return converted

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Ack a message, and with `multiple` all that this channel delivered before it.

        As in AMQP, this does not wait for a response. Concurrent acks are batched.
        """
        receipts = [delivery_tag]
        if multiple and delivery_tag in (delivered := list(self._prefetcher.unsettled)):
            receipts = delivered[: delivered.index(delivery_tag) + 1]
        for receipt in receipts:
            self._settle(receipt, self._ack_with_others if receipt in self.deferrable else AsyncMessage.ack)

    async def _ack_with_others(self, message: AsyncMessage[str]) -> None:
        """Ack a message. Acks in quick succession wait to share a request, unless that could hold up other messages."""
        queue, *_ = self._callbacks[message.queue.name]
        is_limited = queue not in self._infos or any(map(self._infos[queue]["settings"].get, LIMITS_ON_UNACKED))
        previous_s, self._acked_s = self._acked_s, time.monotonic()
        wait_s = ACK_WAIT_S * RESULT_ACK_FACTOR if queue == self._reply_queue else ACK_WAIT_S
        if self._acked_s - previous_s < wait_s and not is_limited:
            if self._acked_s - self._settings_checked_s > SETTINGS_CHECK_INTERVAL_S:  # An operator may set a limit.
                self._settings_checked_s = self._acked_s
                LOOP.start(self._refresh(queue))
            if self._ack_timer is None or self._ack_timer.done():
                self._ack_timer = LOOP.start(asyncio.sleep(wait_s))
            await asyncio.wait({asyncio.wrap_future(self._ack_timer)})
        if not (queue == self._reply_queue and self._exiting.is_set()):  # The exit deletes that queue.
            with suppress(NotFound):
                await message.ack()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """With `requeue`, redeliver the message after the queue's backoff. Otherwise dead-letter it."""
        self._settle(delivery_tag, (lambda message: message.nack("rejected")) if requeue else self._reject).result()

    def set_traceback(self, delivery_tag: str, traceback: str) -> None:
        """Internal: set the traceback to store if the message is rejected."""
        if (message := self._prefetcher.unsettled.get(delivery_tag)) is not None:
            message.traceback = traceback

    async def _reject(self, message: AsyncMessage[str]) -> None:
        """Dead-letter a message. If it would use up a `max_length` as a dead message, discard it, as RabbitMQ does."""
        discards = False
        if message.queue.name in self._bounded:
            with suppress(TrimaranError):
                settings = (await self._client.queue(message.queue.name).core.info())["settings"]
                discards = (settings["messages_max"] or settings["bytes_max"]) and not settings["dead_letter_queue"]
        await (message.ack("rejected") if discards else message.dead_letter("rejected"))

    def basic_recover(self, requeue: bool = False) -> None:
        """Release all unsettled messages."""
        for receipt in list(self._prefetcher.unsettled):
            self._settle(receipt, AsyncMessage.release).result()

    def _settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> Any:
        self.deferrable.discard(receipt)
        return LOOP.start(self._prefetcher.settle(receipt, action))


class Transport(virtual.Transport, Aliased):
    """A kombu transport with one client for all nodes in the connection's URLs.

    `ssl` (`broker_use_ssl` in Celery) enables HTTPS. Pass `{"ca_certs": "ca.pem"}` to trust a private CA. If the URL
    has no access key, the transport option `key` is the client's `key`, such as a `TemporaryKey`.
    """

    Channel = Channel
    driver_type = driver_name = "trimaran"
    default_port = 7700
    connection_errors = (*virtual.Transport.connection_errors, Unavailable)
    channel_errors = (*virtual.Transport.channel_errors, APIError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        parts = url_parts(client)
        addresses = [(client.hostname, client.port), *((each["hostname"], each["port"]) for each in parts[:-1])]
        self._addresses = {self._node_url(*address): address for address in addresses}
        key = client.transport_options.get("key")
        # After a failover, kombu forgets the access key of the first URL.
        if login := next((each for each in (vars(client), *parts) if each["userid"]), None):
            secret = login["password"]
            key = f"{login['userid']}:{secret() if callable(secret) else secret}"
        self._credentials = {"key": key, "ca": client.ssl.get("ca_certs") if isinstance(client.ssl, dict) else None}
        self.create_client = partial(Client, ",".join(self._addresses), **self._credentials)
        """Internal: returns a new client for all nodes."""
        self.cluster = self.create_client(retry_timeout=RETRY_TIMEOUT_S)
        self.publisher = Publisher(self.cluster.core)
        if "celery.worker.consumer.mingle" in sys.modules:
            adapt_worker()
        self.exclusive_queues: set[str] = set()
        """Internal: the queues that are deleted when this connection closes."""
        self._process = os.getpid()
        self._wakeup = Event()
        self._error: Exception | None = None
        self._waker: HubWaker | None = None

    def _node_url(self, host: str | None, port: int | None) -> str:
        host = f"[{host}]" if host and ":" in host else host
        return f"http{'s' if self.client.ssl else ''}://{host or '127.0.0.1'}:{port or self.default_port}"

    @property
    def belongs_to_this_process(self) -> bool:
        """Whether this process opened the connection. Closing it in a forked child must not affect the parent."""
        return self._process == os.getpid()

    def driver_version(self) -> str:
        """Return the client's version."""
        return trimaran.__version__

    def establish_connection(self) -> Transport:
        """Find a node that responds, and prefer it. Later requests can fail over to any node."""
        warn_about_options(self.client)
        with self.create_client(retry_timeout=0) as client:
            nodes = client.core.nodes
            try:
                LOOP.run(nodes.request("GET", "/v1/cluster", response_timeout_s=PROBE_TIMEOUT_S))
            except AccessDenied as denial:
                if denial.problem.get("subtype") != "key-required":
                    raise
                remedy = "Put an access key in the broker URL: trimaran://ID:SECRET@HOST:PORT"
                raise AccessDenied(denial.status, denial.problem | {"remedy": remedy}) from None
            except Unavailable:  # The nodes may only be slow. kombu's retries give each of them a turn.
                with Client(self.cluster.core.nodes.urls[0], retry_timeout=0, **self._credentials) as first:
                    first.request("GET", "/v1/cluster")
            else:
                self.cluster.core.nodes.urls[:] = nodes.urls
                self.create_client = partial(Client, ",".join(nodes.urls), **self._credentials)
                self.client.hostname, self.client.port = self._addresses[nodes.urls[0]]
        super().establish_connection()
        return self

    def close_connection(self, connection: Transport) -> None:
        """Delete the exclusive queues, release all unsettled messages, and close the client."""
        if self.exclusive_queues and self.belongs_to_this_process:
            channel = self.create_channel(self)
            for each in list(self.channels):
                each.cancel_consumers()
            with suppress(TrimaranError):
                for queue in list(self.exclusive_queues):
                    channel.discard(queue)
        self.publisher.flush()
        super().close_connection(connection)
        waker = self._waker
        self._waker = None
        self._error = None
        if self.belongs_to_this_process:
            if waker is not None:
                waker.close()
            self.cluster.close()

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Deliver prefetched messages to consumers, waiting for one if necessary. Raises `TimeoutError`."""
        until_s = None if timeout is None else time.monotonic() + timeout
        while True:
            self._wakeup.clear()
            if self._error is not None:
                raise self._error
            if sum([channel.deliver() for channel in list(self.channels)]):
                return
            if not self._wakeup.wait(None if until_s is None else max(0.0, until_s - time.monotonic())):
                raise TimeoutError("no message arrived before the timeout")

    def notify(self, error: Exception | None) -> None:
        """Internal: wake `drain_events`, because messages have arrived or fetching has failed with `error`."""
        self._error = self._error or error
        self._wakeup.set()
        if (waker := self._waker) is not None:
            waker.wake()

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Deliver messages on kombu's event loop from now on, as Celery workers require."""
        previous = self._waker
        self._waker = HubWaker(loop, self._deliver_all)
        if previous is not None:
            previous.close()
        self._waker.wake()

    def _deliver_all(self) -> None:
        with suppress(TimeoutError):
            while True:
                self.drain_events(self, timeout=0)


warn_if_too_old(kombu)
TRANSPORT_ALIASES["trimaran"] = "trimaran.kombu:Transport"
