"""The part of a connection that serves requests on the hot path (`api.http.hot_path`), past aiohttp's parser."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, cast

import structlog
from aiohttp import web
from aiohttp.http_writer import StreamWriter
from aiohttp.streams import EMPTY_PAYLOAD

from trimaran.api.http.connection import Connection
from trimaran.api.http.encoder import ChunkedJson
from trimaran.api.http.hot_batches import Batch
from trimaran.api.http.hot_path import Shortcut, is_exactly, raw_response
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.meter import ABANDONED
from trimaran.api.http.problem import to_problem
from trimaran.api.http.request import RESPONSE_HEADERS, encode
from trimaran.cluster.runtime.time_slices import time_slice

if TYPE_CHECKING:
    from trimaran.api.http.server import GuardedServer

_log = structlog.get_logger()


class HotConnection(Connection):
    """Serves a request with a known head itself, one at a time, and passes all other data to aiohttp."""

    __slots__ = ("_batch", "_hot_task", "_is_parser_idle", "_last_data", "_pending_data")

    def __init__(self, server: GuardedServer, **options: Any) -> None:
        super().__init__(server, **options)
        self._last_data = self._pending_data = b""
        """The last data received, if it may be a whole request; and the data that arrived during a hot-path request."""
        self._is_parser_idle = True
        """Whether all data given to the parser has been responded to, so that the parser may be bypassed. aiohttp
        itself becomes idle one event-loop iteration later, and by then a fast client has sent its next request.
        """
        self._hot_task: asyncio.Task[None] | None = None
        self._batch: Batch | None = None
        """The batch that holds the hot-path request. `_hot_task` then serves other connections too."""

    # --- choosing the path --------------------------------------------------------------------------------------------

    def _on_request_data(self, data: bytes) -> None:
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
        super()._on_request_data(data)

    def _on_response_sent(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Learn the head of a request that aiohttp has served."""
        if self._last_data and response.keep_alive and is_exactly(self._last_data, request):
            self._is_parser_idle = True
            if isinstance(request, web.Request) and response.status < 300:
                self._server.shortcuts.learn(self._remote, self._last_data, request)
        self._last_data = b""

    def _buffer_pending(self, data: bytes) -> None:
        """Buffer the data that follows a hot-path request until its response has been sent."""
        self._pending_data += data
        if len(self._pending_data) <= UNCOUNTED_BYTES:
            return  # keep reading, or a disconnect would go unnoticed
        transport = cast(asyncio.Transport, self.transport)
        if self._reserve_unread(len(self._pending_data)):
            transport.pause_reading()
        else:
            # Send no error: the client would take it for the response to the request in flight, which may take effect.
            self._server.meter.record_refusal(self.reservation.refusal().slug)
            transport.abort()

    # --- serving ------------------------------------------------------------------------------------------------------

    def _enter_hot_path(self, shortcut: Shortcut, key: str, body: bytes) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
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
            return  # the connection is lost, as in `serve_alone`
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

    # --- closing ------------------------------------------------------------------------------------------------------

    def _process_keepalive(self) -> None:
        if self._hot_task is not None:
            self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        super()._process_keepalive()

    def _owes_response(self) -> bool:
        return self._hot_task is not None or super()._owes_response()

    def _has_pipelined_request(self) -> bool:
        return bool(self._pending_data) or super()._has_pipelined_request()

    def _stop_waiting(self) -> None:
        self._server.drain.interrupt(self._hot_task or self._handler_task)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Also cancel the hot-path request."""
        if self._batch is not None:
            self._batch.abandon(self)
        elif self._hot_task is not None:
            self._hot_task.cancel()
        super().connection_lost(exc)
        if self._hot_task is not None:
            self._batch = None
            self._leave_hot_path()
        self._last_data = self._pending_data = b""
