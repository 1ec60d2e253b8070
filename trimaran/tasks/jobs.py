"""Jobs: tasks that were enqueued, for whoever wants to know what comes of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

from trimaran.client.aliases import Aliased
from trimaran.client.background import in_background
from trimaran.client.client import AsyncClient
from trimaran.client.codec import from_json
from trimaran.client.errors import TaskFailed
from trimaran.client.options import Duration
from trimaran.client.queues import AsyncQueue

if TYPE_CHECKING:
    from trimaran.tasks.task import Task

T = TypeVar("T")
NO_RESULT = "it is done, but its result is not kept any more: see the queue's history"


class JobRef(Generic[T]):
    """Where a job is. Both kinds of jobs ask by it, each with its own client."""

    def __init__(self, task: Task[Any, Any, T], queue: str, message_id: int) -> None:
        self.task, self.queue, self.id = task, queue, message_id

    def queue_for(self, client: AsyncClient) -> AsyncQueue[Any]:
        """The queue by this client."""
        return client.queue(self.queue, str)

    async def result(self, client: AsyncClient, timeout: Duration | None) -> T:
        """See `Job`."""
        status = await self.queue_for(client).wait_for(self.id, timeout=timeout)
        fate = status.get("fate", {})
        if status["state"] == "dead" or fate["event"] not in ("acked", "forgotten"):
            raise TaskFailed(self.task.name, status.get("reason") or fate.get("reason") or f"it was {fate['event']}")
        if "note" not in status:
            raise TaskFailed(self.task.name, NO_RESULT)
        result: T = self.task.signature.read_result(status["note"])
        return result

    async def progress(self, client: AsyncClient) -> Any:
        """See `Job`."""
        status = await client.request("GET", f"{self.queue_for(client).path}/await?message_id={self.id}")
        return from_json(status["note"], Any) if status["state"] != "gone" and "note" in status else None


class Job(Aliased, Generic[T]):
    """A task that was enqueued. `id` is that of its message: `task.job(id)` is the same job, anywhere."""

    def __init__(self, ref: JobRef[T]) -> None:
        self._ref, self.id, self.queue = ref, ref.id, ref.queue

    @property
    def _client(self) -> AsyncClient:
        """That of this very process: it may have been forked since."""
        return self._ref.task.app.client.core

    def result(self, timeout: Duration | None = None) -> T:
        """Wait until it is done; returns what the task returned. Raises `TaskFailed` and `TimeoutError`."""
        return in_background(self._ref.result(self._client, timeout))

    def progress(self) -> Any:
        """What the task has said last of how far it is; None: nothing yet, or it is done."""
        return in_background(self._ref.progress(self._client))

    def cancel(self) -> None:
        """Forget it. If it runs, it is stopped: a blocking function sees that in `current_task().is_cancelled`."""
        in_background(self._ref.queue_for(self._client).cancel(self.id))

    def why(self) -> list[dict[str, Any]]:
        """All that keeps it from being run now."""
        return in_background(self._ref.queue_for(self._client).why(self.id))

    def history(self) -> list[dict[str, Any]]:
        """What has happened to it."""
        return in_background(self._ref.queue_for(self._client).history(self.id))

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.queue}: {self._ref.task.name}>"


class AsyncJob(Aliased, Generic[T]):
    """The same words for asyncio."""

    def __init__(self, ref: JobRef[T]) -> None:
        self._ref, self.id, self.queue = ref, ref.id, ref.queue

    async def _client(self) -> AsyncClient:
        return await self._ref.task.app.async_client()

    async def result(self, timeout: Duration | None = None) -> T:
        """Wait until it is done; returns what the task returned. Raises `TaskFailed` and `TimeoutError`."""
        return await self._ref.result(await self._client(), timeout)

    async def progress(self) -> Any:
        """What the task has said last of how far it is; None: nothing yet, or it is done."""
        return await self._ref.progress(await self._client())

    async def cancel(self) -> None:
        """Forget it. If it runs, it is stopped."""
        await self._ref.queue_for(await self._client()).cancel(self.id)

    async def why(self) -> list[dict[str, Any]]:
        """All that keeps it from being run now."""
        return await self._ref.queue_for(await self._client()).why(self.id)

    async def history(self) -> list[dict[str, Any]]:
        """What has happened to it."""
        return await self._ref.queue_for(await self._client()).history(self.id)

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.queue}: {self._ref.task.name}>"
