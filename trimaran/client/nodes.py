"""Requests to whichever node answers: repeated under one key until one does, so that each takes effect once."""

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
"""Where `trimaran local` serves."""
CONNECT_TIMEOUT_S = 2.0
"""A node that does not accept for so long is as good as down."""
RESPONSE_TIMEOUT_S = 15.0
"""How long a node may take to answer, beside what the request itself waits: longer than it holds any request."""
BACKOFF_S = 0.05
"""How long to wait after all nodes were asked in vain."""
LOG_OUTAGE_AFTER_S = 1.0
"""An outage that lasts longer is logged: without a word a program that waits looks like one that hangs."""
JSON, MSGPACK = "application/json", "application/msgpack"
_HOSTNAME_MISMATCH = (62, 64)
"""OpenSSL's codes for a certificate of another host, or of another address."""
log = logging.getLogger("trimaran")


class Response(NamedTuple):
    """What a node said. `is_repeat`: an earlier request may have taken effect already, without an answer."""

    document: Any
    is_repeat: bool


class _RetryableError(Exception):
    """A request that is worth another try."""

    def __init__(
        self,
        detail: str,
        *,
        is_unknown: bool = False,
        is_untrusted: bool = False,
        pause_s: float = 0.0,
        rejection: APIError | None = None,
    ) -> None:
        """is_unknown: it may have taken effect. is_stranger: the node's certificate is not trusted. pause_s: how long
        to wait for the same node."""
        super().__init__(detail.rstrip("."))
        self.is_unknown, self.is_untrusted, self.pause_s, self._rejection = is_unknown, is_untrusted, pause_s, rejection

    def final_error(
        self, failures: dict[str, str], retry_timeout_s: float, outcome: Literal["not_done", "unknown"]
    ) -> Exception:
        """What it comes to when there are no more tries."""
        if self._rejection is not None:
            return self._rejection
        details = "; ".join(f"{url}: {reason}" for url, reason in failures.items())
        if self.is_untrusted:
            return Unavailable(f"{details}.", outcome, failures)
        remedy = "Look whether the nodes run, and whether the client was given their URLs, or TRIMARAN_URL has them"
        return Unavailable(f"no node has done it within {retry_timeout_s:g} s. {details}. {remedy}.", outcome, failures)


class Nodes:
    """The nodes of a cluster. The one that answered last is asked first."""

    def __init__(
        self,
        urls: str | None,
        access_key: str | None,
        ca_file: str | None,
        retry_timeout_s: float,
        media_type: str = MSGPACK,
    ) -> None:
        """Where nothing is given, the environment says: TRIMARAN_URL, TRIMARAN_KEY, TRIMARAN_CA.

        patience_s: how long a request is repeated; every node is asked once in any case. form: of requests and answers.
        """
        given = urls or os.environ.get("TRIMARAN_URL") or DEFAULT_URL
        access_key = (access_key or os.environ.get("TRIMARAN_KEY", "")).strip()
        named = [url.strip().rstrip("/") for url in given.split(",") if url.strip()]
        self.urls = [_with_scheme(url, has_key=bool(access_key)) for url in named]
        for url in self.urls or [given]:
            if not _is_url(url):
                raise ValueError(
                    f"{url!r} is no URL, and names no nodes: give one or several like http://127.0.0.1:7700"
                )
        self._headers = {
            "Content-Type": media_type,
            "Accept": media_type,
            "User-Agent": f"trimaran-python/{__version__}",
        }
        self._encode = msgspec.msgpack.encode if media_type == MSGPACK else msgspec.json.encode
        if access_key:
            if ":" not in access_key:
                raise ValueError("an access key is given as ID:SECRET")
            self._headers["Authorization"] = "Basic " + base64.b64encode(access_key.encode()).decode()
        self._ca_file = os.path.expanduser(ca_file or os.environ.get("TRIMARAN_CA", "").strip()) or None
        if self._ca_file and not Path(self._ca_file).is_file():
            raise ValueError(f"there is no file {self._ca_file}: ca, or TRIMARAN_CA, names the cluster's ca.pem")
        self._retry_timeout_s = retry_timeout_s
        self._http: aiohttp.ClientSession | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._has_logged_outage = False

    async def close(self) -> None:
        """Let go of the connections."""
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
        """Have it done. Raises `APIError` and `Unavailable`.

        once: names the request, whoever repeats it. keyed: it must not take effect twice; what settles leases cannot.
        only_new: refuse it if there is one already. answer_s: how long a silent node is waited for.
        trace: headers of W3C's trace context.
        """
        headers = ({"If-None-Match": "*"} if only_new else {}) | (trace or {})
        if deduplicate and method != "GET":
            headers["Idempotency-Key"] = str(uuid4()) if idempotency_key is None else _header_value(idempotency_key)
        try:
            data = None if document is None else self._encode(document)
        except (TypeError, UnicodeEncodeError, OverflowError, RecursionError) as error:
            raise Unencodable(f"nothing was sent: {error}") from error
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
                self.urls.sort(key=url.__eq__)  # to the end
                pause_s = 0.0 if attempts % len(self.urls) else min(BACKOFF_S * attempts, 1.0)
            first_failure_s = (
                first_failure_s or time.monotonic()
            )  # since when: what the request itself waited does not count
            elapsed_s = time.monotonic() - first_failure_s
            has_tried_all = attempts >= len(self.urls) or failure.pause_s
            if (has_tried_all and elapsed_s + pause_s > self._retry_timeout_s) or untrusted >= len(self.urls):
                raise failure.final_error(failures, self._retry_timeout_s, "unknown" if is_repeat else "not_done")
            if LOG_OUTAGE_AFTER_S < elapsed_s < self._retry_timeout_s and not self._has_logged_outage:
                self._has_logged_outage = True
                log.warning(
                    "no node has an answer yet; trying on for %g s. %s: %s", self._retry_timeout_s, url, failure
                )
            await asyncio.sleep(pause_s)

    async def _attempt(
        self, method: str, url: str, path: str, data: bytes | None, headers: dict[str, str], response_timeout_s: float
    ) -> Any:
        """Ask one node. Raises `APIError`, and `_RetryableError` where it, or another one, is worth another try."""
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
        if response.status in (502, 503, 504):  # the first and the last are a proxy's, which does not know
            outcome = f" (outcome: {decoded['outcome']})" if "outcome" in decoded else ""
            raise _RetryableError(str(rejection).rstrip(".") + outcome, is_unknown=decoded.get("outcome") != "not_done")
        raise rejection

    async def _session(self) -> aiohttp.ClientSession:
        """The connections, which belong to a loop: another `asyncio.run` needs others."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            if self._loop is not None and self._loop.is_running():
                raise RuntimeError("an AsyncClient belongs to one event loop: make another one here, or use Client")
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
    """Close the connections of a client that was dropped, from whichever thread collects it."""
    with suppress(RuntimeError):  # the loop has ended
        loop.call_soon_threadsafe(lambda: loop.create_task(http.close()))


def _describe(error: Exception) -> str:
    """Say in plain words why a node gave no answer."""
    match error:
        case aiohttp.ClientConnectorCertificateError(certificate_error=ssl.SSLCertVerificationError() as cause):
            remedy = "name the file of its authority with --ca, or TRIMARAN_CA (in Python: ca=)"
            if cause.verify_code in _HOSTNAME_MISMATCH:
                remedy = "call the node by a name or address that is in it"
            return f"its certificate is not accepted: {cause.verify_message.rstrip('.')}: {remedy}"
        case aiohttp.ClientSSLError():
            return "it does not speak HTTPS: is it http://?"
        case aiohttp.ClientConnectorError(errno=errno.ECONNREFUSED):
            return "nothing listens there"
        case aiohttp.ServerDisconnectedError():
            return "it closed the connection without an answer: if it speaks HTTPS, say https://"
        case TimeoutError():
            return "no answer in time"
    return str(error) or type(error).__name__


def _wait_s(path: str, document: Any) -> float:
    """How long a request lets the node wait before it answers."""
    if isinstance(document, dict):
        wait_ms = document.get("wait_ms")
        return max(0, wait_ms) / 1000 if isinstance(wait_ms, int) else 0.0
    wait_ms_text = parse_qs(urlsplit(path).query).get("wait_ms", ["0"])[0] if "wait_ms" in path else "0"
    return int(wait_ms_text) / 1000 if wait_ms_text.isdecimal() else 0.0


def _with_scheme(url: str, *, has_key: bool) -> str:
    """Add http:// to HOST:PORT, unless that guess could send an access key over a network unencrypted."""
    found = re.fullmatch(r"([\w.-]+|\[[0-9a-fA-F:]+\]):\d+(/.*)?", url)
    if found is None:
        return url
    if has_key and not re.fullmatch(r"localhost|127(\.\d+){3}|\[::1\]", found[1]):
        raise ValueError(f"{url!r} has no scheme, and an access key is set: write https://{url} or http://{url}")
    return f"http://{url}"


def _is_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def _header_value(idempotency_key: str) -> str:
    """A name of the user's in the characters that a header may have."""
    name = quote(idempotency_key, safe="!*'();:@&=+$,/?#[]")
    return name if 0 < len(name) <= 255 else sha256(idempotency_key.encode()).hexdigest()


def _retry_after_s(retry_after: str) -> float:
    """What Retry-After says, as a number or as a date; a second if it cannot be read."""
    try:
        if retry_after.isdecimal():
            return float(retry_after)
        return max(0.1, (parsedate_to_datetime(retry_after) - datetime.now(UTC)).total_seconds())
    except (ValueError, TypeError):
        return 1.0


def _decode(response: aiohttp.ClientResponse, data: bytes) -> Any:
    """What a node said. What somebody else said, a proxy or another server, becomes a problem like a node's."""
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
        title = f"{response.url.origin()} is no node of Trimaran"
        raise api_error(
            response.status, {"title": title, "detail": str(decoded), "remedy": "Give the client a node's URL"}
        )
    return {"detail": str(decoded)}
