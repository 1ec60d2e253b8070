"""Defines `CachedRoute`, which remembers the authenticated caller and the route of a request that has been served.

Later requests with the same header template (`api.hot_path.header_templates`) reuse both. A `CachedRoute` passes the
body of each such request to the same functions that the route's ordinary handler calls.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from aiohttp import web
from multidict import CIMultiDict, CIMultiDictProxy, istr

from trimaran.api.access import sigv4
from trimaran.api.access.authentication import GRANT, SERVICE
from trimaran.api.access.checks import http_request, is_local
from trimaran.api.aws.protocols import new_request_id
from trimaran.api.gateway.context import CLIENT
from trimaran.api.gateway.submit import submitter_of
from trimaran.api.gateway.submitter import Part
from trimaran.api.http.encoder import ChunkedJson
from trimaran.api.http.memory_budget import Reservation

Headers = CIMultiDict[str]
Content = bytes | ChunkedJson
Layout = Callable[[str], re.Match[str] | None]
"""A function that splits a request's head into the text that is the same in all of a client's requests, and the header
values that vary. `header_templates._layout_of` builds these functions.
"""


class CachedRoute(ABC):
    """Serves all requests that have the same request line and headers, apart from a few varying header values."""

    status = 200
    metric_label: str
    """The value of the metric label `route` for the requests that this object serves."""
    response_headers: Mapping[str, str]
    id_header = ""
    """The name of the response header that carries a newly generated request id. If empty, responses have no id."""
    has_parts = False
    """Whether `part` may return a `Part`."""
    reads_headers = True
    """Whether the methods `part` and `serve` read any of the headers whose values vary between requests."""
    layout: Layout | None = None

    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        """Cache the caller and the route of `request`.

        `prefixes` has an entry for each header whose value varies between requests. The entry is the start of the
        header's line, such as "Content-Length: ".

        Raises `ValueError` if the request cannot be cached. That is the case if Content-Length is not among these
        headers, or if the request is authenticated by a signature that is not among them.
        """
        # Drop the headers: a response does not need them, and a hundred short ones would take 25 KiB.
        self.message = request._message._replace(headers=CIMultiDictProxy(Headers()), raw_headers=())
        self.grant = request[GRANT]
        self._may_expire = self.grant.holder is not None
        self.needs_own_user = self.grant.key is None and is_local(request)
        """Whether the request was served because of its connection's user. Other users have the same address."""
        self.app = request.app
        self.client = request.app[CLIENT]
        self.submitter = submitter_of(request)
        names = [prefix.partition(":")[0].lower() for prefix in prefixes]
        self.length_at = names.index("content-length")
        """The index of Content-Length in the list of the headers whose values vary between requests."""
        self._names = list(map(istr, names))
        signed = http_request(request, b"")
        self._fixed = Headers((name, value) for name, value in signed.headers.items() if name.lower() not in names)
        self.is_signed = "authorization" in names
        self.is_unique = self.is_signed or "idempotency-key" in names
        """Whether each request has a different head."""
        self._verifier = None
        if self.grant.key is not None and not request.headers.get("Authorization", "").lower().startswith("basic "):
            if not self.is_signed or (claim := sigv4.read(signed)) is None:
                raise ValueError("the request's signature is not at the end of an Authorization header")
            if native := claim.service == SERVICE:
                signed = signed._replace(target=request.rel_url.raw_path)
            self._verifier = sigv4.Verifier(claim, signed, self.grant.key.secret, names, native=native)

    def is_current(self) -> bool:
        """Whether this cached route may still be used.

        It becomes invalid when any access key or quota in the cluster changes, or when the caller's key expires.
        """
        is_unchanged = self.client.shard_0.access_index() == self.grant.access_index
        return is_unchanged and not (self._may_expire and self.grant.has_expired())

    def accepts(self, values: list[str], body: bytes) -> bool:
        """Whether a request with this route's head is for this route, and has a valid signature if it needs one.

        `values` has the values of the headers that vary between requests.
        """
        try:
            return self._verifier is None or self._verifier.accepts(values, body, datetime.now(UTC))
        except sigv4.SignatureError:
            return False

    def request_id(self, content: Content) -> str:
        """Return the value of `id_header` for a successful response."""
        return new_request_id()

    def headers(self, values: list[str]) -> Headers:
        """Return a request's headers.

        `values` has the values of the headers that vary between requests. Those headers are left out of the result
        unless `reads_headers` is true.
        """
        if not self.reads_headers:
            return self._fixed
        headers = self._fixed.copy()
        headers.extend(zip(self._names, values, strict=True))
        return headers

    def part(self, values: list[str], body: bytes) -> Part | None:
        """Convert a request to a `Part`, which needs no task. After None or an exception, `serve` gets the request."""
        return None

    def content(self, part: Any, outcome: Any) -> Content:
        """Return the response body for the outcome of a part."""
        raise NotImplementedError

    @abstractmethod
    def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Awaitable[Content]:
        """Execute a request, and return the response body. Raises the same errors as the route's handler."""

    @abstractmethod
    def refusal(self, error: Exception) -> web.Response:
        """Return the response for an error."""
