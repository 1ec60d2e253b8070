"""The error that ends a lifetime run, and waiting for conditions that must come true."""

import asyncio
import time
from collections.abc import Awaitable, Callable

TIMEOUT_S = 120.0
"""How long the cluster may take for anything that the manual promises, on a busy machine."""
POLL_S = 0.25


class Violation(Exception):
    """The product broke a promise, or a documented procedure did not work."""


async def until_none(obstacle: Callable[[], Awaitable[object]], goal: str) -> None:
    """Poll until `obstacle` returns nothing. After the timeout, report the last obstacle."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while found := await obstacle():
        if time.monotonic() > deadline_s:
            raise Violation(f"not within {TIMEOUT_S:.0f} s: {goal}: {found}")
        await asyncio.sleep(POLL_S)
