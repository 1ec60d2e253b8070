"""Classifies the result of a push request.

The `reason` text of a result never quotes the URL or the response, because both may contain secrets.
"""

from enum import Enum, auto
from http import HTTPStatus

import msgspec

from trimaran.common.retry_after import retry_after_s
from trimaran.storage.limits import RETRY_AFTER_MS_MAX


class Kind(Enum):
    """The meaning of a result for the message and for the endpoint."""

    DELIVERED = auto()
    REJECTED = auto()
    """The endpoint has rejected this particular message, for example with the status 400."""
    FAILED = auto()
    """The request has failed, for example with a 500 or a timeout. The message or the endpoint may be the cause."""
    UNAVAILABLE = auto()
    """The endpoint, or a proxy, has responded that it cannot serve requests."""
    UNREACHABLE = auto()
    """There was no connection, so the message cannot be the cause."""
    BLOCKED = auto()
    """This node has not sent the request, because the address is not allowed or the target cannot be decrypted."""
    GONE = auto()

    @property
    def has_reached_endpoint(self) -> bool:
        """Whether the request was sent, so that the result may depend on the message."""
        return self not in (Kind.UNREACHABLE, Kind.BLOCKED)


class Result(msgspec.Struct, frozen=True):
    """The result of one request."""

    kind: Kind
    reason: str
    status: int | None = None
    pause_ms: int = 0
    """The wait that the Retry-After header of a 429 or 503 response asks for. It may pause the whole target."""
    delay_ms: int = 0
    """The wait that the Retry-After header asks for with any other failure status. It delays only this message."""
    excerpt: str = ""
    """The first bytes of an error response's body. It is empty unless the operator has enabled such excerpts."""


OVERLOAD_STATUSES = (429, 502, 503, 504)
"""The statuses that may show an overloaded endpoint. Standard Webhooks recommends slowing down after them."""
_THROTTLING_STATUSES = (429, 503)
"""The statuses with which an endpoint refuses a request unhandled. For example, nginx's rate limiter uses 503."""
_KINDS = {
    **dict.fromkeys(range(200, 300), Kind.DELIVERED),
    **dict.fromkeys((400, 409, 413, 422), Kind.REJECTED),
    **dict.fromkeys((429, 502, 503), Kind.UNAVAILABLE),
    410: Kind.GONE,
}
_REASONS = {each.value: f"HTTP {each.value} {each.phrase}" for each in HTTPStatus}


def result_of(status: int, retry_after: str, now_s: float, date: str = "") -> Result:
    """Classify a response by its status, and by its headers Retry-After and Date. `now_s` is the Unix time."""
    reason = _REASONS.get(status) or f"HTTP {status}"
    if 300 <= status < 400:
        reason += ": redirects are not followed"
    kind = _KINDS.get(status, Kind.FAILED)
    has_wait = retry_after and kind not in (Kind.DELIVERED, Kind.GONE)
    wait_s = retry_after_s(retry_after, now_s, date) if has_wait else None
    wait_ms = round(min(1000 * (wait_s or 0), RETRY_AFTER_MS_MAX))
    if status in _THROTTLING_STATUSES:
        return Result(kind, reason, status, pause_ms=wait_ms)
    return Result(kind, reason, status, delay_ms=wait_ms)
