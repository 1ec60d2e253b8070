"""Connections that read a bounded number of bytes for each request.

aiohttp bounds the headers of one response, but not the number of interim or surplus responses. An endpoint could
otherwise keep the pusher's CPU busy, and fill its memory, until the timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError

READ_BYTES_MAX = 32 * 1024


class _BoundedHandler(ResponseHandler):
    _bytes_left = READ_BYTES_MAX

    def set_response_params(self, **parameters: Any) -> None:
        self._bytes_left = READ_BYTES_MAX
        super().set_response_params(**parameters)

    def data_received(self, data: bytes) -> None:
        allowed = data[: self._bytes_left]
        self._bytes_left -= len(allowed)
        # Parse the head separately. aiohttp discards a response if the same call fails to parse surplus bytes, such as
        # the body of a 204.
        head, end, rest = allowed.partition(b"\r\n\r\n")
        super().data_received(head + end)
        if rest:
            super().data_received(rest)
        if len(allowed) < len(data) and self.transport is not None:
            # The error fails only an incomplete response. One that has been parsed is still returned.
            self.set_exception(HttpProcessingError())
            self.transport.abort()


class BoundedConnector(aiohttp.TCPConnector):
    """A connector whose connections close after `READ_BYTES_MAX` in response to one request."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        handler: Callable[..., ResponseHandler] = _BoundedHandler
        self._factory = partial(handler, loop=asyncio.get_running_loop())
