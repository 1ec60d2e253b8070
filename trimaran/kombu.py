"""Celery and kombu on Trimaran: `trimaran://ID:SECRET@a:7700;trimaran://b:7700`.

To import this module makes such addresses known to kombu. An exchange is a topic here, and a binding a subscription.
What is to wait, to expire or to go first is the cluster's to keep.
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
"""Stands for the empty routing key: a subscription without a pattern would get everything."""
RETRY_TIMEOUT_S = 10.0
"""How long a request is repeated until kombu hears of it, which then connects anew."""
RETENTION_MIN_S = 60
TRANSIENT = 1
"""The delivery mode of what may be lost."""
log = logging.getLogger("trimaran")


class Channel(virtual.Channel):
    """kombu's words for what the client does. Of kombu's own rules for brokers that know little it uses none."""

    do_restore = False

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._client = connection.cluster
        self._prefetcher = Prefetcher(connection.notify)
        self._prefix: str = connection.client.transport_options.get("queue_name_prefix", "")
        self._consumers: dict[str, str] = {}
        """Names of queues by tags of consumers."""
        self._callbacks: dict[str, tuple[Callable[[Any], None], bool]] = {}
        """What to do with messages of a queue, and whether they are acked before."""
        self._temporary: set[str] = set()
        """Queues that end with their consumer."""

    def close(self) -> None:
        """Hand back what is not settled."""
        if not self.closed and self.connection.belongs_to_this_process:
            for tag in list(self._consumers):
                self.basic_cancel(tag)
            LOOP.run(self._prefetcher.close())
        self._consumers.clear()
        super().close()

    # queues

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        """What kombu wants of a queue as settings of Trimaran, which `queue_arguments` may have as well."""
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
        """Create the queue if it is not there. Settings of one that is there are left alone."""
        queue = queue or f"amq.gen-{uuid4()}"
        try:
            ready = self._queue(queue).info()["ready"]
        except NotFound:
            if passive:
                raise
            self._queue(queue).create(**arguments or {})
            ready = 0
        if ready and exclusive and queue not in self._temporary:  # it was another's, who died, and so are the messages
            ready -= self._purge(queue)
        if exclusive or auto_delete:
            self._temporary.add(queue)
        return queue_declare_ok_t(queue, ready, 0)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Forget the queue, and what it was bound to here."""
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

    # exchanges

    def exchange_declare(
        self,
        exchange: str = "",
        type: str = "direct",  # noqa: A002
        passive: bool = False,
        **_: Any,
    ) -> None:
        """Create the topic if it is not there."""
        exchange = exchange or f"amq.{type}"
        self._client.request("GET" if passive else "PUT", self._topic(exchange), None if passive else {})
        self.state.exchanges[exchange] = {"type": type, "table": []}

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        """Forget the topic; queues stay."""
        with suppress(NotFound):
            self._client.request("DELETE", self._topic(exchange))
        self.state.exchanges.pop(exchange, None)

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Have the queue get what is published with such a key; of a fanout exchange, everything."""
        exchange = exchange or "amq.direct"
        is_fanout = self.state.exchanges.get(exchange, {}).get("type") == "fanout"
        params = {"queue": self._queue(queue).name, "pattern": "#" if is_fanout else routing_key or NO_KEY}
        self._client.request("PUT", self._subscription(queue, exchange, routing_key), params)
        self.state.binding_declare(queue, exchange, routing_key, arguments)

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Have it get that no more."""
        exchange = exchange or "amq.direct"
        with suppress(NotFound):
            self._client.request("DELETE", self._subscription(queue, exchange, routing_key))
        self.state.binding_delete(queue, exchange, routing_key)

    def _topic(self, exchange: str) -> str:
        return f"/v1/topics/{sanitize_name(self._prefix + exchange)}"

    def _subscription(self, queue: str, exchange: str, routing_key: str) -> str:
        return f"{self._topic(exchange)}/subscriptions/{sanitize_name(f'{queue} {routing_key}')}"

    # messages

    def basic_publish(self, message: dict[str, Any], exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Send it to the queue of this name, or publish it. It is on the disks of a majority then."""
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
        """What the cluster is to do with it. Celery's tasks can be found by their ids, and wait for their ETA there."""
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
        """Leave text as it is, so that it can be read in the queue."""
        if isinstance(body, str):
            return body, None
        encoded: tuple[str, str] = super().encode_body(body, "base64")
        return encoded

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Have at most so many messages here that are not settled."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        LOOP.run(self._prefetcher.resume(prefetch_count))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **_: Any
    ) -> None:
        """Fetch messages for this callback from now on."""
        found = self._queue(queue)
        self._consumers[consumer_tag] = queue
        self._callbacks[found.name] = callback, no_ack
        LOOP.run(self._prefetcher.add_queue(found.core))

    def basic_cancel(self, consumer_tag: str) -> None:
        """Fetch no more for it."""
        queue = self._consumers.pop(consumer_tag, None)
        if queue is None:
            return
        LOOP.run(self._prefetcher.remove_queue(self._queue(queue).core))
        if queue in self._temporary:
            self.queue_delete(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Fetch a message, if there is one now."""
        message = LOOP.run(self._prefetcher.get(self._queue(queue).core))
        if message is None:
            return None
        return self._to_kombu(message, no_ack)

    def deliver(self) -> int:
        """Give the consumers what has been fetched; returns how many messages that were."""
        count = 0
        for receipt in list(self._prefetcher.fetched):
            message = self._prefetcher.fetched.pop(receipt, None)
            if message is None:  # its consumer was cancelled by the one before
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
        """The message as kombu has it; None for what is not from kombu."""
        try:
            payload = loads(message.body)
            payload["properties"]["delivery_tag"] = message.receipt
            payload["properties"]["delivery_info"]["redelivered"] = message.attempt > 1
            converted = self.Message(payload, channel=self)
        except (ValueError, TypeError, KeyError) as error:
            log.error("%r of %s is given up, as kombu has not sent it: %r", message, message.queue.name, error)
            self._settle(message.receipt, lambda message: message.dead_letter("kombu has not sent it")).result()
            return None
        if no_ack:
            self.basic_ack(message.receipt)
        return converted

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """It is done. As in AMQP nobody waits for that; acks at the same time travel together."""
        self._settle(delivery_tag, AsyncMessage.ack)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Have it delivered again, as the queue's backoff says; else it is a dead letter."""
        action = AsyncMessage.nack if requeue else AsyncMessage.dead_letter
        self._settle(delivery_tag, lambda message: action(message, "rejected")).result()

    def basic_recover(self, requeue: bool = False) -> None:
        """Hand back all that is not settled."""
        for receipt in list(self._prefetcher.unsettled):
            self._settle(receipt, AsyncMessage.release).result()

    def _settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> Any:
        return LOOP.start(self._prefetcher.settle(receipt, action))


class Transport(virtual.Transport, Aliased):
    """A connection of kombu's: a client of all nodes that the addresses name.

    With `ssl` (`broker_use_ssl`) it is HTTPS; `{"ca_certs": "ca.pem"}` says whom to trust.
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
            raise ValueError(f"every address begins with trimaran://, also {without_scheme[0]}")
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
        """Kombu closes connections in processes that were forked, too: there it must not concern their parent's."""
        return self._process == os.getpid()

    def driver_version(self) -> str:
        """The version of the client."""
        return trimaran.__version__

    def establish_connection(self) -> Transport:
        """See whether the node that kombu has chosen is there; later, any will do."""
        with Client(self._url, retry_timeout=0, **self._credentials) as client:
            client.request("GET", "/v1/cluster")
        super().establish_connection()
        return self

    def close_connection(self, connection: Transport) -> None:
        """Hand back what is not settled, and close."""
        super().close_connection(connection)
        self._hub = self._error = None
        if self.belongs_to_this_process:
            self.cluster.close()

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Give consumers what has come, or what comes first. Raises `TimeoutError`."""
        until_s = None if timeout is None else time.monotonic() + timeout
        while True:
            self._wakeup.clear()
            if self._error is not None:
                raise self._error
            if sum([channel.deliver() for channel in list(self.channels)]):
                return
            if not self._wakeup.wait(None if until_s is None else max(0.0, until_s - time.monotonic())):
                raise TimeoutError("no message has come")

    def notify(self, error: Exception | None) -> None:
        """There are messages for `drain_events`, or an error and never any more."""
        self._error = self._error or error
        self._wakeup.set()
        if self._hub is not None:
            self._hub.call_soon(self._deliver_all)

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Deliver on kombu's own loop from now on, as Celery's workers want it."""
        self._hub = loop
        loop.call_soon(self._deliver_all)

    def _deliver_all(self) -> None:
        with suppress(TimeoutError):
            while True:
                self.drain_events(self, timeout=0)


TRANSPORT_ALIASES["trimaran"] = "trimaran.kombu:Transport"
