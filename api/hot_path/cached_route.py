"""What the hot path caches for one header template: the authenticated caller, and the route that serves it.

A cached route passes each request's body to the same functions as the route's ordinary handler.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from aiohttp import web
from multidict import CIMultiDict, CIMultiDictProxy, istr

from trimaran.api.access import sigv4
from trimaran.api.access.authentication import GRANT, SERVICE
from trimaran.api.access.checks import http_request
from trimaran.api.gateway.batcher import Part
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.encoder import ChunkedJson
from trimaran.api.http.memory_budget import Reservation

Headers = CIMultiDict[str]
Content = bytes | ChunkedJson
Layout = Callable[[str], re.Match[str] | None]
"""A function that splits a request head into its fixed text and its varying values (`header_templates._layout_of`)."""


class CachedRoute(ABC):
    """Serves the requests that have one header template."""

    status = 200
    metric_label: str
    """The value of the label `route` under which its requests are counted."""
    response_headers: Mapping[str, str]
    id_header = ""
    """The response header for a new request id, if there is one."""
    may_batch = False
    reads_headers = True
    """Whether `part` and `serve` need the varying headers."""
    layout: Layout | None = None

    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        """Cache the caller and the route of `request`. `prefixes` has the text before each varying header value.

        Raises `ValueError` if the request cannot be cached: its Content-Length, or the signature that authenticates it,
        is not among the varying values.
        """
        # Drop the headers: a response does not need them, and a hundred short ones would take 25 KiB.
        self.message = request._message._replace(headers=CIMultiDictProxy(Headers()), raw_headers=())
        self.grant = request[GRANT]
        self.app = request.app
        self.client = request.app[CLIENT]
        names = [prefix.partition(":")[0].lower() for prefix in prefixes]
        self.length_at = names.index("content-length")
        """The position of Content-Length among the varying values."""
        self._names = list(map(istr, names))
        signed = http_request(request, b"")
        self._fixed = Headers((name, value) for name, value in signed.headers.items() if name.lower() not in names)
        self.is_signed = "authorization" in names
        self._verifier = None
        if self.grant.key is not None and not request.headers.get("Authorization", "").lower().startswith("basic "):
            if not self.is_signed or (claim := sigv4.read(signed)) is None:
                raise ValueError("the request's signature is not at the end of an Authorization header")
            if native := claim.service == SERVICE:
                signed = signed._replace(target=request.rel_url.raw_path)
            self._verifier = sigv4.Verifier(claim, signed, self.grant.key.secret, names, native=native)

    def is_current(self) -> bool:
        """Whether the route is still valid: no access key or quota has changed, and its own key has not expired."""
        return self.client.shard_0.access_index() == self.grant.access_index and not self.grant.has_expired()

    def is_authentic(self, values: list[str], body: bytes) -> bool:
        """Whether the request with these varying header values and this body is validly signed, or need not be."""
        try:
            return self._verifier is None or self._verifier.accepts(values, body, datetime.now(UTC))
        except sigv4.SignatureError:
            return False

    def headers(self, values: list[str]) -> Headers:
        """Return a request's headers. The varying `values` are included only if `reads_headers` is set."""
        if not self.reads_headers:
            return self._fixed
        headers = self._fixed.copy()
        headers.extend(zip(self._names, values, strict=True))
        return headers

    def part(self, values: list[str], body: bytes) -> Part | None:
        """Return the request's part of a batch. If this returns None or raises, the request runs alone."""
        return None

    def content(self, part: Any, result: Any) -> Content:
        """Return the response body for the result of a part."""
        raise NotImplementedError

    @abstractmethod
    def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Awaitable[Content]:
        """Execute a request alone, and return the response body. Raises the same errors as the route's handler."""

    @abstractmethod
    def refusal(self, error: Exception) -> web.Response:
        """Return the response for an error."""
