"""The cached meaning of a head's shape: the caller and the route. Bodies go to the functions that the routes call."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping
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
_LENGTH = "content-length"


class Shortcut(ABC):
    """Serves the requests of one shape."""

    status = 200
    route: str
    """The label of its requests in metrics."""
    response_headers: Mapping[str, str]
    id_header = ""
    """The response header for a new request id, if there is one."""
    may_batch = False
    reads_headers = True
    """Whether `part` and `serve` need the varying headers."""

    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        """Raises `ValueError` if the request's length, or the signature that authenticates it, is not varying."""
        # Drop the headers: a response does not need them, and a hundred short ones would take 25 KiB.
        self.message = request._message._replace(headers=CIMultiDictProxy(Headers()), raw_headers=())
        self.grant = request[GRANT]
        self.app = request.app
        self.client = request.app[CLIENT]
        names = [prefix.partition(":")[0].lower() for prefix in prefixes]
        self.length_at = names.index(_LENGTH)
        """The position of Content-Length among the varying values."""
        self._names = list(map(istr, names))
        signed = http_request(request, b"")
        self._fixed = Headers((name, value) for name, value in signed.headers.items() if name.lower() not in names)
        self._signed = signed._replace(headers=self._fixed)
        self._claim = None
        if self.grant.key is not None and not request.headers.get("Authorization", "").lower().startswith("basic "):
            self._signature_at = names.index("authorization")
            self._claim = sigv4.read(signed)
            if self._claim is not None and self._claim.service == SERVICE:
                self._signed = self._signed._replace(target=request.rel_url.raw_path)

    def is_current(self) -> bool:
        """Whether the shortcut is still valid. A change of access keys or quotas ends it, as does its key's expiry."""
        return self.client.shard_0.access_index() == self.grant.access_index and not self.grant.has_expired()

    def authenticate(self, values: list[str], body: bytes) -> Headers | None:
        """Return the headers of a request with these varying values, or None if its signature is not valid."""
        if self._claim is None and not self.reads_headers:
            return self._fixed
        headers = self._fixed.copy()
        headers.extend(zip(self._names, values, strict=True))
        if self._claim is not None and self.grant.key is not None:
            method, target, _, _, hosts, paths = self._signed
            signed = sigv4.HttpRequest(method, target, headers, body, hosts, paths)
            service = self._claim.service
            try:
                claim = sigv4.with_signature(self._claim, values[self._signature_at], headers)
                sigv4.verify(
                    claim, signed, self.grant.key.secret, service, datetime.now(UTC), native=service == SERVICE
                )
            except sigv4.SignatureError:
                return None
        return headers

    def part(self, headers: Headers, body: bytes) -> Part | None:
        """Return a request's part of a batch. It runs alone after None or any exception."""
        return None

    def content(self, part: Any, result: Any) -> Content:
        """Return the response body for the result of a part."""
        raise NotImplementedError

    @abstractmethod
    def serve(self, headers: Headers, body: bytes, reservation: Reservation) -> Awaitable[Content]:
        """Execute a request alone, and return the response body. Raises the same errors as the route's handler."""

    @abstractmethod
    def refusal(self, error: Exception) -> web.Response:
        """Return the response for an error."""
