"""Connections that read a bounded number of bytes besides a response's body, and that tell whether they were stale.

aiohttp bounds the headers of one response, but not the number of interim or surplus responses, or the framing of a
body. An endpoint could otherwise keep the pusher's CPU busy, and fill its memory, until the timeout.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError

READ_BYTES_MAX = 32 * 1024
FRAMING_FACTOR = 16
"""Each byte of a body allows this many on the connection. A chunk of one byte takes six."""


class BoundedHandler(ResponseHandler):
    """The protocol of one connection."""

    _requests = _bytes_read = 0

    @property
    def may_have_been_stale(self) -> bool:
        """Whether the connection has been reused, and nothing has arrived in response to the current request."""
        return self._requests > 1 and not self._bytes_read

    def set_response_params(self, **parameters: Any) -> None:
        """Begin a request. This runs in the task that sends it."""
        self._requests += 1
        self._bytes_read = 0
        CURRENT_HANDLER.set(self)
        super().set_response_params(**parameters)

    def data_received(self, data: bytes) -> None:
        """Parse as much as is allowed, and close the connection if there is more."""
        if not data:  # aiohttp continues with the bytes that it has kept while the reader was behind
            super().data_received(data)
        while data and (allowed := self._allowed_bytes()) > 0:
            # Parse a head separately. aiohttp discards a response if the same call fails to parse surplus bytes, such
            # as the body of a 204.
            head, end, _ = data[:allowed].partition(b"\r\n\r\n")
            size = allowed if self._is_in_body() else len(head) + len(end)
            super().data_received(data[:size])
            self._bytes_read += min(size, len(data))
            data = data[size:]
        if data and self.transport is not None:
            # The error fails only an incomplete response. One that has been parsed is still returned.
            self.set_exception(HttpProcessingError())
            self.transport.abort()

    def set_exception(self, *error: Any) -> None:
        """Fail the body too. aiohttp lets its reader wait until the timeout if the chunks are malformed."""
        if self._payload is not None and self._is_in_body():
            self._payload.set_exception(aiohttp.ClientPayloadError())
        super().set_exception(*error)

    def close(self) -> None:
        """Close the connection. Reset it if the request has unsent bytes and no response has begun.

        After a normal close, the kernel would keep sending those bytes, and they could arrive after a later request.
        A request that was sent completely is not reset, because the endpoint may still be writing its response.
        """
        if self.transport and not self._bytes_read and (opened := self.transport.get_extra_info("socket")):
            with suppress(ImportError, OSError, ValueError):
                import fcntl  # these modules do not exist on Windows
                import termios

                unsent_count = fcntl.ioctl(opened.fileno(), termios.TIOCOUTQ, bytes(4))
                if any(unsent_count):
                    opened.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    self.abort()
        super().close()

    def _is_in_body(self) -> bool:
        return self._payload is not None and not self._payload.is_eof()

    def _allowed_bytes(self) -> int:
        body_bytes = self._payload.total_bytes if self._payload is not None and self._is_in_body() else 0
        return READ_BYTES_MAX + FRAMING_FACTOR * body_bytes - self._bytes_read


CURRENT_HANDLER: ContextVar[BoundedHandler | None] = ContextVar("push_handler", default=None)
"""The connection of the current task's latest request."""


class BoundedConnector(aiohttp.TCPConnector):
    """A connector whose connections have a `BoundedHandler`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        handler: Callable[..., ResponseHandler] = BoundedHandler
        self._factory = partial(handler, loop=asyncio.get_running_loop())
