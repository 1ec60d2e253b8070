"""The test cluster: a single replica on an in-memory store, behind an HTTP gateway."""

from __future__ import annotations

import asyncio
import random
import time
from threading import Event, Thread
from types import TracebackType
from typing import cast

import msgspec

from trimaran.api.app import HttpServer
from trimaran.api.http.request import HttpSettings
from trimaran.client.background import in_background
from trimaran.client.blocking import Client as BlockingClient
from trimaran.client.client import AsyncClient
from trimaran.client.options import Duration, milliseconds
from trimaran.cluster.audit import AuditLog
from trimaran.cluster.client.client import ClusterClient as Gateway
from trimaran.cluster.client.links import Leader
from trimaran.cluster.metrics import ProcessMetrics
from trimaran.cluster.network.wire import (
    CANCEL,
    CANCEL_PAYLOAD,
    CONTROL_REQUEST,
    OPERATIONS,
    AuditRequest,
    AuditResponse,
    Connection,
    ControlResponse,
    DigestResponse,
    LocalReadRequest,
    MetricsRequest,
    MetricsResponse,
    control_request_decoder,
)
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.replica import Replica
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.tasks.app import App
from trimaran.tasks.worker import Worker

NAME = "test"


class _Shard(Gateway):
    """A gateway's cluster client with an embedded single-replica shard, which is ticked whenever a timer is due."""

    def __init__(self) -> None:
        super().__init__(NAME, "")
        self._clock_offset_s = 0.0
        self._audit = AuditLog(None)
        self._replica = Replica(
            NAME,
            [NAME],
            MemoryStore(),
            post=lambda node, message: None,
            answer=lambda gateway, parts: self._on_outcomes(memoryview(b"".join(parts)), cast(Connection, self)),
            monotonic=self._now_s,
            wall_ms=lambda: time.time_ns() // 1_000_000 + round(1000 * self._clock_offset_s),
            rng=random.Random(0),
            tuning=Tuning(),
            disk_reserve_bytes=0,
        )
        self._timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Advance the clock until the replica has become the leader."""
        while not self._replica.report().serving:
            self._clock_offset_s += 0.01
            self._tick()
        own = self._links.own
        own.connection = cast(Connection, self)
        self._links.leader = Leader(NAME, self._replica.report().term, own.connection)
        self._links.note_quorum(has_quorum=True)

    async def close(self) -> None:
        """Stop the shard, discarding its data."""
        if self._timer is not None:
            self._timer.cancel()
        await super().close()

    def advance_time(self, duration_s: float) -> None:
        """Advance the clock, and run everything that becomes due."""
        self._clock_offset_s += duration_s
        self._tick()
        while self._replica.next_wakeup() <= self._now_s():
            self._tick()

    def send(self, kind: int, *parts: bytes) -> None:
        """Handle a frame from the gateway, as the shard process would."""
        payload = memoryview(b"".join(parts))
        if kind == OPERATIONS:
            self._replica.request(self, payload)
        elif kind == CANCEL:
            self._replica.cancel(*CANCEL_PAYLOAD.unpack(payload))
        elif kind == CONTROL_REQUEST:
            self._on_response(self._answer(payload))
        self._wake_in(0)

    def _answer(self, payload: memoryview) -> ControlResponse:
        match question := control_request_decoder.decode(payload):
            case LocalReadRequest():
                return self._replica.read_local(question)
            case MetricsRequest():
                shard = self._replica.measure(ProcessMetrics(), ())
                return MetricsResponse(question.number, shard, {question.name: question.own})
            case AuditRequest():
                self._audit.append(msgspec.structs.replace(record, node=NAME) for record in question.records)
                return AuditResponse(question.number, self._audit.latest(question.limit))
            case _:
                return DigestResponse(question.number, 0, b"", 0, "the in-memory cluster has no digests")

    def _now_s(self) -> float:
        return time.monotonic() + self._clock_offset_s

    def _tick(self) -> None:
        self._replica.tick()
        own, members = self._links.own, self._replica.members()
        own.report, own.heard_s = msgspec.structs.replace(self._replica.report(), members=members), time.monotonic()
        self._links.members, self._links.cluster = members, own.report.cluster
        self._wake_in(self._replica.next_wakeup() - self._now_s())

    def _wake_in(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(max(0.0, delay_s), self._tick)


class _Node:
    """The shard, and an HTTP server for it on a free loopback port."""

    def __init__(self) -> None:
        self._shard = _Shard()
        self._server = HttpServer(self._shard, HttpSettings())

    async def start(self) -> str:
        """Start serving, and return the URL."""
        await self._shard.start()
        return f"http://127.0.0.1:{await self._server.start('127.0.0.1', 0)}"

    async def advance_time(self, duration: Duration) -> None:
        """See `_Shard.advance_time`."""
        self._shard.advance_time(milliseconds(duration) / 1000)

    async def stop(self) -> None:
        """Stop without waiting for open requests."""
        await self._server.close()
        await self._shard.close()


class AsyncTestClient(AsyncClient):
    """An `AsyncClient` for an `InMemoryCluster`, which can also advance the cluster's clock."""

    node: _Node
    url: str
    """The cluster's URL, for other clients and libraries."""

    async def advance_time(self, duration: Duration) -> None:
        """Advance the cluster's clock. Delays elapse, leases expire, and schedules send the messages that are due."""
        await self.node.advance_time(duration)


class TestClient(BlockingClient):
    """A `Client` for an `InMemoryCluster`, which can also advance the cluster's clock."""

    __test__ = False  # Stop pytest from collecting this class as a test.
    node: _Node
    url: str
    """The cluster's URL, for other clients and libraries."""

    def advance_time(self, duration: Duration) -> None:
        """Advance the cluster's clock. Delays elapse, leases expire, and schedules send the messages that are due."""
        in_background(self.node.advance_time(duration))


class InMemoryCluster:
    """A context manager that runs an empty cluster in this process, and returns a client for it.

    `with` returns a `TestClient`, and `async with` an `AsyncTestClient`.

    Args:
        app: An application to connect to the cluster for the duration of the block. A worker runs its tasks.
    """

    def __init__(self, app: App | None = None) -> None:
        self._app = app

    async def __aenter__(self) -> AsyncTestClient:
        self._node = _Node()
        url = await self._node.start()
        self._async = AsyncTestClient(url)
        self._async.node, self._async.url = self._node, url
        if self._app is not None:
            self._worker = self._create_worker(self._app, url)
            self._working = asyncio.create_task(self._worker.run())
        return self._async

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._app is not None:
            self._worker.stop()
            await self._working
            await self._restore_app(self._app)
        await self._async.close()
        await self._node.stop()

    def __enter__(self) -> TestClient:
        async def start() -> str:
            self._node = _Node()
            return await self._node.start()

        url = in_background(start())
        self._blocking = TestClient(url)
        self._blocking.node, self._blocking.url = self._node, url
        if self._app is not None:
            self._thread = Thread(target=self._run_worker, args=(self._app, url))
            self._started = Event()
            self._thread.start()
            self._started.wait()
        return self._blocking

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._app is not None:
            self._loop.call_soon_threadsafe(self._worker.stop)
            self._thread.join()
            self._app.client.close()
            self._app.connect(self._previous_urls)
        self._blocking.close()
        in_background(self._node.stop())

    def _create_worker(self, app: App, url: str) -> Worker:
        self._previous_urls = app.urls
        app.connect(url)
        return Worker(app, grace=0)

    async def _restore_app(self, app: App) -> None:
        await app.close()
        app.connect(self._previous_urls)

    def _run_worker(self, app: App, url: str) -> None:
        """Run the worker on its own event loop, as a worker process would."""

        async def work() -> None:
            self._loop, self._worker = asyncio.get_running_loop(), self._create_worker(app, url)
            self._started.set()
            await self._worker.run()

        asyncio.run(work())
