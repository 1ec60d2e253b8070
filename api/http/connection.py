"""One client connection: its deadlines, its memory accounting and the hot path."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from math import inf
from typing import TYPE_CHECKING, Any, cast

import msgspec
import structlog
from aiohttp import web
from aiohttp.http_writer import StreamWriter
from aiohttp.payload import Payload
from aiohttp.streams import EMPTY_PAYLOAD, StreamReader
from aiohttp.web_protocol import RequestHandler

from trimaran.api.http.aiohttp_internals import check_private_names
from trimaran.api.http.encoder import WRITE_BYTES, ChunkedJson, SmallWrites
from trimaran.api.http.half_close import GRACE_S, HalfClosedTransport
from trimaran.api.http.hot_batches import Batch
from trimaran.api.http.hot_path import Shortcut, is_exactly, raw_response
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation
from trimaran.api.http.meter import ABANDONED
from trimaran.api.http.problem import CONTENT_TYPE, SERVER, Problem, from_http_exception, invalid, to_problem
from trimaran.api.http.request import READ_METHODS, RESPONSE_HEADERS, encode
from trimaran.cluster.runtime.time_slices import time_slice

if TYPE_CHECKING:
    from trimaran.api.http.server import GuardedServer

check_private_names()

_log = structlog.get_logger()
_Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
HEAD_BYTES_MAX = 16 * 1024
"""Size limit of a request head, as in Node.js. Heads are outside the memory budget, and hundreds may arrive
together.
"""
CLOSE_DELAY_S = 1.0
"""How long a client has to read the error response before its connection is dropped."""
KERNEL_BYTES = 64 * 1024
"""Most unsent bytes that the kernel buffers for a connection. By default it would buffer megabytes."""
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""The socket option for that limit. Python builds for old systems, such as conda's, lack the constant."""
LARGE_READ_BYTES, LARGE_TLS_BUFFERS_MAX = 32 * 1024, 256
"""After one read of `LARGE_READ_BYTES`, a TLS connection keeps up to 600 KiB of buffers until it closes. At most
`LARGE_TLS_BUFFERS_MAX` such connections (150 MiB) stay open. Others close after their response, and the clients
reconnect.
"""


def limit_unread_time(transport: asyncio.BaseTransport, limit_ms: int) -> None:
    """Have the kernel drop a connection whose client takes no data for this long.

    A small unread remainder does not pause writing, and closing the connection would wait for it forever.
    """
    if sys.platform == "linux" and (connection := transport.get_extra_info("socket")) is not None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, min(limit_ms, 2**31 - 1))


class Upgrade(web.StreamResponse):
    """A 101 response. Once it has been sent, `protocol` takes over the connection."""

    def __init__(self, protocol: asyncio.Protocol, headers: Mapping[str, str]) -> None:
        super().__init__(status=101, headers={"Connection": "upgrade", "Server": SERVER, **headers})
        self.protocol = protocol


class Connection(RequestHandler):
    """Extends aiohttp's protocol for one connection.

    `_head_timer` runs while a request head is incomplete, and `_write_timer` while the client does not read.
    """

    __slots__ = (
        *("_address", "_encrypted", "_has_large_buffers", "_remote", "_server"),
        *("_head_timeout_s", "_head_timer", "_write_timeout_s", "_write_timer"),
        *("_unchecked_bytes", "_unread_bytes", "reservation"),
        *("_batch", "_hot_task", "_is_parser_idle", "_last_data", "_pending_data"),
        *("_body", "_handler_task", "_is_half_closed", "_is_responding", "_received_s", "_response_count"),
        "_successor",
    )

    def __init__(self, server: GuardedServer, **options: Any) -> None:
        super().__init__(server, **options)
        self._server = server
        self._address: str | None = None
        self._unchecked_bytes = self._unread_bytes = 0
        self._encrypted = self._has_large_buffers = self._is_half_closed = self._is_responding = False
        self._received_s = 0.0
        self._response_count = 0
        self._body: StreamReader = EMPTY_PAYLOAD
        """The body of the last request that was parsed."""
        self._handler_task: asyncio.Task[Any] | None = None
        self._head_timeout_s = server.settings.header_timeout_ms / 1000
        self._write_timeout_s = server.settings.body_timeout_ms / 1000
        self._last_data = self._pending_data = b""
        """The last data received, if it may be a whole request; and the data that arrived during a hot-path request."""
        self._is_parser_idle = True
        """Whether all data given to the parser has been responded to, so that the parser may be bypassed. aiohttp
        itself becomes idle one event-loop iteration later, and by then a fast client has sent its next request.
        """
        self._successor: asyncio.Protocol | None = None
        """The protocol that gets all events after an upgrade. This object then only counts the connection."""
        self._hot_task: asyncio.Task[None] | None = None
        self._batch: Batch | None = None
        """The batch that holds the hot-path request. `_hot_task` then serves other connections too."""
        self._head_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Refuse the connection if it exceeds a limit. Otherwise start the deadline for its first request head."""
        peername = transport.get_extra_info("peername")
        self._remote = str(peername[0]) if isinstance(peername, tuple) else ""
        address = _address(peername)
        problem = self._server.admit(address)
        if problem is not None:
            stream = cast(asyncio.Transport, transport)  # uvloop's transport does not inherit from it
            stream.write(_raw(problem))
            stream.close()
            return
        self._address = address
        self.reservation = Reservation(self._server.budget, address)
        super().connection_made(transport)
        self._encrypted = transport.get_extra_info("sslcontext") is not None
        if self._encrypted:  # by default, TLS would buffer another 512 KiB before it reports a slow client
            cast(asyncio.Transport, transport).set_write_buffer_limits(UNCOUNTED_BYTES)
        # The option exists only on Linux. On macOS this server runs only in `trimaran.testing`.
        if sys.platform == "linux" and (connection := transport.get_extra_info("socket")) is not None:
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, KERNEL_BYTES)
        limit_unread_time(transport, self._server.settings.body_timeout_ms)
        self._server.clients.add(self)
        self._head_timer = self._loop.call_later(self._head_timeout_s, self.force_close)

    def data_received(self, data: bytes) -> None:
        """Pass data to the hot path or the parser. A head's deadline starts at its first byte and is never extended."""
        if not data:  # aiohttp calls this to resume parsing
            super().data_received(data)
            return
        if self._encrypted and not self._has_large_buffers and len(data) > LARGE_READ_BYTES:
            self._has_large_buffers = True
            self._server.large_tls_buffers += 1
        if self._successor is not None:
            self._successor.data_received(data)
            return
        self._received_s = self._loop.time()
        if self._hot_task is not None:
            self._buffer_pending(data)
            return
        may_bypass = self._is_parser_idle and not (self._paused or self._close or self._force_close)
        if may_bypass and (known := self._server.shortcuts.find(self._remote, data)) is not None:
            self._enter_hot_path(*known)
            return
        is_idle = (
            self._waiter is not None
            and not self._waiter.done()
            and (self._head_timer is None or not self._unchecked_bytes)
        )
        self._last_data = data if is_idle or self._is_parser_idle else b""
        self._is_parser_idle = False
        heads = self._request_count
        super().data_received(data)
        if self._request_count != heads:
            self._body = self._messages[-1][1]
            _cancel(self._head_timer)
            self._head_timer = None
        elif self._head_timer is None and self._waiter is not None and not self._waiter.done():
            self._head_timer = self._loop.call_later(self._head_timeout_s, self.force_close)
            self._unchecked_bytes = 0
        self._unchecked_bytes += len(data)
        if self._unchecked_bytes > UNCOUNTED_BYTES and not self._force_close:
            self._check_buffered(len(data))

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
        elif (
            self._messages or self._pending_data
        ):  # no probe fits into a response, and a pipelined receive would need one
            return False
        self._is_half_closed = True
        return True

    def _owes_response(self) -> bool:
        return self._hot_task is not None or self._response_count < self._request_count

    def _stop_waiting(self) -> None:
        self._server.drain.interrupt(self._hot_task or self._handler_task)

    def _buffer_pending(self, data: bytes) -> None:
        """Buffer the data that follows a hot-path request until its response has been sent."""
        self._pending_data += data
        if len(self._pending_data) <= UNCOUNTED_BYTES:
            return  # keep reading, or a disconnect would go unnoticed
        transport = cast(asyncio.Transport, self.transport)
        if self._reserve_unread(len(self._pending_data)):
            transport.pause_reading()
        else:  # the client would mistake an error for the response to the in-flight request, which may take effect
            self._server.meter.record_refusal(self.reservation.refusal().slug)
            transport.abort()

    def _reserve_unread(self, size: int) -> bool:
        """Change this connection's reservation for unread data to `size` bytes. Returns whether that succeeded."""
        is_reserved = self._server.budget.unread.swap(self._address or "", self._unread_bytes, size)
        if is_reserved:
            self._unread_bytes = size
        return is_reserved

    def _enter_hot_path(self, shortcut: Shortcut, key: str, body: bytes) -> None:
        _cancel(self._head_timer)
        self._head_timer = None
        self._request_in_progress = True
        if shortcut.account:
            self.reservation.transfer_to(shortcut.account)
        if key or shortcut.batching is None:
            self.start_alone(shortcut, key, body, time.monotonic())
        else:
            self._batch = self._server.batches.add(shortcut, self, body)
            self._hot_task = self._batch.task

    def start_alone(self, shortcut: Shortcut, key: str, body: bytes, started_s: float) -> None:
        """Serve a hot-path request in a task of its own."""
        self._batch = None
        self._hot_task = self._loop.create_task(self.serve_alone(shortcut, key, body, started_s))

    async def serve_alone(self, shortcut: Shortcut, key: str, body: bytes, started_s: float) -> None:
        """Serve a hot-path request, and count it as `api.http.meter.measure` counts all other requests."""
        self._batch = None
        status = ABANDONED
        result: bytes | ChunkedJson | web.Response
        try:
            if time_slice.is_used_up():
                await time_slice.wait_for_next()
            result = encode(await shortcut.serve(key, body, self.reservation), shortcut.media_type)
            status = shortcut.status
        except asyncio.CancelledError:
            return  # the connection is lost; a task that stored the error would form a reference cycle with it
        except Exception as error:
            result = self._refuse(to_problem(error, shortcut.message.method))
            status = result.status
        finally:
            self._server.meter.record_request(shortcut.route, status, time.monotonic() - started_s)
        self.respond(shortcut, result)

    def respond(self, shortcut: Shortcut, result: bytes | ChunkedJson | web.Response) -> None:
        """End a hot-path request with its encoded document, or with an error response.

        A response that may have to wait for the client gets a task of its own, so that it cannot delay a batch.
        """
        self._batch = None
        if self.transport is None or self.transport.is_closing():
            self._leave_hot_path()
        elif type(result) is bytes and len(result) <= UNCOUNTED_BYTES and not self._server.drain.begun.is_set():
            try:
                self.transport.write(raw_response(shortcut, result))
            except Exception as error:
                self._close_after(error)
            self.reservation.end()
            self._leave_hot_path()
        else:
            if not isinstance(result, web.Response):
                headers = RESPONSE_HEADERS[shortcut.media_type]
                result = web.Response(status=shortcut.status, body=result, headers=headers)
            self._hot_task = self._loop.create_task(self._respond_through_aiohttp(shortcut, result))

    def _refuse(self, problem: Problem) -> web.Response:
        """Count a refusal and return its response. Callers must not keep the problem: that would form a reference
        cycle.
        """
        self._server.meter.record_refusal(problem.slug)
        return problem.response()

    async def _respond_through_aiohttp(self, shortcut: Shortcut, response: web.Response) -> None:
        """Send an error, a large response or a closing response."""
        if self._request_factory is None or self._hot_task is None:  # the connection is lost
            return
        try:
            writer = StreamWriter(self, self._loop)
            request = self._request_factory(shortcut.message, EMPTY_PAYLOAD, self, writer, self._hot_task)
            sent, is_lost = await self.finish_response(request, response, None)
            if is_lost or not sent.keep_alive:
                self.force_close()
        except asyncio.CancelledError:
            return  # as in `serve_alone`
        except Exception as error:
            self._close_after(error)
        self._leave_hot_path()

    def _close_after(self, error: Exception) -> None:
        """Close the connection if a response cannot be sent. An unhandled exception would terminate the gateway."""
        _log.error("failed to send a response", exc_info=error)
        self.force_close()

    def _leave_hot_path(self) -> None:
        """Do aiohttp's bookkeeping for a finished request, and process the data that has arrived meanwhile."""
        self._hot_task = None
        self._request_in_progress = False
        if self._handler_waiter is not None and not self._handler_waiter.done():
            self._handler_waiter.set_result(None)
        if self.transport is None or self.transport.is_closing():
            return
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        if self._pending_data:
            data, self._pending_data = self._pending_data, b""
            if len(data) > UNCOUNTED_BYTES:
                self._reserve_unread(0)
                self.transport.resume_reading()
            self.data_received(data)
        if self._is_half_closed and not self._owes_response():
            self.force_close()

    def _process_keepalive(self) -> None:
        if self._hot_task is not None:
            self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        super()._process_keepalive()

    def _check_buffered(self, latest: int) -> None:
        """Check the buffered data against the head limit or the memory budget, and drop the connection if it is too
        much.
        """
        if self._head_timer is not None:
            if self._unchecked_bytes > HEAD_BYTES_MAX:
                remedy = "Send fewer and shorter headers."
                self._drop(
                    invalid("$", f"the request head exceeds {HEAD_BYTES_MAX} bytes", remedy, HEAD_BYTES_MAX, 431)
                )
            return
        self._unchecked_bytes = 0
        bodies = [payload for _, payload in self._messages]
        # otherwise its whole body is reserved already
        if self._current_request is not None and not self.reservation.size:
            bodies.append(self._current_request.content)
        unread = sum(getattr(body, "_size", 0) for body in bodies) + (latest if self._buffer_paused else 0)
        if not self._reserve_unread(unread):
            self._drop(self.reservation.refusal())

    def _drop(self, problem: Problem) -> None:
        """Send an error response and close the connection. Further input is discarded, so that the response arrives."""
        self._server.meter.record_refusal(problem.slug)
        self._messages.clear()
        if self.transport is not None:
            self.transport.write(_raw(problem))
            if self.transport.can_write_eof():
                self.transport.write_eof()
            else:
                self._loop.call_later(CLOSE_DELAY_S, self.transport.abort)
                self.transport.close()  # TLS stays open until the client has read everything
        self._force_close = True
        self._loop.call_later(CLOSE_DELAY_S, self.force_close)

    async def _handle_request(
        self, request: web.BaseRequest, start_time: float | None, request_handler: _Handler
    ) -> tuple[web.StreamResponse, bool]:
        """Handle a request, unless its target has a fragment.

        No legitimate client sends one. The part before the # would be served, while the signature might cover the rest.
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
        """Send a response. aiohttp's own errors become problem documents. During shutdown, the connection then
        closes.
        """
        if resp.status >= 400 and isinstance(resp, web.HTTPException):
            resp = from_http_exception(resp)
        body = resp.body if isinstance(resp, web.Response) and request.method != "HEAD" else None
        size = body.size or 0 if isinstance(body, Payload) else len(body or b"")
        if size > UNCOUNTED_BYTES and not self.reservation.resize(
            max(self.reservation.size, size), force=_must_be_sent(request)
        ):
            resp = self._refuse(self.reservation.refusal())
        elif self._encrypted and size > WRITE_BYTES and isinstance(body, bytes | bytearray | ChunkedJson):
            cast(web.Response, resp).body = SmallWrites(body)
        if self._server.drain.begun.is_set():
            resp.force_close()
        elif self._has_large_buffers and self._server.large_tls_buffers > LARGE_TLS_BUFFERS_MAX:
            resp.force_close()
            self._has_large_buffers = False
            self._server.large_tls_buffers = self._server.large_tls_buffers - 1
        self._is_responding = True
        result = await super().finish_response(request, resp, start_time)
        self._is_responding = False
        if isinstance(resp, Upgrade) and not result[1]:
            self._upgrade(resp.protocol)
        elif self._last_data and resp.keep_alive and is_exactly(self._last_data, request):
            self._is_parser_idle = True
            if isinstance(request, web.Request) and resp.status < 300:
                self._server.shortcuts.learn(self._remote, self._last_data, request)
        self._last_data = b""
        if self.reservation.size or self.reservation.account is not self.reservation.address:
            self.reservation.end()
        if self._unread_bytes:
            self._check_buffered(0)
        return result

    def _upgrade(self, successor: asyncio.Protocol) -> None:
        """Pass the connection to another protocol, and let aiohttp's tasks end without closing it."""
        if self.transport is None or self._is_half_closed or self._force_close or self._messages or self._paused:
            self.force_close()
            return
        _cancel(self._head_timer)
        self.keep_alive(False)
        self._successor = successor
        self._force_close = True
        successor.connection_made(self.transport)

    def pause_writing(self) -> None:
        """The client is not keeping up: abort the connection if it reads nothing within the body timeout."""
        if self._successor is not None:
            self._successor.pause_writing()
            return
        super().pause_writing()
        self._check_progress(inf)

    def _check_progress(self, unsent_before: float) -> None:
        if self.transport is None:
            return
        if (unsent := self.transport.get_write_buffer_size()) < unsent_before:
            self._write_timer = self._loop.call_later(self._write_timeout_s, self._check_progress, unsent)
        else:
            self.transport.abort()

    def resume_writing(self) -> None:
        """The client is reading again: cancel that deadline."""
        if self._successor is not None:
            self._successor.resume_writing()
            return
        super().resume_writing()
        _cancel(self._write_timer)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the timers and the hot-path request, and release the connection's reservations."""
        _cancel(self._head_timer)
        _cancel(self._write_timer)
        if self._batch is not None:
            self._batch.abandon(self)
        elif self._hot_task is not None:
            self._hot_task.cancel()
        if self._successor is not None:
            successor, self._successor = self._successor, None
            successor.connection_lost(None)
        super().connection_lost(exc)
        if self._hot_task is not None:
            self._batch = None
            self._leave_hot_path()
        self._messages.clear()  # they refer to this connection, and only the garbage collector would free the cycle
        self._body = EMPTY_PAYLOAD
        self._last_data = self._pending_data = b""
        if self._address is not None:
            self.reservation.end()
            self._reserve_unread(0)
            self._server.release(self._address)
        self._server.large_tls_buffers -= self._has_large_buffers
        self._server.clients.discard(self)
        if self._server.drain.begun.is_set() and not self._server.clients:
            self._server.drain.all_closed.set()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Respond to malformed HTTP, or to a failure outside all handlers, without echoing the request."""
        if status >= 500:
            _log.error("a request failed unexpectedly", exc_info=exc)
        title = "Internal server error" if status >= 500 else "The request is not valid HTTP"
        remedy = "Report it with the node's log." if status >= 500 else "Send HTTP/1.1 with short lines and headers."
        response = Problem(status, "http", title, f"{title}.", remedy=remedy).response()
        response.force_close()
        return response


def _must_be_sent(request: web.BaseRequest) -> bool:
    """Whether to send a response despite an exhausted budget: it may confirm a change, or it carries the metrics."""
    return request.method not in READ_METHODS or "Action" in request.query or request.path == "/metrics"


async def _refuse_fragment(_: web.BaseRequest) -> web.StreamResponse:
    return invalid("target", "it contains a #", "Encode it as %23, or remove it.").response()


def _address(peername: object) -> str:
    """Return the address that limits apply to. For IPv6 that is the /64 network, which one client usually owns."""
    if not isinstance(peername, tuple):
        return ""
    address = ipaddress.ip_address(str(peername[0]).partition("%")[0])
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((address, 64), strict=False))


def _raw(problem: Problem) -> bytes:
    """Return the raw response to a request that was not parsed. The connection closes after it."""
    body = msgspec.json.encode(problem.document)
    lines = (
        f"HTTP/1.1 {problem.status} {HTTPStatus(problem.status).phrase}",
        f"Content-Type: {CONTENT_TYPE}",
        "Retry-After: 1",
        "Connection: close",
        f"Content-Length: {len(body)}",
    )
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def _cancel(timer: asyncio.TimerHandle | None) -> None:
    if timer is not None:
        timer.cancel()
