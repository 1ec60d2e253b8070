"""The hot path: a request with a previously seen head is served without the parser, the router and the middlewares.

Producers and consumers repeat the same requests, whose heads are identical except for the Content-Length and the
Idempotency-Key. aiohttp therefore parses a head once, and its meaning is cached as a *shortcut*. This module does no
other parsing: data that is not exactly one request with a known head is passed to aiohttp unchanged.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Protocol

from aiohttp import web
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http_parser import RawRequestMessage

from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation
from trimaran.api.http.request import RESPONSE_HEADERS

SHORTCUTS_MAX = 4096
"""Most shortcuts in the cache. Each takes about 3 KiB."""
HEAD_BYTES_MAX = 1024
"""Longest head that is worth caching."""

_LENGTH = re.compile(rb"\r\n[Cc]ontent-[Ll]ength: (0|[1-9][0-9]{0,3})\r\n")
_KEY = re.compile(rb"\r\n[Ii]dempotency-[Kk]ey: ([!#-~]{1,255})\r\n")
_Head = tuple[str, bytes, bytes, bytes]
"""The client's address, and the parts of a head before, between and after the Content-Length and the key."""


class Batching(Protocol):
    """Serves several requests as one. A request consists of items, such as messages."""

    def items(self, body: bytes) -> Sequence[Any] | None:
        """Return the items of a request, or None if it must run alone."""

    async def execute(self, items: list[Any], reservation: Reservation) -> list[Any]:
        """Return a result for each item. Raises `Problem` only if nothing has changed."""

    def document(self, results: list[Any]) -> object:
        """Return the response document of a request with these results."""


class Shortcut(Protocol):
    """The cached meaning of a request head: the caller and the route."""

    message: RawRequestMessage
    route: str
    account: str
    """Access key charged for this request's memory; empty if anonymous."""
    status: int
    media_type: str
    """Status and media type of a successful response."""
    batching: Batching | None
    """How requests without an Idempotency-Key are combined (`api.http.hot_batches`); None if they are not."""

    def is_current(self) -> bool:
        """Whether the shortcut is still valid. A change of access keys or quotas invalidates it."""

    def serve(self, key: str, body: bytes, reservation: Reservation) -> Awaitable[object]:
        """Execute a request, and return the response document. Raises the same errors as the route's handler.

        key: the request's Idempotency-Key; empty if it has none.
        """


class Shortcuts:
    """A gateway's most recent shortcuts. Each belongs to one client address, because authorization depends on it."""

    def __init__(self, make: Callable[[web.Request], Shortcut | None], request_bytes_max: int) -> None:
        """`make` returns the shortcut for a request that was served, or None if the request cannot have one."""
        self._make = make
        self._body_bytes_max = min(UNCOUNTED_BYTES, request_bytes_max)
        self._known: OrderedDict[_Head, Shortcut] = OrderedDict()

    def find(self, remote: str, data: bytes) -> tuple[Shortcut, str, bytes] | None:
        """Return the shortcut, the Idempotency-Key and the body if `data` is one complete request with a known head."""
        found = self._split(remote, data)
        if found is None:
            return None
        head, key, body = found
        shortcut = self._known.get(head)
        return (shortcut, key, body) if shortcut is not None and shortcut.is_current() else None

    def learn(self, remote: str, data: bytes, request: web.Request) -> None:
        """Cache a shortcut for a request that was served. `data` must be exactly that request (`is_exactly`)."""
        if (shortcut := self._make(request)) is None or (found := self._split(remote, data)) is None:
            return
        head, key, _ = found
        if request.headers.getall("Idempotency-Key", []) != ([key] if key else []):
            return  # the header is spelled or quoted differently, or occurs twice
        self._known[head] = shortcut
        if len(self._known) > SHORTCUTS_MAX:
            self._known.popitem(last=False)

    def _split(self, remote: str, data: bytes) -> tuple[_Head, str, bytes] | None:
        end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
        length = _LENGTH.search(data, 0, end)
        if length is None or not int(length[1]) == len(data) - end <= self._body_bytes_max:
            return None
        key = _KEY.search(data, 0, end)
        if key is None:
            return (remote, data[: length.start(1)], b"", data[length.end(1) : end]), "", data[end:]
        first, last = (key, length) if key.start() < length.start() else (length, key)
        head = (remote, data[: first.start(1)], data[first.end(1) : last.start(1)], data[last.end(1) : end])
        return head, key[1].decode(), data[end:]


def is_exactly(data: bytes, request: web.BaseRequest) -> bool:
    """Whether `data` is exactly this request, and the request needs no special handling.

    Looking like a request is not enough: the bytes may be the end of a head that began earlier. An attacker who got
    them cached with that head's meaning could redirect other clients' bodies to a queue of the attacker's choice.
    """
    message = request._message
    start = f"{message.method} {message.path} HTTP/1.1".encode(errors="surrogateescape")
    head = b"\r\n".join((start, *map(b": ".join, message.raw_headers), b"\r\n"))
    return data.startswith(head) and len(data) - len(head) == (request.content_length or 0) and _is_plain(message)


def raw_response(shortcut: Shortcut, body: bytes) -> bytes:
    """Return a complete keep-alive response with a small body."""
    return b"%b%d\r\n\r\n%b" % (_head(shortcut.status, shortcut.media_type, rfc822_formatted_time()), len(body), body)


@lru_cache(maxsize=16)
def _head(status: int, media_type: str, date: str) -> bytes:
    lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"]
    lines += [f"{name}: {value}" for name, value in RESPONSE_HEADERS[media_type].items()]
    return "\r\n".join((*lines, f"Date: {date}", "Content-Length: ")).encode()


def _is_plain(message: RawRequestMessage) -> bool:
    """Whether this is an HTTP/1.1 keep-alive request without upgrade, chunking, compression or `Expect`."""
    is_special = message.should_close or message.upgrade or message.chunked or message.compression
    return not is_special and message.version == (1, 1) and "Expect" not in message.headers
