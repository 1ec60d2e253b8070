"""Requests by HTTP or on the stream. Each is retried across the nodes under one key, so it takes effect once."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import random
import re
import ssl
import time
import weakref
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qs, quote, urlsplit

import msgspec
from msgspec.structs import replace

from trimaran import __version__
from trimaran.client.background import CONNECTIONS
from trimaran.client.credentials import TemporaryKey, find_key
from trimaran.client.errors import AccessDenied, APIError, Unencodable, without_password
from trimaran.client.pem import context_trusting
from trimaran.client.transport.attempts import (
    MSGPACK,
    RESPONSE_TIMEOUT_S,
    Request,
    RetryableError,
    attempt_by_http,
    basic,
    interpret,
)
from trimaran.client.transport.stream import Stream, StreamBrokenError
from trimaran.client.transport.streams import Streams, frame_for
from trimaran.client.transport.temporary_keys import KEY_EXPIRED, TemporaryKeys

if TYPE_CHECKING:
    import aiohttp

DEFAULT_URL = "http://127.0.0.1:7700,http://127.0.0.1:7701,http://127.0.0.1:7702"
"""The addresses of `trimaran local`."""
BACKOFF_S = 0.05
"""Backoff after every node has failed, multiplied by the number of attempts so far and capped at one second. It
is then shortened by up to half, so that clients that failed together do not retry together.
"""
_jitter = random.SystemRandom().uniform  # An application may have seeded the shared generator.
SECRET_CHARACTERS_MIN = 32
"""An invalid URL of this length may be a key, so no error quotes it."""
LOG_OUTAGE_AFTER_S = 1.0
"""Longer outages are logged, so that a program that is retrying does not appear to hang."""
FRAME_BYTES_MAX = 256 * 1024
"""Larger requests use HTTP, so that they do not delay the acks and lease extensions on the stream."""
ENCODING_ERRORS = (TypeError, UnicodeEncodeError, OverflowError, RecursionError)
_OPTIONS = {"Idempotency-Key": "idempotency_key", "traceparent": "traceparent", "tracestate": "tracestate"}
"""The option of a frame for each HTTP header."""
log = logging.getLogger("trimaran")


class Response(NamedTuple):
    """A decoded response. `is_repeat` is true if an earlier attempt, whose response was lost, may have taken effect."""

    document: Any
    is_repeat: bool


class Nodes:
    """The connections to a cluster's nodes. Each request goes first to the node that responded last."""

    def __init__(
        self,
        urls: str | None,
        access_key: str | TemporaryKey | None,
        ca_file: str | None,
        retry_timeout_s: float,
        media_type: str = MSGPACK,
        *,
        uses_stream: bool = False,
    ) -> None:
        """Validate the settings. Missing ones are read from the environment.

        Every node is tried at least once, even if `retry_timeout_s` is 0. `media_type` is the encoding of both requests
        and responses. `uses_stream` needs MessagePack.
        """
        given = urls or os.environ.get("TRIMARAN_URL") or DEFAULT_URL
        access_key = find_key(access_key)
        named = [url.strip().rstrip("/") for url in given.split(",") if url.strip()]
        self.urls = [_with_scheme(url, has_key=bool(access_key)) for url in named]
        for url in self.urls or [given]:
            if not _is_url(url):
                shown = repr(url) if len(url) < SECRET_CHARACTERS_MIN and "@" not in url else "****"
                raise ValueError(f"{shown} is not a valid node URL: give one or more, such as http://127.0.0.1:7700")
            if access_key and "@" in urlsplit(url).netloc:
                raise ValueError(
                    f"{without_password(url)} contains an access key, and another one is set or saved: remove the "
                    "one in the URL, and give the key that you want in TRIMARAN_KEY"
                )
        self.headers = {
            "Content-Type": media_type,
            "Accept": media_type,
            "User-Agent": f"trimaran-python/{__version__}",
        }
        self._codec: Any = msgspec.msgpack if media_type == MSGPACK else msgspec.json
        self.temporary_keys: TemporaryKeys | None = None
        if isinstance(access_key, TemporaryKey):
            self.temporary_keys = TemporaryKeys(access_key, self.urls)
        elif access_key:
            if ":" not in access_key:
                raise ValueError("the access key must have the form ID:SECRET")
            self.headers["Authorization"] = basic(access_key)
        self._ca_file = os.path.expanduser(ca_file or os.environ.get("TRIMARAN_CA", "").strip()) or None
        if self._ca_file and not Path(self._ca_file).is_file():
            raise ValueError(f"CA file {self._ca_file} not found: set ca or TRIMARAN_CA to the cluster's ca.crt")
        self._tls: ssl.SSLContext | None = None
        self.retry_timeout_s = retry_timeout_s
        self._http: aiohttp.ClientSession | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._uses_stream = uses_stream
        self._streams: Streams | None = None
        self._has_logged_outage = False
        self.old_node_seen_s = -math.inf
        """When a node last refused a field of a receive that its release does not know."""

    async def close(self) -> None:
        """Close the connections."""
        self._tls = None
        http, self._http = self._http, None
        streams, self._streams = self._streams, None
        if http is not None:
            self._finalizer.detach()
            await _close(http, streams, self.temporary_keys)

    async def stream(self, *, is_urgent: bool = False) -> Stream | None:
        """Return the stream for a subscription, opening it if necessary. None means that HTTP must be used.

        With `is_urgent`, a recent failure does not delay the next attempt to open it.
        """
        await self._session()
        return (
            None if self._streams is None else await self._streams.for_subscription(self.urls[0], is_urgent=is_urgent)
        )

    def accepts_carried_acks(self) -> bool:
        """Whether the preferred node is known to accept acks in a receive."""
        return self._streams is not None and self._streams.accepts_carried_acks(self.urls[0])

    def stop_carrying_acks(self) -> None:
        """Record that a node has rejected acks in a receive."""
        if self._streams is not None:
            self._streams.stop_carrying_acks()

    async def request(
        self,
        method: str,
        path: str,
        document: Any = None,
        *,
        idempotency_key: str | None = None,
        deduplicate: bool = True,
        only_new: bool = False,
        by_program: bool = False,
        trace: dict[str, str] | None = None,
        response_timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> Response:
        """Send a request, and retry on other nodes until it succeeds or the retry timeout passes.

        Args:
            method: The HTTP method.
            path: The path, including any query string.
            document: The request body.
            idempotency_key: Identifies the request across the caller's own retries. Defaults to a random key.
            deduplicate: Whether to send an idempotency key. Requests on receipts are safe to repeat without one.
            only_new: Whether to fail if the resource already exists.
            by_program: Whether definitions files must leave the created resource and the changed settings alone.
            trace: W3C Trace Context headers.
            response_timeout_s: How long to wait for each node's response.

        Raises:
            APIError: The cluster rejected the request.
            Unavailable: No node completed the request in time.
            Unencodable: `document` cannot be encoded.
        """
        wait_s = _wait_s(path, document)
        request = self.prepare(
            method,
            path,
            document,
            idempotency_key=idempotency_key,
            deduplicate=deduplicate,
            trace=trace,
            response_timeout_s=response_timeout_s + wait_s,
        )
        if wait_s:
            request.wait_until_s = time.monotonic() + wait_s
        if only_new:
            request.headers["If-None-Match"] = "*"
        if by_program:
            request.headers["Trimaran-Owner"] = "program"
        return await self.perform(request)

    def prepare(
        self,
        method: str,
        path: str,
        document: Any,
        *,
        idempotency_key: str | None = None,
        deduplicate: bool = True,
        trace: dict[str, str] | None = None,
        response_timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> Request:
        """Encode a request. See `request` for the arguments. Raises `Unencodable`."""
        headers = {name: value for name, value in trace.items() if value.isprintable()} if trace else {}
        if deduplicate and method != "GET":
            headers["Idempotency-Key"] = (
                os.urandom(16).hex() if idempotency_key is None else _header_value(idempotency_key)
            )
        try:
            data = None if document is None else self._codec.encode(document)
        except ENCODING_ERRORS as error:
            raise Unencodable(f"cannot encode the request, so nothing was sent: {error}") from error
        return Request(method, path, data, headers, response_timeout_s)

    async def perform(
        self, request: Request, *, failed: tuple[str, RetryableError] | None = None, is_repeat: bool = False
    ) -> Response:
        """Send an encoded request, with the retries and errors of `request`.

        Args:
            request: The request.
            failed: The URL and the failure of a first attempt that the caller has made.
            is_repeat: Whether the request may have taken effect already.
        """
        attempts = 0
        untrusted = 0
        first_failure_s = 0.0
        failures: dict[str, str] = {}
        while True:
            url = self.urls[0]
            attempts += 1
            if failed is not None:
                url, failure = failed
                failed = None
            else:
                try:
                    try:
                        document = await self._attempt(url, request)
                    except StreamBrokenError:  # The node may be healthy, so this does not count as an attempt.
                        is_repeat = True
                        document = await self._attempt_by_http(url, request)
                except RetryableError as error:
                    failure = error
                except APIError as rejection:
                    if is_repeat:
                        rejection.outcome = "unknown"
                    raise
                else:
                    self._has_logged_outage = False
                    return Response(document, is_repeat)
            failures[without_password(url)] = str(failure)
            is_repeat |= failure.is_unknown
            untrusted += failure.is_untrusted
            pause_s = failure.pause_s
            if not pause_s:
                _demote(self.urls, url)
                pause_s = 0.0 if attempts % len(self.urls) else min(BACKOFF_S * attempts, 1.0) * _jitter(0.5, 1)
            # The retry timeout starts at the first failure, so it excludes the wait of a long poll.
            first_failure_s = first_failure_s or time.monotonic()
            elapsed_s = time.monotonic() - first_failure_s
            has_tried_all = attempts >= len(self.urls) or failure.pause_s
            if (has_tried_all and elapsed_s + pause_s > self.retry_timeout_s) or untrusted >= len(self.urls):
                raise failure.final_error(failures, self.retry_timeout_s, "unknown" if is_repeat else "not_done")
            if LOG_OUTAGE_AFTER_S < elapsed_s < self.retry_timeout_s and not self._has_logged_outage:
                self._has_logged_outage = True
                cause = "the cluster limits the rate of requests" if failure.pause_s else "the cluster is unavailable"
                shown = without_password(url)
                log.warning("%s; retrying for up to %g s. %s: %s", cause, self.retry_timeout_s, shown, failure)
            await asyncio.sleep(pause_s)

    def tls_context(self) -> ssl.SSLContext:
        """Return the TLS settings. They are created once, because loading the system's certificates is slow."""
        if self._tls is None:
            self._tls = context_trusting(self._ca_file)
        return self._tls

    async def _attempt(self, url: str, request: Request) -> Any:
        """Send the request to one node. Raises `RetryableError` if a retry may succeed, and `APIError` otherwise."""
        await self._session()
        if self._streams is not None and (frame := frame_for(request)):
            kind, name, body = frame
            stream = self._streams.for_request(url)
            size = len(body) + len(request.path) + sum(map(len, request.headers.values()))
            if (
                stream is not None
                and kind not in stream.missing_features
                and size < min(FRAME_BYTES_MAX, stream.message_bytes_max // 2)
            ):
                options = {_OPTIONS[name]: value for name, value in request.headers.items() if name in _OPTIONS}
                return await stream.request(kind, name, msgspec.Raw(body), options, timeout_s=request.timeout_s)
        return await self._attempt_by_http(url, request)

    async def _attempt_by_http(self, url: str, request: Request) -> Any:
        http = await self._session()
        if self.temporary_keys is not None:
            return await self._attempt_with_temporary_key(http, self.temporary_keys, url, request)
        return await _send(http, url, request)

    async def _attempt_with_temporary_key(
        self, http: aiohttp.ClientSession, keys: TemporaryKeys, url: str, request: Request
    ) -> Any:
        """Send the request by HTTP, and again with a new key if its key expires before or during the request."""
        was_refused = False
        while True:
            key = await keys.get(http, url)
            try:
                document = await _send(http, url, request, key.authorization)
            except AccessDenied as denied:
                if denied.error_type != KEY_EXPIRED:
                    raise
                keys.discard(key)
                if was_refused:  # Even a new key has expired, so the nodes' clocks may differ.
                    raise RetryableError(str(denied), rejection=denied) from None
                was_refused = True
                continue
            # A node ends a long poll when its key expires.
            if not key.expires_s <= time.monotonic() < request.wait_until_s or (document or {}).get("messages"):
                return document
            was_refused = False
            request = self._with_remaining_wait(request)

    def _with_remaining_wait(self, request: Request) -> Request:
        """Shorten a long poll that is sent again. The idempotency key of a receive does not cover its wait."""
        wait_ms = max(0, round(1000 * (request.wait_until_s - time.monotonic())))
        path, count = re.subn(r"(?<=[?&]wait_ms=)\d+", str(wait_ms), request.path)
        if count:
            return replace(request, path=path)
        return replace(request, data=self._codec.encode(self._codec.decode(request.data) | {"wait_ms": wait_ms}))

    async def _session(self) -> aiohttp.ClientSession:
        """Return the HTTP session. A session is bound to its event loop, so each `asyncio.run` gets a new one."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            if self._loop is not None and self._loop.is_running():
                raise RuntimeError(
                    "this AsyncClient is in use by another event loop: create one per loop, or use Client"
                )
            await self.close()
            self._loop = loop
        if self._http is None:
            import aiohttp

            from trimaran.client.transport.resolver import Resolver

            tls = self.tls_context() if self._ca_file else True
            connector = aiohttp.TCPConnector(limit=0, ssl=tls, resolver=Resolver())
            self._http = aiohttp.ClientSession(headers=self.headers, connector=connector)
            keys = self.temporary_keys
            self._streams = Streams(self._http, keys, partial(_demote, self.urls)) if self._uses_stream else None
            CONNECTIONS[self] = loop
            self._finalizer: weakref.finalize[Any, Nodes] = weakref.finalize(
                self, _close_soon, loop, self._http, self._streams, keys
            )
            self._finalizer.atexit = False
        return self._http


async def _send(http: aiohttp.ClientSession, url: str, request: Request, authorization: str = "") -> Any:
    response, data = await attempt_by_http(http, url, request, authorization)
    return interpret(url, request.path, response.status, response.headers, data)


def _demote(urls: list[str], url: str) -> None:
    """Move a failed node to the end."""
    urls.sort(key=url.__eq__)


async def _close(http: aiohttp.ClientSession, streams: Streams | None, keys: TemporaryKeys | None) -> None:
    try:
        if streams is not None:
            await streams.close()
        if keys is not None:
            await keys.close()
    finally:
        await http.close()


def _close_soon(
    loop: asyncio.AbstractEventLoop, http: aiohttp.ClientSession, streams: Streams | None, keys: TemporaryKeys | None
) -> None:
    """Close the connections of a garbage-collected client. Safe to call from any thread."""
    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(lambda: loop.create_task(_close(http, streams, keys)))


def _wait_s(path: str, document: Any) -> float:
    """Return the long-poll time of a request, from `wait_ms` in its body or query string."""
    if isinstance(document, dict):
        wait_ms = document.get("wait_ms")
        return max(0, wait_ms) / 1000 if isinstance(wait_ms, int) else 0.0
    wait_ms_text = parse_qs(urlsplit(path).query).get("wait_ms", ["0"])[0] if "wait_ms" in path else "0"
    return int(wait_ms_text) / 1000 if wait_ms_text.isdecimal() else 0.0


def _with_scheme(url: str, *, has_key: bool) -> str:
    """Add http:// to HOST:PORT, unless that guess could send a key or a token over a network unencrypted."""
    address = re.fullmatch(r"([\w.-]+|\[[0-9a-fA-F:]+\]):\d+(/.*)?", url)
    if address is None:
        return url
    if has_key and not re.fullmatch(r"localhost|127(\.\d+){3}|\[::1\]", address[1]):
        raise ValueError(f"{url!r} has no scheme, and an access key is set: write https://{url} or http://{url}")
    return f"http://{url}"


def _is_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def _header_value(idempotency_key: str) -> str:
    """Encode an idempotency key as a valid header value. Empty and overlong keys are hashed."""
    name = quote(idempotency_key, safe="!*'();:@&=+$,/?#[]")
    return name if 0 < len(name) <= 255 else sha256(idempotency_key.encode()).hexdigest()
