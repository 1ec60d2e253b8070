"""Deletes the delayed messages of revoked Celery tasks.

To revoke a task, Celery tells its workers the task's id. The workers remember the id for three hours, and discard the
task if it arrives within that time. Trimaran delivers a delayed task only when the task is due, which may be more than
three hours later. The workers would have forgotten the id by then, and would run the revoked task.

Redis does not have this problem. By default, Redis redelivers a delayed task to a worker every hour, so a worker sees
the task while it still remembers the id.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from kombu.utils.json import loads

from trimaran.adapters.kombu_envelopes import task_fields, task_key
from trimaran.client.background import LOOP
from trimaran.client.errors import AccessDenied, NotFound, TrimaranError, Unavailable
from trimaran.client.queues import AsyncQueue

RECHECK_AFTER_S = 3600.0
"""The queues are searched for a revoked task twice: at once, and again after this delay.

The second search finds a message that was sent after the revocation, such as a retry or the next step of a chain.
"""
log = logging.getLogger("trimaran")


class Revocations:
    """Searches the queues of one Celery worker for revoked tasks, and deletes the delayed messages of those tasks.

    Each search runs in the background and creates its own client. A search therefore continues when the worker closes
    its connection and reconnects.
    """

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._searching = asyncio.Lock()
        self._keys: set[str] = set()
        """The message keys that the next search looks for."""
        self._queues: set[str] = set()
        self._create_client: Any = None
        self._searches: set[asyncio.Task[None]] = set()

    def add(self, task_ids: Iterable[object]) -> None:
        """Search for these revoked tasks now, and again after `RECHECK_AFTER_S`. Call this on the worker's thread."""
        tasks = self._consumer.task_consumer
        if tasks is not None and (keys := set(filter(None, map(task_key, task_ids)))):
            self._create_client = tasks.channel.connection.create_client
            LOOP.start(self._add(keys, tasks.channel.consumed_queues()))

    async def _add(self, keys: set[str], queues: list[str]) -> None:
        self._queues.update(queues)
        self._schedule(keys)
        asyncio.get_running_loop().call_later(RECHECK_AFTER_S, self._schedule, keys)

    def _schedule(self, keys: set[str]) -> None:
        if not self._keys:
            search = asyncio.create_task(self._search())
            self._searches.add(search)
            search.add_done_callback(self._searches.discard)
        self._keys |= keys

    async def _search(self) -> None:
        async with self._searching, self._create_client().core as client:
            keys = self._keys
            self._keys = set()
            for name in list(self._queues):
                try:
                    await self._search_queue(client.queue(name, str), keys)
                except NotFound:
                    self._queues.discard(name)
                except Unavailable:
                    await asyncio.sleep(1)
                    self._schedule(keys)
                    return
                except TrimaranError as error:
                    log.warning("revoked tasks that are delayed in %s may still run: %s", name, error)

    async def _search_queue(self, queue: AsyncQueue[str], keys: set[str]) -> None:
        if not (await queue.info())["delayed"]:
            return
        for key in keys:
            for found in await queue.find(key):
                if found["state"] != "delayed":
                    # A task that is not delayed reaches a worker soon, while the worker still remembers the revocation.
                    continue
                if (payload := _task_payload(found, key)) is None:
                    continue
                try:
                    with suppress(NotFound):  # Another worker has already deleted the message.
                        await queue.cancel(found["message_id"])
                        self._consumer.call_soon(self._report, queue.name, payload)
                except AccessDenied:
                    log.warning(
                        "the revoked task %s may still run, because this worker's access key needs the role manager "
                        "on the queue to cancel it. Run: trimaran message delete %s %s",
                        key,
                        queue.name,
                        found["message_id"],
                    )

    def _report(self, queue: str, payload: dict[str, Any]) -> None:
        """Hand a revoked task, whose message has just been deleted, to the Celery worker as if it had been delivered.

        The worker discards the task and does the usual bookkeeping for a revoked task: it stores the task's state,
        fails the task's chord, and sends the `task-revoked` event.
        """
        tasks = self._consumer.task_consumer
        if tasks is not None and task_fields(payload)["id"] in self._consumer.controller.state.revoked:
            tasks.channel.deliver_cancelled(queue, payload)


def _task_payload(message: dict[str, Any], key: str) -> dict[str, Any] | None:
    """Return the kombu envelope in a message's body, or None if the message is not the Celery task with this key.

    The caller found the message by its key, which for a Celery task is the task's id. This check is needed because a
    producer other than Celery may have sent a message with the same key.
    """
    with suppress(ValueError, TypeError, KeyError, AttributeError):
        payload: dict[str, Any] = loads(message["body"])
        if task_key(task_fields(payload)["id"]) == key:
            return payload
    return None
