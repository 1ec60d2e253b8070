"""A broker and a result backend for taskiq: `broker = TrimaranBroker("http://a:7700,http://b:7700")`.

The cluster holds delayed tasks and stores results, so no other service is needed.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote
from weakref import WeakKeyDictionary, WeakValueDictionary

import taskiq
from taskiq import AckableMessage, AsyncBroker, AsyncResultBackend, BrokerMessage, TaskiqResult
from taskiq.depends.progress_tracker import TaskProgress

from trimaran.adapters.amqp_arguments import warn_once
from trimaran.adapters.broker_arguments import message_options, translate_arguments
from trimaran.adapters.intake import BrokerPrefetcher
from trimaran.adapters.payloads import from_body, not_stored, to_body, to_note
from trimaran.adapters.versions import warn_if_too_old
from trimaran.client.client import AsyncClient
from trimaran.client.credentials import TemporaryKey
from trimaran.client.errors import AccessDenied, NotFound, TaskFailed, TrimaranError, Unavailable
from trimaran.client.messages import AsyncMessage
from trimaran.client.names import sanitize_name
from trimaran.client.queues import AsyncQueue
from trimaran.client.transport.preloading import preload

preload()
warn_if_too_old(taskiq)

PREFETCH = 20
"""How many tasks a worker fetches ahead while tasks are long. Fetching singly costs a disk write before each task."""
log = logging.getLogger("trimaran")


class TrimaranBroker(AsyncBroker):
    """A taskiq broker backed by a Trimaran cluster. It supports the labels `delay` (seconds) and `priority` (0 to 9).

    Args:
        urls: Comma-separated node URLs. Defaults to the environment variable `TRIMARAN_URL`. If that is not set, the
            addresses of the development cluster that `trimaran local` starts are used.
        queue: The name of the task queue.
        key: An access key, as `ID:SECRET`, or a `TemporaryKey`. Defaults to the environment variable `TRIMARAN_KEY`.
            Alternatively, set `TRIMARAN_KEY_ID` and `TRIMARAN_TOKEN_FILE` to use a `TemporaryKey`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        prefetch: How many tasks a worker fetches in advance, in addition to its running tasks. When tasks finish
            quickly, the worker increases this number by itself. Pass 1 to keep the number fixed at 1.
        other_queues: The names of further queues that a task can select with the label `queue_name`. The result backend
            also searches these queues for results.
        **options: `namespace`, and the arguments that the brokers of taskiq-redis and taskiq-aio-pika accept. A warning
            is logged for each argument that has no effect in Trimaran.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        queue: str = "taskiq",
        key: str | TemporaryKey | None = None,
        ca: str | None = None,
        prefetch: int = PREFETCH,
        other_queues: Sequence[str] = (),
        **options: Any,
    ) -> None:
        super().__init__()
        self._prefetch = options.pop("qos", options.pop("xread_count", None)) or prefetch
        self._queue_label = options.pop("label_for_routing", "queue_name")
        self._priority_label = options.pop("label_for_priority", "priority")
        self.id_generator = options.pop("task_id_generator", None) or self.id_generator
        results = options.pop("result_backend", None)
        queue = options.pop("queue_name", queue)
        urls, prefix = translate_arguments(urls, options)
        self._prefetchers: set[BrokerPrefetcher] = set()
        self.client = AsyncClient(urls, key=key, ca=ca)
        names = (queue, other_queues) if isinstance(other_queues, str) else (queue, *other_queues)
        self._queues = {name: self.client.queue(sanitize_name(prefix + name)) for name in names}
        self.queue: AsyncQueue[Any] = self._queues[queue]
        self.in_flight: WeakValueDictionary[str, AsyncMessage[Any]] = WeakValueDictionary()
        """The messages that this process is working on, by task id."""
        self.result_backend = results or TrimaranResults(self)

    async def startup(self) -> None:
        """Create the queue if it does not exist."""
        await super().startup()
        await self.queue.create()

    async def shutdown(self) -> None:
        """Wait for pending acks, release all unsettled messages, and close the connections."""
        await super().shutdown()
        while self._prefetchers:
            await self._prefetchers.pop().close()
        await self.client.close()

    async def kick(self, message: BrokerMessage) -> None:
        """Send a task, with its `task_id` as the lookup key."""
        delay = message.labels.get("delay")
        priority = int(message.labels.get(self._priority_label) or 0)
        options = message_options(message.task_id, float(delay) if delay else None, priority)
        name = str(message.labels.get(self._queue_label) or "")
        queue = self._queues.get(name, self.queue)
        if name and name not in self._queues:
            warn_once(f"Tasks labelled for {name} go to {queue.name}. To route them, pass other_queues=[{name!r}].")
        body = to_body(message.message)
        try:
            await queue.send(body, **options)
        except NotFound:
            await (await queue.create()).send(body, **options)

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yield tasks as they arrive. Their leases are extended until they are acked."""
        wakeup = asyncio.Event()
        prefetcher = BrokerPrefetcher(self.queue, self._prefetch, wakeup.set, grows=self._prefetch > 1)
        self._prefetchers.add(prefetcher)
        try:
            await _start(prefetcher)
            while prefetcher.permanent_error is None:
                await prefetcher.refill()
                if (message := prefetcher.take_next()) is None:
                    wakeup.clear()
                    await wakeup.wait()
                    continue
                # Stop counting the message towards the prefetch limit, because taskiq itself limits the number of
                # running tasks. If taskiq drops the task without an ack, the message's lease expires.
                prefetcher.forget(message)
                self.in_flight[message.key] = message
                ackable = AckableMessage(data=from_body(message), ack=partial(_ack, prefetcher, message))
                del message
                yield ackable
                del ackable
            raise prefetcher.permanent_error
        except Exception:
            self._prefetchers.discard(prefetcher)
            raise
        finally:
            if prefetcher in self._prefetchers:
                # The worker is stopping, but tasks may keep running until `shutdown` is called. Keep their leases.
                await prefetcher.stop_fetching()
            else:
                await prefetcher.close()


async def _start(prefetcher: BrokerPrefetcher) -> None:
    while True:
        try:
            return await prefetcher.start("taskiq")
        except Unavailable as error:
            log.warning("waiting for the cluster: %s", error)


async def _ack(prefetcher: BrokerPrefetcher, message: AsyncMessage[Any]) -> None:
    """Ack a task's message. If the task already has a result, do not wait for the cluster to confirm the ack.

    If there is no result yet, taskiq may be acking the task before running it. In that case this function waits,
    because the task must not start until the cluster has confirmed the ack.
    """
    await prefetcher.ack(message, wait=message.result is None)


class TrimaranResults(AsyncResultBackend[Any]):
    """The broker's default result backend. It stores each result as a note, a text that is saved with a message.

    Normally the result is sent with the ack of the task's own message. That is impossible if the message was acked
    before the task finished. The backend then sends a new message to a second queue, `NAME-results`, where NAME is the
    task queue. The new message has the task's id as its key, and is acked with the result as its note.

    A task's progress is stored in the note of the task's message, in the JSON field `progress`.
    """

    def __init__(self, broker: TrimaranBroker) -> None:
        self._broker = broker
        self._late: AsyncQueue[str] = self._late_queue(broker.queue)
        self._others = [queue for queue in broker._queues.values() if queue is not broker.queue]
        self._progress: WeakKeyDictionary[AsyncMessage[Any], str] = WeakKeyDictionary()
        """The latest progress of each running task, as JSON."""

    def _late_queue(self, queue: AsyncQueue[Any]) -> AsyncQueue[str]:
        return self._broker.client.queue(sanitize_name(f"{queue.name}-results"), str)

    async def set_progress(self, task_id: str, progress: TaskProgress[Any]) -> None:
        """Store the progress of a task that this process is running. A failure is logged, and the task continues."""
        message = self._broker.in_flight.get(task_id)
        if message is None or not message.is_held:
            warn_once("A task's progress is stored only by its worker, and before its ack: use ack_type when_saved.")
            return
        try:
            encoded = progress.model_dump_json()
            await message.note(to_note(f'{{"progress":{encoded}}}'.encode()))
            self._progress[message] = encoded
        except (ValueError, TrimaranError) as error:
            log.warning("task %s: its progress was not stored: %s", task_id, error)

    async def get_progress(self, task_id: str) -> TaskProgress[Any] | None:
        """Return the latest progress of a task, or None if it has reported none."""
        for queue in (self._broker.queue, *self._others):
            with suppress(NotFound):
                status = await self._broker.client.request("GET", f"{queue.path}/await?key={quote(task_id, safe='')}")
                if (progress := json.loads(status.get("note", "{}")).get("progress")) is not None:
                    return TaskProgress[Any].model_validate(progress)
        return None

    async def set_result(self, task_id: str, result: TaskiqResult[Any]) -> None:
        """Attach the result to the task's message, to be stored by its ack. If that has been sent, store it now."""
        try:
            note = to_note(result.model_dump_json().encode())
        except Exception as cause:
            error = not_stored(cause) if result.error is None else TaskFailed(task_id, f"{result.error!r:.1000}")
            log.error("task %s: %s", task_id, error)
            note = _failure(error, result.execution_time).model_dump_json()
        message = self._broker.in_flight.get(task_id)
        if message is not None and (message.is_held or message.is_lost):
            if progress := self._progress.get(message):
                # If the result and the progress do not both fit into a note, only the result is stored.
                with suppress(ValueError):
                    note = to_note(f'{note[:-1]},"progress":{progress}}}'.encode())
            message.result = note
        else:
            await self._store_late(task_id, note)

    async def _store_late(self, task_id: str, note: str) -> None:
        try:
            await self._late.send(note, key=task_id)
        except NotFound:
            await self._late.create(history=(await self._broker.queue.info())["settings"]["history_ms"] / 1000)
            await self._late.send(note, key=task_id)
        # An ack with a note stores the result. Workers may ack each other's results, and taking two also clears those
        # that a crashed worker left.
        await asyncio.gather(*(each.ack(each.body) for each in await self._late.receive_batch(2, wait=0)))

    async def is_result_ready(self, task_id: str) -> bool:
        """Return whether the task has a stored result, or has ended without running."""
        return await self._find(task_id) is not None

    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[Any]:
        """Return the task's result. Raises `LookupError` if none is stored.

        A task that was cancelled, expired or dead-lettered has a result with the error `TaskFailed`.
        """
        if (status := await self._find(task_id)) is None:
            raise LookupError(f"task {task_id} has no result: it has not finished, or its result has expired")
        if "note" in status:
            return TaskiqResult[Any].model_validate_json(status["note"])
        final = status.get("fate", {})
        reason = status.get("reason") or final.get("reason") or f"the message was {final['event']}"
        return _failure(TaskFailed(task_id, reason))

    async def _find(self, task_id: str) -> dict[str, Any] | None:
        """Return the final state of the message that has the task's result, or that explains why there is none."""
        queues = [self._broker.queue, *self._others]
        for queue in (*queues, *map(self._late_queue, queues)):
            try:
                status = await queue.wait_for(key=task_id, timeout=0)
            except TimeoutError:
                return None
            except NotFound:
                continue
            except AccessDenied:
                # Only warn of a refusal on a `NAME-results` queue. Such a queue is used only if tasks are acked before
                # they finish, so most access keys need no rights on it.
                if queue in queues:
                    raise
                warn_once(
                    f"A task's result was not found, and this access key may not read the queue {queue.name}. "
                    "If tasks are acked before they finish, their results are stored there: give the key the same "
                    "roles on that queue as on the task queue. With the default ack type, ignore this warning."
                )
                continue
            # If the note begins with the field `progress`, it is only a progress report, and not a result.
            if status.get("note", "").startswith('{"progress":'):
                del status["note"]
            if "note" in status or status["state"] == "dead" or status["fate"]["event"] not in ("acked", "forgotten"):
                return status
        return None


def _failure(error: Exception, execution_time: float = 0.0) -> TaskiqResult[Any]:
    return TaskiqResult(is_err=True, return_value=None, execution_time=execution_time, error=error)
