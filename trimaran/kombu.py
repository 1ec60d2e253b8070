"""A transport for Celery and kombu: `trimaran://ID:SECRET@a:7700;trimaran://b:7700`.

Importing this module registers the URL scheme with kombu. Exchanges map to topics, and bindings to subscriptions. The
cluster handles delays, expiry and priorities.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.transport import TRANSPORT_ALIASES, virtual
from kombu.utils.json import dumps, loads
from kombu.utils.url import parse_url

import trimaran
from trimaran import APIError, AsyncMessage, Client, NotFound, Queue, Unavailable
from trimaran.client.aliases import Aliased
from trimaran.client.background import LOOP
from trimaran.client.names import KEY_BYTES_MAX, sanitize_name
from trimaran.client.options import Options
from trimaran.client.prefetcher import Prefetcher

NO_KEY = "-"
"""Replaces the empty routing key, because a subscription with an empty pattern would match every message."""
RETRY_TIMEOUT_S = 10.0
"""How long a request is retried before the error is raised to kombu, which then reconnects."""
RETENTION_MIN_S = 60
TRANSIENT = 1
"""The AMQP delivery mode of messages that may be dropped."""
log = logging.getLogger("trimaran")


class Channel(virtual.Channel):
    """A kombu channel on the Trimaran client. It bypasses kombu's emulation of acks and routing for simpler brokers."""

    do_restore = False

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._client = connection.cluster
        self._prefetcher = Prefetcher(connection.notify)
        self._prefix: str = connection.client.transport_options.get("queue_name_prefix", "")
        self._consumers: dict[str, str] = {}
        """Queue names by consumer tag."""
        self._callbacks: dict[str, tuple[Callable[[Any], None], bool]] = {}
        """For each queue, its callback and whether messages are acked before the callback runs."""
        self._temporary: set[str] = set()
        """Queues that are deleted when their consumer is cancelled."""

    def close(self) -> None:
        """Cancel the consumers, and release all unsettled messages."""
        if not self.closed and self.connection.belongs_to_this_process:
            for tag in list(self._consumers):
                self.basic_cancel(tag)
            LOOP.run(self._prefetcher.close())
        self._consumers.clear()
        super().close()

    # Queues

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        """Convert kombu's queue options to queue settings, merged with those given in `queue_arguments`."""
        settings = {name: value for name, value in arguments.items() if not name.startswith("x-")}
        if lifetimes := [options[name] for name in ("expires", "message_ttl") if options.get(name)]:
            settings["retention"] = max(min(lifetimes), RETENTION_MIN_S)
        for name, setting in (("max_length", "messages_max"), ("max_length_bytes", "bytes_max")):
            if options.get(name):
                settings |= {setting: options[name], "overflow": "drop_oldest"}
        return settings

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        """Create the queue if it does not exist. An existing queue keeps its settings."""
        queue = queue or f"amq.gen-{uuid4()}"
        try:
            ready = self._queue(queue).info()["ready"]
        except NotFound:
            if passive:
                raise
            self._queue(queue).create(**arguments or {})
            ready = 0
        if ready and exclusive and queue not in self._temporary:  # Discard the messages of a previous owner that died.
            ready -= self._purge(queue)
        if exclusive or auto_delete:
            self._temporary.add(queue)
        return queue_declare_ok_t(queue, ready, 0)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Delete the queue, and the bindings that this connection declared for it."""
        if if_empty and self._size(queue):
            return
        for binding in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, binding.exchange, binding.routing_key)
        with suppress(NotFound):
            self._queue(queue).delete()
        self._temporary.discard(queue)

    def _size(self, queue: str) -> int:
        return int(self._queue(queue).info()["ready"])

    def _purge(self, queue: str) -> int:
        return self._queue(queue).purge()

    def _queue(self, name: str) -> Queue[str]:
        return self._client.queue(sanitize_name(self._prefix + name), str)

    # Exchanges

    def exchange_declare(
        self,
        exchange: str = "",
        type: str = "direct",  # noqa: A002
        passive: bool = False,
        **_: Any,
    ) -> None:
        """Create the exchange's topic if it does not exist."""
        exchange = exchange or f"amq.{type}"
        self._client.request("GET" if passive else "PUT", self._topic(exchange), None if passive else {})
        self.state.exchanges[exchange] = {"type": type, "table": []}

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        """Delete the exchange's topic. Bound queues remain."""
        with suppress(NotFound):
            self._client.request("DELETE", self._topic(exchange))
        self.state.exchanges.pop(exchange, None)

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Subscribe the queue to a routing key, or to all messages if the exchange is a fanout."""
        exchange = exchange or "amq.direct"
        is_fanout = self.state.exchanges.get(exchange, {}).get("type") == "fanout"
        params = {"queue": self._queue(queue).name, "pattern": "#" if is_fanout else routing_key or NO_KEY}
        self._client.request("PUT", self._subscription(queue, exchange, routing_key), params)
        self.state.binding_declare(queue, exchange, routing_key, arguments)

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Delete the subscription that `queue_bind` created."""
        exchange = exchange or "amq.direct"
        with suppress(NotFound):
            self._client.request("DELETE", self._subscription(queue, exchange, routing_key))
        self.state.binding_delete(queue, exchange, routing_key)

    def _topic(self, exchange: str) -> str:
        return f"/v1/topics/{sanitize_name(self._prefix + exchange)}"

    def _subscription(self, queue: str, exchange: str, routing_key: str) -> str:
        return f"{self._topic(exchange)}/subscriptions/{sanitize_name(f'{queue} {routing_key}')}"

    # Messages

    def basic_publish(self, message: dict[str, Any], exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Publish to the exchange, or else send to the queue `routing_key`. Returns once the message is durable."""
        self._inplace_augment_message(message, exchange, routing_key)
        body, options = dumps(message), self._options(message)
        if exchange:
            topic = self._client.topic(sanitize_name(self._prefix + exchange), str)
            topic.publish(body, routing_key=routing_key or NO_KEY, **options)
            return
        try:
            self._queue(routing_key).send(body, **options)
        except NotFound:
            if message["properties"].get("delivery_mode") != TRANSIENT:
                raise

    def _options(self, message: dict[str, Any]) -> Options:
        """Return the send options for a message. A Celery task's id becomes its key, and its ETA its delivery time."""
        headers, properties, options = message["headers"], message["properties"], Options()
        if priority := self._get_message_priority(message):
            options["priority"] = priority
        if (expiration := properties.get("expiration")) is not None:
            options["ttl"] = max(int(expiration), 1) / 1000
        if eta := headers.get("eta"):
            due = datetime.fromisoformat(eta)
            options["at"] = due if due.tzinfo else due.replace(tzinfo=UTC)
        if "task" in headers and len(str(headers.get("id", "")).encode()) in range(1, KEY_BYTES_MAX + 1):
            options["key"] = str(headers["id"])
        return options

    def encode_body(self, body: str | bytes, encoding: str | None = None) -> tuple[str, str | None]:
        """Leave text unencoded so that it is readable in the queue, and encode bytes as base64."""
        if isinstance(body, str):
            return body, None
        encoded: tuple[str, str] = super().encode_body(body, "base64")
        return encoded

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Limit the number of unsettled messages on this channel to `prefetch_count`."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        LOOP.run(self._prefetcher.resume(prefetch_count))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **_: Any
    ) -> None:
        """Start fetching messages from a queue for `callback`."""
        target = self._queue(queue)
        self._consumers[consumer_tag] = queue
        self._callbacks[target.name] = callback, no_ack
        LOOP.run(self._prefetcher.add_queue(target.core))

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop a consumer, and delete its queue if that is exclusive or auto-delete."""
        queue = self._consumers.pop(consumer_tag, None)
        if queue is None:
            return
        LOOP.run(self._prefetcher.remove_queue(self._queue(queue).core))
        if queue in self._temporary:
            self.queue_delete(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Return one message without waiting, or None if the queue is empty."""
        message = LOOP.run(self._prefetcher.get(self._queue(queue).core))
        if message is None:
            return None
        return self._to_kombu(message, no_ack)

    def deliver(self) -> int:
        """Pass the prefetched messages to their callbacks, and return how many there were."""
        count = 0
        for receipt in list(self._prefetcher.fetched):
            message = self._prefetcher.fetched.pop(receipt, None)
            if message is None:  # An earlier callback cancelled this message's consumer.
                continue
            self._prefetcher.unsettled[receipt] = message
            count += 1
            callback, no_ack = self._callbacks[message.queue.name]
            if (converted := self._to_kombu(message, no_ack)) is not None:
                callback(converted)
        if count:
            LOOP.start(self._prefetcher.resume())
        return count

    def _to_kombu(self, message: AsyncMessage[str], no_ack: bool) -> Any:
        """Convert a message to kombu's class. A message in another format is dead-lettered, and None is returned."""
        try:
            payload = loads(message.body)
            payload["properties"]["delivery_tag"] = message.receipt
            payload["properties"]["delivery_info"]["redelivered"] = message.attempt > 1
            converted = self.Message(payload, channel=self)
        except (ValueError, TypeError, KeyError) as error:
            log.error("dead-lettering %r from %s: not a kombu message: %r", message, message.queue.name, error)
            self._settle(message.receipt, lambda message: message.dead_letter("not a kombu message")).result()
            return None
        if no_ack:
            self.basic_ack(message.receipt)
        return converted

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Ack a message. As in AMQP, this does not wait for a response. Concurrent acks are batched."""
        self._settle(delivery_tag, AsyncMessage.ack)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """With `requeue`, redeliver the message after the queue's backoff. Otherwise dead-letter it."""
        action = AsyncMessage.nack if requeue else AsyncMessage.dead_letter
        self._settle(delivery_tag, lambda message: action(message, "rejected")).result()

    def basic_recover(self, requeue: bool = False) -> None:
        """Release all unsettled messages."""
        for receipt in list(self._prefetcher.unsettled):
            self._settle(receipt, AsyncMessage.release).result()

    def _settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> Any:
        return LOOP.start(self._prefetcher.settle(receipt, action))


class Transport(virtual.Transport, Aliased):
    """A kombu transport with one client for all nodes in the connection's URLs.

    `ssl` (`broker_use_ssl` in Celery) enables HTTPS. Pass `{"ca_certs": "ca.pem"}` to trust a private CA.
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
        if without_scheme := [address for address in client.alt if "://" not in address]:
            raise ValueError(f"every broker URL must start with trimaran://, but got {without_scheme[0]}")
        addresses = [(client.hostname, client.port)]
        addresses += [(parsed["hostname"], parsed["port"]) for parsed in map(parse_url, client.alt)]
        urls = [self._node_url(host or "127.0.0.1", port or self.default_port, client.ssl) for host, port in addresses]
        self._credentials = {
            "key": f"{client.userid}:{client.password}" if client.userid else None,
            "ca": client.ssl.get("ca_certs") if isinstance(client.ssl, dict) else None,
        }
        self._url = urls[0]
        self.cluster = Client(",".join(dict.fromkeys(urls)), retry_timeout=RETRY_TIMEOUT_S, **self._credentials)
        self._process = os.getpid()
        self._wakeup = threading.Event()
        self._error: Exception | None = None
        self._hub: Any = None

    @staticmethod
    def _node_url(host: str, port: int, is_secure: object) -> str:
        return f"http{'s' if is_secure else ''}://{f'[{host}]' if ':' in host else host}:{port}"

    @property
    def belongs_to_this_process(self) -> bool:
        """Whether this process opened the connection. Closing it in a forked child must not affect the parent."""
        return self._process == os.getpid()

    def driver_version(self) -> str:
        """Return the client's version."""
        return trimaran.__version__

    def establish_connection(self) -> Transport:
        """Check that the node chosen by kombu is reachable. Later requests can fail over to any node."""
        with Client(self._url, retry_timeout=0, **self._credentials) as client:
            client.request("GET", "/v1/cluster")
        super().establish_connection()
        return self

    def close_connection(self, connection: Transport) -> None:
        """Release all unsettled messages, and close the client."""
        super().close_connection(connection)
        self._hub = self._error = None
        if self.belongs_to_this_process:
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
        if self._hub is not None:
            self._hub.call_soon(self._deliver_all)

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Deliver messages on kombu's event loop from now on, as Celery workers require."""
        self._hub = loop
        loop.call_soon(self._deliver_all)

    def _deliver_all(self) -> None:
        with suppress(TimeoutError):
            while True:
                self.drain_events(self, timeout=0)


TRANSPORT_ALIASES["trimaran"] = "trimaran.kombu:Transport"
