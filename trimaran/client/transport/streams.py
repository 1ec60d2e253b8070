"""The choice between the stream and HTTP, and the opening and replacing of a client's one stream."""

from __future__ import annotations

import asyncio
import math
import os
import re
from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec

from trimaran.client.transport.attempts import Request
from trimaran.client.transport.stream import Stream
from trimaran.client.transport.temporary_keys import TemporaryKeys

if TYPE_CHECKING:
    import aiohttp

_ROUTE = re.compile(r"/v1/(queues|topics)/([^/?#]+)/(\w+)")
_INPUT = re.compile(r"/v1/queues/([^/?#]+)/messages/([0-9]{1,16})/input(\?check_only=true)?")
"""The first request for a step's input. One with `start` uses HTTP, because the frame omits a large page."""
_FRAMES = {
    ("queues", "messages"): "send",
    ("queues", "ack"): "ack",
    ("queues", "nack"): "nack",
    ("queues", "extend"): "extend",
    ("queues", "complete"): "complete",
    ("topics", "messages"): "publish",
}
_SWITCH = dict.fromkeys(("", "1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)


def is_enabled(argument: bool | None) -> bool:
    """Return the client's `stream` argument, which defaults to TRIMARAN_STREAM. Raises `ValueError`."""
    if argument is not None:
        return argument
    text = os.environ.get("TRIMARAN_STREAM", "").strip()
    if text.lower() not in _SWITCH:
        raise ValueError(f"TRIMARAN_STREAM is {text!r}: set it to true or false")
    return _SWITCH[text.lower()]


def frame_for(request: Request) -> tuple[str, str, bytes] | None:
    """Return the type, the queue or topic, and the body of the frame that stands for a request, if there is one."""
    if request.method == "POST" and request.data and (frame := _frame_for_post(request.path)):
        return *frame, request.data
    if request.method == "GET" and (route := _INPUT.fullmatch(request.path)):
        params = {"message_id": int(route[2]), "check_only": bool(route[3])}
        return "input", unquote(route[1]), msgspec.msgpack.encode(params)
    return None


@lru_cache(maxsize=1024)
def _frame_for_post(path: str) -> tuple[str, str] | None:
    route = _ROUTE.fullmatch(path)
    kind = route and _FRAMES.get((route[1], route[3]))
    return (kind, unquote(route[2])) if route and kind else None


class Streams:
    """Keeps one stream open, to the node that the client prefers. `on_node_failure` is called with a URL."""

    def __init__(
        self, http: aiohttp.ClientSession, keys: TemporaryKeys | None, on_node_failure: Callable[[str], None]
    ) -> None:
        self._http = http
        self._keys = keys
        self._on_node_failure = on_node_failure
        self._latest: dict[str, Stream] = {}
        """The most recent stream to each URL, in any state."""
        self._failed: set[str] = set()
        """The URLs whose previous stream never opened."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_requested = False

    def for_request(self, url: str) -> Stream | None:
        """Return an open stream to `url`. Otherwise return None, and start to open one for later requests.

        The first request opens none, because many clients make only one.
        """
        if self._has_requested:
            stream = self._stream(url)
            return stream if stream.is_open else None
        self._has_requested = True
        return None

    async def for_subscription(self, url: str, *, is_urgent: bool = False) -> Stream | None:
        """Return an open stream to `url`, or None. It waits for the opening, unless the previous one failed."""
        if is_urgent and (latest := self._latest.get(url)) is not None and latest.reopen_s < math.inf:
            latest.reopen_s = -math.inf
        stream = self._stream(url)
        self._has_requested = True
        if url not in self._failed:
            await stream.opening_done.wait()
        return stream if stream.is_open else None

    def accepts_carried_acks(self, url: str) -> bool:
        """Whether the node is known to accept acks in a receive, and no stream is open or due to be tried again."""
        stream = self._latest.get(url)
        if stream is None or stream.is_open:
            return False
        return stream.node_has_streams and asyncio.get_running_loop().time() < stream.reopen_s

    def stop_carrying_acks(self) -> None:
        """Record that a node has rejected acks in a receive. It holds until the next attempt to open a stream."""
        for stream in self._latest.values():
            stream.node_has_streams = False

    async def close(self) -> None:
        """Close all streams. Their requests in flight raise `StreamBrokenError`."""
        tasks = {task for task in self._tasks if task.get_loop() is asyncio.get_running_loop()}
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _stream(self, url: str) -> Stream:
        stream = self._latest.get(url)
        if stream is None or (not stream.is_open and stream.reopen_s <= asyncio.get_running_loop().time()):
            if stream is None or stream.has_opened:
                self._failed.discard(url)
            else:
                self._failed.add(url)
            for other in self._latest.values():
                other.retire()
            stream = self._latest[url] = Stream(url, self._http, self._keys, lambda: self._on_node_failure(url))
            self._tasks.add(stream.task)
            stream.task.add_done_callback(self._tasks.discard)
        return stream
