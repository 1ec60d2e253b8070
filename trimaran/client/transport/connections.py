"""Holds a client's connections for one event loop, and chooses the WebSocket stream or HTTP for each request.

Importing this module imports aiohttp, which is slow. See `trimaran.client.transport.preloading`.
"""

import asyncio
import math
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any
from urllib.parse import unquote

import msgspec

from trimaran.client.transport.attempts import Request
from trimaran.client.transport.http import HttpTransport
from trimaran.client.transport.lanes import Lane, lane_name
from trimaran.client.transport.settings import Settings
from trimaran.client.transport.stream import MESSAGE_BYTES_MAX, Stream
from trimaran.client.transport.temporary_keys import TemporaryKeys

REQUESTS_MAX = 64
"""The most HTTP requests in flight in one lane. Long polls do not count."""
REQUESTS_WHILE_OPENING_MAX = 8
"""That limit while a stream opens. The waiting requests will use the stream, so further connections would be wasted."""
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
_OPTIONS = {"Idempotency-Key": "idempotency_key", "traceparent": "traceparent", "tracestate": "tracestate"}
"""Maps an HTTP header to the option that replaces the header when a request is sent over the WebSocket stream."""
StreamSend = Callable[[], Awaitable[Any]]


def _frame_for(request: Request) -> tuple[str, str, bytes] | None:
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


class Connections:
    """An HTTP connection pool, and one WebSocket stream to the node that the client currently tries first.

    When the stream detects that its node has failed, `on_node_failure` is called with the node's URL.
    """

    def __init__(self, settings: Settings, keys: TemporaryKeys | None, on_node_failure: Callable[[str], None]) -> None:
        self.loop = asyncio.get_running_loop()
        self.http = HttpTransport(settings)
        self._keys = keys
        self._on_node_failure = on_node_failure
        self._latest: dict[str, Stream] = {}
        """The most recent stream to each URL, in any state."""
        self._failed: set[str] = set()
        """The URLs whose previous stream never opened."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_requested = False
        self._newest: Stream | None = None
        self._lanes: defaultdict[str, Lane] = defaultdict(lambda: Lane(self._requests_max))

    def on_stream(self, url: str, request: Request) -> StreamSend | None:
        """Return a function that sends the request once over the WebSocket stream.

        Returns None if HTTP must be used: the stream is not open yet, or no frame stands for this request.
        """
        if frame := _frame_for(request):
            kind, name, body = frame
            # Do not open a stream for the client's first request, because many clients make only one request.
            if self._has_requested and (stream := self._stream(url)).is_open:
                # Send a large request over HTTP. On the stream, it would delay the acks and lease extensions that are
                # sent after it.
                size = len(body) + len(request.path) + sum(map(len, request.headers.values()))
                if size < min(MESSAGE_BYTES_MAX, stream.message_bytes_max // 2):
                    options = {_OPTIONS[name]: value for name, value in request.headers.items() if name in _OPTIONS}
                    return partial(stream.request, kind, name, msgspec.Raw(body), options, timeout_s=request.timeout_s)
            self._has_requested = True
        return None

    def lane(self, request: Request) -> Lane:
        """Return the lane in which a request waits for an HTTP connection."""
        return self._lanes[lane_name(request)]

    def _requests_max(self) -> int:
        stream = self._newest
        is_opening = stream is not None and not stream.opening_done.is_set() and stream.url not in self._failed
        return REQUESTS_WHILE_OPENING_MAX if is_opening else REQUESTS_MAX

    async def for_subscription(self, url: str, *, is_urgent: bool = False) -> Stream | None:
        """Return an open stream to `url`, or None. It waits for the opening, unless the previous one failed."""
        if is_urgent and (latest := self._latest.get(url)) is not None and latest.reopen_s < math.inf:
            latest.reopen_s = -math.inf
        stream = self._stream(url)
        self._has_requested = True
        if url not in self._failed:
            await stream.opening_done.wait()
        return stream if stream.is_open else None

    def is_without_stream(self, url: str) -> bool:
        """Whether the stream to `url` has ended or was refused, and is not due to be tried again."""
        return url in self._latest and self.loop.time() < self._latest[url].reopen_s < math.inf

    async def close(self) -> None:
        """Close everything. Requests in flight fail."""
        try:
            if self._tasks and self.loop is asyncio.get_running_loop():
                for task in self._tasks:
                    if not task.cancelling():
                        task.cancel()
                await asyncio.wait(self._tasks)
            if self._keys is not None:
                await self._keys.close()
        finally:
            await self.http.session.close()

    def close_soon(self) -> None:
        """Close the connections of a garbage-collected client. Safe to call from any thread."""
        with suppress(RuntimeError):  # The loop is closed.
            self.loop.call_soon_threadsafe(lambda: self.loop.create_task(self.close()))

    def _stream(self, url: str) -> Stream:
        stream = self._latest.get(url)
        if stream is None or (not stream.is_open and stream.reopen_s <= self.loop.time()):
            if stream is None or stream.has_opened:
                self._failed.discard(url)
            else:
                self._failed.add(url)
            for other in self._latest.values():
                other.retire()
            stream = self._latest[url] = Stream(url, self.http, self._keys, lambda: self._on_node_failure(url))
            self._newest = stream
            self._tasks.add(stream.task)
            stream.task.add_done_callback(self._tasks.discard)
        return stream
