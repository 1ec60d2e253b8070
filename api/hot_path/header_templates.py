"""Recognizes a request by its *header template*.

The template is the request's head, that is its request line and its headers, without the header values that vary
between a client's requests, such as the length, the idempotency key or the signature.

aiohttp parses and authenticates the first request with a given template, and the result is cached as a `CachedRoute`. A
later head with that template differs only in printable header values, so it needs no parser. All other data goes to
aiohttp unchanged.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache

from aiohttp import web

from trimaran.api.hot_path.cached_route import CachedRoute, Layout

HeaderTemplate = tuple[str, ...]
"""The pieces of a head that remain without its varying values, followed by the client's address. The pieces alternate
between fixed text and the start of a varying header's line.
"""
KnownHead = tuple[CachedRoute, list[str], int]
"""A head whose template is cached: its route, its varying values, and its length in bytes."""

CACHED_ROUTES_MAX = 4096
"""The maximum number of cached routes. Each takes 3 to 12 KiB, plus a `sigv4.Verifier` if its requests are signed."""
LAYOUT_LINES_MAX = 24
"""The maximum number of lines in a head for which a `Layout` is compiled. Each line adds 200 bytes to the layout's
regular expression, and 0.1 ms to its compilation.
"""
HEAD_BYTES_MAX = 4096
FIXED_HEADERS = (
    "Accept|Authorization|Connection|Content-Type|Host|Origin|Proxy-Connection|Sec-Fetch-Site|User-Agent|"
    "Trimaran-Process|X-Amz-Target|X-Amz-User-Agent|X-Forwarded-Host|X-Forwarded-Proto"
)
"""The headers whose values are part of the header template. If the value of any other header affects a request, the
cached route must read that value from each request.
"""
_BEFORE_SIGNATURE = r"[Aa]uthorization: AWS4-[ -~]*, ?Signature=(?=[0-9a-f]{64}\r)"
"""Only the digits of a signature vary. A parameter after them would change the claim."""
_VALUE = r"([!-~][ -~]*+)(?<! )"
_VARYING = re.compile(rf"\r\n((?!(?i:{FIXED_HEADERS}):)[\w-]++: |{_BEFORE_SIGNATURE}){_VALUE}(?=\r\n)", re.ASCII)


class RouteCache:
    """A gateway's most recently learned routes, by header template.

    Each route is valid for only one client address, because authorization depends on the address.
    """

    def __init__(self, make: Callable[[web.Request, list[str]], CachedRoute | None]) -> None:
        """`make` builds a route from a request that was served, and the text before each of its varying values."""
        self._make_route = make
        self._known: OrderedDict[HeaderTemplate, CachedRoute] = OrderedDict()

    def find(self, remote: str, data: bytes, layout: Layout | None) -> KnownHead | None:
        """Look up the request head at the start of `data`. Return None if its header template is not cached.

        `layout` is that of the connection's previous request, and is tried first.
        """
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        found = layout and layout(data[:end].decode("latin-1"))
        template, values = _template_and_values(remote, list(found.groups())) if found else _split(remote, data[:end])
        if (route := self._known.get(template)) is None:
            return self.find(remote, data, None) if found else None
        # Only signed heads get a layout. Unsigned ones are short or repeat exactly, so `_split` is fast enough.
        if route.is_signed and route.layout is None and data.count(b"\n", 0, end) <= LAYOUT_LINES_MAX:
            route.layout = _layout_of(template)
        return route, values, end

    def learn(self, remote: str, data: bytes, request: web.Request) -> None:
        """Cache the route of a request that was served. `data` must be exactly that request (`is_exactly`)."""
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        if request.method == "POST" and end > 3:
            template, _ = _split(remote, data[:end])
            if (route := self._make_route(request, list(template[1:-1:2]))) is not None:
                self._known[template] = route
                if len(self._known) > CACHED_ROUTES_MAX:
                    self._known.popitem(last=False)


@lru_cache(maxsize=256)  # the heads of receives and acks often repeat exactly
def _split(remote: str, head: bytes) -> tuple[HeaderTemplate, list[str]]:
    return _template_and_values(remote, _VARYING.split(head.decode("latin-1")))


def _template_and_values(remote: str, parts: list[str]) -> tuple[HeaderTemplate, list[str]]:
    values = parts[2::3]
    del parts[2::3]
    return (*parts, remote), values


def _layout_of(template: HeaderTemplate) -> Layout:
    """Compile a regular expression that splits the heads of one header template faster than `_VARYING` does.

    It relies on the varying values being on the same lines as in `template`.

    A connection tries the layout of its previous request, which may not fit. That is harmless: the result is then no
    cached template, and `RouteCache.find` splits the head again with `_VARYING`.
    """
    first, *others = ["(" + r"\r".join([r"[^\r]*+"] * (fixed.count("\r") + 1)) + ")" for fixed in template[::2]]
    lines = [r"([^\r]*=)([0-9a-f]{64})" if prefix[-1] == "=" else f"([^ ]*+ ){_VALUE}" for prefix in template[1:-1:2]]
    return re.compile(first + "".join(map(r"\r\n{}{}".format, lines, others))).fullmatch


def is_exactly(data: bytes, request: web.BaseRequest) -> bool:
    """Whether `data` is exactly this request in HTTP/1.1, and no header changes how the request is read.

    Looking like a request is not enough: the bytes may be the end of a head that began earlier. An attacker who got
    them cached with that head's meaning could redirect other clients' bodies to a queue of the attacker's choice.
    """
    start = f"{request.method} {request.raw_path} HTTP/1.1".encode(errors="surrogateescape")
    head = b"\r\n".join((start, *map(b": ".join, request.raw_headers), b"\r\n"))
    is_special = any(name in request.headers for name in ("Content-Encoding", "Expect", "Transfer-Encoding", "Upgrade"))
    return data.startswith(head) and len(data) - len(head) == (request.content_length or 0) and not is_special
