"""Reading and changing the push targets that the cluster stores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from trimaran.storage.operations.push.queries import PushTargetInfo, PushTargetList

CHANGE_ATTEMPTS = 20
"""Attempts to change a target. An attempt fails only if a concurrent change succeeds."""
UNREADABLE = "the target was encrypted with another seal key"
SLOWED = "slowed down: the endpoint responds 429 or 503 at a higher rate"
"""The stored reason of an active target whose rate is limited. Nodes recognize a slowed target by this exact text.

It is a reason rather than a new field, so that nodes of every release show it. Never change it.
"""


async def all_pages(read_after: Callable[[str], Awaitable[PushTargetList]]) -> list[PushTargetInfo]:
    """Return all targets of a list. `read_after` reads the page after a queue's name."""
    found: list[PushTargetInfo] = []
    while page := (await read_after(found[-1].target.queue if found else "")).targets:
        found += page
    return found
