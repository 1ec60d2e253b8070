"""The part of a connection that serves requests on the hot path, past aiohttp's parser."""

import asyncio
import time
from functools import lru_cache
from http import HTTPStatus
from typing import Any, cast

import structlog
from aiohttp import web
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http_writer import StreamWriter
from aiohttp.streams import EMPTY_PAYLOAD

from trimaran.api.access.authentication import GRANT
from trimaran.api.access.checks import is_own_user
from trimaran.api.aws.endpoint import ACTION
from trimaran.api.gateway.submitter import Part
from trimaran.api.gateway.taskless import Taskless
from trimaran.api.hot_path import native, sns, sqs
from trimaran.api.hot_path.cached_route import CachedRoute, Content, Layout
from trimaran.api.hot_path.header_templates import KnownHead, RouteCache, is_exactly
from trimaran.api.http.connection import Connection
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.encoder import WRITE_BYTES
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.meter import ABANDONED, PROBLEM
from trimaran.api.http.server import GuardedServer
from trimaran.cluster.runtime.time_slices import time_slice

BODY_WAIT_S = 0.05
"""How long the hot path waits for the rest of a body that does not arrive with its head. Then aiohttp takes over."""
HEADERS_MAX = 40
"""Most headers of a head that is worth caching."""
_MAY_REPEAT = ("forwarded", "via", "x-forwarded-for")
"""Each proxy may add a line with one of these headers. No cached route reads their values, unless they are signed."""
_log = structlog.get_logger()


def cached_route_for(request: web.Request, prefixes: list[str]) -> CachedRoute | None:
    """Return a cached route for a request that aiohttp has served, or None if the hot path does not support it."""
    target = request.headers.get("X-Amz-Target")
    kind: type[CachedRoute] | None = native.KINDS.get(request.match_info.handler) if target is None else sqs.SqsRoute
    if request.get(ACTION) in sns.ACTIONS:
        kind = sns.SnsRoute
    signed = request.headers.get("Authorization", "").lower().partition("signedheaders=")[2]
    names = [name.lower() for name, _ in request.headers.items()]
    unique = [name for name in names if name not in _MAY_REPEAT or name in signed]
    if kind is None or (target and target not in sqs.TARGETS) or GRANT not in request or "?" in request.raw_path:
        return None
    if request[GRANT].access_index is None or len(names) > HEADERS_MAX or len(set(unique)) < len(unique):
        return None
    try:
        return kind(request, prefixes)
    except ValueError:
        return None


class HotConnection(Connection):
    """An HTTP connection that bypasses aiohttp for requests whose headers match a `CachedRoute`.

    The connection serves these requests itself, one at a time. It passes all other data to aiohttp.

    Small sends, publishes and acks need no task. For them, this class implements `api.gateway.taskless.Member`.
    """

    __slots__ = (
        *("_taskless", "_body_timer", "_hot_task", "_is_parser_idle", "_last_data", "_pending_data", "_route_cache"),
        *("_content", "_held_head", "_is_hot", "_layout", "_route", "_started_s", "_values", "submitter"),
        *("_is_own_user", "_last_size"),
    )

    def __init__(self, server: GuardedServer, route_cache: RouteCache, taskless: Taskless, **options: Any) -> None:
        super().__init__(server, **options)
        self._route_cache = route_cache
        self._taskless = taskless
        self._last_data = b""
        """The start of the data that aiohttp's parser has received since it was last idle. Once aiohttp has served the
        request in this data, the request's headers are cached, so that similar requests can bypass the parser.
        """
        self._last_size = 0
        """The size of all that data."""
        self._pending_data = b""
        """Received data that has not been passed to aiohttp's parser. It is either a request whose body is still
        arriving, or data that arrived behind the request that this connection is serving without aiohttp.
        """
        self._is_parser_idle = True
        """Whether all data given to the parser has been responded to, so that the parser may be bypassed. aiohttp
        itself becomes idle one event-loop iteration later, and by then a fast client has sent its next request.
        """
        self._is_hot = False
        self._is_own_user = False
        """Whether a check has found that the node's user or root has opened the connection."""
        self._layout: Layout | None = None
        self._hot_task: asyncio.Task[None] | None = None
        self._body_timer: asyncio.TimerHandle | None = None

    # --- choosing the path --------------------------------------------------------------------------------------------

    def _on_request_data(self, data: bytes) -> None:
        if self._is_hot:
            self._buffer_pending(data)
            return
        held = b"" if self._body_timer is None else self._pending_data
        may_bypass = self._is_parser_idle and not (self.writing_paused or self._close or self._force_close)
        known = may_bypass and (self._held_head if held else self._route_cache.find(self._remote, data, self._layout))
        if known and known[0].is_current() and (self._is_own_user or not known[0].needs_own_user or self._check_user()):
            route, values, head_bytes = known
            whole = held + data
            text = values[route.length_at]
            if text.isdecimal() and (length := int(text)) <= self._server.hot_bytes_max:
                missing = head_bytes + length - len(whole)
                if not missing:
                    body = whole[head_bytes:]
                    # As with aiohttp, a body that arrives with its head counts as unread data until its response.
                    is_reserved = length <= UNCOUNTED_BYTES or held or self._reserve_unread(length)
                    if is_reserved and route.accepts(values, body):
                        if held:
                            self._take_pending()
                        self._enter_hot_path(route, values, body)
                        return
                elif missing > 0 and (held or self._wait_for_body(known, length)):
                    self._pending_data = whole
                    return
        if held:  # separately, because aiohttp discards a valid request if the same read also has malformed data
            self._end_body_wait()
        self._parse(data)

    def _wait_for_body(self, known: KnownHead, length: int) -> bool:
        """Reserve memory for a body that is still arriving, and start its timer. Returns whether that succeeded."""
        if self._server.drain.begun.is_set():
            return False
        if length > UNCOUNTED_BYTES:
            route = known[0]
            if route.grant.key is not None:
                charge = self.reservation.claim if route.is_signed else self.reservation.transfer_to
                charge(route.grant.key.id)
            if not self.reservation.resize(length):
                self.reservation.end()
                return False
        self._end_head()
        self._held_head: KnownHead = known
        self._body_timer = self._loop.call_later(BODY_WAIT_S, self._end_body_wait)
        return True

    def _end_body_wait(self) -> None:
        """Pass the incomplete request to aiohttp, which makes its own reservation and enforces the body timeout."""
        self.reservation.end()
        self._parse(self._take_pending())

    def _check_user(self) -> bool:
        self._is_own_user = is_own_user(self.transport)
        return self._is_own_user

    def _take_pending(self) -> bytes:
        if self._body_timer is not None:
            self._body_timer.cancel()
            self._body_timer = None
        data, self._pending_data = self._pending_data, b""
        return data

    def _parse(self, data: bytes) -> None:
        is_idle = self._waiter is not None and not self._waiter.done()
        if self._is_parser_idle or (is_idle and (self._head_timer is None or not self._unchecked_bytes)):
            self._last_data = data[:UNCOUNTED_BYTES]
            self._last_size = 0
        elif self._last_data:
            self._last_data = (self._last_data + data[:UNCOUNTED_BYTES])[:UNCOUNTED_BYTES]
        self._last_size += len(data)
        self._is_parser_idle = False
        super()._on_request_data(data)

    def _on_response_sent(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """After aiohttp has served a request, cache its route, so that similar requests can bypass aiohttp."""
        is_small = (request.content_length or 0) <= INLINE_BYTES  # a larger body may have paused the parser
        may_bypass = is_small and response.keep_alive
        if may_bypass and self._last_data and is_exactly(self._last_data, self._last_size, request):
            self._is_parser_idle = True
            if isinstance(request, web.Request) and response.status < 300:
                self._route_cache.learn(self._remote, self._last_data, request)
        self._last_data = b""

    def _buffer_pending(self, data: bytes) -> None:
        """Buffer the data that follows a hot-path request until its response has been sent."""
        self._pending_data += data
        if len(self._pending_data) <= UNCOUNTED_BYTES:
            return  # keep reading, or a disconnect would go unnoticed
        transport = cast(asyncio.Transport, self.transport)
        body_bytes = len(self._content) if len(self._content) > UNCOUNTED_BYTES else 0
        if self._reserve_unread(body_bytes + len(self._pending_data)):
            transport.pause_reading()
        else:
            # Send no error: the client would take it for the response to the request in flight, which may take effect.
            self._server.meter.record_refusal(self.reservation.refusal().slug)
            transport.abort()

    # --- serving ------------------------------------------------------------------------------------------------------

    def _enter_hot_path(self, route: CachedRoute, values: list[str], body: bytes) -> None:
        if self._head_timer is not None:
            self._end_head()
        self._is_hot = True
        self._request_in_progress = True
        self._route = route
        self._layout = route.layout
        self._values = values
        self._content = body
        self._started_s: float | None = time.monotonic()
        self.submitter = route.submitter
        if (key := route.grant.key) is not None:
            self.reservation.transfer_to(key.id)
        if route.has_parts:
            self._taskless.add(self)
        else:
            self.run_in_task()

    def prepare(self) -> Part | None:
        """Decode the request into a `Part`. Return None if it needs a task."""
        return self._route.part(self._values, self._content)

    def run_in_task(self) -> None:
        """Start the request in a task, which runs at once until it waits for the cluster."""
        task = asyncio.Task(self._serve(), loop=self._loop, eager_start=True)
        if not task.done():  # otherwise it has responded, which may have started another task
            self._hot_task = task

    async def _serve(self) -> None:
        try:
            if time_slice.is_used_up():
                await time_slice.wait_for_next()
            self._respond(await self._route.serve(self._values, self._content, self.reservation))
        except asyncio.CancelledError:
            pass  # the connection is lost; a task that stored the error would form a reference cycle with it
        except Exception as error:
            self.fail(error)

    def succeed(self, part: Part, outcome: Any) -> None:
        """Respond with the outcome of the request's part."""
        self._respond(self._route.content(part, outcome))

    def fail(self, error: Exception) -> None:
        """Respond with an error, and count the error in the metrics."""
        response = self._route.refusal(error)
        self._count(response.status)
        self._server.meter.record_refusal(response[PROBLEM])
        self._hot_task = self._loop.create_task(self._respond_through_aiohttp(response))

    def _count(self, status: int) -> None:
        """Count the request once, as `api.http.meter.measure` counts all others."""
        if self._started_s is not None:
            self._server.meter.record_request(self._route.metric_label, status, time.monotonic() - self._started_s)
            self._started_s = None

    def _respond(self, content: Content) -> None:
        """Send a successful response. One that may have to wait for the client gets a task of its own."""
        route = self._route
        self._count(route.status)
        is_last = self._server.drain.begun.is_set() or (self._has_large_buffers and self._must_free_buffers())
        if is_last or type(content) is not bytes or len(content) > (WRITE_BYTES if self._encrypted else INLINE_BYTES):
            response = web.Response(status=route.status, body=content, headers=route.response_headers)
            if route.id_header:
                response.headers[route.id_header] = route.request_id(content)
            self._hot_task = self._loop.create_task(self._respond_through_aiohttp(response))
            return
        if self.transport is not None and not self.transport.is_closing():
            try:
                self.transport.write(raw_response(route, content))
            except Exception as error:
                self._close_after(error)
        if len(content) > UNCOUNTED_BYTES and self.writing_paused:
            self.reservation.resize(max(self.reservation.size, len(content)), force=True)
            self._hot_task = self._loop.create_task(self._leave_when_read())
            return
        self.reservation.end()
        self._leave_hot_path()

    async def _leave_when_read(self) -> None:
        """Keep the reservation of a response until its client reads it."""
        try:
            await StreamWriter(self, self._loop).drain()
        except asyncio.CancelledError, ConnectionError:
            return  # the connection is lost, as in `_serve`
        self.reservation.end()
        self._leave_hot_path()

    async def _respond_through_aiohttp(self, response: web.Response) -> None:
        """Send an error, a large response or a closing response."""
        assert self._hot_task is not None
        try:
            writer = StreamWriter(self, self._loop)
            request = self._server.request_factory(self._route.message, EMPTY_PAYLOAD, self, writer, self._hot_task)
            sent, is_lost = await self.finish_response(request, response, None)
            if is_lost or not sent.keep_alive:
                self.force_close()
        except asyncio.CancelledError:
            return  # the connection is lost, as in `_serve`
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
        self._content = b""
        self._is_hot = False
        self._request_in_progress = False
        if self._handler_waiter is not None and not self._handler_waiter.done():
            self._handler_waiter.set_result(None)
        if self.transport is None or self.transport.is_closing():
            return
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        if self._unread_bytes:
            self._reserve_unread(0)
        if self._pending_data:
            data = self._take_pending()
            if len(data) > UNCOUNTED_BYTES:
                self.transport.resume_reading()
            self.data_received(data)
        if self._is_half_closed and not self._owes_response():
            self.force_close()

    # --- closing ------------------------------------------------------------------------------------------------------

    def _process_keepalive(self) -> None:
        if self._is_hot or self._body_timer is not None:
            self._next_keepalive_close_time = self._loop.time() + self.keepalive_timeout
        super()._process_keepalive()

    def _owes_response(self) -> bool:
        return self._is_hot or super()._owes_response()

    def _has_pipelined_request(self) -> bool:
        return bool(self._pending_data) or super()._has_pipelined_request()

    def _stop_waiting(self) -> None:
        self._server.drain.interrupt(self._hot_task or self._handler_task)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Also cancel the hot-path request."""
        if self._hot_task is not None:
            self._hot_task.cancel()
        super().connection_lost(exc)
        self._take_pending()
        self._last_data = b""
        if self._is_hot:
            self._taskless.abandon(self)
            self._count(ABANDONED)
            self._leave_hot_path()


def raw_response(route: CachedRoute, content: bytes) -> bytes:
    """Return a complete keep-alive response with its body."""
    request_id = f"{route.id_header}: {route.request_id(content)}\r\n".encode() if route.id_header else b""
    head = _head(route, rfc822_formatted_time())
    return b"%b%bContent-Length: %d\r\n\r\n%b" % (head, request_id, len(content), content)


@lru_cache(maxsize=256)
def _head(route: CachedRoute, date: str) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in route.response_headers.items())
    return f"HTTP/1.1 {route.status} {HTTPStatus(route.status).phrase}\r\n{lines}Date: {date}\r\n".encode()
