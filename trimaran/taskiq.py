"""taskiq on Trimaran: `broker = TrimaranBroker("http://a:7700,http://b:7700")`.

What is delayed waits in the cluster, and results need no backend of their own: see docs/taskiq.md.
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
"""Tasks fetched at once. One at a time, a worker would wait for the disks of a majority before each."""
log = logging.getLogger("trimaran")


class TrimaranBroker(AsyncBroker, Aliased):
    """A broker on any of these nodes; without them as `AsyncClient`. Labels `delay` (seconds) and `priority` (0 to 9)
    are the cluster's to keep."""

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
        """Messages that are worked on here, by the ids of their tasks."""
        self.result_backend = TrimaranResults(self)

    async def startup(self) -> None:
        """Create the queue if it is not there."""
        await super().startup()
        await self.queue.create()

    async def shutdown(self) -> None:
        """Hand back what is not settled, and close the connections."""
        await super().shutdown()
        await self.client.close()

    async def kick(self, message: BrokerMessage) -> None:
        """Send a task. It can be found by its `task_id`."""
        options = Options(key=message.task_id)
        if delay := message.labels.get("delay"):
            options["delay"] = timedelta(seconds=float(delay))
        if priority := message.labels.get("priority"):
            options["priority"] = int(priority)
        await self.queue.send(message.message.decode(), **options)

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Receive tasks. Their leases last as long as they are worked on."""
        async for message in self.queue.receive(prefetch=self._prefetch):
            self.in_flight[message.key] = message

            async def ack(message: AsyncMessage[str] = message) -> None:
                try:
                    await message.ack(message.result)
                except LeaseLost as lost:
                    log.warning("%s: it may run once more", lost)

            yield AckableMessage(data=message.body.encode(), ack=ack)


class TrimaranResults(AsyncResultBackend[Any]):
    """Results that the cluster keeps with its messages, as long as their history."""

    def __init__(self, broker: TrimaranBroker) -> None:
        self._broker = broker

    async def set_result(self, task_id: str, result: TaskiqResult[Any]) -> None:
        """Leave it with the task's message, which is acked next."""
        if (message := self._broker.in_flight.get(task_id)) is not None:
            message.result = result.model_dump_json()

    async def is_result_ready(self, task_id: str) -> bool:
        """Whether it is there."""
        return "note" in await self._find(task_id)

    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[Any]:
        """Get it. Raises `LookupError` if it is not there."""
        status = await self._find(task_id)
        if "note" not in status:
            raise LookupError(f"task {task_id} has no result, or none any more")
        return TaskiqResult[Any].model_validate_json(status["note"])

    async def _find(self, task_id: str) -> dict[str, Any]:
        try:
            return await self._broker.queue.wait_for(key=task_id, timeout=0)
        except (NotFound, TimeoutError):
            return {}
