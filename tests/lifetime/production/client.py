"""The applications' connections. Like a load balancer, they use a node from its first readiness until it is stopped."""

import asyncio
import random
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import msgspec

from tests.lifetime.machine import Machine
from tests.lifetime.site import Site
from tests.lifetime.violation import POLL_S, Violation
from tests.processes.nodes import Node

MESSAGEPACK = "application/msgpack"


@dataclass
class Tally:
    """What the applications have seen during one procedure."""

    requests: int = 0
    messages: int = 0
    slowest_s: float = 0.0
    """The longest time from the first attempt of a request to its success."""
    failures: Counter[str] = field(default_factory=Counter)
    """The failed attempts, by their node and error."""
    lost: int = 0
    doubled: int = 0


class Client:
    """`key` is the applications' access key."""

    def __init__(self, site: Site, key: str) -> None:
        self.site, self.tally = site, Tally()
        authorization = aiohttp.encode_basic_auth(*key.split(":"))
        self._headers = {"Authorization": authorization, "Content-Type": MESSAGEPACK, "Accept": MESSAGEPACK}
        self._ready: set[Node] = set()

    async def watch_readiness(self) -> None:
        while True:
            for machine in list(self.site.members):
                node = machine.node
                if node and node not in self._ready and (await self.site.call(machine, "GET", "/readyz"))[0] == 200:
                    self._ready.add(node)
            await asyncio.sleep(POLL_S)

    async def post(self, queue: str, action: str, document: Any, key: str = "") -> Any:
        """Repeat a request until it succeeds, and count the failures.

        A connection that breaks because the operator has stopped its node is no failure. An error response always is.
        """
        path, data = f"/v1/queues/{queue}/{action}", msgspec.msgpack.encode(document)
        headers, began_s = self._headers | {"Idempotency-Key": key or uuid.uuid4().hex}, time.monotonic()
        while True:
            if machines := [each for each in self.site.members if each.node in self._ready]:
                machine = random.choice(machines)
                node = machine.node
                status, response = await self._attempt(machine, path, data, headers)
                if 200 <= status < 300:
                    self.tally.requests += 1
                    self.tally.slowest_s = max(self.tally.slowest_s, time.monotonic() - began_s)
                    return response
                if 400 <= status < 500 and status != 429:
                    raise Violation(f"POST {path} on {machine.name} returned {status}: {response}")
                if not status and machine.node is not node:
                    continue
                self.tally.failures[f"{machine.name}: {status or 'no response'} {response:.200}"] += 1
            await asyncio.sleep(POLL_S)

    async def _attempt(self, machine: Machine, path: str, data: bytes, headers: dict[str, str]) -> tuple[int, Any]:
        """Return the status, and the response or the text of an error. The status is 0 if there is no response."""
        try:
            async with self.site.http.post(self.site.url(machine) + path, data=data, headers=headers) as response:
                content = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            return 0, type(error).__name__
        codec = msgspec.msgpack if "msgpack" in response.content_type else msgspec.json
        document = codec.decode(content)
        return response.status, document if response.ok else str(document.get("detail", document))
