"""The objects with which a gateway or a pusher reads targets and calls their endpoints."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web

from trimaran.api.access.sealing import SealFile
from trimaran.api.push.allow_list import AllowList
from trimaran.api.push.own_ports import OwnPorts
from trimaran.api.push.sender import Sender
from trimaran.cluster.client.router import ShardRouter
from trimaran.storage.operations.push.queries import PushTargetInfo, PushTargetList

CHANGE_ATTEMPTS = 20
"""Attempts to change a target. An attempt fails only if a concurrent change succeeds."""
UNREADABLE = "the target was encrypted with another seal key"
ALLOW_REMEDY = "Use another URL, or start every node with a --push-allow that covers it, such as public,10.2.0.0/16."


class PushContext:
    """The router, the seal key and the sender of one process."""

    def __init__(self, router: ShardRouter, seal_file: SealFile, push_allow: str, timeout_ms: int) -> None:
        """`timeout_ms` is the timeout for requests to the cluster."""
        self.router, self.seal_file, self.timeout_ms = router, seal_file, timeout_ms
        self.sender = Sender(AllowList.parse(push_allow), OwnPorts(router))


async def all_pages(read_after: Callable[[str], Awaitable[PushTargetList]]) -> list[PushTargetInfo]:
    """Return all targets of a list. `read_after` reads the page after a queue's name."""
    found: list[PushTargetInfo] = []
    while page := (await read_after(found[-1].target.queue if found else "")).targets:
        found += page
    return found


PUSH = web.AppKey("push", PushContext)
