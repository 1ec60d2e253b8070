"""`AsyncClient`: the door to a cluster for programs that use asyncio."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Iterable
from types import TracebackType
from typing import Any, Self, TypeVar, overload
from weakref import WeakValueDictionary

from trimaran.client.aliases import Aliased
from trimaran.client.leases import Leases
from trimaran.client.messages import AsyncMessage
from trimaran.client.nodes import Nodes
from trimaran.client.options import Duration, milliseconds
from trimaran.client.queues import AsyncQueue, AsyncTopic
from trimaran.client.schedules import AsyncSchedule

T = TypeVar("T")
RETRY_TIMEOUT_S = 60.0
RELEASE_TIMEOUT_S = 5.0
"""How long a program that ends may be kept by what it hands back: if no node is there, the leases end by themselves."""


class AsyncClient(Aliased):
    """A client of a cluster: `async with AsyncClient("http://a:7700,http://b:7700") as client:`.

    Any node will do, and the next one takes over when it dies. Without arguments the environment says where the nodes
    are, who you are, and whom to trust: TRIMARAN_URL, TRIMARAN_KEY (ID:SECRET), TRIMARAN_CA (a file); without these it
    is the cluster of `trimaran local`.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | None = None,
        ca: str | None = None,
        retry_timeout: Duration = RETRY_TIMEOUT_S,
    ) -> None:
        """patience: how long a request is repeated until `Unavailable` is raised."""
        self.nodes = Nodes(urls, key, ca, milliseconds(retry_timeout) / 1000)
        self.leases = Leases()
        self._cleanups: set[asyncio.Task[None]] = set()
        self._queues: WeakValueDictionary[tuple[str, Any], AsyncQueue[Any]] = WeakValueDictionary()

    @overload
    def queue(self, name: str) -> AsyncQueue[Any]: ...
    @overload
    def queue(self, name: str, body_type: type[T]) -> AsyncQueue[T]: ...
    def queue(self, name: str, body_type: type[Any] | None = None) -> AsyncQueue[Any]:
        """A queue whose bodies are of this kind: `client.queue("orders", Order)`. See `BodyCodec` for kinds."""
        found = self._queues.get((name, body_type))
        if found is None:
            found = self._queues[name, body_type] = AsyncQueue(self, name, body_type)
        return found

    @overload
    def topic(self, name: str) -> AsyncTopic[Any]: ...
    @overload
    def topic(self, name: str, body_type: type[T]) -> AsyncTopic[T]: ...
    def topic(self, name: str, body_type: type[Any] | None = None) -> AsyncTopic[Any]:
        """A topic whose bodies are of this kind."""
        return AsyncTopic(self, name, body_type)

    def schedule(self, name: str) -> AsyncSchedule:
        """A schedule, which sends a message at set times."""
        return AsyncSchedule(self.nodes, name)

    async def request(self, method: str, path: str, body: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Whatever else the API has (docs/use/queues.md), with the same failover: `request("GET", "/v1/cluster")`."""
        return (await self.nodes.request(method, path, body, idempotency_key=idempotency_key)).document

    async def release(self, messages: Iterable[AsyncMessage[Any]]) -> None:
        """Give back what was fetched and not begun, so that others need not wait for the leases to end."""
        held: dict[AsyncQueue[Any], list[str]] = defaultdict(list)
        for message in messages:
            if message.is_held:
                self.leases.untrack(message)
                held[message.queue].append(message.receipt)
        for queue, receipts in held.items():
            self.run_cleanup(queue.release(receipts))
        if self._cleanups:
            await asyncio.wait(self._cleanups, timeout=RELEASE_TIMEOUT_S)

    def run_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        """Have something handed back. `close` waits for it."""
        task = asyncio.create_task(work)
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)

    async def close(self) -> None:
        """End what is under way, hand back what was received and not settled, and close the connections."""
        for queue in list(self._queues.values()):
            await queue.flush()
        await self.release(self.leases.stop())
        for task in list(self._cleanups):
            task.cancel()
        await self.nodes.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
