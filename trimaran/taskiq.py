"""A broker and a result backend for taskiq: `broker = TrimaranBroker("http://a:7700,http://b:7700")`.

The cluster holds delayed tasks and stores results, so no other service is needed.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import Any
from weakref import WeakValueDictionary

from taskiq import AckableMessage, AsyncBroker, AsyncResultBackend, BrokerMessage, TaskiqResult

from trimaran.client.aliases import Aliased
from trimaran.client.client import AsyncClient
from trimaran.client.errors import LeaseLost, NotFound
from trimaran.client.messages import AsyncMessage
from trimaran.client.options import Options
from trimaran.client.queues import AsyncQueue

PREFETCH = 20
"""Default number of tasks per fetch. Fetching them singly would cost a replicated disk write before each task."""
log = logging.getLogger("trimaran")


class TrimaranBroker(AsyncBroker, Aliased):
    """A taskiq broker backed by a Trimaran cluster. It supports the labels `delay` (seconds) and `priority` (0 to 9).

    Args:
        urls: Comma-separated node URLs. Defaults to `TRIMARAN_URL`, then to the nodes of `trimaran local`.
        queue: The name of the task queue.
        key: An access key, as `ID:SECRET`. Defaults to `TRIMARAN_KEY`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        prefetch: How many tasks a worker fetches per request. Use 1 for long tasks.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        queue: str = "taskiq",
        key: str | None = None,
        ca: str | None = None,
        prefetch: int = PREFETCH,
    ) -> None:
        super().__init__()
        self._prefetch = prefetch
        self.client = AsyncClient(urls, key=key, ca=ca)
        self.queue: AsyncQueue[str] = self.client.queue(queue, str)
        self.in_flight: WeakValueDictionary[str, AsyncMessage[str]] = WeakValueDictionary()
        """The messages that this process is working on, by task id."""
        self.result_backend = TrimaranResults(self)

    async def startup(self) -> None:
        """Create the queue if it does not exist."""
        await super().startup()
        await self.queue.create()

    async def shutdown(self) -> None:
        """Release all unsettled messages, and close the connections."""
        await super().shutdown()
        await self.client.close()

    async def kick(self, message: BrokerMessage) -> None:
        """Send a task, with its `task_id` as the lookup key."""
        options = Options(key=message.task_id)
        if delay := message.labels.get("delay"):
            options["delay"] = timedelta(seconds=float(delay))
        if priority := message.labels.get("priority"):
            options["priority"] = int(priority)
        await self.queue.send(message.message.decode(), **options)

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yield tasks as they arrive. Their leases are extended until they are acked."""
        async for message in self.queue.receive(prefetch=self._prefetch):
            self.in_flight[message.key] = message

            async def ack(message: AsyncMessage[str] = message) -> None:
                try:
                    await message.ack(message.result)
                except LeaseLost as lost:
                    log.warning("%s; the task may run again", lost)

            yield AckableMessage(data=message.body.encode(), ack=ack)


class TrimaranResults(AsyncResultBackend[Any]):
    """The broker's default result backend, which stores each result in its message's history."""

    def __init__(self, broker: TrimaranBroker) -> None:
        self._broker = broker

    async def set_result(self, task_id: str, result: TaskiqResult[Any]) -> None:
        """Attach the result to the task's message, to be stored by its ack."""
        if (message := self._broker.in_flight.get(task_id)) is not None:
            message.result = result.model_dump_json()

    async def is_result_ready(self, task_id: str) -> bool:
        """Return whether the task has a stored result."""
        return "note" in await self._find(task_id)

    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[Any]:
        """Return the task's result. Raises `LookupError` if none is stored."""
        status = await self._find(task_id)
        if "note" not in status:
            raise LookupError(f"task {task_id} has no result: it has not finished, or its result has expired")
        return TaskiqResult[Any].model_validate_json(status["note"])

    async def _find(self, task_id: str) -> dict[str, Any]:
        try:
            return await self._broker.queue.wait_for(key=task_id, timeout=0)
        except (NotFound, TimeoutError):
            return {}
