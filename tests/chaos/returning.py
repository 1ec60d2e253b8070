"""Consumers with `return_after_ms` that come back as their grace period ends, and extend their lease.

The extension may come too late. If it is confirmed, no second consumer may get the message.

That is checked for 1.5 s. After that, the gateway may have lost the leader, which makes the consumer absent.
"""

import asyncio
import random
import time
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any

from tests.chaos.fault import wait_for
from tests.chaos.fleet import Fleet
from tests.chaos.history import SHOWN_MAX
from tests.chaos.streams import Stream, Streams

QUEUES = tuple(f"returning-{number}" for number in range(3))
"""Each has one consumer and one message, which is never acked."""
GRACE_S = 0.3
AIM_S = (-0.01, 0.02)
"""When a consumer comes back, relative to the end of its grace period."""
OPTIONS = {"lease_ms": 4000, "return_after_ms": int(GRACE_S * 1000)}
SILENCE_S = 1.5
"""A gateway that is cut off for longer may lose its connection to the leader, which makes its consumers absent."""


@dataclass(frozen=True, slots=True)
class Extension:
    """A confirmed extension, and when a second consumer got the message, while the first was still subscribed."""

    queue: str
    requested_s: float
    taken_s: float = inf


def check_extensions(extensions: list[Extension]) -> list[str]:
    """Return the violations: extended leases that ended before their gateway can have been cut off."""
    found = [each for each in extensions if each.taken_s < each.requested_s + SILENCE_S]
    if not found:
        return []
    return [f"extended, then delivered: {len(found)} of {len(extensions)} extended leases: {found[:SHOWN_MAX]}"]


class ReturningConsumers:
    """Each consumer receives on one node, closes that stream, and comes back on any node."""

    def __init__(self, fleet: Fleet, seed: str) -> None:
        self._fleet, self._rng, self._streams = fleet, random.Random(f"{seed}/returning"), Streams()
        self.extensions: list[Extension] = []
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        for queue in QUEUES:
            await self._fleet.insist("PUT", f"/v1/queues/{queue}", {"lease_ms": OPTIONS["lease_ms"]})
            await self._fleet.insist("POST", f"/v1/queues/{queue}/messages", {"body": queue}, Idempotency_Key=queue)
        self.tasks = [asyncio.create_task(self._consume(queue)) for queue in QUEUES]

    async def finish(self) -> None:
        """Stop, and delete the queues, so that no lease is left to change the state."""
        if not self.tasks:
            return
        for task in self.tasks:
            task.cancel()
        await self._streams.close()
        for queue in QUEUES:
            await self._fleet.insist("DELETE", f"/v1/queues/{queue}")

    async def _open(self, streams: Streams) -> Stream | None:
        return await streams.to(self._fleet.http, self._fleet.nodes[self._rng.choice(self._fleet.serving)].url)

    async def _consume(self, queue: str) -> None:
        while True:
            await wait_for(GRACE_S)
            options = OPTIONS | {"consumer": f"{self._rng.getrandbits(64):x}"}
            if (stream := await self._open(self._streams)) and (receipt := await self._receive(queue, options)):
                await wait_for(GRACE_S + self._rng.uniform(*AIM_S))
                await self._come_back(stream, queue, options, receipt)

    async def _receive(self, queue: str, options: dict[str, Any]) -> str:
        """Receive the message on a new stream, close that, and return the receipt, or "" if there is none."""
        if (stream := await self._open(Streams())) is None:
            return ""
        frames = asyncio.Queue[Any]()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(OPTIONS["lease_ms"] / 1000):
                    await stream.send(frames, "subscribe", queue, options | {"credit": 1})
                    while (frame := await frames.get())[0] == "ok":
                        pass
                    return frame[2]["messages"][0]["receipt"] if frame[0] == "messages" else ""
            return ""
        finally:
            await stream.close()

    async def _come_back(self, stream: Stream, queue: str, options: dict[str, Any], receipt: str) -> None:
        frames, requested_s, receipts = asyncio.Queue[Any](), time.monotonic(), [receipt]
        number = await stream.send(frames, "subscribe", queue, options | {"credit": 0})
        status, response = await stream.call("extend", queue, {"receipts": receipts, "lease_ms": OPTIONS["lease_ms"]})
        # A node that is being replaced can still respond after it has left the fleet.
        node = next((name for name, node in self._fleet.nodes.items() if node.url == stream.url), None)
        if node is not None and status == 200 and response["results"][0]["status"] == "extended":
            status, response = await self._fleet.call(node, "POST", f"/v1/queues/{queue}/receive", {"wait_ms": 300})
            taken = [message["receipt"] for message in response["messages"]] if status == 200 else []
            receipts += taken
            if [frames.get_nowait()[0] for _ in range(frames.qsize())] == ["ok"]:
                self.extensions.append(Extension(queue, requested_s, time.monotonic() if taken else inf))
        await stream.call("nack", queue, {"receipts": receipts, "delay_ms": 0})
        await stream.call("unsubscribe", number)
        stream.forget(number)
