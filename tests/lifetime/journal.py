"""An application that is not paused for a disaster or a backup, so that it has a write in flight.

The other applications pause for a downtime, a backup point or a forced recovery. The journal keeps sending and acking,
one write after another, and a prefix of its writes must survive:

- After a downtime, it has every confirmed write.
- After a restore, it has every write that was confirmed before the backup or the point began, and none that began after
  the backup, or after `--at`.
- After a forced recovery, it has every write that the survivor was seen to have.
"""

import asyncio
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from math import inf

from tests.lifetime.client import Client
from tests.lifetime.violation import Violation, until_none


@dataclass
class Write:
    """A send or an ack, and the numbers that the queue holds after it. Times are monotonic."""

    contents: range
    began_s: float
    confirmed_s: float = inf


def possible_contents(writes: list[Write], since_s: float, until_s: float) -> list[range]:
    """Return the contents that have every write confirmed before `since_s`, and none begun after `until_s`."""
    first = max(number for number, write in enumerate(writes) if write.confirmed_s < since_s)
    return [write.contents for write in writes[first:] if write.began_s <= until_s]


class Journal:
    """Sends numbers and acks the oldest, one write after another. Only a prefix of these writes may survive."""

    def __init__(self, client: Client) -> None:
        self._client, self.name = client, f"journal{uuid.uuid4().hex[:8]}"
        self._path = f"/v1/queues/{self.name}"
        self._writes = [Write(range(0), -inf, -inf)]

    @classmethod
    async def create(cls, client: Client) -> Journal:
        journal = cls(client)
        await client.request("PUT", journal._path, {"retention_ms": 366 * 86_400_000, "lease_ms": 3_600_000})
        for _ in range(4):
            await journal.write()
        return journal

    async def write(self, body_bytes: int = 0) -> None:
        """Make the next write. With `body_bytes`, it is a send of that size."""
        before = self._writes[-1].contents
        if body_bytes or len(self._writes) % 3:
            after, action = range(before.start, before.stop + 1), "messages"
            request = {"body": str(before.stop).ljust(body_bytes)}
        else:
            (oldest,) = (await self._client.request("POST", f"{self._path}/receive", {}))["messages"]
            after, action, request = before[1:], "ack", {"receipts": [oldest["receipt"]]}
        self._writes.append(write := Write(after, time.monotonic()))
        await self._client.request("POST", f"{self._path}/{action}", request)
        write.confirmed_s = time.monotonic()

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Write without a pause. At the end, abandon the write in flight."""

        async def run() -> None:
            while True:
                await self.write()

        async def is_starting() -> bool:
            return len(self._writes) < target and not task.done()

        target, task = len(self._writes) + 4, asyncio.create_task(run())
        try:
            await until_none(is_starting, "the journal is written")
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def check(self, since_s: float = inf, until_s: float = inf) -> None:
        """Require the contents of a moment between two monotonic times, by default the end. Then delete the queue."""
        possible, found = possible_contents(self._writes, since_s, until_s), []

        async def is_unanswered() -> bool:
            with suppress(TimeoutError):
                async with asyncio.timeout(30):
                    found[:] = [int(each.content.body) for each in await self._client.listing(self.name)]
                    return False
            return True

        await until_none(is_unanswered, "the journal is listed")
        if not any(len(each) == len(found) and list(each) == found for each in possible):
            raise Violation(
                f"queue {self.name}: lost or doubled: it has {len(found)} messages, {found[:1]} to {found[-1:]}, "
                f"which is no state from {possible[0]} to {possible[-1]}"
            )
        await self.delete()

    async def delete(self) -> None:
        await self._client.request("DELETE", self._path)
