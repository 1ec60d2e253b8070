"""The hot path: a request whose head has come before is served without parser, router and middlewares.

Producers and consumers ask for the same things again and again, and the heads of their requests are the same bytes but
for the length and the Idempotency-Key. So aiohttp reads a head once, and what it means is kept as a *shortcut*. Nothing
else is parsed here: bytes that are not exactly one request with a known head go to aiohttp as they are.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import lru_cache
from http import HTTPStatus
from typing import Protocol

from aiohttp import web
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http_parser import RawRequestMessage

from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation
from trimaran.api.http.request import RESPONSE_HEADERS

SHORTCUTS_MAX = 4096
"""Shortcuts that are kept: some 3 KiB each."""
HEAD_BYTES_MAX = 1024
"""A longer head is not worth keeping."""

_LENGTH = re.compile(rb"\r\n[Cc]ontent-[Ll]ength: (0|[1-9][0-9]{0,3})\r\n")
_KEY = re.compile(rb"\r\n[Ii]dempotency-[Kk]ey: ([!#-~]{1,255})\r\n")
_Head = tuple[str, bytes, bytes, bytes]
"""The client's address, and what stands in a head before, between and after the body's length and the key."""


class Shortcut(Protocol):
    """The meaning of a head: who asks, and for what."""

    message: RawRequestMessage
    route: str
    account: str
    """The access key that has the bytes under way; empty: there is none."""
    status: int
    media_type: str
    """Status and type of an answer that is no refusal."""

    def is_current(self) -> bool:
        """Whether the head still means that: access keys and quotas change."""

    def serve(self, key: str, body: bytes, reservation: Reservation) -> Awaitable[object]:
        """Do what a request asks for, and return the answer's document. Raises as handlers do.

        key: its Idempotency-Key; empty: it has none.
        """


class Shortcuts:
    """A gateway's latest shortcuts. Each is for one client address, since that has a say in who is let in."""

    def __init__(self, make: Callable[[web.Request], Shortcut | None], request_bytes_max: int) -> None:
        """make(request) returns the shortcut for a request that was served, if there can be one."""
        self._make, self._body_bytes_max = make, min(UNCOUNTED_BYTES, request_bytes_max)
        self._known: OrderedDict[_Head, Shortcut] = OrderedDict()

    def find(self, remote: str, data: bytes) -> tuple[Shortcut, str, bytes] | None:
        """Return shortcut, Idempotency-Key and body, if these bytes are one whole request whose head is known."""
        found = self._split(remote, data)
        if found is None:
            return None
        head, key, body = found
        shortcut = self._known.get(head)
        return (shortcut, key, body) if shortcut is not None and shortcut.is_current() else None

    def learn(self, remote: str, data: bytes, request: web.Request) -> None:
        """Keep a shortcut for a request that was served, and is exactly these bytes (`is_exactly`)."""
        if (shortcut := self._make(request)) is None or (found := self._split(remote, data)) is None:
            return
        head, key, _ = found
        if request.headers.getall("Idempotency-Key", []) != ([key] if key else []):
            return  # it is spelt or quoted otherwise, or there are two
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
    """Whether these bytes are all of a plain request, and nothing else.

    That they look like one is not enough: they may be the end of a head that began earlier. Whoever could have them
    kept under its meaning would have other people's bodies sent where he likes.
    """
    message = request._message
    start = f"{message.method} {message.path} HTTP/1.1".encode(errors="surrogateescape")
    head = b"\r\n".join((start, *map(b": ".join, message.raw_headers), b"\r\n"))
    return data.startswith(head) and len(data) - len(head) == (request.content_length or 0) and _is_plain(message)


def raw_response(shortcut: Shortcut, body: bytes) -> bytes:
    """Put the head before a small answer, for somebody who keeps the connection."""
    return b"%b%d\r\n\r\n%b" % (_head(shortcut.status, shortcut.media_type, rfc822_formatted_time()), len(body), body)


@lru_cache(maxsize=16)
def _head(status: int, media_type: str, date: str) -> bytes:
    lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"]
    lines += [f"{name}: {value}" for name, value in RESPONSE_HEADERS[media_type].items()]
    return "\r\n".join((*lines, f"Date: {date}", "Content-Length: ")).encode()


def _is_plain(message: RawRequestMessage) -> bool:
    """Whether nothing is special about the connection, or about how the body comes."""
    is_special = message.should_close or message.upgrade or message.chunked or message.compression
    return not is_special and message.version == (1, 1) and "Expect" not in message.headers
