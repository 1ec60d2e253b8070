"""Familiar requests: what a request's head says is read once, by aiohttp, and kept by the head's bytes.

Producers and consumers ask for the same things again and again, and their requests' heads are the same bytes. Such a
request goes to its handler by the way of all others: it is counted, let in or refused, and answered, as they are. It is
spared the parser, the router, and a task.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, NamedTuple

from aiohttp import web
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http_parser import RawRequestMessage
from aiohttp.streams import EMPTY_PAYLOAD

from trimaran.api.http.memory_budget import UNCOUNTED_BYTES

HEADS_MAX = 4096
"""Heads that are kept: some 3 KiB each."""
HEAD_BYTES_MAX = 2048
"""A longer head is not worth to be kept."""
BODY_BYTES_MAX = UNCOUNTED_BYTES
"""With a larger body, the way to the handler does not count, but the body does."""
NOTHING_MORE = EMPTY_PAYLOAD
"""The body stream of a request that has arrived whole."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Middleware = Callable[[web.Request, Handler], Awaitable[web.StreamResponse]]


class Head(NamedTuple):
    """A parsed head, and its handler."""

    message: RawRequestMessage
    body_bytes: int
    match_info: Any
    handler: Handler


class Heads:
    """The heads of a gateway's latest requests. One is kept when it comes for the second time: many never do."""

    def __init__(self, *middlewares: Middleware) -> None:
        """`middlewares`: what stands between a request and its handler, the outermost first."""
        self._middlewares = middlewares
        self._known: dict[bytes, Head] = {}
        self._seen: set[int] = set()

    def find(self, data: bytes) -> tuple[Head, bytes] | None:
        """Head and body, if these bytes are one whole request whose head is known."""
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        head = self._known.get(data[:end])
        if head is None or len(data) - end != head.body_bytes:
            return None
        return head, data[end:]

    def learn(self, data: bytes, request: web.Request) -> None:
        """These bytes, which are exactly this request (`is_exactly`), have been answered."""
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        body_bytes, message = len(data) - end, request._message
        if end < 4 or body_bytes > BODY_BYTES_MAX:
            return
        if hash(data[:end]) not in self._seen:
            if len(self._seen) >= HEADS_MAX:
                self._seen.clear()
            self._seen.add(hash(data[:end]))
            return
        if len(self._known) >= HEADS_MAX:
            self._known.clear()
        handler: Handler = request.match_info.handler
        for middleware in reversed(self._middlewares):
            handler = partial(_through, middleware, handler)
        self._known[data[:end]] = Head(message, body_bytes, request.match_info, handler)


def is_exactly(data: bytes, request: web.BaseRequest) -> bool:
    """Whether these bytes are all of a plain request, and nothing else.

    That they look like one is not enough: they may be the end of a head that began earlier. Whoever could have them
    kept under its meaning would have other people's bodies sent where he likes.
    """
    message = request._message
    start = f"{message.method} {message.path} HTTP/1.1".encode(errors="surrogateescape")
    head = b"\r\n".join((start, *map(b": ".join, message.raw_headers), b"\r\n"))
    return data.startswith(head) and len(data) - len(head) == (request.content_length or 0) and _is_plain(message)


def whole_answer(response: web.StreamResponse, body: bytes) -> bytes:
    """A small answer as it is sent, to somebody who keeps the connection."""
    return _head(response.status, response.reason, len(body), rfc822_formatted_time(), *response.headers.items()) + body


@lru_cache(maxsize=256)
def _head(status: int, reason: str, length: int, date: str, *headers: tuple[str, str]) -> bytes:
    lines = [f"HTTP/1.1 {status} {reason}"]
    lines += [f"{name}: {value}" for name, value in headers]
    lines += [f"Content-Length: {length}", f"Date: {date}", "\r\n"]
    head = "\r\n".join(lines)
    assert head.count("\n") == len(lines), "a header's value must not begin another header"
    return head.encode()


def _through(middleware: Middleware, handler: Handler, request: web.Request) -> Awaitable[web.StreamResponse]:
    return middleware(request, handler)


def _is_plain(message: RawRequestMessage) -> bool:
    """Whether nothing is special about the connection, or about how the body comes."""
    is_special = message.should_close or message.upgrade or message.chunked or message.compression
    return not is_special and message.version == (1, 1) and "Expect" not in message.headers
