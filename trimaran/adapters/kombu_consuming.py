"""The part of a kombu channel that fetches messages, delivers them to callbacks, and settles them."""

import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from kombu.utils.json import loads

from trimaran import AsyncMessage, NotFound, TrimaranError
from trimaran.adapters.amqp_arguments import check_arguments, unsupported_argument
from trimaran.adapters.intake import GROWTH_MAX
from trimaran.adapters.kombu_delayed_acks import DelayedAcks
from trimaran.adapters.kombu_envelopes import COMPRESSED, PART_OF, due_time, task_fields
from trimaran.adapters.kombu_prefetch import PrefetchLimit
from trimaran.adapters.kombu_presence import AUTO_DELETE, FETCHER_SUFFIX, LIFETIME_TAG
from trimaran.adapters.kombu_replies import has_consumer, register_consumer
from trimaran.adapters.kombu_topology import Topology
from trimaran.adapters.queue_rules import warn_celery_about_rules
from trimaran.client.background import LOOP
from trimaran.client.batcher import BATCH_ITEMS_MAX
from trimaran.client.names import sanitize_name
from trimaran.client.prefetcher import Prefetcher
from trimaran.client.workers import new_worker_name

RESULT_ACK_FACTOR = 10
"""The ack of a result of Celery's `rpc://` backend may be delayed this many times longer than the ack of a task.

If a process is killed before it sends an ack, the cluster delivers the message again. A task then runs twice. A result
is never handled twice, because the killed process was the only reader of the queue that holds the result.
"""
SETTINGS_CHECK_INTERVAL_S = 5.0
"""How often a channel that is delaying acks reads the queue's settings again.

An operator may have turned on one of the settings in `LIMITS_ON_UNACKED`. The channel must then stop delaying acks.
"""
LIMITS_ON_UNACKED = ("fifo", "concurrency_max", "group_concurrency_max", "messages_max", "bytes_max")
"""If a queue has one of these settings, a message that is not acked yet can block other messages."""
ETA_WAIT_MAX = timedelta(seconds=1)
"""If less than this is left of a delivered task's ETA, the worker just waits, and the cluster is not asked why."""
log = logging.getLogger("trimaran")


class ConsumingChannel(Topology):
    """The part of a kombu channel that implements consumers, `basic_get`, acks and rejections.

    Two threads use this class. `_on_fetched` and the `async` methods run on the Trimaran client's event loop. The other
    methods run on kombu's thread.
    """

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._notify = connection.notify
        self._prefetcher = Prefetcher(self._on_fetched, name=new_worker_name() + FETCHER_SUFFIX, growth_max=GROWTH_MAX)
        self._limit = PrefetchLimit(self._prefetcher, lambda: self._notify(None))
        self.worker_prefetch = 0
        """Internal: a Celery worker's prefetch limit, without the tasks that wait for an ETA or a rate limit."""
        self._parts: dict[str, str] = {}
        """The text received so far of each reply to a Celery control command that was split into several messages.

        The key is the value of the `PART_OF` attribute, which all messages of one reply share.
        """
        self._consumers: dict[str, str] = {}
        """Queue names by consumer tag."""
        self._callbacks: dict[str, tuple[str, Callable[[Any], None], bool]] = {}
        """Maps a queue's name in the cluster to the queue's name in kombu, the callback, and the `no_ack` flag.

        With `no_ack`, each message is acked before the callback runs.
        """
        self._callbacks_by_tag: dict[str, tuple[str, Callable[[Any], None], bool]] = {}
        """The same for each consumer. Of several consumers of one queue, the newest gets its messages."""
        self._upkeep: dict[str, list[Future[None]]] = {}
        """The tasks that keep queues bound, and temporary ones from expiring, by consumer tag."""
        self.deferrable: set[str] = set()
        """Internal: the receipts of the messages whose acks may be delayed, so that one request carries several acks.

        Two kinds of message qualify: Celery tasks with `acks_late`, and the results of Celery's `rpc://` backend.
        """
        self._delayed_acks = DelayedAcks(self._prefetcher, self._ack_deferrable)
        self._acked_s = float("-inf")
        self._settings_checked_s = float("-inf")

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

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Limit the number of unsettled messages on this channel to `prefetch_count`."""
        if prefetch_size:
            raise unsupported_argument("prefetch", "prefetch_size", prefetch_size)
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        LOOP.run(self._limit.change(prefetch_count))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **options: Any
    ) -> None:
        """Start fetching messages from a queue for `callback`."""
        check_arguments("consumer", options.get("arguments"))
        if (info := self._info(queue)) is not None:
            self._refuse_if_owned(queue, info)
            warn_celery_about_rules(info)
        target = self._queue(queue)
        self._consumers[consumer_tag] = queue
        self._callbacks[target.name] = self._callbacks_by_tag[consumer_tag] = queue, callback, no_ack
        if (strategy := self._transport_options.get("queue_order_strategy")) in ("priority", "sorted"):
            names = sorted(self._consumers.values()) if strategy == "sorted" else self._consumers.values()
            self._prefetcher.ranks = {self._queue(name).name: rank for rank, name in enumerate(names)}
        self._bound_creations[queue] = info["created"] if info else ""
        LOOP.run(self._prefetcher.add_queue(target.core, self._lease(queue)))
        self._upkeep[consumer_tag] = [LOOP.start(self._watch_bindings(queue))]
        if queue in self._temporary or (info and info["settings"]["tags"].get(LIFETIME_TAG) == AUTO_DELETE):
            self._show_presence(queue)
        if queue in self._temporary:
            self._delete_at_exit(queue)
            self._expire_when_abandoned(queue)
            self._upkeep[consumer_tag].append(LOOP.start(self._keep_alive(queue)))
        if queue == self._reply_queue and queue in self._restorable:
            register_consumer(queue, self)

    def is_consuming(self, queue: str) -> bool:
        """Internal: whether this channel has a consumer of `queue`."""
        return queue in self._consumers.values()

    def is_waiting_for(self, queue: str) -> bool:
        """Internal: whether this channel is waiting for messages from `queue`.

        If so, the cluster tells the channel at once when the queue is deleted.
        """
        return self.is_consuming(queue) and self._prefetcher.is_waiting_for(self._queue(queue).core)

    def _on_fetched(self, error: Exception | None) -> None:
        if isinstance(error, NotFound):
            LOOP.start(self._restore())
        else:
            self._limit.on_fetched()
            self._notify(error)

    async def _restore(self) -> None:
        """Recreate any of this channel's queues that were deleted or have expired, and resume fetching.

        The channel repairs this itself instead of raising `NotFound` to Celery. On that error Celery would reconnect,
        which would return the messages of its running tasks to their queues.
        """
        try:
            for queue in list(self._consumers.values()):
                await self._refresh(queue)
            await self._prefetcher.resume()
        except Exception as failure:
            self._notify(failure)

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop a consumer. If it was the last consumer of an exclusive or auto-delete queue, delete the queue."""
        if (queue := self._consumers.pop(consumer_tag, None)) is None:
            return
        del self._callbacks_by_tag[consumer_tag]
        self._callbacks |= {self._queue(each[0]).name: each for each in self._callbacks_by_tag.values()}
        self.deferrable.clear()
        LOOP.run(self._delayed_acks.flush())
        LOOP.run(self._prefetcher.remove_queue(self._queue(queue).core))
        self._parts.clear()
        for running in self._upkeep.pop(consumer_tag, ()):
            running.cancel()
        if any(channel.is_consuming(queue) for channel in list(self.connection.channels)):
            return
        if queue in self._temporary:
            self.discard(queue)
        elif self._is_shared(queue):
            LOOP.run(self._presence.end(self._queue(queue).name))

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Return one message without waiting, or None if the queue is empty."""
        if info := self._info(queue):
            self._refuse_if_owned(queue, info)
        try:
            message = LOOP.run(self._prefetcher.get(self._queue(queue).core, self._lease(queue)))
        except NotFound:
            # Treat a missing reply queue as empty if this process has a consumer on it. That consumer is about to
            # recreate the queue. The queue can be missing even if the caller has just declared it, because
            # `queue_declare` skips a reply queue that has a waiting consumer.
            if has_consumer(queue):
                return None
            raise
        return None if message is None else self._to_kombu(message, message.body, no_ack)

    def deliver(self) -> int:
        """Pass the prefetched messages to their callbacks, and return how many there were."""
        count = 0
        receipts = list(self._prefetcher.fetched)
        # One `drain_events` passes on all that has arrived, so it waits until the redelivered messages are checked.
        if any(receipt in self._prefetcher.screen.pending for receipt in receipts):
            return 0
        for receipt in receipts:
            if self._limit.is_reached:
                break
            message = self._prefetcher.take_by_receipt(receipt)
            if message is None:
                # The message's lease was lost, or an earlier callback in this loop cancelled the message's consumer.
                LOOP.start(self._prefetcher.resume())
                continue
            self._limit.hold(receipt)
            body = self._join_parts(message)
            if body is None:
                self.basic_ack(receipt)
                continue
            count += 1
            queue, callback, no_ack = self._callbacks[message.queue.name]
            if no_ack and queue == self._reply_queue:
                self.deferrable.add(receipt)
            if (converted := self._to_kombu(message, body, no_ack)) is not None:
                callback(converted)
        if count and self._prefetcher.capacity > len(self._prefetcher.fetched):
            LOOP.start(self._prefetcher.resume())
        return count

    def _join_parts(self, message: AsyncMessage[str]) -> str | None:
        """Return the body to deliver, or None if more parts of that body are still to come.

        A large reply to a Celery control command is split into several messages. This method joins their bodies.
        """
        part_of = str(message.attributes.get(PART_OF, ""))
        if not part_of:
            return message.body
        joined = self._parts.pop(part_of, "") + message.body
        if part_of.endswith(f" {len(joined)}"):
            return joined
        self._parts[part_of] = joined
        return None

    def consumed_queues(self) -> list[str]:
        """Internal: return the queues that this channel consumes, by the names that they have in the cluster."""
        return [self._queue(queue).name for queue in self._consumers.values()]

    def deliver_cancelled(self, queue: str, payload: dict[str, Any]) -> None:
        """Internal: pass a message that was already deleted from `queue` to the callback of the queue's consumer.

        If the callback acks or rejects the message, nothing happens.
        """
        if queue in self.consumed_queues():
            _, callback, _ = self._callbacks[queue]
            callback(self.Message(payload, channel=self))

    def _to_kombu(self, message: AsyncMessage[str], body: str, no_ack: bool) -> Any:
        """Convert a Trimaran message to a kombu message.

        If `body` is not in kombu's format, dead-letter the message and return None.
        """
        try:
            payload = loads(body)
            payload["properties"]["delivery_tag"] = message.receipt
            payload["properties"]["delivery_info"]["redelivered"] = message.attempt > 1
            converted = self.Message(payload, channel=self)
            if self._was_started_early(message, task_fields(payload).get("eta")):
                converted.headers["eta"] = None  # Otherwise Celery's worker would hold the task until its ETA.
            if payload.get(COMPRESSED):
                # `encode` compressed this body and added a `compression` header. kombu has now decompressed the body.
                # Remove the header, because the application may reuse these headers to publish an uncompressed body.
                del converted.headers["compression"]
        except (ValueError, TypeError, KeyError) as error:
            log.error("dead-lettering %r from %s: not a kombu message: %r", message, message.queue.name, error)
            self._settle(message.receipt, lambda message: message.dead_letter("not a kombu message")).result()
            return None
        if no_ack:
            self.basic_ack(message.receipt)
        return converted

    def _was_started_early(self, message: AsyncMessage[str], eta: Any) -> bool:
        """Whether an operator has rescheduled a task, so that the cluster has delivered it before its ETA.

        Only the cluster's records decide, because this machine's clock may differ from the cluster's. In any doubt, the
        task keeps its ETA.
        """
        with suppress(ValueError, TypeError, TrimaranError):  # Celery reports an invalid ETA itself.
            if eta and (due := due_time(eta)) - datetime.now(UTC) > ETA_WAIT_MAX:
                path = f"{message.queue.path}/messages/{message.id}"
                if any(each["event"] == "changed" for each in self._client.request("GET", f"{path}/history")["events"]):
                    return (
                        due - datetime.fromisoformat(self._client.request("GET", path)["last_delivered"]) > ETA_WAIT_MAX
                    )
        return False

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Ack a message. With `multiple`, also ack every message that this channel delivered before that message.

        As in AMQP, the call does not wait for a response. Concurrent acks are batched.
        """
        receipts = [delivery_tag]
        if multiple and delivery_tag in (delivered := list(self._prefetcher.unsettled)):
            receipts = delivered[: delivered.index(delivery_tag) + 1]
        for receipt in receipts:
            if receipt in self.deferrable and (message := self._prefetcher.unsettled.get(receipt)) is not None:
                self._ack_with_others(message)
            else:
                self._settle(receipt, AsyncMessage.ack)

    def _ack_with_others(self, message: AsyncMessage[str]) -> None:
        """Ack a message. If acks come in quick succession, delay this ack so that one request carries several acks.

        The ack is never delayed if the queue has a setting, such as `fifo`, with which an unacked message can block
        other messages.
        """
        queue, *_ = self._callbacks[message.queue.name]
        info = self._infos.get(queue)
        is_limited = info is None or any(map(info["settings"].get, LIMITS_ON_UNACKED))
        previous_s = self._acked_s
        self._acked_s = time.monotonic()
        wait_s = self.connection.ack_wait_s
        if queue == self._reply_queue:
            wait_s *= RESULT_ACK_FACTOR
        if self._acked_s - previous_s >= wait_s or is_limited:
            self._settle(message.receipt, self._ack_deferrable)
            return
        if self._acked_s - self._settings_checked_s > SETTINGS_CHECK_INTERVAL_S:
            self._settings_checked_s = self._acked_s
            LOOP.start(self._refresh(queue))
        self.deferrable.discard(message.receipt)
        self._limit.free(message.receipt)
        if self.worker_prefetch:
            self._limit.count_short_task()
        # The other half of the prefetch has a task for each of the worker's processes.
        half = (self.worker_prefetch + self._limit.read_ahead) // 2
        self._delayed_acks.add(message.receipt, wait_s, half if self._prefetcher.prefetch else BATCH_ITEMS_MAX)

    async def _ack_deferrable(self, message: AsyncMessage[str]) -> None:
        if self._exiting.is_set() and self._callbacks[message.queue.name][0] == self._reply_queue:
            return  # The ack is unnecessary, because the exiting process is about to delete this queue.
        with suppress(NotFound):
            await message.ack()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """With `requeue`, redeliver the message after the queue's backoff. Otherwise dead-letter it."""
        self._settle(delivery_tag, self._requeue if requeue else self._reject).result()

    async def _requeue(self, message: AsyncMessage[str]) -> None:
        """kombu's interface promises an immediate return. The first requeue keeps to that, unless a backoff is set."""
        infos = (info for info in list(self._infos.values()) if info["queue"] == message.queue.name)
        is_immediate = message.attempt == 1 and all(info["settings"]["backoff"] is None for info in infos)
        await message.nack("rejected", delay=0 if is_immediate else None)

    def set_traceback(self, delivery_tag: str, traceback: str) -> None:
        """Internal: attach a traceback to a message. The cluster stores the traceback if the message is rejected."""
        if (message := self._prefetcher.unsettled.get(delivery_tag)) is not None:
            message.traceback = traceback

    async def _reject(self, message: AsyncMessage[str]) -> None:
        """Dead-letter a rejected message.

        If a queue has no dead-letter queue, its dead letters stay in it. If they count towards a size limit, they would
        eventually fill the queue. Such a queue therefore gets a dead-letter queue first, if the access key allows that.
        """
        name = message.queue.name
        if any(info["queue"] == name and _dead_letters_fill(info) for info in list(self._infos.values())):
            with suppress(TrimaranError):
                queue = self._client.queue(name).core
                if _dead_letters_fill(await queue.info()):
                    dead_letters = await self._client.queue(sanitize_name(f"{name}-dead")).core.create()
                    await queue.create(dead_letter_queue=dead_letters.name)
        await message.dead_letter("rejected")

    def basic_recover(self, requeue: bool = False) -> None:
        """Release all unsettled messages."""
        LOOP.run(self._delayed_acks.flush())
        for receipt in list(self._prefetcher.unsettled):
            self._settle(receipt, AsyncMessage.release).result()

    def _settle(self, receipt: str, action: Callable[[AsyncMessage[str]], Awaitable[None]]) -> Any:
        self.deferrable.discard(receipt)
        self._limit.free(receipt)
        return LOOP.start(self._prefetcher.settle(receipt, action))


def _dead_letters_fill(info: dict[str, Any]) -> bool:
    """Whether the queue that `info` describes is a lasting one whose dead letters count towards its size limit."""
    settings = info["settings"]
    is_limited = settings["bytes_max"] or (settings["messages_max"] and not settings["count_only_ready"])
    return bool(is_limited and not settings["dead_letter_queue"] and not settings["delete_unused_after_ms"])
