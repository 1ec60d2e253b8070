"""Jobs: tasks that were enqueued, for whoever wants to know what comes of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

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


class Ticket(Generic[T]):
    """Where a job is. Both kinds of jobs ask by it, each with its own client."""

    def __init__(self, task: Task[Any, Any, T], queue: str, message_id: int) -> None:
        self.task, self.queue, self.id = task, queue, message_id

    def at(self, client: AsyncClient) -> AsyncQueue[Any]:
        """The queue by this client."""
        return client.queue(self.queue, str)

    async def result(self, client: AsyncClient, timeout: Duration | None) -> T:
        """See `Job`."""
        found = await self.at(client).wait_for(self.id, timeout=timeout)
        fate = found.get("fate", {})
        if found["state"] == "dead" or fate["event"] not in ("acked", "forgotten"):
            raise TaskFailed(self.task.name, found.get("reason") or fate.get("reason") or f"it was {fate['event']}")
        if "note" not in found:
            raise TaskFailed(self.task.name, NO_RESULT)
        result: T = self.task.signature.read_result(found["note"])
        return result

    async def progress(self, client: AsyncClient) -> Any:
        """See `Job`."""
        found = await client.request("GET", f"{self.at(client).path}/await?message_id={self.id}")
        return from_json(found["note"], Any) if found["state"] != "gone" and "note" in found else None


class Job(Generic[T]):
    """A task that was enqueued. `id` is that of its message: `task.job(id)` is the same job, anywhere."""

    def __init__(self, ticket: Ticket[T]) -> None:
        self._ticket, self.id, self.queue = ticket, ticket.id, ticket.queue

    @property
    def _client(self) -> AsyncClient:
        """That of this very process: it may have been forked since."""
        return self._ticket.task.app.client.core

    def result(self, timeout: Duration | None = None) -> T:
        """Wait until it is done; returns what the task returned. Raises `TaskFailed` and `TimeoutError`."""
        return in_background(self._ticket.result(self._client, timeout))

    def progress(self) -> Any:
        """What the task has said last of how far it is; None: nothing yet, or it is done."""
        return in_background(self._ticket.progress(self._client))

    def cancel(self) -> None:
        """Forget it. If it runs, it is stopped: a blocking function sees that in `current().is_cancelled`."""
        in_background(self._ticket.at(self._client).cancel(self.id))

    def why(self) -> list[dict[str, Any]]:
        """All that keeps it from being run now."""
        return in_background(self._ticket.at(self._client).why(self.id))

    def history(self) -> list[dict[str, Any]]:
        """What has happened to it."""
        return in_background(self._ticket.at(self._client).history(self.id))

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.queue}: {self._ticket.task.name}>"


class AsyncJob(Generic[T]):
    """The same words for asyncio."""

    def __init__(self, ticket: Ticket[T]) -> None:
        self._ticket, self.id, self.queue = ticket, ticket.id, ticket.queue

    async def _client(self) -> AsyncClient:
        return await self._ticket.task.app.here()

    async def result(self, timeout: Duration | None = None) -> T:
        """Wait until it is done; returns what the task returned. Raises `TaskFailed` and `TimeoutError`."""
        return await self._ticket.result(await self._client(), timeout)

    async def progress(self) -> Any:
        """What the task has said last of how far it is; None: nothing yet, or it is done."""
        return await self._ticket.progress(await self._client())

    async def cancel(self) -> None:
        """Forget it. If it runs, it is stopped."""
        await self._ticket.at(await self._client()).cancel(self.id)

    async def why(self) -> list[dict[str, Any]]:
        """All that keeps it from being run now."""
        return await self._ticket.at(await self._client()).why(self.id)

    async def history(self) -> list[dict[str, Any]]:
        """What has happened to it."""
        return await self._ticket.at(await self._client()).history(self.id)

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.queue}: {self._ticket.task.name}>"
