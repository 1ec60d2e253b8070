"""Combines the hot-path requests that arrive for one shortcut in one event-loop iteration.

A batch has one task and submits one operation, so each of its requests costs little more than its body and its
response. A refused batch has had no effect, and one request may be the cause, so its requests then run alone.
`api.stream.batches` does the same for the frames of streams.

A batch stays small enough for a merge queue (`cluster.client.merging`), where it waits while the leader does not
respond. If it times out there, its clients get `not_done`, and can retry although they have no idempotency key.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Any, Protocol

from aiohttp import web

from trimaran.api.http.encoder import ChunkedJson
from trimaran.api.http.hot_path import Shortcut
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation
from trimaran.api.http.meter import ABANDONED, Meter
from trimaran.api.http.problem import Problem, to_problem
from trimaran.api.http.request import encode
from trimaran.cluster.client.merging import REQUEST_BYTES_MAX, REQUEST_MESSAGES_MAX
from trimaran.cluster.runtime.time_slices import time_slice

BATCH_BYTES = REQUEST_BYTES_MAX - 2 * UNCOUNTED_BYTES
"""Size at which a batch is full. It leaves space for the last request, and for the overhead of the stored form."""


class Client(Protocol):
    """A connection with a request in a batch. Each of the methods takes the request out of the batch."""

    reservation: Reservation

    def start_alone(self, shortcut: Shortcut, key: str, body: bytes, started_s: float) -> None:
        """Serve the request in a task of its own."""

    async def serve_alone(self, shortcut: Shortcut, key: str, body: bytes, started_s: float) -> None:
        """Serve the request in the current task, which a disconnect then cancels."""

    def respond(self, shortcut: Shortcut, result: bytes | ChunkedJson | web.Response) -> None:
        """Send the encoded document of a successful request, or an error response. This never waits."""


class Batch:
    """Requests that are served by one `task`. It accepts more until that task starts."""

    __slots__ = ("_bodies", "_meter", "_open", "_shortcut", "_size", "_started_s", "task")

    def __init__(self, shortcut: Shortcut, meter: Meter, open_batches: dict[Shortcut, Batch]) -> None:
        self._shortcut = shortcut
        self._meter = meter
        self._open = open_batches
        self._bodies: dict[Client, bytes] = {}
        self._size = 0
        self._started_s = time.monotonic()
        self.task = asyncio.get_running_loop().create_task(self._run())

    def add(self, client: Client, body: bytes) -> None:
        """Add the request of a connection."""
        self._bodies[client] = body
        self._size += len(body)
        if len(self._bodies) >= REQUEST_MESSAGES_MAX or self._size >= BATCH_BYTES:
            self._close()

    def abandon(self, client: Client) -> None:
        """Remove the request of a lost connection. If it was submitted, it may still take effect."""
        del self._bodies[client]
        self._record(ABANDONED, 1)
        if not self._bodies:
            self._close()
            self.task.cancel()

    def _close(self) -> None:
        if self._open.get(self._shortcut) is self:
            del self._open[self._shortcut]

    async def _run(self) -> None:
        self._close()
        shortcut = self._shortcut
        if len(self._bodies) == 1:
            client, body = self._bodies.popitem()
            await client.serve_alone(shortcut, "", body, self._started_s)
            return
        try:
            if time_slice.is_used_up():
                await time_slice.wait_for_next()
            await self._serve_together()
        except asyncio.CancelledError:
            pass  # all connections are lost; a task that stored the error would form a reference cycle with it
        except Problem:
            self._start_alone(list(self._bodies))
        except Exception as error:
            self._fail(to_problem(error, shortcut.message.method))

    async def _serve_together(self) -> None:
        shortcut = self._shortcut
        batching = self._shortcut.batching
        items = list[Any]()
        assert batching is not None
        places: dict[Client, slice] = {}
        for client, body in self._bodies.items():
            own = batching.items(body)
            if own is not None and len(items) + len(own) <= REQUEST_MESSAGES_MAX:
                places[client] = slice(len(items), len(items) + len(own))
                items += own
        self._start_alone([client for client in self._bodies if client not in places])
        if not places:
            return
        results = await batching.execute(items, next(iter(places)).reservation)
        if self._bodies:
            self._record(shortcut.status, len(self._bodies))
        for client in list(self._bodies):
            document = encode(batching.document(results[places[client]]), shortcut.media_type)
            del self._bodies[client]
            client.respond(shortcut, document)

    def _start_alone(self, clients: Iterable[Client]) -> None:
        for client in clients:
            client.start_alone(self._shortcut, "", self._bodies.pop(client), self._started_s)

    def _fail(self, problem: Problem) -> None:
        while self._bodies:
            client, _ = self._bodies.popitem()
            self._record(problem.status, 1)
            self._meter.record_refusal(problem.slug)
            client.respond(self._shortcut, problem.response())

    def _record(self, status: int, count: int) -> None:
        self._meter.record_request(self._shortcut.route, status, time.monotonic() - self._started_s, count)


class Batches:
    """A gateway's batches that still accept requests."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._open: dict[Shortcut, Batch] = {}

    def add(self, shortcut: Shortcut, client: Client, body: bytes) -> Batch:
        """Add a request to the open batch of its shortcut, or to a new one. Return that batch."""
        batch = self._open.get(shortcut)
        if batch is None:
            batch = self._open[shortcut] = Batch(shortcut, self._meter, self._open)
        batch.add(client, body)
        return batch
