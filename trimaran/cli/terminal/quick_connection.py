"""Lets a command send a single request without importing aiohttp, which would take longer than the request."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from io import BytesIO
from types import SimpleNamespace
from typing import Any

from trimaran.client.transport.attempts import RetryableError, TransportUnusableError
from trimaran.client.transport.direct import DirectConnection, read_response

OPEN_S = 0.25
"""Time for the name lookup and the handshakes. After it, aiohttp takes over, which tries addresses in parallel."""


class QuickConnection(DirectConnection):
    """A direct connection that leaves all failures to connect to aiohttp, and also reads HTTP/1.0 and chunks."""

    makes_retries = False

    def open(self, url: str) -> bool:
        """Connect to a node. If this returns False, the caller must use `Nodes.perform` instead."""

        def connect() -> None:
            with suppress(RetryableError):
                self._connect(url)
            self.release()

        if url in self.unsupported or self._settings.temporary_key or not self.acquire():
            return False
        thread = threading.Thread(target=connect, daemon=True)  # a name lookup has no timeout
        thread.start()
        thread.join(OPEN_S)
        return not thread.is_alive() and self._socket is not None

    def _is_usable(self, connection: socket.socket, url: str) -> bool:
        return True  # it has just been opened

    def _read(self, connection: socket.socket) -> tuple[int, dict[str, str], bytes]:
        with connection.makefile("rb") as reader:
            if not (received := reader.peek()):
                raise EOFError
            with suppress(TransportUnusableError, EOFError):
                return read_response(BytesIO(received).read)
            from http.client import HTTPException, HTTPResponse  # slow to import

            source: Any = SimpleNamespace(makefile=lambda _: reader)
            try:
                with HTTPResponse(source) as response:
                    response.begin()
                    fields = {name.lower(): value for name, value in response.getheaders()}
                    if response.status < 200 or "content-encoding" in fields:
                        raise TransportUnusableError
                    return response.status, fields, response.read()
            except HTTPException as error:
                raise RetryableError(f"invalid HTTP response: {type(error).__name__}", is_unknown=True) from error
