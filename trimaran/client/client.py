"""`AsyncClient`: the door to a cluster for programs that use asyncio."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Iterable
from types import TracebackType
from typing import Any, Self, TypeVar, overload
from weakref import WeakValueDictionary

from trimaran.client.leases import Leases
from trimaran.client.messages import AsyncMessage
from trimaran.client.nodes import Nodes
from trimaran.client.options import Duration, milliseconds
from trimaran.client.queues import AsyncQueue, AsyncTopic
from trimaran.client.schedules import AsyncSchedule

T = TypeVar("T")
PATIENCE_S = 60.0
HAND_BACK_S = 5.0
"""How long a program that ends may be kept by what it hands back: if no node is there, the leases end by themselves."""


class AsyncClient:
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
        patience: Duration = PATIENCE_S,
    ) -> None:
        """patience: how long a request is repeated until `NoAnswer` is raised."""
        self.nodes = Nodes(urls, key, ca, milliseconds(patience) / 1000)
        self.leases = Leases()
        self._handing_back: set[asyncio.Task[None]] = set()
        self._queues: WeakValueDictionary[tuple[str, Any], AsyncQueue[Any]] = WeakValueDictionary()

    @overload
    def queue(self, name: str) -> AsyncQueue[Any]: ...
    @overload
    def queue(self, name: str, kind: type[T]) -> AsyncQueue[T]: ...
    def queue(self, name: str, kind: type[Any] | None = None) -> AsyncQueue[Any]:
        """A queue whose bodies are of this kind: `client.queue("orders", Order)`. See `Bodies` for kinds."""
        found = self._queues.get((name, kind))
        if found is None:
            found = self._queues[name, kind] = AsyncQueue(self, name, kind)
        return found

    @overload
    def topic(self, name: str) -> AsyncTopic[Any]: ...
    @overload
    def topic(self, name: str, kind: type[T]) -> AsyncTopic[T]: ...
    def topic(self, name: str, kind: type[Any] | None = None) -> AsyncTopic[Any]:
        """A topic whose bodies are of this kind."""
        return AsyncTopic(self, name, kind)

    def schedule(self, name: str) -> AsyncSchedule:
        """A schedule, which sends a message at set times."""
        return AsyncSchedule(self.nodes, name)

    async def request(self, method: str, path: str, document: Any = None, *, once: str | None = None) -> Any:
        """Whatever else the API has (docs/protocol.md), with the same failover: `request("GET", "/v1/cluster")`."""
        return (await self.nodes.ask(method, path, document, once=once)).document

    async def hand_back(self, messages: Iterable[AsyncMessage[Any]]) -> None:
        """Give back what was fetched and not begun, so that others need not wait for the leases to end."""
        held: dict[AsyncQueue[Any], list[str]] = defaultdict(list)
        for message in messages:
            if message.is_held:
                self.leases.let_go(message)
                held[message.queue].append(message.receipt)
        for queue, receipts in held.items():
            self.later(queue.hand_back(receipts))
        if self._handing_back:
            await asyncio.wait(self._handing_back, timeout=HAND_BACK_S)

    def later(self, work: Coroutine[Any, Any, None]) -> None:
        """Have something handed back. `close` waits for it."""
        task = asyncio.create_task(work)
        self._handing_back.add(task)
        task.add_done_callback(self._handing_back.discard)

    async def close(self) -> None:
        """End what is under way, hand back what was received and not settled, and close the connections."""
        for queue in list(self._queues.values()):
            await queue.finish()
        await self.hand_back(self.leases.take_all())
        for task in list(self._handing_back):
            task.cancel()
        await self.nodes.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
