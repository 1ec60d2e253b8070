"""The error that ends a lifetime run, and waiting for conditions that must come true."""

import os
from collections.abc import Awaitable, Callable

from tests.waiting import WaitTimeout, eventually

TIMEOUT_VARIABLE = "LIFETIME_TIMEOUT_S"
TIMEOUT_S = float(os.environ.get(TIMEOUT_VARIABLE, "120"))
"""How long the cluster may take for anything that the manual promises, on a busy machine."""
POLL_S = 0.25


class Violation(Exception):
    """The product broke a promise, or a documented procedure did not work."""


async def until_none(obstacle: Callable[[], Awaitable[object]], goal: str) -> None:
    """Poll until `obstacle` returns nothing. After the timeout, report the last obstacle."""
    found = None

    async def is_clear() -> bool:
        nonlocal found
        found = await obstacle()
        return not found

    try:
        await eventually(is_clear, goal, TIMEOUT_S, poll_s=POLL_S, state=lambda: found)
    except WaitTimeout as error:
        raise Violation(str(error)) from None
