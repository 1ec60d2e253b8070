"""The application's client of the native API: JSON, MessagePack and streams, retried until the outcome is known."""

import asyncio
import base64
import json
import random
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Container
from contextlib import asynccontextmanager, suppress
from typing import Any

import aiohttp
import msgspec

from tests.chaos.streams import RESPONSE_TIMEOUT_S, Streams
from tests.lifetime.checks import cluster_problems
from tests.lifetime.contents import Content
from tests.lifetime.machine import Machine
from tests.lifetime.model import Observed
from tests.lifetime.site import Site
from tests.lifetime.violation import POLL_S, Violation

UNEXPLAINED_S = 20.0
"""How long requests may fail on nodes whose `doctor` reports nothing."""
SUBSCRIPTION_S = 0.5
STREAM_BYTES_MAX = 1_000_000
"""Larger requests go by HTTP, because a stream does not take them."""
CODECS = {"json": msgspec.json, "msgpack": msgspec.msgpack}


def encode(content: Content, protocol: str) -> dict[str, Any]:
    is_base64 = isinstance(content.body, bytes) and protocol != "msgpack"
    body = {"body_base64": base64.b64encode(content.body).decode()} if is_base64 else {"body": content.body}
    return body | ({"attributes": content.attributes} if content.attributes else {})


def decode(message: dict[str, Any]) -> Observed:
    body = base64.b64decode(message["body_base64"]) if "body_base64" in message else message["body"]
    return Observed(message["message_id"], Content(body, message.get("attributes", {})), message.get("receipt", ""))


async def _await_delivery(frames: asyncio.Queue[Any]) -> None:
    """Wait briefly for a subscription's first frame after its `ok`, and leave it in `frames`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(SUBSCRIPTION_S):
            while (frame := await frames.get())[0] == "ok":
                pass
        frames.put_nowait(frame)


class Client:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.requests = Counter[str]()
        """Successful requests by protocol."""
        self._streams: dict[aiohttp.ClientSession, Streams] = {}

    async def request(
        self,
        method: str,
        path: str,
        document: Any = None,
        protocol: str = "json",
        *,
        allowed: Container[int] = (),
        headers: dict[str, str] | None = None,
        key: str = "",
    ) -> Any:
        """Return the response, or the status if it is one of the `allowed` errors. `document` may be raw bytes."""
        if protocol == "stream" and len(json.dumps(document)) > STREAM_BYTES_MAX:
            protocol = "json"
        key, unexplained_since_s = key or uuid.uuid4().hex, time.monotonic()
        while True:
            machine, status, response = random.choice(self.site.members or [None]), 0, None
            if machine is not None and protocol == "stream":
                status, response = await self._by_stream(machine, path, document, key)
            elif machine is not None:
                all_headers = (headers or {}) | ({} if method == "GET" else {"Idempotency-Key": key})
                status, response = await self._by_http(machine, method, path, document, protocol, all_headers)
            if 200 <= status < 300:
                self.requests[protocol] += 1
                return response
            if status in allowed:
                return status
            if status not in (0, 503) and not (status == 507 and self.site.are_disks_full):
                raise Violation(f"{method} {path} on {machine.name} returned {status}: {response}")
            if not status or not self.site.is_upgraded or await cluster_problems(self.site, machine) != []:
                unexplained_since_s = time.monotonic()
            elif time.monotonic() > unexplained_since_s + UNEXPLAINED_S:
                raise Violation(f"{method} {path} keeps failing on {machine.name}, but doctor is silent: {response}")
            await asyncio.sleep(POLL_S)

    async def send_concurrently(self, path: str, contents: list[Content], *, is_keyed: bool) -> list[int | str]:
        """Send each content to one node, and return its id, `unknown` or `not_done`.

        With idempotency keys, each request is then repeated on any node until it succeeds, and must keep its id.
        """
        machine, protocol = random.choice(self.site.members or [None]), random.choice(list(CODECS))

        async def attempt(content: Content, headers: dict[str, str]) -> int | str:
            status, response = await self._by_http(machine, "POST", path, encode(content, protocol), protocol, headers)
            if status == 201:
                self.requests[protocol] += 1
                return response["messages"][0]["message_id"]
            if status not in (0, 503) and not (status == 507 and self.site.are_disks_full):
                raise Violation(f"POST {path} on {machine.name} returned {status}: {response}")
            # In the oldest releases, a delayed copy of a refused operation could still take effect.
            return response.get("outcome", "not_done") if status and not self.site.is_outdated else "unknown"

        async def send(content: Content) -> int | str:
            if not is_keyed:
                return await attempt(content, {})
            key = uuid.uuid4().hex
            first = await attempt(content, {"Idempotency-Key": key})
            (sent,) = (await self.request("POST", path, encode(content, protocol), protocol, key=key))["messages"]
            if isinstance(first, int) and first != sent["message_id"]:
                raise Violation(f"POST {path}: doubled: message {first} was sent again as {sent['message_id']}")
            return sent["message_id"]

        return await asyncio.gather(*map(send, contents)) if machine else ["not_done"] * len(contents)

    async def _by_http(
        self, machine: Machine, method: str, path: str, document: Any, protocol: str, headers: dict[str, str]
    ) -> tuple[int, Any]:
        encoding = protocol if protocol in CODECS else "json"
        data = document if document is None or isinstance(document, bytes) else CODECS[encoding].encode(document)
        headers = {"Content-Type": f"application/{encoding}", "Accept": f"application/{encoding}"} | headers
        try:
            async with self.site.http.request(method, self.site.url(machine) + path, data=data, headers=headers) as got:
                codec = msgspec.msgpack if "msgpack" in got.content_type else msgspec.json
                return got.status, codec.decode(body) if (body := await got.read()) else None
        except aiohttp.ClientError, OSError:
            return 0, None

    async def _stream(self, machine: Machine):
        http = self.site.http
        return await self._streams.setdefault(http, Streams()).to(http, self.site.url(machine))

    async def _by_stream(self, machine: Machine, path: str, document: Any, key: str) -> tuple[int, Any]:
        _, _, collection, name, action = path.split("/")
        kind = action if action != "messages" else "publish" if collection == "topics" else "send"
        stream = await self._stream(machine)
        return (0, None) if stream is None else await stream.call(kind, name, document, {"idempotency_key": key})

    async def subscribe(self, queue: str, request: dict[str, Any]) -> list[Observed]:
        """Subscribe until the first delivery, or briefly if there is none, and return all deliveries."""
        stream = await self._stream(random.choice(self.site.members)) if self.site.members else None
        if stream is None:
            return []
        frames = asyncio.Queue[Any]()
        subscription = await stream.send(frames, "subscribe", queue, request)
        await _await_delivery(frames)
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await stream.call("unsubscribe", subscription)
        except TimeoutError:
            await stream.close()
        stream.forget(subscription)
        return self._deliveries(frames)

    @asynccontextmanager
    async def subscribe_and_die(self, queue: str, request: dict[str, Any]) -> AsyncIterator[list[Observed]]:
        """Yield the first deliveries on a new stream, and close that without unsubscribing."""
        streams, frames, members = Streams(), asyncio.Queue[Any](), self.site.members
        try:
            if members and (stream := await streams.to(self.site.http, self.site.url(random.choice(members)))):
                await stream.send(frames, "subscribe", queue, request)
                await _await_delivery(frames)
            yield self._deliveries(frames)
        finally:
            await streams.close()

    @asynccontextmanager
    async def subscribed(self, queue: str, request: dict[str, Any]) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        """Subscribe on a new stream. Yield a function that unsubscribes, and returns whether it had lasted."""
        streams, frames, machine = Streams(), asyncio.Queue[Any](), random.choice(self.site.members or [None])
        subscription = 0

        async def has_lasted() -> bool:
            if not subscription or (await stream.call("unsubscribe", subscription))[0] != 200 or not frames.empty():
                return False
            # A node that shuts down ends its subscriptions without `unsubscribed`, and then takes no new stream.
            return (await self.site.call(machine, "GET", "/readyz"))[0] == 200

        try:
            if machine and (stream := await streams.to(self.site.http, self.site.url(machine))):
                number = await stream.send(frames, "subscribe", queue, request)
                with suppress(TimeoutError):
                    subscription = number if (await asyncio.wait_for(frames.get(), SUBSCRIPTION_S))[0] == "ok" else 0
            yield has_lasted
        finally:
            await streams.close()

    def _deliveries(self, frames: asyncio.Queue[Any]) -> list[Observed]:
        delivered = []
        while not frames.empty():
            kind, _, payload = frames.get_nowait()
            delivered += map(decode, payload["messages"]) if kind == "messages" else []
        self.requests["subscription"] += bool(delivered)
        return sorted(delivered, key=lambda each: each.id)

    async def listing(self, queue: str, after: int = 0) -> list[Observed]:
        """Return all messages of a queue after an id, in any state."""
        found = []
        while page := (await self.request("GET", f"/v1/queues/{queue}/messages?limit=1000&after={after}"))["messages"]:
            found += map(decode, page)
            after = found[-1].id
        return found

    async def close(self) -> None:
        for streams in self._streams.values():
            await streams.close()
