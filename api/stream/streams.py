"""A gateway's open streams: their periodic checks, and their part in the graceful shutdown."""

import asyncio
import contextlib
import time
from abc import abstractmethod
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from trimaran.api.access.authentication import no_key
from trimaran.api.access.key_cache import KEYS
from trimaran.api.access.rights import Grant
from trimaran.api.gateway.context import CLIENT
from trimaran.api.gateway.taskless import Taskless
from trimaran.api.http.connection import CLOSE_DELAY_S
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.memory_budget import reservation_of
from trimaran.api.http.meter import METER
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import SETTINGS
from trimaran.api.stream.callers import TRACER, Caller, identity_of
from trimaran.api.stream.channel import Channel
from trimaran.api.stream.departures import Departures
from trimaran.api.stream.paused_pools import PausedPools
from trimaran.api.stream.pools import Pools
from trimaran.api.stream.starting import Requests
from trimaran.api.stream.websocket import CloseCode
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.runtime.time_slices import time_slice

CLOSING_POLL_S = 0.005
"""Interval at which a gateway that is stopping checks whether the requests of its streams have ended."""
CHECK_S = 1.0
"""How often idle streams are checked for silence, for revoked or expired keys, and for paused subscriptions."""
SILENCE_CHECK_ROUNDS = 3
"""Only every third check looks at each stream, which takes milliseconds if there are thousands."""


@dataclass(frozen=True, slots=True)
class Shared:
    """The objects that the streams of one caller share."""

    caller: Caller
    requests: Requests
    pools: Pools


class OpenStream(Channel):
    """The part of a stream that the periodic checks and the shutdown use."""

    opened_s: float
    shared: Shared | None = None
    """None until the stream is authenticated."""

    @abstractmethod
    def end_subscriptions(self) -> None:
        """End all subscriptions without notifying the client."""


class Streams:
    """The streams of one gateway, and their callers."""

    def __init__(self, app: web.Application) -> None:
        self._app = app
        self._meter = app[METER]
        self._settings = app[SETTINGS]
        self.open: set[OpenStream] = set()
        self.is_draining = False
        """Whether new subscriptions are refused."""
        self.is_closing = False
        """Whether all requests are refused."""
        self._callers: dict[object, Shared] = {}
        self._subscription_counts = Counter[str]()
        self._tasks: set[asyncio.Task[None]] = set()
        self._taskless = Taskless(app[CLIENT])
        self._checks: asyncio.Task[None] | None = None
        self._refreshing: dict[Caller, asyncio.Task[None]] = {}
        self.departures = Departures(app[CLIENT], pending_max=2 * self._settings.connections_max)
        self._paused_pools = PausedPools(app[CLIENT], self._settings.request_timeout_ms, self.start)

    def start(self, work: Coroutine[Any, Any, None], *, eager_start: bool = False) -> asyncio.Task[None]:
        """Run `work`, which must handle all its errors, in a task that the shutdown waits for."""
        task = asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=eager_start)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def add(self, stream: OpenStream) -> None:
        """Register a new stream."""
        self.open.add(stream)
        self._meter.streams += 1
        if self.is_draining:
            stream.write("draining", 0, {})
            stream.close(CloseCode.DRAINING)
        elif self._checks is None:
            self._checks = asyncio.get_running_loop().create_task(self._check_periodically())

    def remove(self, stream: OpenStream, code: CloseCode) -> None:
        """Forget a closed stream, and its caller if it was the last."""
        self.open.remove(stream)
        self._meter.streams -= 1
        self._meter.stream_closes[int(code)] += 1
        if stream.shared is not None:
            caller = stream.shared.caller
            caller.streams.remove(stream)
            if not caller.streams:
                del self._callers[identity_of(caller.grant, caller.reservation)]

    def shared_by(self, request: web.Request, grant: Grant) -> Shared:
        """Return the caller of an authenticated upgrade request, with its requests and pools."""
        reservation = reservation_of(request).sibling()
        reservation.transfer_to(grant.owner or reservation_of(request).address)
        identity = identity_of(grant, reservation)
        if identity not in self._callers:
            confirmed = grant if grant.error is None else Grant(grant.key)
            caller = Caller(self._app, confirmed, reservation, self.start)
            caller.tracer = request.get(TRACER)
            pools = Pools(caller, self._subscription_counts)
            self._callers[identity] = Shared(caller, Requests(caller, self._taskless), pools)
        return self._callers[identity]

    async def _check_periodically(self) -> None:
        rounds = 0
        while self.open:
            await asyncio.sleep(CHECK_S)
            rounds += 1
            self.check_callers()
            self.check_pools(time.monotonic())
            if rounds % SILENCE_CHECK_ROUNDS == 0:
                now_s = time.monotonic()
                # This process may have been paused, with data from clients waiting unread in its sockets. Let the event
                # loop read that data first, so that those clients are not mistaken for silent ones.
                await asyncio.sleep(0)
                await self.check_silence(now_s)
        self._checks = None

    def check_callers(self) -> None:
        """Count each open stream as a use of its key, and close those whose keys are no longer valid."""
        wall_s = time.time()
        for caller in [each.caller for each in self._callers.values()]:
            if caller.grant.key is not None:
                self._app[KEYS].uses.note(caller.grant.key.id)
            if caller.grant.holder is not None:
                for stream in list(caller.streams):
                    stream.close_if_expired(wall_s)
            if (
                not caller.is_current()
                and caller.client.shard_0.access_index() is not None
                and caller not in self._refreshing
            ):
                self._refreshing[caller] = self.start(self._refresh(caller))

    def check_pools(self, now_s: float) -> None:
        """Keep the queues of paused subscriptions alive, and end the subscriptions whose queues have been deleted."""
        self._paused_pools.check((*each.pools.by_key.values() for each in self._callers.values()), now_s)

    async def _refresh(self, caller: Caller) -> None:
        with contextlib.suppress(Problem, ClusterError):  # the streams are closed, or the next check tries again
            await caller.refresh()
        del self._refreshing[caller]

    async def check_silence(self, now_s: float) -> None:
        """Ping or close silent streams, and close those that have not authenticated in time."""
        opened_before_s = now_s - self._settings.header_timeout_ms / 1000
        for stream in list(self.open):
            if time_slice.is_used_up():
                await time_slice.wait_for_next()
            if stream.shared is None and stream.opened_s < opened_before_s:
                stream.close(CloseCode.UNAUTHORIZED, no_key())
            elif stream.is_open:
                stream.check_silence(now_s)

    def announce_drain(self) -> None:
        """Ask the clients to move to another node, and end their subscriptions."""
        self.is_draining = True
        for stream in self.open:
            stream.write("draining", 0, {})
            stream.end_subscriptions()

    async def close(self) -> None:
        """Refuse further requests, wait for those in flight, close all streams, and return lost consumers' leases."""
        self.is_closing = True
        await asyncio.gather(self._close_streams(), self.departures.close(self._settings.request_timeout_ms / 1000))

    async def _close_streams(self) -> None:
        if self._checks is not None:
            self._checks.cancel()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settings.request_timeout_ms / 1000):
                while self._tasks or self._taskless.pending:  # noqa: ASYNC110  # each may start the other
                    await asyncio.sleep(CLOSING_POLL_S)
        had_streams = bool(self.open)
        for stream in list(self.open):
            stream.close(CloseCode.DRAINING)
        if had_streams:  # closing a socket with unread input could discard the last responses
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_DELAY_S):
                    await self._app[DRAIN].all_closed.wait()


STREAMS = web.AppKey("streams", Streams)
