"""Sends requests over HTTP with aiohttp. Unlike the other transports, this transport supports every request."""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import aiohttp

from trimaran.client.transport import attempts
from trimaran.client.transport.attempts import CONNECT_TIMEOUT_S, PIECE_BYTES, Request, connection_failure
from trimaran.client.transport.settings import Settings
from trimaran.common.pem import shared_system_context
from trimaran.common.resolver import Resolver


class _Upload(aiohttp.Payload):
    """A request body that is written in pieces, and calls `on_progress` after each piece."""

    _autoclose = True

    def __init__(self, data: bytes, on_progress: Callable[[], None]) -> None:
        super().__init__(data)
        self._data = data
        self._size = len(data)
        self._on_progress = on_progress

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return str(self._data, encoding, errors)

    async def write(self, writer: Any) -> None:
        if writer.transport is not None:
            attempts.limit_unsent(writer.transport.get_extra_info("socket"))
        view = memoryview(self._data)
        for start in range(0, len(view), PIECE_BYTES):
            await writer.write(view[start : start + PIECE_BYTES])
            await writer.drain()
            self._on_progress()


class HttpTransport:
    """A pool of connections, which is bound to the running event loop."""

    def __init__(self, settings: Settings) -> None:
        self._has_ca_file = bool(settings.ca_file)
        tls: ssl.SSLContext | bool = True  # aiohttp's default. It is left in place if all URLs are plain HTTP.
        if self._has_ca_file:
            tls = settings.tls_context()
        elif any(url.lower().startswith("https:") for url in settings.urls):
            tls = shared_system_context()
        connector = aiohttp.TCPConnector(limit=0, ssl=tls, resolver=Resolver())
        timeout = aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT_S)
        self.session = aiohttp.ClientSession(headers=settings.headers, connector=connector, timeout=timeout)

    async def send(self, url: str, request: Request) -> Any:
        """Make one attempt.

        The timeout restarts whenever a piece of the request or the response is transferred, so that a slow link is not
        mistaken for a dead node.
        """

        def restart_timeout() -> None:
            with suppress(RuntimeError):  # The request has already ended.
                timeout.reschedule(asyncio.get_running_loop().time() + request.timeout_s)

        data = request.data
        body = _Upload(data, restart_timeout) if data is not None and len(data) > PIECE_BYTES else data
        exchange = self.session.request(
            request.method, url + request.path, data=body, headers=request.headers, allow_redirects=False
        )
        pieces = []
        try:
            async with asyncio.timeout(request.timeout_s) as timeout, exchange as response:
                while not response.content.is_eof():
                    restart_timeout()
                    pieces.append(await response.content.readany())
                pieces.append(await response.read())
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            cause = error.certificate_error if isinstance(error, aiohttp.ClientConnectorCertificateError) else error
            raise connection_failure(cause, is_connecting=True, has_ca_file=self._has_ca_file) from error
        except aiohttp.ServerDisconnectedError as error:
            raise connection_failure(EOFError()) from error
        except (aiohttp.ClientError, TimeoutError, ConnectionError) as error:
            raise connection_failure(error) from error
        return attempts.interpret(url, request, response.status, response.headers, b"".join(pieces))
