"""The part of a kombu channel that sends messages to queues and publishes them to exchanges."""

from __future__ import annotations

import re
import time
from functools import lru_cache, partial
from typing import Any
from uuid import uuid4

from kombu.entity import TRANSIENT_DELIVERY_MODE

from trimaran import APIError, NotFound
from trimaran.adapters.kombu_envelopes import (
    BODY_BYTES_MAX,
    PART_OF,
    encode,
    send_options,
)
from trimaran.adapters.kombu_replies import resend_later
from trimaran.adapters.kombu_topology import LITERAL_KEY, NO_KEY, Topology, has_wildcards, is_celery_event_exchange
from trimaran.client.background import LOOP
from trimaran.client.names import sanitize_name
from trimaran.client.options import Options, encode_options

CONTROL_REPLY_EXCHANGE = re.compile(r"reply\..+\.pidbox")
"""The name of the exchange through which workers reply to Celery's remote control commands."""
WORKER_EVENTS = re.compile(
    r"worker\.(online|heartbeat|offline)"
    r"|task\.(multi|received|started|succeeded|failed|retried|revoked|rejected|cancelled)"
)
"""The routing keys of the events that a worker itself sends.

Only these events are buffered. Other events come from processes that may exit without flushing the buffer.
"""
RPC_REPLY_QUEUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The name of a reply queue of Celery's `rpc://` result backend, which is a UUID."""
PRIORITY_RETRY_INTERVAL_S = 5.0
"""After a queue has refused a priority, the default priority of `lowest_first` is omitted for this long."""


class ProducingChannel(Topology):
    """Implements `basic_publish`."""

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._is_event_exchange = lru_cache(is_celery_event_exchange)
        self._priority_refused_s: dict[str, float] = {}
        """When each queue last refused a priority."""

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
            # A missing reply queue must not fail the task. Its caller has exited, or is about to restore the queue.
            is_reply = message["properties"].get("correlation_id") and RPC_REPLY_QUEUE.fullmatch(routing_key)
            if is_reply and "task" not in message["headers"]:
                resend_later(partial(self._queue(routing_key).core.send, body, **options))
            elif not is_transient:
                raise

    def _send(self, queue: str, body: str, options: Options, *, has_own_priority: bool) -> None:
        """Send a message directly to a queue.

        With `priority_order="lowest_first"`, a message without a priority of its own gets the highest one. Some queues
        refuse priorities, so that message is then sent again without it.
        """
        if "priority" in options and not has_own_priority:
            if time.monotonic() - self._priority_refused_s.get(queue, float("-inf")) > PRIORITY_RETRY_INTERVAL_S:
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
        """Publish to an exchange. A worker's events and control replies are buffered, and sent in the background."""
        attributes = {LITERAL_KEY: routing_key} if has_wildcards(routing_key) else {}
        routing_key = routing_key or NO_KEY
        is_reply = is_transient and CONTROL_REPLY_EXCHANGE.fullmatch(exchange)
        is_buffered = is_reply or (
            is_transient and WORKER_EVENTS.fullmatch(routing_key) and self._is_event_exchange(exchange)
        )
        parts = [body]
        if is_reply and len(body) > BODY_BYTES_MAX:
            # Split the reply. A reply queue has only one consumer, which receives all parts and joins them.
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
