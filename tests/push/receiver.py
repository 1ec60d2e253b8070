"""An endpoint on loopback that records its requests."""

import asyncio
import inspect
import json
import time
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from aiohttp import web

WAIT_S = 90


class Post(NamedTuple):
    target: str
    headers: Any
    body: bytes
    at_s: float

    @property
    def json(self):
        return json.loads(self.body)


async def hang(request, post):
    await asyncio.Event().wait()


class Receiver:
    """`respond(request, post)` returns a status or a response, and may be a coroutine function."""

    def __init__(self, respond):
        self.respond, self.posts, self.url = respond, [], ""
        self.in_flight = self.in_flight_max = 0
        self._arrived = asyncio.Condition()

    async def handle(self, request):
        post = Post(request.raw_path, request.headers, await request.content.read(), time.monotonic())
        respond = self.respond
        async with self._arrived:
            self.posts.append(post)
            self._arrived.notify_all()
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        try:
            response = respond(request, post)
            response = await response if inspect.isawaitable(response) else response
        finally:
            self.in_flight -= 1
        return web.Response(status=response) if isinstance(response, int) else response

    async def wait_for(self, count):
        """Wait until `count` requests have arrived in total, and return the last of them."""
        async with asyncio.timeout(WAIT_S), self._arrived:
            await self._arrived.wait_for(lambda: len(self.posts) >= count)
        return self.posts[count - 1]


@asynccontextmanager
async def receiver(respond=lambda request, post: 204, tls=None):
    found = Receiver(respond)
    runner = web.ServerRunner(web.Server(found.handle, handler_cancellation=True), shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    found.url = f"http{'s' if tls else ''}://127.0.0.1:{runner.addresses[0][1]}"
    try:
        yield found
    finally:
        await runner.cleanup()
