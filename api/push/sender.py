"""Sends push requests. It checks the address of every connection, so neither DNS nor a URL's spelling evades that.

A request lasts until its response has ended, because many frameworks cancel a handler whose client has disconnected.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import io
import os
import socket
import time
from collections.abc import Mapping
from functools import partial

import aiohttp
from aiohttp import web
from aiohttp.http import HttpProcessingError
from msgspec.structs import replace
from yarl import URL

from trimaran import __version__
from trimaran.api.input.proxy import Proxy
from trimaran.api.push.address_checks import AddressChecks
from trimaran.api.push.allow_list import AllowList, Refusal
from trimaran.api.push.connector import CURRENT_HANDLER, READ_BYTES_MAX, BoundedConnector
from trimaran.api.push.endpoints import Endpoint, parse_url
from trimaran.api.push.own_ports import OwnPorts
from trimaran.api.push.responses import Kind, Result, result_of
from trimaran.client.pem import shared_system_context
from trimaran.client.transport.resolver import Resolver

BUFFER_BYTES = 4096
LARGE_BODY_BYTES = 64 * 1024
LARGE_BODY_BYTES_PER_S = 8 * 1024 * 1024
"""The rate at which all responses together are read beyond `LARGE_BODY_BYTES` each. It bounds their CPU time."""
KEEP_ALIVE_S = 1.5
"""Shorter than the idle timeout of common servers, so that few close a connection just as a request is sent."""
STALE_S = 1.0
"""A reused connection that closes this soon, without a response, was probably closed before the request arrived."""
CONNECT_SHARE = 0.9
"""The part of the timeout within which a connection must be made. This distinguishes it from a slow response."""
TCP_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 6}
"""NAT gateways and load balancers forget a silent connection, some of them after a minute."""

_HEADERS = {"via": "1.1 trimaran", "accept-encoding": "identity"}
"""With Via, a node without access keys never takes a push request for that of a local program."""
_USER_AGENT = f"trimaran/{__version__}"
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
        own = {} if endpoint.sns else endpoint.headers  # the content type of SNS depends on the kind of request
        self.headers = _HEADERS | {name.lower(): text for name, text in own.items()}
        if url.raw_user or url.raw_password:
            credentials = base64.b64encode(f"{url.user or ''}:{url.password or ''}".encode()).decode()
            self.headers.setdefault("authorization", f"Basic {credentials}")


class Sender:
    """An HTTP client without redirects, cookies and decompression. It ignores the proxy variables."""

    def __init__(
        self, allowed: AllowList, own_ports: OwnPorts, proxy: Proxy | None = None, excerpt_bytes: int = 0
    ) -> None:
        """`excerpt_bytes` is how much of a failed response's body a result has."""
        self.own_ports = own_ports
        self._checks = AddressChecks(allowed, own_ports)
        self._proxy = proxy
        self._excerpt_bytes = excerpt_bytes
        self._sessions: dict[tuple[str, bool], aiohttp.ClientSession] = {}
        self._next_read_s = 0.0

    async def close(self) -> None:
        """Close all connections."""
        for session in self._sessions.values():
            await session.close()

    async def check_url(self, url: URL) -> Refusal | None:
        """Return the refusal that every request to `url` would get, if that is known without resolving its host."""
        await self.own_ports.refresh()
        return self._checks.check_unresolved(url)

    async def post(self, destination: Destination, headers: Mapping[str, str], body: bytes, timeout_s: float) -> Result:
        """Send one request. The destination's headers replace `headers`, whose names must be in lower case."""
        began_s = time.monotonic()
        url = destination.url
        headers = {"user-agent": _USER_AGENT, **headers, **destination.headers}
        if self._proxy is not None:
            if (refusal := await self._checks.check_for_proxy(url)) is not None:
                return Result(Kind.BLOCKED, refusal.value)
            if url.scheme == "http":  # with HTTPS, the request's own headers reach only the endpoint
                headers |= self._proxy.headers
        CURRENT_HANDLER.set(None)
        try:
            try:
                return await self._exchange(url, headers, body, began_s + timeout_s, reuses=True)
            except (aiohttp.ClientConnectionError, ConnectionError):
                handler = CURRENT_HANDLER.get()
                is_early = time.monotonic() - began_s < min(STALE_S, timeout_s / 2)
                if not (handler is not None and handler.may_have_been_stale and is_early):
                    raise
            return await self._exchange(url, headers, body, began_s + timeout_s, reuses=False)
        except _ERRORS as error:
            result = _result_of_error(error, timeout_s)
            is_proxy_down = self._proxy is not None and _is_connect_error_of(error, self._proxy.url)
            return replace(result, reason=f"the proxy: {result.reason}") if is_proxy_down else result

    async def _exchange(
        self, url: URL, headers: Mapping[str, str], body: bytes, deadline_s: float, *, reuses: bool
    ) -> Result:
        session = self._sessions.get((url.scheme, reuses)) or self._open_session(url.scheme, reuses=reuses)
        left_s = max(deadline_s - time.monotonic(), 0.001)
        async with session.post(
            url,
            data=body if len(body) <= aiohttp.payload.TOO_LARGE_BYTES_BODY else io.BytesIO(body),
            headers=headers,
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(left_s, CONNECT_SHARE * left_s, ceil_threshold=left_s + 1),
            proxy=self._proxy and self._proxy.url,
            proxy_headers=self._proxy and self._proxy.headers,
        ) as response:
            result = result_of(response.status, response.headers.get("Retry-After", ""), time.time())
            if self._proxy is not None and response.status == 407:
                return _refused_by_proxy(response.status)
            # A proxy's own error page can quote the request, with the node's credentials for that proxy.
            is_hidden = result.kind is Kind.DELIVERED or "proxy-authorization" in headers
            is_compressed = response.headers.get("Content-Encoding", "identity") != "identity"
            excerpt_bytes = 0 if is_hidden or is_compressed else self._excerpt_bytes
            if response.content.is_eof() and not excerpt_bytes:
                return result
            excerpt, is_broken = await self._read_body(response.content, excerpt_bytes)
        if is_broken and result.kind is Kind.DELIVERED:
            return Result(Kind.FAILED, f"{result.reason}, but the response broke off", result.status)
        return replace(result, excerpt=excerpt.decode(errors="replace"))

    async def _read_body(self, content: aiohttp.StreamReader, excerpt_bytes: int) -> tuple[bytes, bool]:
        """Read a body until it ends or the timeout passes. Return its start, and whether it has broken off."""
        excerpt = b""
        try:
            while data := await content.readany():
                excerpt += data[: excerpt_bytes - len(excerpt)]
                if content.total_bytes > LARGE_BODY_BYTES:
                    now_s = time.monotonic()
                    self._next_read_s = max(self._next_read_s, now_s) + len(data) / LARGE_BODY_BYTES_PER_S
                    await asyncio.sleep(self._next_read_s - now_s)
        except TimeoutError:
            pass
        except _ERRORS:
            return excerpt, not content.is_eof()
        return excerpt, False

    def _open_socket(self, scheme: str, info: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, (host, port, *_) = info
        if self._proxy is None and (refusal := self._checks.check(host, port, scheme)) is not None:
            raise OSError(_ERROR_NUMBERS[refusal], refusal.value)
        opened = socket.socket(family, kind, protocol)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_KEEPALIVE.items():
            if hasattr(socket, name):  # macOS lacks the first
                opened.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return opened

    def _open_session(self, scheme: str, *, reuses: bool) -> aiohttp.ClientSession:
        uses_tls = scheme == "https" or (self._proxy is not None and self._proxy.url.scheme == "https")
        connector = BoundedConnector(
            limit=0,
            ssl=shared_system_context() if uses_tls else True,
            **({"keepalive_timeout": KEEP_ALIVE_S} if reuses else {"force_close": True}),
            # With asyncio's shared pool of threads, a few slow DNS lookups would delay all others.
            resolver=Resolver(),
            socket_factory=partial(self._open_socket, scheme),
        )
        session = self._sessions[scheme, reuses] = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            read_bufsize=BUFFER_BYTES,
            max_field_size=READ_BYTES_MAX,
            max_headers=READ_BYTES_MAX,
        )
        return session


def _is_connect_error_of(error: Exception, url: URL) -> bool:
    return isinstance(error, aiohttp.ClientConnectorError) and (error.host, error.port) == (url.raw_host, url.port)


def _refused_by_proxy(status: int) -> Result:
    return Result(Kind.UNREACHABLE, f"the proxy has not passed the request on: {result_of(status, '', 0).reason}")


def _result_of_error(error: Exception, timeout_s: float) -> Result:
    match error:
        case aiohttp.ClientHttpProxyError():
            return _refused_by_proxy(error.status)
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
