"""The data of a large run: thousands of queues, a few of which have a long backlog. It lasts through all procedures."""

import asyncio
import random
from collections.abc import Awaitable, Callable

from tests.lifetime.client import Client, decode
from tests.lifetime.contents import KIB
from tests.lifetime.violation import Violation

QUEUES, LONG_QUEUES, LONG_MESSAGES, BODY_BYTES = 2000, 4, 25_000, 2 * KIB
BATCH, CONNECTIONS = 100, 16
KEPT_ONE_IN = 50


def _body(queue: str, number: int) -> bytes:
    return random.Random(f"{queue}/{number}").randbytes(BODY_BYTES)


class Backlog:
    """It does not change between its creation and the end of the procedures, so every backup has all of it."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._sizes = {f"bulk-{n}": LONG_MESSAGES if n < LONG_QUEUES else 1 for n in range(QUEUES)}

    async def _for_each_queue(self, work: Callable[[str], Awaitable[None]]) -> None:
        async def run() -> None:
            for queue in remaining:
                await work(queue)

        remaining = iter(self._sizes)
        await asyncio.gather(*(run() for _ in range(CONNECTIONS)))

    async def create(self) -> None:
        async def fill(queue: str) -> None:
            await self._client.request("PUT", f"/v1/queues/{queue}", {"retention_ms": 366 * 86_400_000})
            for first in range(0, self._sizes[queue], BATCH):
                messages = [{"body": _body(queue, n)} for n in range(self._sizes[queue])[first : first + BATCH]]
                await self._client.request("POST", f"/v1/queues/{queue}/messages", {"messages": messages}, "msgpack")

        await self._for_each_queue(fill)

    async def audit(self) -> None:
        """Compare the number of messages in each queue."""
        found, after = {}, ""
        while page := (await self._client.request("GET", f"/v1/queues?limit=1000{after}"))["queues"]:
            found |= {each["queue"]: each["backlog"] for each in page}
            after = f"&after={page[-1]['queue']}"
        if wrong := {queue: found.get(queue) for queue, size in self._sizes.items() if found.get(queue) != size}:
            raise Violation(f"lost or doubled: {len(wrong)} queues have other backlogs: {wrong!r:.200}")

    async def thin_out(self) -> None:
        """Receive and compare every message. A few stay leased, so that their log files must be compacted."""

        async def consume(queue: str) -> None:
            request, count = {"max": BATCH, "lease_ms": 3_600_000}, 0
            while count < self._sizes[queue]:
                response = await self._client.request("POST", f"/v1/queues/{queue}/receive", request, "msgpack")
                messages = list(map(decode, response["messages"]))
                if not messages or any(each.content.body != _body(queue, n) for n, each in enumerate(messages, count)):
                    raise Violation(f"queue {queue}: lost or altered: a message from number {count} on")
                count += len(messages)
                receipts = [each.receipt for n, each in enumerate(messages, 1) if n % KEPT_ONE_IN]
                await self._client.request("POST", f"/v1/queues/{queue}/ack", {"receipts": receipts})
            self._sizes[queue] //= KEPT_ONE_IN

        await self._for_each_queue(consume)

    async def delete(self) -> None:
        await self.audit()
        await self._for_each_queue(lambda queue: self._client.request("DELETE", f"/v1/queues/{queue}"))
