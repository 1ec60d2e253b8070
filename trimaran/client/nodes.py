"""The HTTP transport. It retries each request across the nodes with one idempotency key, so it takes effect once."""

from __future__ import annotations

import asyncio
import base64
import errno
import logging
import os
import re
import ssl
import time
import weakref
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qs, quote, urlsplit
from uuid import uuid4

import aiohttp
import msgspec

from trimaran import __version__
from trimaran.client.background import SESSIONS
from trimaran.client.errors import APIError, Unavailable, Unencodable, api_error

DEFAULT_URL = "http://127.0.0.1:7700,http://127.0.0.1:7701,http://127.0.0.1:7702"
"""The addresses of `trimaran local`."""
CONNECT_TIMEOUT_S = 2.0
"""A node that does not accept a connection within this time is treated as down."""
RESPONSE_TIMEOUT_S = 15.0
"""Response timeout, in addition to any long-poll time. It exceeds the time for which a node holds a request."""
BACKOFF_S = 0.05
"""Backoff after every node has failed, multiplied by the number of attempts so far and capped at one second."""
LOG_OUTAGE_AFTER_S = 1.0
"""Longer outages are logged, so that a program that is retrying does not appear to hang."""
JSON, MSGPACK = "application/json", "application/msgpack"
_HOSTNAME_MISMATCH = (62, 64)
"""OpenSSL's verification codes for a host name mismatch and an IP address mismatch."""
log = logging.getLogger("trimaran")


class Response(NamedTuple):
    """A decoded response. `is_repeat` is true if an earlier attempt, whose response was lost, may have taken effect."""

    document: Any
    is_repeat: bool


class _RetryableError(Exception):
    """An attempt failed, and the request should be retried."""

    def __init__(
        self,
        detail: str,
        *,
        is_unknown: bool = False,
        is_untrusted: bool = False,
        pause_s: float = 0.0,
        rejection: APIError | None = None,
    ) -> None:
        """Describe a failed attempt.

        Args:
            detail: The cause of the failure.
            is_unknown: Whether the attempt may have taken effect.
            is_untrusted: Whether the node's certificate failed verification.
            pause_s: If not zero, wait this long and retry the same node.
            rejection: The error to raise if this was the last attempt.
        """
        super().__init__(detail.rstrip("."))
        self.is_unknown, self.is_untrusted, self.pause_s, self._rejection = is_unknown, is_untrusted, pause_s, rejection

    def final_error(
        self, failures: dict[str, str], retry_timeout_s: float, outcome: Literal["not_done", "unknown"]
    ) -> Exception:
        """Return the exception to raise when no attempts are left."""
        if self._rejection is not None:
            return self._rejection
        details = "; ".join(f"{url}: {reason}" for url, reason in failures.items())
        if self.is_untrusted:
            return Unavailable(f"{details}.", outcome, failures)
        remedy = "Check that the nodes are running, and that the client's URLs or TRIMARAN_URL point to them"
        return Unavailable(
            f"no node completed the request within {retry_timeout_s:g} s. {details}. {remedy}.", outcome, failures
        )


class Nodes:
    """The connections to a cluster's nodes. Each request goes first to the node that responded last."""

    def __init__(
        self,
        urls: str | None,
        access_key: str | None,
        ca_file: str | None,
        retry_timeout_s: float,
        media_type: str = MSGPACK,
    ) -> None:
        """Validate the settings. Missing ones are read from TRIMARAN_URL, TRIMARAN_KEY and TRIMARAN_CA.

        Every node is tried at least once, even if `retry_timeout_s` is 0. `media_type` is the encoding of both requests
        and responses.
        """
        given = urls or os.environ.get("TRIMARAN_URL") or DEFAULT_URL
        access_key = (access_key or os.environ.get("TRIMARAN_KEY", "")).strip()
        named = [url.strip().rstrip("/") for url in given.split(",") if url.strip()]
        self.urls = [_with_scheme(url, has_key=bool(access_key)) for url in named]
        for url in self.urls or [given]:
            if not _is_url(url):
                raise ValueError(f"{url!r} is not a valid node URL: give one or more, such as http://127.0.0.1:7700")
        self._headers = {
            "Content-Type": media_type,
            "Accept": media_type,
            "User-Agent": f"trimaran-python/{__version__}",
        }
        self._encode = msgspec.msgpack.encode if media_type == MSGPACK else msgspec.json.encode
        if access_key:
            if ":" not in access_key:
                raise ValueError("the access key must have the form ID:SECRET")
            self._headers["Authorization"] = "Basic " + base64.b64encode(access_key.encode()).decode()
        self._ca_file = os.path.expanduser(ca_file or os.environ.get("TRIMARAN_CA", "").strip()) or None
        if self._ca_file and not Path(self._ca_file).is_file():
            raise ValueError(f"CA file {self._ca_file} not found: set ca or TRIMARAN_CA to the cluster's ca.pem")
        self._retry_timeout_s = retry_timeout_s
        self._http: aiohttp.ClientSession | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._has_logged_outage = False

    async def close(self) -> None:
        """Close the connections."""
        http, self._http = self._http, None
        if http is not None:
            self._finalizer.detach()
            await http.close()

    async def request(
        self,
        method: str,
        path: str,
        document: Any = None,
        *,
        idempotency_key: str | None = None,
        deduplicate: bool = True,
        only_new: bool = False,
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
            trace: W3C Trace Context headers.
            response_timeout_s: How long to wait for each node's response.

        Raises:
            APIError: The cluster rejected the request.
            Unavailable: No node completed the request in time.
            Unencodable: `document` cannot be encoded.
        """
        headers = ({"If-None-Match": "*"} if only_new else {}) | (trace or {})
        if deduplicate and method != "GET":
            headers["Idempotency-Key"] = str(uuid4()) if idempotency_key is None else _header_value(idempotency_key)
        try:
            data = None if document is None else self._encode(document)
        except (TypeError, UnicodeEncodeError, OverflowError, RecursionError) as error:
            raise Unencodable(f"cannot encode the request, so nothing was sent: {error}") from error
        wait_s = _wait_s(path, document)
        attempts, untrusted, is_repeat, first_failure_s = 0, 0, False, 0.0
        failures: dict[str, str] = {}
        while True:
            url, attempts = self.urls[0], attempts + 1
            try:
                document = await self._attempt(method, url, path, data, headers, response_timeout_s + wait_s)
            except _RetryableError as error:
                failure = error
            else:
                self._has_logged_outage = False
                return Response(document, is_repeat)
            failures[url] = str(failure)
            is_repeat |= failure.is_unknown
            untrusted += failure.is_untrusted
            pause_s = failure.pause_s
            if not pause_s:
                self.urls.sort(key=url.__eq__)  # Move the failed node to the end.
                pause_s = 0.0 if attempts % len(self.urls) else min(BACKOFF_S * attempts, 1.0)
            first_failure_s = (
                first_failure_s or time.monotonic()
            )  # The retry timeout starts at the first failure, so it excludes long-poll time.
            elapsed_s = time.monotonic() - first_failure_s
            has_tried_all = attempts >= len(self.urls) or failure.pause_s
            if (has_tried_all and elapsed_s + pause_s > self._retry_timeout_s) or untrusted >= len(self.urls):
                raise failure.final_error(failures, self._retry_timeout_s, "unknown" if is_repeat else "not_done")
            if LOG_OUTAGE_AFTER_S < elapsed_s < self._retry_timeout_s and not self._has_logged_outage:
                self._has_logged_outage = True
                log.warning(
                    "the cluster is unavailable; retrying for up to %g s. %s: %s", self._retry_timeout_s, url, failure
                )
            await asyncio.sleep(pause_s)

    async def _attempt(
        self, method: str, url: str, path: str, data: bytes | None, headers: dict[str, str], response_timeout_s: float
    ) -> Any:
        """Send the request to one node. Raises `_RetryableError` if a retry may succeed, and `APIError` otherwise."""
        http = await self._session()
        timeout = aiohttp.ClientTimeout(total=response_timeout_s, connect=CONNECT_TIMEOUT_S)
        try:
            async with http.request(
                method, url + path, data=data, headers=headers, timeout=timeout, allow_redirects=False
            ) as response:
                decoded = _decode(response, await response.read())
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise _RetryableError(_describe(error), is_untrusted=isinstance(error, ssl.CertificateError)) from error
        except (aiohttp.ClientError, TimeoutError, ConnectionError) as error:
            raise _RetryableError(_describe(error), is_unknown=True) from error
        if response.status < 300:
            return decoded
        rejection = api_error(response.status, decoded)
        if response.status == 429 and "Retry-After" in response.headers:
            raise _RetryableError(
                str(rejection), pause_s=_retry_after_s(response.headers["Retry-After"]), rejection=rejection
            )
        if response.status in (502, 503, 504):  # 502 and 504 come from a proxy, which cannot know the outcome.
            outcome = f" (outcome: {decoded['outcome']})" if "outcome" in decoded else ""
            raise _RetryableError(str(rejection).rstrip(".") + outcome, is_unknown=decoded.get("outcome") != "not_done")
        raise rejection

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
            tls = ssl.create_default_context(cafile=self._ca_file) if self._ca_file else True
            connector = aiohttp.TCPConnector(limit=0, ssl=tls)
            self._http = aiohttp.ClientSession(headers=self._headers, connector=connector)
            SESSIONS[self._http] = loop
            self._finalizer: weakref.finalize[Any, Nodes] = weakref.finalize(self, _close_soon, loop, self._http)
            self._finalizer.atexit = False
        return self._http


def _close_soon(loop: asyncio.AbstractEventLoop, http: aiohttp.ClientSession) -> None:
    """Close the session of a garbage-collected client. Safe to call from any thread."""
    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(lambda: loop.create_task(http.close()))


def _describe(error: Exception) -> str:
    """Describe a connection error for the user, with a remedy where possible."""
    match error:
        case aiohttp.ClientConnectorCertificateError(certificate_error=ssl.SSLCertVerificationError() as cause):
            remedy = "pass the CA certificate with --ca or TRIMARAN_CA (in Python: ca=)"
            if cause.verify_code in _HOSTNAME_MISMATCH:
                remedy = "use a host name or address that the certificate lists"
            return f"certificate verification failed: {cause.verify_message.rstrip('.')}: {remedy}"
        case aiohttp.ClientSSLError():
            return "TLS handshake failed: if the node serves plain HTTP, use http://"
        case aiohttp.ClientConnectorError(errno=errno.ECONNREFUSED):
            return "connection refused"
        case aiohttp.ServerDisconnectedError():
            return "connection closed without a response: if the node serves HTTPS, use https://"
        case TimeoutError():
            return "timed out"
    return str(error) or type(error).__name__


def _wait_s(path: str, document: Any) -> float:
    """Return the long-poll time of a request, from `wait_ms` in its body or query string."""
    if isinstance(document, dict):
        wait_ms = document.get("wait_ms")
        return max(0, wait_ms) / 1000 if isinstance(wait_ms, int) else 0.0
    wait_ms_text = parse_qs(urlsplit(path).query).get("wait_ms", ["0"])[0] if "wait_ms" in path else "0"
    return int(wait_ms_text) / 1000 if wait_ms_text.isdecimal() else 0.0


def _with_scheme(url: str, *, has_key: bool) -> str:
    """Add http:// to HOST:PORT, unless that guess could send an access key over a network unencrypted."""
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


def _retry_after_s(retry_after: str) -> float:
    """Parse a Retry-After header, which holds seconds or a date. Returns one second if it is invalid."""
    try:
        if retry_after.isdecimal():
            return float(retry_after)
        return max(0.1, (parsedate_to_datetime(retry_after) - datetime.now(UTC)).total_seconds())
    except (ValueError, TypeError):
        return 1.0


def _decode(response: aiohttp.ClientResponse, data: bytes) -> Any:
    """Decode a response body. Responses from proxies and other servers are converted to the API's error format."""
    if 300 <= response.status < 400:
        to = response.headers.get("Location", "elsewhere")
        return {"title": f"{response.url} redirects to {to}", "remedy": "Give the client that URL"}
    if not data and response.status < 300:
        return None
    try:
        decoded = msgspec.msgpack.decode(data) if response.content_type == MSGPACK else msgspec.json.decode(data)
    except msgspec.DecodeError:
        decoded = data[:200].decode(errors="replace")
    if isinstance(decoded, dict):
        return decoded
    if response.status < 300:
        title = f"{response.url.origin()} is not a Trimaran node"
        raise api_error(
            response.status, {"title": title, "detail": str(decoded), "remedy": "Give the client a node's URL"}
        )
    return {"detail": str(decoded)}
