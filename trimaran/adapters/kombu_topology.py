"""The part of a kombu channel that declares and deletes queues, exchanges and bindings."""

import asyncio
import atexit
import logging
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from trimaran.adapters.amqp_arguments import queue_settings, warn_ignored, warn_once
from trimaran.adapters.intake import lease_of
from trimaran.adapters.kombu_options import name_prefix
from trimaran.adapters.kombu_replies import is_watched
from trimaran.adapters.queue_rules import warn_celery_about_rules
from trimaran.client.background import LOOP
from trimaran.client.blocking import Client, Queue
from trimaran.client.declarations import differences, set_command
from trimaran.client.errors import AccessDenied, APIError, NotFound, TrimaranError, Unavailable
from trimaran.client.names import sanitize_name
from trimaran.client.options import encode_settings
from trimaran.common.threads import call_in_thread

NO_KEY = "-"
"""Replaces the empty routing key, because a subscription with an empty pattern would match every message."""
LITERAL_KEY = "amqp-routing-key"
"""The name of the message attribute that holds a copy of the routing key, if the routing key contains `*` or `#`.

A direct exchange must match those two characters literally, but the pattern of a Trimaran subscription treats them as
wildcards. A binding for such a routing key therefore uses a filter on this attribute instead of a pattern.
"""
EXPIRY = "delete_unused_after"
RENEWAL_INTERVAL_MAX_S = 60.0
MISSING_QUEUE_INTERVAL_S = 2.0
"""How often a consumer checks whether someone else has recreated the consumer's deleted queue.

This applies only if the consumer's own access key is not allowed to create the queue.
"""
DISCARD_TIMEOUT_S = 3.0
ABANDONED_AFTER_S = 3600
"""The cluster deletes an exclusive or auto-delete queue that has been unused for this long.

This removes the queue of a consumer that was killed before it could delete the queue itself.
"""
KEEP_ALIVE_INTERVAL_S = ABANDONED_AFTER_S / 4
BINDING_NAME = re.compile(r".*-[0-9a-f]{12}")
"""The names of the subscriptions that `queue_bind` creates."""
_DELETE_AT_EXIT: dict[tuple[int, str], Callable[..., Client]] = {}
"""Queues that end with a process, by process id and name, each with a function that creates a client for it."""
log = logging.getLogger("trimaran")


def has_wildcards(routing_key: str) -> bool:
    """Return whether a routing key has characters that are special in a pattern."""
    return "*" in routing_key or "#" in routing_key


class Topology(virtual.Channel):
    """Maps queues to queues, exchanges to topics, and bindings to subscriptions."""

    _exiting = threading.Event()
    """Set when the process exits, before it deletes its temporary queues. Consumers then do not recreate the queues."""

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._client: Client = connection.cluster
        self._transport_options: dict[str, Any] = connection.client.transport_options
        self._prefix = name_prefix(connection.client)
        self._temporary: set[str] = set()
        """Queues that are deleted when their consumer is cancelled."""
        self._restorable: dict[str, dict[str, Any]] = {}
        """The queues that a consumer recreates if it finds them missing. Each name maps to the declared settings.

        Two kinds of queue are recreated: queues that expire when they are unused, and Celery's task queues.
        """
        self._bounded: set[str] = set()
        """The cluster's names of the queues that were declared with a maximum length."""
        self._reply_queue: str | None = None
        """The queue in which Celery's `rpc://` backend collects results, if this channel has declared it."""
        self._renewed_s: dict[str, float] = {}
        """For each queue, the monotonic time at which this channel last created the queue or reset its expiry timer."""
        self._infos: dict[str, dict[str, Any]] = {}
        """The description of each queue, as it was last read from the cluster."""

    # Queues

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        """Add kombu's queue options, such as `expires`, to `queue_arguments`."""
        return dict(to_rabbitmq_queue_arguments(arguments, **options))

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        """Create the queue if it does not exist.

        An existing queue keeps its settings. A warning is logged if those settings differ from `arguments`.
        """
        queue = queue or f"amq.gen-{uuid4()}"
        if passive:
            return queue_declare_ok_t(queue, self._size(queue), 0)
        if is_watched(queue):
            return queue_declare_ok_t(queue, 0, 1)
        settings = queue_settings(arguments or {})
        try:
            info = self._infos[queue] = self._queue(queue).info()
        except NotFound:
            self._create(queue, settings)
            ready = 0
        else:
            ready = info["ready"]
            _warn_of_differences(info, settings)
            if expiry_ms := info["settings"].get(f"{EXPIRY}_ms"):
                self._renew(queue, expiry_ms / 1000)
        if ready and exclusive and queue not in self.connection.exclusive_queues:
            ready -= self._purge(queue)  # Discard the messages of a previous owner that died.
        if arguments and (arguments.get("x-max-length") or arguments.get("x-max-length-bytes")):
            self._bounded.add(self._queue(queue).name)
        if EXPIRY in settings or _is_celery_task_queue(queue):
            self._restorable[queue] = settings
        if exclusive or auto_delete:
            self._temporary.add(queue)
        if exclusive:
            self.connection.exclusive_queues.add(queue)
        if auto_delete and _is_celery_reply_queue(queue):
            self._reply_queue = queue
        if exclusive or queue == self._reply_queue:
            self._delete_at_exit(queue)
        return queue_declare_ok_t(queue, ready, 0)

    def _create(self, queue: str, settings: dict[str, Any]) -> None:
        self._queue(queue).create(**settings)
        self._renewed_s[queue] = time.monotonic()

    def _renew(self, queue: str, expiry_s: float) -> None:
        """Restart a queue's expiry timer because the queue was declared again. RabbitMQ does the same.

        If this channel restarted the timer only recently, no request is made. The queue does not expire early as a
        result, because the cluster waits somewhat longer than `expiry_s` before it deletes an unused queue.
        """
        if time.monotonic() - self._renewed_s.get(queue, float("-inf")) >= min(expiry_s / 10, RENEWAL_INTERVAL_MAX_S):
            with suppress(AccessDenied):  # An access key that may only send messages cannot restart the timer.
                self._queue(queue).create(delete_unused_after=expiry_s)
            self._renewed_s[queue] = time.monotonic()

    def _expire_when_abandoned(self, queue: str) -> None:
        """Give a temporary queue an expiry, so that the cluster deletes the queue if its consumer is killed.

        The expiry is set when a consumer starts, rather than when the queue is declared. In AMQP, an auto-delete queue
        must not be deleted before it has had its first consumer.
        """
        if (info := self._info(queue)) and not info["settings"].get(f"{EXPIRY}_ms"):
            with suppress(APIError):
                self._queue(queue).create(delete_unused_after=ABANDONED_AFTER_S)
                self._restorable.get(queue, {})[EXPIRY] = ABANDONED_AFTER_S

    async def _keep_alive(self, queue: str) -> None:
        """Periodically restart the expiry timer of a temporary queue, until this coroutine is cancelled.

        A consumer that polls over HTTP makes no requests while it is busy. Without these restarts, the cluster could
        consider the queue unused and delete it.
        """
        while True:
            await asyncio.sleep(KEEP_ALIVE_INTERVAL_S)
            with suppress(TrimaranError):
                await self._client.core.nodes.request("PATCH", self._queue(queue).core.path, {}, by_program=True)

    async def _refresh(self, queue: str) -> None:
        """Read a queue's description from the cluster into `_infos`.

        If the queue is missing and is listed in `_restorable`, recreate the queue and its bindings. For any other
        missing queue, raise `NotFound`.
        """
        try:
            self._infos[queue] = await self._queue(queue).core.info()
        except NotFound:
            if queue not in self._restorable or self._exiting.is_set():
                raise
            try:
                await call_in_thread(lambda: self._create_and_bind(queue), "trimaran-restore")
            except AccessDenied:
                log.warning("queue %s was deleted, and this access key cannot create it: waiting for it", queue)
                await asyncio.sleep(MISSING_QUEUE_INTERVAL_S)

    def _create_and_bind(self, queue: str) -> None:
        self._create(queue, self._restorable[queue])
        for binding in list(self.state.queue_bindings(queue)):
            with suppress(NotFound):  # Skip the binding if its exchange no longer exists.
                self.queue_bind(queue, *binding)

    def _delete_at_exit(self, queue: str) -> None:
        """Delete a queue when this process ends. An AMQP broker would notice that the connection has closed."""
        _DELETE_AT_EXIT[os.getpid(), self._queue(queue).name] = self.connection.create_client

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Delete the queue, and the bindings that this connection declared for it."""
        if not (if_empty and self._size(queue)):
            LOOP.run(self._delete(queue))

    def discard(self, queue: str) -> None:
        """Internal: delete a temporary queue.

        If the cluster does not respond within `DISCARD_TIMEOUT_S`, give up. The queue is then left to expire.
        """
        with suppress(TimeoutError, Unavailable):
            LOOP.run(asyncio.wait_for(self._delete(queue), DISCARD_TIMEOUT_S))

    async def _delete(self, queue: str) -> None:
        for exchange, routing_key, _ in list(self.state.queue_bindings(queue)):
            await self._unbind(queue, exchange, routing_key)
        with suppress(NotFound):
            await self._queue(queue).core.delete()
        _DELETE_AT_EXIT.pop((os.getpid(), self._queue(queue).name), None)
        self.connection.exclusive_queues.discard(queue)
        self._temporary.discard(queue)
        self._bounded.discard(self._queue(queue).name)
        for known in (self._restorable, self._renewed_s, self._infos):
            known.pop(queue, None)

    def _info(self, queue: str) -> dict[str, Any] | None:
        """Return the queue's description, from the cache if possible. Returns None if the queue does not exist."""
        if queue not in self._infos:
            with suppress(NotFound):
                self._infos[queue] = self._queue(queue).info()
        return self._infos.get(queue)

    def _lease(self, queue: str) -> float | None:
        """Return the queue's lease setting in seconds."""
        return lease_of(info) if (info := self._info(queue)) else None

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
        **options: Any,
    ) -> None:
        """Create the exchange's topic if it does not exist."""
        exchange = exchange or f"amq.{type}"
        warn_ignored("exchange", options.get("arguments"))
        if type not in ("direct", "topic", "fanout"):
            warn_once(f"Trimaran has no {type} exchanges: {exchange} routes like a topic exchange.")
        if passive:
            self._client.request("GET", self._topic(exchange))
        else:
            self._put(self._topic(exchange), {})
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
        warn_ignored("binding", arguments)
        kind = self.state.exchanges.get(exchange, {}).get("type")
        params: dict[str, Any] = {"queue": self._queue(queue).name, "pattern": routing_key or NO_KEY}
        if kind == "fanout":
            params["pattern"] = "#"
        elif kind == "direct" and has_wildcards(routing_key):
            params |= {"pattern": "#", "filter": {LITERAL_KEY: [routing_key]}}
        path = self._subscription(queue, exchange, routing_key)
        try:
            self._put(path, params)
        except APIError as rejection:
            # A failed binding stops a Celery worker, so warn about the queue's rules now.
            if (info := self._infos.get(queue)) and info["settings"]["fifo"]:
                warn_celery_about_rules(info)
            if rejection.error_type != "subscription-limit" or not self._delete_stale_bindings(exchange):
                raise
            self._put(path, params)
        self.state.binding_declare(queue, exchange, routing_key, arguments)

    def count_bound_queues(self, exchange: str) -> int:
        """Internal: return the number of bindings of an exchange. A binding to a deleted queue does not count."""
        with suppress(NotFound):
            listed = self._client.request("GET", f"{self._topic(exchange)}/subscriptions")["subscriptions"]
            return sum(each["queue_exists"] for each in listed)
        return 0

    def _delete_stale_bindings(self, exchange: str) -> bool:
        """Delete the subscriptions that expired queues left behind, and return whether there were any."""
        path = f"{self._topic(exchange)}/subscriptions"
        listed = self._client.request("GET", path)["subscriptions"]
        unbound = [each["subscription"] for each in listed if not each["queue_exists"]]
        stale = list(filter(BINDING_NAME.fullmatch, unbound))
        for name in stale:
            with suppress(NotFound):
                # Check again just before deleting, because the queue's owner may have declared it again.
                if not self._client.request("GET", f"{path}/{name}")["queue_exists"]:
                    self._client.request("DELETE", f"{path}/{name}")
        return bool(stale)

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Delete the subscription that `queue_bind` created."""
        LOOP.run(self._unbind(queue, exchange or "amq.direct", routing_key))

    async def _unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        with suppress(NotFound):
            await self._client.core.request("DELETE", self._subscription(queue, exchange, routing_key))
        self.state.binding_delete(queue, exchange, routing_key)

    def _put(self, path: str, params: dict[str, Any]) -> None:
        LOOP.run(self._client.core.nodes.request("PUT", path, params, by_program=True))

    def _topic(self, exchange: str) -> str:
        return f"/v1/topics/{sanitize_name(self._prefix + exchange)}"

    def _subscription(self, queue: str, exchange: str, routing_key: str) -> str:
        return f"{self._topic(exchange)}/subscriptions/{sanitize_name(f'{queue} {routing_key}')}"


def _warn_of_differences(info: dict[str, Any], settings: dict[str, Any]) -> None:
    """Warn if the stored settings of an existing queue differ from the declared settings.

    A declared setting is not compared if the node is too old to know that setting.
    """
    stored = info["settings"]
    declared = {name: value for name, value in encode_settings(settings).items() if name in stored}
    if missing := differences(stored, declared):
        warn_once(
            f"queue {info['queue']} keeps its stored settings, which differ from its queue_arguments. "
            f"To apply the declared ones, run: {set_command(info['queue'], missing)}"
        )


def _celery_apps() -> list[Any]:
    """Return all Celery applications of this process.

    This uses a private function of Celery, because the public API returns only the current application.
    """
    if "celery.app" not in sys.modules:
        return []
    if list_apps := getattr(sys.modules.get("celery._state"), "_get_active_apps", None):
        return list(list_apps())
    warn_once("With this Celery, only the current application's queues are restored and cleaned up. Upgrade Trimaran.")
    return [sys.modules["celery"].current_app]


def is_celery_event_exchange(exchange: str) -> bool:
    """Return whether a Celery application of this process sends its events and heartbeats to the exchange."""
    return any(app.configured and app.conf.event_exchange == exchange for app in _celery_apps())


def _is_celery_task_queue(queue: str) -> bool:
    """Return whether this is a task queue of a Celery application in this process."""
    return any(queue in app.amqp.queues for app in _celery_apps() if "amqp" in vars(app))


def _is_celery_reply_queue(queue: str) -> bool:
    """Return whether this is the private queue in which Celery's `rpc://` backend collects this thread's results."""
    return any(app.thread_oid == queue for app in _celery_apps())


@atexit.register
def _delete_own_queues() -> None:
    Topology._exiting.set()
    for (process, name), create_client in list(_DELETE_AT_EXIT.items()):
        if process == os.getpid():
            try:
                with create_client(retry_timeout=0) as client, suppress(NotFound):
                    LOOP.run(asyncio.wait_for(client.queue(name).core.delete(), DISCARD_TIMEOUT_S))
            except (TrimaranError, TimeoutError):
                # Skip the remaining queues, so that the exit is not delayed. They are left to expire.
                return
