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
from trimaran.client.codec import Unlabelled
from trimaran.client.names import sanitize_name
from trimaran.client.options import Options, encode_options

CONTROL_REPLY_EXCHANGE = re.compile(r"reply\..+\.pidbox")
"""The name of the exchange through which workers reply to Celery's remote control commands."""
WORKER_EVENTS = re.compile(
    r"worker\.(online|heartbeat|offline)"
    r"|task\.(multi|received|started|succeeded|failed|retried|revoked|rejected|cancelled)"
)
"""Matches the routing keys of the monitoring events that a Celery worker itself sends.

Only these events are buffered and sent in the background. Any other event is sent at once, because it may come from a
process that exits without flushing the buffer.
"""
RPC_REPLY_QUEUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Matches the name of a queue in which Celery's `rpc://` backend collects results. Such a name is a UUID."""
PRIORITY_RETRY_INTERVAL_S = 5.0
"""How long `_send` remembers that a queue refuses messages with a priority.

With `priority_order="lowest_first"`, the transport adds a priority to each message that has none. After a queue has
refused such a message, the transport sends messages to that queue without the added priority for this long.
"""


class ProducingChannel(Topology):
    """Implements `basic_publish`."""

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._is_event_exchange = lru_cache(is_celery_event_exchange)
        self._priority_refused_s: dict[str, float] = {}
        """For each queue, the monotonic time at which the queue last refused a message for having a priority."""

    def basic_publish(self, message: dict[str, Any], exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Publish a message to `exchange`. If `exchange` is empty, send the message to the queue named `routing_key`.

        Tasks and their results are never sent in the background: the call waits for the cluster's response.
        """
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
            # If the message is a task's result, retry the send in the background. Raising would make the task fail. A
            # retry can succeed, because the process that enqueued the task recreates its reply queue if it still runs.
            is_reply = message["properties"].get("correlation_id") and RPC_REPLY_QUEUE.fullmatch(routing_key)
            if is_reply and "task" not in message["headers"]:
                resend_later(partial(self._queue(routing_key).core.send, body, **options))
            elif not is_transient:
                raise

    def _send(self, queue: str, body: str, options: Options, *, has_own_priority: bool) -> None:
        """Send a message directly to a queue.

        With `priority_order="lowest_first"`, the transport gives the highest priority to a message for which the
        application set no priority. Some queues refuse any message that has a priority. After such a refusal, the
        message is sent again without the added priority.
        """
        if "priority" in options and not has_own_priority:
            if time.monotonic() - self._priority_refused_s.get(queue, float("-inf")) > PRIORITY_RETRY_INTERVAL_S:
                try:
                    self._queue(queue).send(Unlabelled(body), **options)
                    return
                except APIError as rejection:
                    if rejection.error_type != "priority-not-allowed":
                        raise
                self._priority_refused_s[queue] = time.monotonic()
            del options["priority"]
        self._queue(queue).send(Unlabelled(body), **options)

    def _publish(self, body: str, exchange: str, routing_key: str, options: Options, is_transient: bool) -> None:
        """Publish a message to an exchange.

        A Celery worker's monitoring events, and its replies to control commands, are buffered and sent in the
        background.
        """
        attributes = {LITERAL_KEY: routing_key} if has_wildcards(routing_key) else {}
        routing_key = routing_key or NO_KEY
        is_reply = is_transient and CONTROL_REPLY_EXCHANGE.fullmatch(exchange)
        is_buffered = is_reply or (
            is_transient and WORKER_EVENTS.fullmatch(routing_key) and self._is_event_exchange(exchange)
        )
        parts = [body]
        if is_reply and len(body) > BODY_BYTES_MAX:
            # The reply is too large for one message, so split it. A reply queue has only one consumer, so that consumer
            # receives all the parts and can join them.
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
                topic.publish(Unlabelled(part), routing_key=routing_key, **options)

    def encode_body(self, body: str | bytes, encoding: str | None = None) -> tuple[str, str | None]:
        """Leave text unencoded so that it is readable in the queue, and encode bytes as base64."""
        return (body, None) if isinstance(body, str) else super().encode_body(body, "base64")
