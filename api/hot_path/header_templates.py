"""Recognizes a request by its *header template*.

A request's *head* is its request line and its headers. Some header values vary between the requests of one client, such
as the length, the idempotency key and the signature. The header template is the head without those values.

aiohttp parses and authenticates the first request with a given template, and the result is cached as a `CachedRoute`. A
later head with the same template can differ only in header values that consist of printable characters, so that head
needs no parsing. Any data that matches no cached template goes to aiohttp unchanged.
"""

import re
from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache

from aiohttp import web

from trimaran.api.hot_path.cached_route import CachedRoute, Layout

HeaderTemplate = tuple[str, ...]
"""A request head without the header values that vary between requests, split into pieces. The pieces alternate between
a stretch of fixed text and the start of a line whose value was removed, such as "Content-Length: ". The last element of
the tuple is the client's address.
"""
KnownHead = tuple[CachedRoute, list[str], int]
"""The result of finding a request head in the cache: the cached route, the head's varying header values, and the head's
length in bytes.
"""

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
"""The headers whose values must be the same in all requests that share a `CachedRoute`. The values of all other headers
may vary. If one of those other headers affects how a request is served, the `CachedRoute` must read that header from
each request.
"""
_BEFORE_SIGNATURE = r"[Aa]uthorization: AWS4-[ -~]*, ?Signature=(?=[0-9a-f]{64}\r)"
"""Matches an Authorization header up to its hexadecimal signature, which is the only part that may vary between
requests. The signature must end the line. Otherwise a further parameter could follow it, and change the meaning of the
header without changing the header template.
"""
_VALUE = r"([!-~][ -~]*+)(?<! )"
_VARYING = re.compile(rf"\r\n((?!(?i:{FIXED_HEADERS}):)[\w-]++: |{_BEFORE_SIGNATURE}){_VALUE}(?=\r\n)", re.ASCII)


class RouteCache:
    """Remembers how a gateway routed its recent requests, so that a similar request needs no parsing by aiohttp.

    A route is looked up by its *header template*: the request's headers without the values that vary between requests.
    Each route is valid for only one client address, because authorization depends on the address.
    """

    def __init__(self, make: Callable[[web.Request, list[str]], CachedRoute | None]) -> None:
        """`make` is the function that builds a `CachedRoute`.

        Its arguments are a request that aiohttp has served, and the start of each header line whose value varies, such
        as "Content-Length: ".
        """
        self._make_route = make
        self._known: OrderedDict[HeaderTemplate, CachedRoute] = OrderedDict()

    def find(self, remote: str, data: bytes, layout: Layout | None) -> KnownHead | None:
        """Look up the request head at the start of `data`. Return None if its header template is not cached.

        `layout` is the fast splitting function that was compiled for the connection's previous request, if any. It is
        tried before the general function `_split`.
        """
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        found = layout and layout(data[:end].decode("latin-1"))
        template, values = _template_and_values(remote, list(found.groups())) if found else _split(remote, data[:end])
        if (route := self._known.get(template)) is None:
            return self.find(remote, data, None) if found else None
        # Compile a faster splitting function (a `Layout`) only for heads that never repeat. The general function
        # `_split` is cached, and so is faster for the others.
        if route.layout is None and route.is_unique and data.count(b"\n", 0, end) <= LAYOUT_LINES_MAX:
            route.layout = _layout_of(template)
        return route, values, end

    def learn(self, remote: str, data: bytes, request: web.Request) -> None:
        """Cache the route of a request that aiohttp has served.

        `data` must be the first bytes of that request. The caller checks this with `is_exactly`.
        """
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
    """Compile a regular expression that splits a request head into its fixed text and its varying header values.

    The expression is faster than the general `_VARYING`, because it assumes that the varying values are on the same
    lines as in `template`.

    A connection first tries the expression that was compiled for its previous request, although the new request may
    have another template. A wrong split is harmless, because its pieces match no cached template. `RouteCache.find`
    then splits the head again with `_VARYING`.
    """
    first, *others = ["(" + r"\r".join([r"[^\r]*+"] * (fixed.count("\r") + 1)) + ")" for fixed in template[::2]]
    lines = [r"([^\r]*=)([0-9a-f]{64})" if prefix[-1] == "=" else f"([^ ]*+ ){_VALUE}" for prefix in template[1:-1:2]]
    return re.compile(first + "".join(map(r"\r\n{}{}".format, lines, others, strict=False))).fullmatch


def is_exactly(data: bytes, size: int, request: web.BaseRequest) -> bool:
    """Whether the `size` bytes that begin with `data` are exactly the HTTP/1.1 bytes of `request`, with no header that
    changes how the body is read.

    It is not enough that `data` looks like a complete request. An attacker could send the start of a head first, and
    then send `data` as the rest of that head. aiohttp would serve the attacker's request line, but its route would be
    cached for the request line in `data`. The messages of other clients could then go to a queue of the attacker's
    choice.
    """
    start = f"{request.method} {request.raw_path} HTTP/1.1".encode(errors="surrogateescape")
    head = b"\r\n".join((start, *map(b": ".join, request.raw_headers), b"\r\n"))
    is_special = any(name in request.headers for name in ("Content-Encoding", "Expect", "Transfer-Encoding", "Upgrade"))
    return data.startswith(head) and size - len(head) == (request.content_length or 0) and not is_special
