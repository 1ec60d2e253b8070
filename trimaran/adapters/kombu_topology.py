"""The part of a kombu channel that declares and deletes queues, exchanges and bindings."""

import asyncio
import atexit
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from uuid import uuid4

from amqp.exceptions import PreconditionFailed, ResourceLocked
from amqp.protocol import queue_declare_ok_t
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from trimaran.adapters.amqp_arguments import check_arguments, queue_settings
from trimaran.adapters.intake import lease_of
from trimaran.adapters.kombu_apps import is_celery_event_queue, is_celery_reply_queue, is_celery_task_queue
from trimaran.adapters.kombu_presence import AUTO_DELETE, EXCLUSIVE, LIFETIME_TAG, Presence
from trimaran.adapters.kombu_replies import has_consumer, is_watched
from trimaran.adapters.kombu_settings import apply_settings, note_applied
from trimaran.adapters.kombu_virtual_hosts import VirtualHost
from trimaran.adapters.queue_rules import warn_celery_about_rules
from trimaran.client.background import LOOP
from trimaran.client.blocking import Client, Queue
from trimaran.client.declarations import declare_queue, declare_sender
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
REPLY_CHECK_INTERVAL_S = 0.1
"""Celery declares its reply queue before each task. A queue that has no consumer yet is checked at most this often."""
MISSING_QUEUE_INTERVAL_S = 2.0
"""How often a consumer checks whether someone else has recreated the consumer's deleted queue.

This applies only if the consumer's own access key is not allowed to create the queue.
"""
BINDING_CHECK_INTERVAL_S = 30.0
"""How often the consumer of a bound queue checks whether someone else has deleted and recreated the queue."""
DISCARD_TIMEOUT_S = 3.0
ABANDONED_AFTER_S = 3600
"""The cluster deletes an exclusive or auto-delete queue that has been unused for this long.

This removes the queue of a consumer that was killed before it could delete the queue itself.
"""
KEEP_ALIVE_INTERVAL_S = ABANDONED_AFTER_S / 4
CELERY_LIFETIME_S = 14 * 24 * 3600
"""How long Celery's queues for results, commands and events keep a message, and how long they last when unused.

Celery's own settings for these queues, such as `result_expires`, take precedence.
"""
TAKEOVER_DELAY_S = 1.0
"""How long the owner of an exclusive queue must be absent before another connection takes the queue over.

An owner is absent for a moment after it has created the queue, and when it changes to another node.
"""
MAILBOX_SUFFIX = ".pidbox"
"""Ends the names of the queues for remote control commands and for their replies."""
EXCHANGE_TYPES = ("direct", "topic", "fanout")
TYPE_LABEL = "tag:kombu-type"
"""The label of a topic that holds the exchange's type, for a connection that binds a queue without declaring it."""
_DELETE_AT_EXIT: dict[tuple[int, str], tuple[Callable[..., Client], Presence | None]] = {}
"""Queues that end with a process, by process id and name.

Each has a function that creates a client for it. A queue that other consumers may share also has this process's
presence on it.
"""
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
        self._host: VirtualHost = connection.virtual_host
        self._presence: Presence = connection.presence
        self._mailboxes: dict[str, str] = connection.mailboxes
        self._temporary: set[str] = set()
        """Queues that are deleted when their last consumer is cancelled."""
        self._restorable: dict[str, dict[str, Any]] = {}
        """The queues that a consumer recreates if it finds them missing. Each name maps to the declared settings.

        Two kinds of queue are recreated: queues that expire when they are unused, and Celery's task queues.
        """
        self._reply_queue: str | None = None
        """The queue in which Celery's `rpc://` backend collects results, if this channel has declared it."""
        self._reply_checked_s = float("-inf")
        """The monotonic time at which this channel last found or created that queue."""
        self._renewed_s: dict[str, float] = {}
        """For each queue, the monotonic time at which this channel last created the queue or reset its expiry timer."""
        self._infos: dict[str, dict[str, Any]] = {}
        """The description of each queue, as it was last read from the cluster."""
        self._bound_creations: dict[str, str] = {}
        """For each consumed queue, the creation time of the queue that is known to have this connection's bindings."""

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
        """Create the queue, or give the existing queue the settings that `arguments` declare.

        Raises `ValueError` if an argument cannot take effect, and `ResourceLocked` if the queue is exclusive to another
        connection.
        """
        queue = queue or f"amq.gen-{uuid4()}"
        if passive:
            return queue_declare_ok_t(queue, self._size(queue), 0)
        if is_watched(queue):
            return queue_declare_ok_t(queue, 0, 1)
        if queue == self._reply_queue and self._was_just_checked(queue):
            return queue_declare_ok_t(queue, 0, 0)
        is_temporary = exclusive or auto_delete
        if is_temporary and queue.endswith(MAILBOX_SUFFIX) and queue not in self._mailboxes:
            # A mailbox is reached only through its binding. With a queue for each connection, workers of the same name
            # all get every command, and a new worker never gets the commands for its predecessor.
            self._mailboxes[queue] = f"{queue}.{uuid4().hex}"
        if auto_delete and is_celery_reply_queue(queue):
            self._reply_queue = queue
        is_internal = queue == self._reply_queue or queue.endswith(MAILBOX_SUFFIX) or is_celery_event_queue(queue)
        declared = queue_settings(arguments or {}, self._host.cluster_name, is_temporary=is_temporary or is_internal)
        self._host.check_dead_letter_queue(arguments or {})
        settings = self._initial_settings(queue, declared, exclusive, auto_delete, is_internal=is_internal)
        ready = self._set_up(queue, declared, settings, exclusive=exclusive)
        if EXPIRY in declared or is_internal or is_celery_task_queue(queue):
            self._restorable[queue] = settings
        if is_temporary:
            self._temporary.add(queue)
        if exclusive:
            self.connection.exclusive_queues.add(queue)
            self._show_presence(queue)
        if exclusive or queue == self._reply_queue:
            self._delete_at_exit(queue)
        if queue == self._reply_queue:
            self._reply_checked_s = time.monotonic()
        return queue_declare_ok_t(queue, ready, 0)

    def _was_just_checked(self, reply_queue: str) -> bool:
        """Whether the reply queue existed a moment ago, and this process has neither consumed nor deleted it."""
        is_recent = time.monotonic() - self._reply_checked_s < REPLY_CHECK_INTERVAL_S
        is_kept = (os.getpid(), self._queue(reply_queue).name) in _DELETE_AT_EXIT
        return is_recent and is_kept and not has_consumer(reply_queue)

    def _initial_settings(
        self, queue: str, declared: dict[str, Any], exclusive: bool, auto_delete: bool, *, is_internal: bool
    ) -> dict[str, Any]:
        """Return the settings with which a queue is created: the declared ones, default lifetimes and tags."""
        defaults: dict[str, Any] = {}
        if is_internal:
            defaults = {"retention": max(CELERY_LIFETIME_S, declared.get(EXPIRY, 0)), EXPIRY: CELERY_LIFETIME_S}
        if exclusive:
            defaults[EXPIRY] = ABANDONED_AFTER_S
        tags = self._host.tags | declared.get("tags", {})
        if (exclusive or auto_delete) and not self._is_private(queue):
            tags[LIFETIME_TAG] = EXCLUSIVE if exclusive else AUTO_DELETE
        unset = {name: value for name, value in defaults.items() if f"{name}_ms" not in declared}
        return unset | declared | {"tags": tags}

    def _set_up(self, queue: str, declared: dict[str, Any], settings: dict[str, Any], *, exclusive: bool) -> int:
        """Create a queue with `settings`, or apply `declared` to it. Returns the number of its ready messages."""
        info = self._read(queue)
        is_private = self._is_private(queue)
        if not is_private:
            self._host.check_queue(queue, exists=info is not None)
        # A process may declare any number of temporary queues, so only the declarations of others are remembered.
        is_lasting = not is_private and LIFETIME_TAG not in settings["tags"]
        if info is None and self._create(queue, settings):
            if declared and is_lasting and (info := self._read(queue)):
                note_applied(self._client, info, declared)
            return 0
        info = info or self._queue(queue).info()
        if exclusive and self._is_shared(queue):
            info = self._take_over(queue, info)
        elif self._is_foreign(queue, info):
            raise ResourceLocked(f"the queue {info['queue']} is exclusive. Use another name, or delete it.")
        info = self._infos[queue] = apply_settings(self._client, info, declared)
        if is_lasting:
            note_applied(self._client, info, declared)
        if expiry_ms := info["settings"].get(f"{EXPIRY}_ms"):
            self._renew(queue, expiry_ms / 1000)
        return int(info["ready"])

    def _create(self, queue: str, settings: dict[str, Any]) -> bool:
        """Create a queue. Returns False if another connection has just done so."""
        nodes = self._client.core.nodes
        if not LOOP.run(declare_queue(nodes, self._queue(queue).name, {}, initial=encode_settings(settings))):
            return False
        self._renewed_s[queue] = time.monotonic()
        return True

    async def _change(self, queue: str, **settings: Any) -> None:
        """Change settings that the transport itself needs. Unlike a declaration, this raises if it is refused."""
        path = self._queue(queue).core.path
        await self._client.core.nodes.request("PATCH", path, encode_settings(settings), by_program=True)

    def _is_private(self, queue: str) -> bool:
        """Whether no other connection can know a queue's name, so that the queue has no other consumer or owner."""
        return queue == self._reply_queue or queue in self._mailboxes

    def _show_presence(self, queue: str) -> None:
        if not self._is_private(queue):
            LOOP.run(self._presence.begin(self._queue(queue).core))

    def _is_foreign(self, queue: str, info: dict[str, Any]) -> bool:
        return info["settings"]["tags"].get(LIFETIME_TAG) == EXCLUSIVE and self._is_shared(queue)

    def _refuse_if_owned(self, queue: str, info: dict[str, Any]) -> None:
        """Raise `ResourceLocked` if the queue is exclusive to another connection, and that connection is alive."""
        if self._is_foreign(queue, info):
            self._refuse_if_in_use(info["queue"])

    def _refuse_if_in_use(self, name: str) -> bool:
        """Raise `ResourceLocked` if another connection is present. Returns whether it is certain that none is."""
        others, is_complete = LOOP.run(self._presence.others(self._client.core, name))
        if others:
            raise ResourceLocked(f"the queue {name} is locked by {others[0]}. Use another name, or end that process.")
        return is_complete

    def _take_over(self, queue: str, info: dict[str, Any]) -> dict[str, Any]:
        """Become the owner of an exclusive queue whose owner has died, and return its description afterwards."""
        name = info["queue"]
        tags = info["settings"]["tags"]
        if tags.get(LIFETIME_TAG) != EXCLUSIVE and (LIFETIME_TAG in tags or not info["settings"][f"{EXPIRY}_ms"]):
            # A queue that expires and has no tag may have been declared as exclusive without that tag.
            raise ResourceLocked(f"the queue {name} exists, and is not exclusive. Use another name, or delete it.")
        self._refuse_if_in_use(name)
        self._show_presence(queue)  # A connection that tries the same at this moment must see this one.
        try:
            time.sleep(TAKEOVER_DELAY_S)
            is_certain = self._refuse_if_in_use(name)
        except BaseException:
            LOOP.run(self._presence.end(name))
            raise
        if LIFETIME_TAG not in tags:
            LOOP.run(self._change(queue, tags=tags | {LIFETIME_TAG: EXCLUSIVE}))
        elif is_certain:
            self._queue(queue).purge()  # The messages of an exclusive queue end with its owner.
        return self._queue(queue).info()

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
                LOOP.run(self._change(queue, delete_unused_after=ABANDONED_AFTER_S))
                self._restorable.get(queue, {})[EXPIRY] = ABANDONED_AFTER_S

    async def _keep_alive(self, queue: str) -> None:
        """Periodically restart the expiry timer of a temporary queue, until this coroutine is cancelled.

        A consumer that polls over HTTP makes no requests while it is busy. Without these restarts, the cluster could
        consider the queue unused and delete it.
        """
        while True:
            await asyncio.sleep(KEEP_ALIVE_INTERVAL_S)
            with suppress(TrimaranError):
                await self._change(queue)

    async def _refresh(self, queue: str) -> None:
        """Read a queue's description from the cluster into `_infos`.

        If the queue is missing and is listed in `_restorable`, recreate the queue and its bindings. For any other
        missing queue, raise `NotFound`.
        """
        try:
            await self._reread(queue)
        except NotFound:
            if queue not in self._restorable or self._exiting.is_set():
                raise
            try:
                await call_in_thread(lambda: self._create_and_bind(queue), "trimaran-restore")
            except AccessDenied:
                log.warning("queue %s was deleted, and this access key cannot create it: waiting for it", queue)
                await asyncio.sleep(MISSING_QUEUE_INTERVAL_S)
                with suppress(NotFound):
                    await self._reread(queue)

    async def _reread(self, queue: str) -> None:
        """Read a queue's description. If the queue has replaced one that this channel consumed, bind it again."""
        info = self._infos[queue] = await self._queue(queue).core.info()
        if self._bound_creations.get(queue, info["created"]) != info["created"]:
            try:
                await call_in_thread(lambda: self._bind_again(queue), "trimaran-restore")
                self._bound_creations[queue] = info["created"]
            except APIError as error:
                log.error("queue %s was deleted and created again, and lacks its bindings: %s", queue, error)

    async def _watch_bindings(self, queue: str) -> None:
        """Keep a queue bound, until this coroutine is cancelled. A busy consumer does not notice a deletion."""
        while True:
            await asyncio.sleep(BINDING_CHECK_INTERVAL_S)
            if any(self.state.queue_bindings(queue)):
                with suppress(TrimaranError):
                    await self._reread(queue)

    def _create_and_bind(self, queue: str) -> None:
        self._create(queue, self._restorable[queue])
        self._bind_again(queue)

    def _bind_again(self, queue: str) -> None:
        for binding in list(self.state.queue_bindings(queue)):
            with suppress(NotFound):  # Skip the binding if its exchange no longer exists.
                self.queue_bind(queue, *binding)

    def _delete_at_exit(self, queue: str) -> None:
        """Delete a queue when this process ends. An AMQP broker would notice that the connection has closed."""
        presence = self._presence if self._is_shared(queue) else None
        _DELETE_AT_EXIT[os.getpid(), self._queue(queue).name] = self.connection.create_client, presence

    def _is_shared(self, queue: str) -> bool:
        return not self._is_private(queue) and queue not in self.connection.exclusive_queues

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Delete the queue, and the bindings that this connection declared for it.

        Raises `PreconditionFailed` if the condition `if_unused` or `if_empty` is not met.
        """
        name = self._queue(queue).name
        if not self._is_private(queue):
            with suppress(NotFound):
                info = self._queue(queue).info()
                self._refuse_if_owned(queue, info)
                if if_empty and any(info[state] for state in ("ready", "leased", "delayed", "dead")):
                    raise PreconditionFailed(f"the queue {name} is not empty")
                if if_unused and self._client.request("GET", f"/v1/live-consumers?queue={name}")["consumers"]:
                    raise PreconditionFailed(f"the queue {name} has had a consumer in the last 30 seconds")
        LOOP.run(self._delete(queue))

    def discard(self, queue: str) -> None:
        """Internal: delete a temporary queue, unless another connection consumes it.

        If the cluster does not respond within `DISCARD_TIMEOUT_S`, give up. The queue is then left to expire.
        """
        with suppress(TimeoutError, Unavailable, NotFound):
            LOOP.run(asyncio.wait_for(self._delete_if_last(queue), DISCARD_TIMEOUT_S))

    async def _delete_if_last(self, queue: str) -> None:
        name = self._queue(queue).name
        await self._presence.end(name)
        if not self._is_shared(queue) or await self._presence.is_last(self._client.core, name):
            await self._delete(queue)
        _DELETE_AT_EXIT.pop((os.getpid(), name), None)

    async def _delete(self, queue: str) -> None:
        await self._presence.end(self._queue(queue).name)
        for exchange, routing_key, _ in list(self.state.queue_bindings(queue)):
            await self._unbind(queue, exchange, routing_key)
        with suppress(NotFound):
            await self._queue(queue).core.delete()
        _DELETE_AT_EXIT.pop((os.getpid(), self._queue(queue).name), None)
        self.connection.exclusive_queues.discard(queue)
        self._temporary.discard(queue)
        for known in (self._restorable, self._renewed_s, self._infos, self._bound_creations):
            known.pop(queue, None)

    def _info(self, queue: str) -> dict[str, Any] | None:
        """Return the queue's description, from the cache if possible. Returns None if the queue does not exist."""
        return self._infos.get(queue) or self._read(queue)

    def _read(self, queue: str) -> dict[str, Any] | None:
        with suppress(NotFound):
            info = self._infos[queue] = self._queue(queue).info()
            return info
        return None

    def _lease(self, queue: str) -> float | None:
        """Return the queue's lease setting in seconds."""
        return lease_of(info) if (info := self._info(queue)) else None

    def _size(self, queue: str) -> int:
        return int(self._queue(queue).info()["ready"])

    def _purge(self, queue: str) -> int:
        if info := self._info(queue):
            self._refuse_if_owned(queue, info)
        return self._queue(queue).purge()

    def _queue(self, name: str) -> Queue[str]:
        return self._client.queue(self._host.cluster_name(self._mailboxes.get(name, name)), str)

    # Exchanges

    def exchange_declare(
        self,
        exchange: str = "",
        type: str = "direct",  # noqa: A002
        passive: bool = False,
        **options: Any,
    ) -> None:
        """Create the exchange's topic if it does not exist. Raises `ValueError` for an unsupported type or argument."""
        kind = type or "direct"
        exchange = exchange or f"amq.{kind}"
        path = self._topic(exchange)
        if kind not in EXCHANGE_TYPES:
            raise ValueError(
                f"Trimaran has no exchanges of the type {kind}, which {exchange} has. "
                f"Use one of {', '.join(EXCHANGE_TYPES)}, and put what selects a queue into the routing key."
            )
        check_arguments("exchange", options.get("arguments"))
        if passive:
            self._client.request("GET", path)
            return
        if self._put(path, {})["changed"]:
            self._put(path, {"labels": {TYPE_LABEL: kind}})
        self.state.exchanges[exchange] = {"type": kind, "table": []}

    def _topic_info(self, exchange: str) -> dict[str, Any] | None:
        with suppress(NotFound):
            return dict(self._client.request("GET", self._topic(exchange)))
        return None

    def _exchange_type(self, exchange: str) -> str:
        """Return the type of an exchange, or "" if neither this connection nor the topic's label knows it."""
        if exchange in self.state.exchanges:
            return str(self.state.exchanges[exchange]["type"])
        return str((self._topic_info(exchange) or {}).get("labels", {}).get(TYPE_LABEL, ""))

    def _routes_by_key(self, exchange: str) -> bool:
        """Whether an exchange that has just routed a message to no queue is known not to be a fanout."""
        if kind := self._exchange_type(exchange):
            return kind != "fanout"
        return self.count_bound_queues(exchange) > 0

    def exchange_delete(self, exchange: str, if_unused: bool = False, **_: Any) -> None:
        """Delete the exchange's topic. Bound queues remain. With `if_unused`, they cause `PreconditionFailed`."""
        if if_unused and self.count_bound_queues(exchange):
            raise PreconditionFailed(f"the exchange {exchange} has bindings")
        with suppress(NotFound):
            self._client.request("DELETE", self._topic(exchange))
        self.state.exchanges.pop(exchange, None)

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Subscribe the queue to a routing key, or to all messages if the exchange is a fanout.

        As in RabbitMQ, `arguments` select no messages from the types of exchange that exist here.
        """
        exchange = exchange or "amq.direct"
        kind = self._exchange_type(exchange)
        params: dict[str, Any] = {"queue": self._queue(queue).name, "pattern": routing_key or NO_KEY}
        if kind == "fanout":
            params["pattern"] = "#"
        elif kind == "direct" and has_wildcards(routing_key):
            params |= {"pattern": "#", "filter": {LITERAL_KEY: [routing_key]}}
        path = self._subscription(queue, exchange, routing_key)
        try:
            LOOP.run(declare_sender(self._client.core.nodes, f"the binding of {queue} to {exchange}", path, params))
        except APIError:
            # A failed binding stops a Celery worker, so warn about the queue's rules now.
            if (info := self._infos.get(queue)) and info["settings"]["fifo"]:
                warn_celery_about_rules(info)
            raise
        self.state.binding_declare(queue, exchange, routing_key, arguments)

    def count_bound_queues(self, exchange: str) -> int:
        """Internal: return the number of bindings of an exchange. A binding to a deleted queue does not count."""
        with suppress(NotFound):
            listed = self._client.request("GET", f"{self._topic(exchange)}/subscriptions")["subscriptions"]
            return sum(each["queue_exists"] for each in listed)
        return 0

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Delete the subscription that `queue_bind` created."""
        LOOP.run(self._unbind(queue, exchange or "amq.direct", routing_key))

    async def _unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        with suppress(NotFound):
            await self._client.core.request("DELETE", self._subscription(queue, exchange, routing_key))
        self.state.binding_delete(queue, exchange, routing_key)

    def _put(self, path: str, params: dict[str, Any]) -> Any:
        return LOOP.run(self._client.core.nodes.request("PUT", path, params, by_program=True)).document

    def _topic(self, exchange: str) -> str:
        return f"/v1/topics/{self._host.cluster_name(exchange)}"

    def _subscription(self, queue: str, exchange: str, routing_key: str) -> str:
        name = sanitize_name(f"{self._mailboxes.get(queue, queue)} {routing_key}")
        return f"{self._topic(exchange)}/subscriptions/{name}"


async def _delete_unless_shared(client: Client, name: str, presence: Presence | None) -> None:
    if presence is None or await presence.is_last(client.core, name):
        await client.queue(name).core.delete()


@atexit.register
def _delete_own_queues() -> None:
    Topology._exiting.set()
    for (process, name), (create_client, presence) in list(_DELETE_AT_EXIT.items()):
        if process == os.getpid():
            try:
                with create_client(retry_timeout=0) as client, suppress(NotFound):
                    LOOP.run(asyncio.wait_for(_delete_unless_shared(client, name, presence), DISCARD_TIMEOUT_S))
            except TrimaranError, TimeoutError:
                # Skip the remaining queues, so that the exit is not delayed. They are left to expire.
                return
