"""A TCP proxy that simulates latency, jitter and limited bandwidth, with a different delay for each connection.

Bytes on one connection stay in order, as TCP guarantees. Data that a node sends on two connections can arrive in any
order.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

TIE_S = 1e-6
"""The minimum gap between two writes, because the event loop does not order timers that are due at the same time."""


@dataclass(slots=True)
class _Pipe(asyncio.Protocol):
    """One side of a proxied connection. The other side forwards the received data after a delay."""

    delay_s: Callable[[], float]
    bytes_per_s: float
    other: _Pipe | None = None
    transport: asyncio.Transport | None = None
    due_s: float = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        if self.other is None or self.other.transport is None:
            transport.pause_reading()  # until the other side is connected
        else:
            self.other.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        self._later(lambda transport: transport.write(data), len(data))

    def connection_lost(self, exc: Exception | None) -> None:
        self._later(lambda transport: transport.close())

    def _later(self, act: Callable[[asyncio.Transport], None], size: int = 0) -> None:
        now_s = asyncio.get_running_loop().time()
        self.due_s = max(self.due_s + TIE_S, now_s + self.delay_s(), max(self.due_s, now_s) + size / self.bytes_per_s)

        def do() -> None:
            if self.other is not None and self.other.transport is not None and not self.other.transport.is_closing():
                act(self.other.transport)

        asyncio.get_running_loop().call_at(self.due_s, do)


class SlowLink:
    """Forwards connections to `host`:`port` with a delay, at up to `bytes_per_s` in each direction."""

    def __init__(self, host: str, port: int, rng: random.Random, delay_max_s: float, bytes_per_s: float = inf) -> None:
        self._host, self._port, self._bytes_per_s = host, port, bytes_per_s
        self._rng, self._delay_max_s = rng, delay_max_s
        self._pipes: list[_Pipe] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, host: str) -> int:
        """Listen on `host`; returns the port."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(self._accept, host, 0)
        return int(self._server.sockets[0].getsockname()[1])

    def close(self) -> None:
        """Stop listening and abort all connections."""
        self._server.close()
        for task in self._tasks:
            task.cancel()
        for pipe in self._pipes:
            if pipe.transport is not None:
                pipe.transport.abort()

    def _accept(self) -> _Pipe:
        slowest_s = self._rng.uniform(0, self._delay_max_s)

        def delay_s() -> float:
            return self._rng.uniform(0.2, 1.0) * slowest_s

        inner, outer = _Pipe(delay_s, self._bytes_per_s), _Pipe(delay_s, self._bytes_per_s)
        inner.other, outer.other = outer, inner
        self._pipes += [inner, outer]
        task = asyncio.create_task(self._connect(inner, outer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return inner

    async def _connect(self, inner: _Pipe, outer: _Pipe) -> None:
        try:
            await asyncio.get_running_loop().create_connection(lambda: outer, self._host, self._port)
        except OSError:
            if inner.transport is not None:
                inner.transport.abort()
