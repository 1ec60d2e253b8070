"""A server that waits for nobody for ever: deadlines for a request's head and for reading answers, and caps.

aiohttp by itself gives up on a connection only when it is idle. The deadlines are kept at the one place where bytes
come and go, the connection's protocol; the body's deadline is where bodies are read (`api.http.request`).
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any, cast

import msgspec
import structlog
from aiohttp import web
from aiohttp.http_writer import StreamWriter
from aiohttp.payload import Payload
from aiohttp.streams import EMPTY_PAYLOAD, StreamReader
from aiohttp.web_protocol import RequestHandler

from trimaran.api.http.aiohttp_internals import check_private_names
from trimaran.api.http.drain import Drain
from trimaran.api.http.half_close import GRACE_S, HalfClosedTransport
from trimaran.api.http.hot_path import Shortcut, Shortcuts, is_exactly, whole_answer
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Hold, Traffic
from trimaran.api.http.meter import ABANDONED, Meter
from trimaran.api.http.problem import CONTENT_TYPE, Problem, invalid, of_http, problem_of
from trimaran.api.http.public_url import PUBLIC_URL
from trimaran.api.http.request import ANSWER_HEADERS, READ_METHODS, HttpSettings, encode
from trimaran.cluster.runtime.process import RateLimitedWarning
from trimaran.cluster.runtime.time_slices import time_slice

check_private_names()

_log = structlog.get_logger()
_Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
HEAD_BYTES_MAX = 16 * 1024
"""All of a request's head, as Node.js has it: some hundred connections may each be sending one, and none is counted."""
LAST_WORD_S = 1.0
"""How long somebody has to hear why the connection ends."""
KERNEL_BYTES = 64 * 1024
"""Of an answer that is not read, the kernel keeps this much and what is on its way; it would take megabytes."""
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""Linux's number for that limit. A Python that was built to run on old systems too, as conda's is, lacks the name."""
READ_BUFFER_BYTES = 64 * 1024
"""Of a body that nobody reads yet, twice as much is taken from the kernel, and what came with it."""

GROWN_BYTES, GROWN_MAX = 32 * 1024, 256
"""Over TLS, a connection on which so much came at once keeps up to 600 KiB of buffers until it ends. So many may be
kept at a time, which is 150 MiB at worst; more end with their answer, and their clients make new ones."""


class GuardedServer(web.Server):
    """Makes a guarded connection of every one that is accepted.

    `clients` are the connections that have somebody at their other end; aiohttp's own list keeps one that was lost
    until its task has ended.
    """

    def __init__(
        self,
        plain: web.Server,
        settings: HttpSettings,
        drain: Drain,
        meter: Meter,
        shortcuts: Shortcuts,
        **options: Any,
    ) -> None:
        super().__init__(plain.request_handler, request_factory=plain.request_factory, **options)
        self.shortcuts = shortcuts
        self.settings, self.drain, self.meter = settings, drain, meter
        self.traffic = Traffic(settings.under_way_bytes_max)
        self.clients: set[RequestHandler] = set()
        self.grown = 0
        self._addresses: Counter[str] = Counter()
        self._refusals = RateLimitedWarning("client connections refused")

    def admit(self, address: str) -> Problem | None:
        """Count one more connection from there, or tell why there must not be one."""
        most, most_from_there = self.settings.connections_max, self.settings.connections_per_address_max
        if len(self.clients) >= most:
            problem = _too_many(503, f"This node serves {most} connections at a time.", most, "Ask another node.")
        elif self._addresses[address] >= most_from_there:
            detail = f"This node serves {most_from_there} connections of one address at a time."
            problem = _too_many(429, detail, most_from_there, "Use connections again, or close those that are idle.")
        else:
            self._addresses[address] += 1
            self.meter.connections += 1
            return None
        self.meter.refused(problem.slug)
        self._refusals.warn(last=address, cause=problem.document["detail"])
        return problem

    def dismiss(self, address: str) -> None:
        """A connection from there that was admitted is gone."""
        self.meter.connections -= 1
        self._addresses[address] -= 1
        if not self._addresses[address]:
            del self._addresses[address]

    def __call__(self) -> RequestHandler:
        """One connection's protocol."""
        return _Connection(self, loop=self._loop, **self._kwargs)


class _Connection(RequestHandler):
    """One connection. `_head` runs out while a head is incomplete, `_drain` while the client does not read."""

    __slots__ = (
        *("_address", "_came", "_drain", "_encrypted", "_grown", "_guard", "_head", "_head_s", "_unread", "_unread_s"),
        *("_hot", "_is_between", "_latest", "_next", "_remote"),
        *("_body", "_handler_task", "_is_half_closed", "_is_responding", "_received_s", "_response_count"),
        "hold",
    )

    def __init__(self, server: GuardedServer, **options: Any) -> None:
        super().__init__(server, **options)
        self._guard = server
        self._address: str | None = None
        self._came = self._unread = 0
        self._encrypted = self._grown = self._is_half_closed = self._is_responding = False
        self._received_s = 0.0
        self._response_count = 0
        self._body: StreamReader = EMPTY_PAYLOAD
        """The body of the last request that was parsed."""
        self._handler_task: asyncio.Task[Any] | None = None
        self._head_s = server.settings.header_timeout_ms / 1000
        self._unread_s = server.settings.body_timeout_ms / 1000
        self._latest = self._next = b""
        """The latest data, if it may be a whole request; and what has come while one is on the hot path."""
        self._is_between = True
        """All that the parser got is known to be answered: only then may it be passed by. aiohttp itself is idle a pass
        later, and by then a quick client has asked again."""
        self._hot: asyncio.Task[None] | None = None
        self._head: asyncio.TimerHandle | None = None
        self._drain: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Refuse what is too much; give the first head its time."""
        peername = transport.get_extra_info("peername")
        self._remote = str(peername[0]) if isinstance(peername, tuple) else ""
        address = _address(peername)
        problem = self._guard.admit(address)
        if problem is not None:
            stream = cast(asyncio.Transport, transport)  # uvloop's is one without saying so
            stream.write(_raw(problem))
            stream.close()
            return
        self._address, self.hold = address, Hold(self._guard.traffic, address)
        super().connection_made(transport)
        self._encrypted = transport.get_extra_info("sslcontext") is not None
        # Both options are Linux's. On macOS this server runs only in `trimaran.testing`.
        if sys.platform == "linux" and (connection := transport.get_extra_info("socket")) is not None:
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, KERNEL_BYTES)
            # A small rest that is not read pauses no writing, and closing would wait for it for ever.
            unread_ms = min(self._guard.settings.body_timeout_ms, 2**31 - 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, unread_ms)
        self._guard.clients.add(self)
        self._head = self._loop.call_later(self._head_s, self.force_close)

    def data_received(self, data: bytes) -> None:
        """A head has its time from its first byte on, however slowly the others trickle in."""
        if not data:  # aiohttp asks itself whether there is more
            super().data_received(data)
            return
        self._received_s = self._loop.time()
        if self._encrypted and not self._grown and len(data) > GROWN_BYTES:
            self._grown = True
            self._guard.grown += 1
        if self._hot is not None:
            self._keep_for_later(data)
            return
        may_pass = self._is_between and not (self._paused or self._close or self._force_close)
        if may_pass and (known := self._guard.shortcuts.find(self._remote, data)) is not None:
            _stop(self._head)
            self._head = None
            self._hot = self._loop.create_task(self._take_shortcut(*known))
            return
        is_idle = self._waiter is not None and not self._waiter.done() and (self._head is None or not self._came)
        self._latest, self._is_between = data if is_idle or self._is_between else b"", False
        heads = self._request_count
        super().data_received(data)
        if self._request_count != heads:
            self._body = self._messages[-1][1]
            _stop(self._head)
            self._head = None
        elif self._head is None and self._waiter is not None and not self._waiter.done():
            self._head = self._loop.call_later(self._head_s, self.force_close)
            self._came = 0
        self._came += len(data)
        if self._came > UNCOUNTED_BYTES and not self._force_close:
            self._count(len(data))

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep the connection open if the client may still be waiting for a response. See `api.http.half_close`."""
        if self._is_half_closed:
            return True
        is_prompt = self._loop.time() - self._received_s <= GRACE_S
        if self._encrypted or self._force_close or not (is_prompt and self._owes_response() and self._body.is_eof()):
            return False
        if not self._is_responding:
            assert self.transport is not None
            self.transport = cast(asyncio.Transport, HalfClosedTransport(self.transport, self._stop_waiting))
        elif self._messages or self._next:  # no probe fits into a response, and a pipelined receive would need one
            return False
        self._is_half_closed = True
        return True

    def _owes_response(self) -> bool:
        return self._hot is not None or self._response_count < self._request_count

    def _stop_waiting(self) -> None:
        self._guard.drain.interrupt(self._hot or self._handler_task)

    def _keep_for_later(self, data: bytes) -> None:
        """Keep what comes behind a request on the hot path, until that is answered."""
        self._next += data
        if len(self._next) <= UNCOUNTED_BYTES:
            return  # only by reading on is it noticed that a client has gone
        transport = cast(asyncio.Transport, self.transport)
        if self._hold_unread(len(self._next)):
            transport.pause_reading()
        else:  # a refusal would pass for the answer to the request under way, which may take effect
            self._guard.meter.refused(self.hold.refusal().slug)
            transport.abort()

    def _hold_unread(self, size: int) -> bool:
        """Count so many bytes as unread from now on, if there is room for them."""
        has_room = self._guard.traffic.unread.swap(self._address or "", self._unread, size)
        if has_room:
            self._unread = size
        return has_room

    async def _take_shortcut(self, shortcut: Shortcut, key: str, body: bytes) -> None:
        """Serve a request on the hot path, and count it as `api.http.meter.measure` counts all others."""
        guard, begun_s, status = self._guard, time.monotonic(), ABANDONED
        self._request_in_progress = True
        try:
            if time_slice.is_used_up():
                await time_slice.wait_for_next()
            if shortcut.party:
                self.hold.pass_to(shortcut.party)
            try:
                encoded = encode(await shortcut.serve(key, body, self.hold), shortcut.media_type)
            except Exception as error:
                refusal = self._refuse(problem_of(error, shortcut.message.method))
                status = refusal.status
                await self._respond(shortcut, refusal)
                return
            status = shortcut.status
            if type(encoded) is not bytes or len(encoded) > UNCOUNTED_BYTES or guard.drain.begun.is_set():
                headers = ANSWER_HEADERS[shortcut.media_type]
                await self._respond(shortcut, web.Response(status=status, body=encoded, headers=headers))
            elif self.transport is not None and not self.transport.is_closing():
                self.transport.write(whole_answer(shortcut, encoded))
                self.hold.end()
        except asyncio.CancelledError:
            pass  # the connection is lost. A task that kept the error would be a circle with it
        except Exception as error:  # one that ended the task would end the gateway
            _log.error("an answer could not be sent", exc_info=error)
            self.force_close()
        finally:
            guard.meter.answered(shortcut.route, status, time.monotonic() - begun_s)
            self._leave_hot_path()

    def _refuse(self, problem: Problem) -> web.Response:
        """Count a refusal, and make its answer. NB: a frame that caught the problem and kept it would be a circle."""
        self._guard.meter.refused(problem.slug)
        return problem.response()

    async def _respond(self, shortcut: Shortcut, response: web.Response) -> None:
        """Have aiohttp send an answer that is not small and plain."""
        if self._request_factory is None or self._hot is None:  # the connection is lost
            return
        writer = StreamWriter(self, self._loop)
        request = self._request_factory(shortcut.message, EMPTY_PAYLOAD, self, writer, self._hot)
        sent, is_lost = await self.finish_response(request, response, None)
        if is_lost or not sent.keep_alive:
            self.force_close()

    def _leave_hot_path(self) -> None:
        """Do what aiohttp does after a request, and go on with what has come meanwhile."""
        self._hot, self._request_in_progress = None, False
        if self._handler_waiter is not None and not self._handler_waiter.done():
            self._handler_waiter.set_result(None)
        if self.transport is None or self.transport.is_closing():
            return
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        if self._next:
            data, self._next = self._next, b""
            if len(data) > UNCOUNTED_BYTES:
                self._hold_unread(0)
                self.transport.resume_reading()
            self.data_received(data)
        if self._is_half_closed and not self._owes_response():
            self.force_close()

    def _process_keepalive(self) -> None:
        if self._hot is not None:
            self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        super()._process_keepalive()

    def _count(self, latest: int) -> None:
        """Much has come since it was last looked at: drop the connection if it is more than there is room for."""
        if self._head is not None:
            if self._came > HEAD_BYTES_MAX:
                remedy = "Send fewer and shorter headers."
                self._drop(invalid("$", f"a head has at most {HEAD_BYTES_MAX} bytes", remedy, HEAD_BYTES_MAX, 431))
            return
        self._came = 0
        bodies = [payload for _, payload in self._messages]
        if self._current_request is not None and not self.hold.size:  # else there is room for all of it
            bodies.append(self._current_request.content)
        unread = sum(getattr(body, "_size", 0) for body in bodies) + (latest if self._buffer_paused else 0)
        if not self._hold_unread(unread):
            self._drop(self.hold.refusal())

    def _drop(self, problem: Problem) -> None:
        """End the connection with this as its last word. What still comes is forgotten, so that the word arrives."""
        self._guard.meter.refused(problem.slug)
        self._messages.clear()
        if self.transport is not None:
            self.transport.write(_raw(problem))
            if self.transport.can_write_eof():
                self.transport.write_eof()
            else:
                self._loop.call_later(LAST_WORD_S, self.transport.abort)
                self.transport.close()  # TLS goes on until the other end has read it all
        self._force_close = True
        self._loop.call_later(LAST_WORD_S, self.force_close)

    async def _handle_request(
        self, request: web.BaseRequest, start_time: float | None, request_handler: _Handler
    ) -> tuple[web.StreamResponse, bool]:
        """A target ends with its query: a fragment is the browser's own affair, and no client sends it.

        What stands before it would be served, and what comes after it might have been signed.
        """
        handler = _refuse_fragment if "#" in request.raw_path else request_handler
        self._handler_task = asyncio.current_task()
        try:
            return await super()._handle_request(request, start_time, handler)
        finally:
            self._handler_task = None
            self._response_count += 1
            if self._is_half_closed and not self._owes_response():
                self.close()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Make problem documents of aiohttp's own refusals. A gateway that stops says so with every answer."""
        if resp.status >= 400 and isinstance(resp, web.HTTPException):
            resp = of_http(resp)
        body = resp.body if isinstance(resp, web.Response) and request.method != "HEAD" else None
        size = body.size or 0 if isinstance(body, Payload) else len(body or b"")
        if size > UNCOUNTED_BYTES and not self.hold.fits(max(self.hold.size, size), must=_is_owed(request)):
            resp = self._refuse(self.hold.refusal())
        if self._guard.drain.begun.is_set():
            resp.force_close()
        elif self._grown and self._guard.grown > GROWN_MAX:
            resp.force_close()
            self._grown, self._guard.grown = False, self._guard.grown - 1
        self._is_responding = True
        answered = await super().finish_response(request, resp, start_time)
        self._is_responding = False
        if self._latest and resp.keep_alive and is_exactly(self._latest, request):
            self._is_between = True
            if isinstance(request, web.Request) and resp.status < 300:
                self._guard.shortcuts.learn(self._remote, self._latest, request)
        self._latest = b""
        if self.hold.size or self.hold.party is not self.hold.address:
            self.hold.end()
        if self._unread:
            self._count(0)
        return answered

    def pause_writing(self) -> None:
        """The client reads no more: what it leaves unread is dropped after a body's time."""
        super().pause_writing()
        assert self.transport is not None
        self._drain = self._loop.call_later(self._unread_s, self.transport.abort)

    def resume_writing(self) -> None:
        """The client reads on."""
        super().resume_writing()
        _stop(self._drain)

    def connection_lost(self, exc: BaseException | None) -> None:
        """The timers have nothing left to guard."""
        _stop(self._head)
        _stop(self._drain)
        if self._hot is not None:
            self._hot.cancel()
            self._hot = None
        super().connection_lost(exc)
        self._messages.clear()  # they know this connection: as a circle, all would wait for the garbage collector
        self._body = EMPTY_PAYLOAD
        self._latest = self._next = b""
        if self._address is not None:
            self.hold.end()
            self._hold_unread(0)
            self._guard.dismiss(self._address)
        self._guard.grown -= self._grown
        self._guard.clients.discard(self)
        if self._guard.drain.begun.is_set() and not self._guard.clients:
            self._guard.drain.deserted.set()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Answer what is not HTTP, or what failed outside every handler, without saying back what came in."""
        if status >= 500:
            _log.error("a request failed unexpectedly", exc_info=exc)
        title = "The node made a mistake" if status >= 500 else "This is not an HTTP request that can be served"
        remedy = "Report it: the log says more." if status >= 500 else "Send HTTP/1.1 with short lines and headers."
        response = Problem(status, "http", title, f"{title}.", remedy=remedy).response()
        response.force_close()
        return response


def _is_owed(request: web.BaseRequest) -> bool:
    """Whether an answer is sent though there is no room: it may tell of a change, or is the metrics that say so."""
    return request.method not in READ_METHODS or "Action" in request.query or request.path == "/metrics"


async def _refuse_fragment(_: web.BaseRequest) -> web.StreamResponse:
    return invalid("target", "there is a # in it", "Send it as %23, or leave it out.").response()


def _address(peername: object) -> str:
    """The address that is counted: of IPv6 its first half, since one client has all of the second."""
    if not isinstance(peername, tuple):
        return ""
    address = ipaddress.ip_address(str(peername[0]).partition("%")[0])
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((address, 64), strict=False))


def _too_many(status: int, detail: str, limit: int, remedy: str) -> Problem:
    title = "There are too many connections"
    return Problem(status, "too-many-connections", title, detail, limit=limit, remedy=remedy, outcome="not_done")


def _raw(problem: Problem) -> bytes:
    """The answer to a request that was not read, after which the connection closes."""
    body = msgspec.json.encode(problem.document)
    lines = (
        f"HTTP/1.1 {problem.status} {HTTPStatus(problem.status).phrase}",
        f"Content-Type: {CONTENT_TYPE}",
        "Retry-After: 1",
        "Connection: close",
        f"Content-Length: {len(body)}",
    )
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def _stop(timer: asyncio.TimerHandle | None) -> None:
    if timer is not None:
        timer.cancel()


class GuardedRunner(web.AppRunner):
    """Runs an application behind a `GuardedServer`."""

    def __init__(
        self, app: web.Application, settings: HttpSettings, drain: Drain, meter: Meter, shortcuts: Shortcuts
    ) -> None:
        super().__init__(app, access_log=None, shutdown_timeout=settings.request_timeout_ms / 1000)
        self._settings, self._drain, self._meter, self._shortcuts = settings, drain, meter, shortcuts

    async def _make_server(self) -> web.Server:
        plain = await super()._make_server()
        routes = [resource.canonical for resource in self.app.router.resources()]
        plain.request_factory = self.app[PUBLIC_URL].strip_prefix(plain.request_factory, routes)
        return GuardedServer(
            plain,
            self._settings,
            self._drain,
            self._meter,
            self._shortcuts,
            handler_cancellation=True,  # a client that goes away ends its long poll
            access_log=None,
            auto_decompress=False,
            read_bufsize=READ_BUFFER_BYTES,
            keepalive_timeout=self._settings.idle_timeout_ms / 1000,
            lingering_time=min(self._settings.body_timeout_ms / 1000, 10.0),
        )
