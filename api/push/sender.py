"""Sends push requests. It checks the address of every connection, so neither DNS nor a URL's spelling evades that."""

from __future__ import annotations

import asyncio
import base64
import errno
import io
import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

import aiohttp
from aiohttp import web
from aiohttp.http import HttpProcessingError
from yarl import URL

from trimaran import __version__
from trimaran.api.push.allow_list import AllowList, Refusal
from trimaran.api.push.connector import READ_BYTES_MAX, BoundedConnector
from trimaran.api.push.endpoints import Endpoint, parse_url
from trimaran.api.push.own_ports import OwnPorts
from trimaran.api.push.responses import Kind, Result, result_of
from trimaran.client.transport.resolver import Resolver

RESPONSE_BYTES_MAX = 4096
"""A response's body is read only so that the connection can be reused. At this size, it is closed instead."""
RESPONSE_WAIT_S = 0.25
"""How long to wait for a response's body before closing the connection instead."""
KEEP_ALIVE_S = 1.5
"""Shorter than the idle timeout of common servers, so that none closes a connection just as a request is sent."""
CONNECT_SHARE = 0.9
"""The part of the timeout within which a connection must be made. This distinguishes it from a slow response."""

_HEADERS = {"user-agent": f"trimaran/{__version__}", "via": "1.1 trimaran", "accept-encoding": "identity"}
"""With Via, a node without access keys never takes a push request for that of a local program."""
_ERROR_NUMBERS = {refusal: 10_000 + position for position, refusal in enumerate(Refusal)}
"""aiohttp combines the errors for the addresses of a host into a new one, which keeps only their common number."""
_REFUSALS = {number: refusal for refusal, number in _ERROR_NUMBERS.items()}
_ERRORS = (aiohttp.ClientError, HttpProcessingError, OSError, ValueError)


class Destination:
    """An endpoint, prepared for requests. Credentials in its URL become an Authorization header."""

    def __init__(self, endpoint: Endpoint) -> None:
        url = parse_url(endpoint.url)
        self.endpoint = endpoint
        self.url = url.with_user(None)
        self.headers = _HEADERS | {name.lower(): text for name, text in endpoint.headers.items()}
        if url.raw_user or url.raw_password:
            credentials = base64.b64encode(f"{url.user or ''}:{url.password or ''}".encode()).decode()
            self.headers.setdefault("authorization", f"Basic {credentials}")


class Sender:
    """An HTTP client without redirects, cookies, decompression and proxies."""

    def __init__(self, allowed: AllowList, own_ports: OwnPorts) -> None:
        self._allowed = allowed
        self.own_ports = own_ports
        self._sessions: dict[str, aiohttp.ClientSession] = {}

    async def close(self) -> None:
        """Close all connections."""
        for session in self._sessions.values():
            await session.close()

    async def check_url(self, url: URL) -> Refusal | None:
        """Return the refusal that every request to `url` would get, if that is known without resolving its host."""
        await self.own_ports.refresh()
        try:
            return self._check(url.raw_host or "", url.port or 0, url.scheme)
        except ValueError:
            return self._allowed.check_scheme(is_https=url.scheme == "https")

    async def post(self, destination: Destination, headers: Mapping[str, str], body: bytes, timeout_s: float) -> Result:
        """Send one request. The destination's headers replace `headers`, whose names must be in lower case."""
        session = self._sessions.get(destination.url.scheme) or self._open_session(destination.url.scheme)
        timeout = aiohttp.ClientTimeout(timeout_s, CONNECT_SHARE * timeout_s, ceil_threshold=timeout_s + 1)
        data = body if len(body) <= aiohttp.payload.TOO_LARGE_BYTES_BODY else io.BytesIO(body)
        try:
            async with session.post(
                destination.url,
                data=data,
                headers={**headers, **destination.headers},
                allow_redirects=False,
                timeout=timeout,
            ) as response:
                if not response.content.is_eof():
                    await _discard_body(response)
                return result_of(response.status, response.headers.get("Retry-After", ""), time.time())
        except _ERRORS as error:
            return _result_of_error(error, timeout_s)

    def _check(self, host: str, port: int, scheme: str) -> Refusal | None:
        address = ip_address(host)
        refusal = self._allowed.check(address, is_https=scheme == "https")
        return Refusal.OWN_PORT if refusal is None and self.own_ports.includes(address, port) else refusal

    def _open_socket(self, scheme: str, info: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, (host, port, *_) = info
        if (refusal := self._check(host, port, scheme)) is not None:
            raise OSError(_ERROR_NUMBERS[refusal], refusal.value)
        return socket.socket(family, kind, protocol)

    def _open_session(self, scheme: str) -> aiohttp.ClientSession:
        connector = BoundedConnector(
            limit=0,
            keepalive_timeout=KEEP_ALIVE_S,
            # With asyncio's shared pool of threads, a few slow DNS lookups would delay all others.
            resolver=Resolver(),
            socket_factory=partial(self._open_socket, scheme),
        )
        session = self._sessions[scheme] = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            read_bufsize=RESPONSE_BYTES_MAX,
            max_field_size=READ_BYTES_MAX,
            max_headers=READ_BYTES_MAX,
        )
        return session


async def _discard_body(response: aiohttp.ClientResponse) -> None:
    with suppress(asyncio.IncompleteReadError, *_ERRORS):
        async with asyncio.timeout(RESPONSE_WAIT_S):
            await response.content.readexactly(RESPONSE_BYTES_MAX)


def _result_of_error(error: Exception, timeout_s: float) -> Result:
    match error:
        case aiohttp.ClientConnectorCertificateError():
            # The text after the comma names the host, and is left out.
            cause = getattr(error.certificate_error, "verify_message", "").partition(",")[0]
            return Result(Kind.UNREACHABLE, f"the certificate was rejected: {cause or 'it is invalid'}")
        case aiohttp.ClientSSLError():
            return Result(Kind.UNREACHABLE, "the TLS handshake failed")
        case aiohttp.ClientConnectorDNSError() | aiohttp.InvalidURL():
            return Result(Kind.UNREACHABLE, "the host name cannot be resolved")
        case aiohttp.ClientConnectorError(errno=int(number)) if number in _REFUSALS:
            return Result(Kind.BLOCKED, _REFUSALS[number].value)
        case aiohttp.ClientConnectorError(errno=int(number)) if number in errno.errorcode:
            return Result(Kind.UNREACHABLE, f"cannot connect: {os.strerror(number)}")
        case aiohttp.ClientConnectorError():
            refused = [
                f", and for one of its addresses, {each.value}" for each in Refusal if each.value in str(error.os_error)
            ]
            return Result(Kind.UNREACHABLE, "".join(["cannot connect to the host", *refused[:1]]))
        case aiohttp.ConnectionTimeoutError():
            return Result(Kind.UNREACHABLE, "cannot connect: timed out")
        case TimeoutError():
            return Result(Kind.FAILED, f"no response within {timeout_s:g} s")
        case aiohttp.ClientConnectionError() | OSError():
            return Result(Kind.FAILED, "the connection was closed before the response")
    return Result(Kind.FAILED, f"the response is not valid HTTP, or its headers exceed {READ_BYTES_MAX >> 10} KiB")


SENDER = web.AppKey("push_sender", Sender)
"""A gateway checks the URLs of new targets, and sends trial requests."""
