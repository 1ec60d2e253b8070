"""A driver with two links to one real node, and a queue of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.scenarios.driver import Driver, running
from tests.scenarios.links import Link, linked
from tests.waiting import eventually
from trimaran import AsyncClient

POLLING = {"TRIMARAN_STREAM": "0"}


@asynccontextmanager
async def staged(
    admin: AsyncClient, command: list[str], queue: str, retry_timeout_ms: int = 30_000, **variables: str
) -> AsyncIterator[tuple[Driver, Link, Link]]:
    await admin.queue(queue).create()
    port = int(admin.nodes.urls[0].rpartition(":")[2])
    async with (
        linked(port) as first,
        linked(port) as second,
        running(command, {"TRIMARAN_URL": f"{first.url},{second.url}", **variables}, retry_timeout_ms) as driver,
    ):
        yield driver, first, second


async def listed(admin: AsyncClient, queue: str) -> list[tuple[str, str, int]]:
    return [(each["body"], each["state"], each["attempts"]) for each in await admin.queue(queue).peek()]


async def holds(admin: AsyncClient, queue: str, *messages: tuple[str, str, int]) -> None:
    async def matches() -> bool:
        return await listed(admin, queue) == list(messages)

    await eventually(matches, f"the queue holds {messages}")
