"""`AsyncClient`, the entry point for asyncio programs."""

import asyncio
from dataclasses import replace
from types import TracebackType
from typing import Any, Self, overload
from urllib.parse import quote
from weakref import WeakValueDictionary

from trimaran.client.background import ASYNC_CLIENTS
from trimaran.client.base_client import BaseClient
from trimaran.client.blueprint import Arguments, Blueprint, PortableClient
from trimaran.client.credentials import TemporaryKey
from trimaran.client.nodes import Nodes
from trimaran.client.options import Duration, milliseconds
from trimaran.client.queues import AsyncQueue
from trimaran.client.schedules import AsyncSchedule
from trimaran.client.topics import AsyncTopic
from trimaran.client.tracing import current_trace
from trimaran.client.transport.preloading import preload_if_root

RETRY_TIMEOUT_S = 60.0


class AsyncClient(BaseClient, PortableClient):
    """An asyncio client for a Trimaran cluster.

        async with AsyncClient("http://a:7700,http://b:7700") as client:
            orders = await client.queue("orders").create()
            await orders.send("sloop")

    Any node can serve any request. If a node fails, the client retries the request on the next node. The retry has the
    same idempotency key, so the request takes effect only once. Every method that makes a request raises `APIError` if
    the cluster rejects the request, and `Unavailable` if the retries time out.

    A client can be used by only one running event loop at a time. It can be passed to a child process.

    Args:
        urls: Comma-separated node URLs. Defaults to the environment variable `TRIMARAN_URL`. If that is not set, the
            addresses of the development cluster that `trimaran local` starts are used.
        key: An access key, as `ID:SECRET`, or a `TemporaryKey`. Defaults to the environment variable `TRIMARAN_KEY`.
            Alternatively, set `TRIMARAN_KEY_ID` and `TRIMARAN_TOKEN_FILE` to use a `TemporaryKey`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        retry_timeout: How long to retry a failing request before raising `Unavailable`.
        stream: Whether to use a WebSocket if the node supports it. A WebSocket is faster than HTTP requests. Defaults
            to the environment variable `TRIMARAN_STREAM`, or to true if that is not set.

    Raises:
        ValueError: A URL, the key or `TRIMARAN_STREAM` is malformed, or the CA file does not exist.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | TemporaryKey | None = None,
        ca: str | None = None,
        retry_timeout: Duration = RETRY_TIMEOUT_S,
        stream: bool | None = None,
    ) -> None:
        self._initialize(Arguments(urls, key, ca, retry_timeout, stream).resolve())

    def _open(self, blueprint: Blueprint) -> None:
        self._blueprint = blueprint
        nodes = Nodes.using(blueprint.settings.snapshot(), blueprint.retry_timeout_s, uses_stream=blueprint.uses_stream)
        BaseClient.__init__(self, nodes)
        self._queues: WeakValueDictionary[tuple[str, Any], AsyncQueue[Any]] = WeakValueDictionary()
        ASYNC_CLIENTS.add(self)

    @property
    def blueprint(self) -> Blueprint:
        """Internal: the client's current settings."""
        nodes = self.nodes
        return replace(self._blueprint, settings=nodes.settings.snapshot(), retry_timeout_s=nodes.retry_timeout_s)

    def reset_after_fork(self) -> object:
        """Internal: leave the connections, leases and pending requests to the parent process, and return them."""
        queues = dict(self._queues)
        inherited = [vars(each).copy() for each in (self, *queues.values())]
        self._open(self.blueprint)
        self._queues.update(queues)
        for (name, body_type), queue in queues.items():
            AsyncQueue.__init__(queue, self, name, body_type)
        return inherited

    @overload
    def queue(self, name: str) -> AsyncQueue[Any]: ...
    @overload
    def queue[T](self, name: str, body_type: type[T]) -> AsyncQueue[T]: ...
    def queue(self, name: str, body_type: type[Any] | None = None) -> AsyncQueue[Any]:
        """Return a handle for a queue, without making a request: `client.queue("orders", Order)`.

        Args:
            name: The name of the queue.
            body_type: The type of message bodies. `str` and `bytes` are sent unchanged. Dataclasses, msgspec
                structs, pydantic models and JSON types are sent as JSON. By default, any text, bytes or JSON value
                is accepted.
        """
        queue = self._queues.get((name, body_type))
        if queue is None:
            queue = self._queues[name, body_type] = AsyncQueue(self, name, body_type)
        return queue

    @overload
    def topic(self, name: str) -> AsyncTopic[Any]: ...
    @overload
    def topic[T](self, name: str, body_type: type[T]) -> AsyncTopic[T]: ...
    def topic(self, name: str, body_type: type[Any] | None = None) -> AsyncTopic[Any]:
        """Return a handle for a topic, without making a request. See `queue` for `body_type`."""
        return AsyncTopic(self, name, body_type)

    def schedule(self, name: str) -> AsyncSchedule:
        """Return a handle for a schedule, without making a request."""
        return AsyncSchedule(self, name)

    async def push_targets(self) -> list[dict[str, Any]]:
        """List all push targets by the name of their `queue`, in the format of `AsyncQueue.push_target`."""
        found: list[dict[str, Any]] = []
        after = ""
        while page := (await self.request("GET", f"/v1/push-targets?after={quote(after)}"))["push_targets"]:
            found += page
            after = page[-1]["queue"]
        return found

    async def request(self, method: str, path: str, body: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Call any route of the HTTP API, with failover: `request("GET", "/v1/cluster")`.

        Args:
            method: The HTTP method.
            path: The path, including any query string.
            body: The request body, as a JSON value.
            idempotency_key: Identifies the request across your own retries. Defaults to a random key.

        Returns:
            The decoded response body, or None if it is empty.
        """
        response = await self.nodes.request(
            method, path, body, idempotency_key=idempotency_key, by_program=method == "PUT", trace=current_trace()
        )
        return response.document

    async def close(self, *, timeout: Duration | None = None) -> None:
        """Finish pending sends and acks, release all unsettled messages, and close the connections.

        Args:
            timeout: How long pending sends and acks may take. They then fail with `Unavailable`. Without it, an
                outage delays the closing by `retry_timeout`. Releasing takes at most five seconds more.
        """
        queues = list(self._queues.values())
        try:
            async with asyncio.timeout(None if timeout is None else milliseconds(timeout) / 1000):
                for queue in queues:
                    await queue.flush()
        except TimeoutError:
            for queue in queues:
                await queue._abandon()
        stopped = list(self.subscriptions)
        for subscription in stopped:
            await subscription.stop()
        await self.release(self.leases.stop())
        for task in list(self._cleanups):
            task.cancel()
        await self.nodes.close()
        for subscription in stopped:
            subscription.on_stop(None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


preload_if_root()
