"""One attempt of a request at one node, and the meaning of its response or failure, on any kind of connection."""

from __future__ import annotations

import base64
import errno
import ssl
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import urlsplit

import msgspec

from trimaran.client.errors import APIError, Unavailable, api_error, without_password

if TYPE_CHECKING:
    import aiohttp

CONNECT_TIMEOUT_S = 2.0
"""A node that does not accept a connection within this time is treated as down."""
RESPONSE_TIMEOUT_S = 15.0
"""Response timeout, in addition to any long-poll time. It exceeds the time for which a node holds a request."""
JSON = "application/json"
MSGPACK = "application/msgpack"
_HOSTNAME_MISMATCH = (62, 64)
"""OpenSSL's verification codes for a host name mismatch and an IP address mismatch."""


class Request(msgspec.Struct):
    """An encoded request. Every attempt sends the same bytes under the same idempotency key."""

    method: str
    path: str
    data: bytes | None
    headers: dict[str, str]
    timeout_s: float
    """How long one node may take to respond, or to take or send the next piece of a large body."""
    wait_until_s: float = 0.0
    """For a long poll, the monotonic time at which its wait ends."""


class RetryableError(Exception):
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
        self.is_unknown = is_unknown
        self.is_untrusted = is_untrusted
        self.pause_s = pause_s
        self._rejection = rejection

    def final_error(
        self, failures: dict[str, str], retry_timeout_s: float, outcome: Literal["not_done", "unknown"]
    ) -> Exception:
        """Return the exception to raise when no attempts are left."""
        if self._rejection is not None:
            self._rejection.outcome = outcome
            return self._rejection
        details = "; ".join(f"{url}: {reason}" for url, reason in failures.items())
        if self.is_untrusted:
            return Unavailable(f"{details}.", outcome, failures)
        remedy = "Check that the nodes are running, and that the client's URLs or TRIMARAN_URL point to them"
        return Unavailable(
            f"no node completed the request within {retry_timeout_s:g} s. {details}. {remedy}.", outcome, failures
        )


def basic(access_key: str) -> str:
    """Return the Authorization header for ID:SECRET."""
    return "Basic " + base64.b64encode(access_key.encode()).decode()


async def attempt_by_http(
    http: aiohttp.ClientSession, url: str, request: Request, authorization: str = ""
) -> tuple[aiohttp.ClientResponse, bytes]:
    """Send a request to one node, and return the response with its body. Raises `RetryableError`."""
    import aiohttp

    from trimaran.client.transport import progress

    try:
        return await progress.exchange(
            *(http, request.method, url + request.path, request.data, request.timeout_s),
            headers=request.headers | {"Authorization": authorization} if authorization else request.headers,
            timeout=aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT_S),
            allow_redirects=False,
        )
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        cause = error.certificate_error if isinstance(error, aiohttp.ClientConnectorCertificateError) else error
        raise RetryableError(
            describe(cause, is_connecting=True), is_untrusted=isinstance(error, ssl.CertificateError)
        ) from error
    except aiohttp.ServerDisconnectedError as error:
        raise RetryableError(describe(EOFError()), is_unknown=True) from error
    except (aiohttp.ClientError, TimeoutError, ConnectionError) as error:
        raise RetryableError(describe(error), is_unknown=True) from error


def interpret(url: str, path: str, status: int, headers: Mapping[str, str], data: bytes) -> Any:
    """Decode an HTTP response. Raises `RetryableError` if a retry may succeed, and `APIError` for other failures.

    `headers` must accept lower-case names.
    """
    document = _decode(url, path, status, headers, data)
    if status < 300:
        return document
    retry_after = headers.get("retry-after")
    raise failure(status, document, None if retry_after is None else _retry_after_s(retry_after))


def failure(status: int, problem: dict[str, Any], retry_after_s: float | None) -> RetryableError | APIError:
    """Return the exception for an error response."""
    rejection = api_error(status, problem)
    if status == 429 and retry_after_s is not None:
        return RetryableError(str(rejection), pause_s=retry_after_s, rejection=rejection)
    if status in (502, 503, 504):  # 502 and 504 come from a proxy, which cannot know the outcome.
        outcome = f" (outcome: {problem['outcome']})" if "outcome" in problem else ""
        return RetryableError(str(rejection).rstrip(".") + outcome, is_unknown=problem.get("outcome") != "not_done")
    return rejection


def describe(error: BaseException, *, is_connecting: bool = False) -> str:
    """Describe a connection error for the user, with a remedy where possible.

    A blocking send calls this in the caller's thread, where a signal handler could interrupt an import of aiohttp.
    """
    match error:
        case ssl.SSLCertVerificationError():
            remedy = "pass the CA certificate with --ca or TRIMARAN_CA (in Python: ca=)"
            if error.verify_code in _HOSTNAME_MISMATCH:
                remedy = "use a host name or address that the certificate lists"
            return f"certificate verification failed: {error.verify_message.rstrip('.')}: {remedy}"
        case ssl.SSLError() if is_connecting:
            return "TLS handshake failed: if the node serves plain HTTP, use http://"
        case OSError(errno=errno.ECONNREFUSED):
            return "connection refused"
        case EOFError():
            return "connection closed without a response: if the node serves HTTPS, use https://"
        case TimeoutError():
            return "timed out"
    return str(error) or type(error).__name__


def _retry_after_s(retry_after: str) -> float:
    """Parse a Retry-After header, which holds seconds or a date. Returns one second if it is invalid."""
    from email.utils import parsedate_to_datetime

    try:
        if retry_after.isdecimal():
            return float(retry_after)
        return max(0.1, (parsedate_to_datetime(retry_after) - datetime.now(UTC)).total_seconds())
    except (ValueError, TypeError):
        return 1.0


def _decode(url: str, path: str, status: int, headers: Mapping[str, str], data: bytes) -> Any:
    """Decode a response body. Responses from proxies and other servers are converted to the API's error format."""
    if 300 <= status < 400:
        to = headers.get("location", "elsewhere")
        return {"title": f"{without_password(url)}{path} redirects to {to}", "remedy": "Give the client that URL"}
    if not data and status < 300:
        return None
    try:
        is_msgpack = headers.get("content-type", "").startswith(MSGPACK)
        decoded = msgspec.msgpack.decode(data) if is_msgpack else msgspec.json.decode(data)
    except msgspec.DecodeError:
        decoded = data[:200].decode(errors="replace")
    if isinstance(decoded, dict):
        return decoded
    if status < 300:
        parts = urlsplit(url)
        title = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]} is not a Trimaran node"
        raise api_error(status, {"title": title, "detail": str(decoded), "remedy": "Give the client a node's URL"})
    return {"detail": str(decoded)}
