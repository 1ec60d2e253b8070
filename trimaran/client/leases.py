"""Extends the leases of everything that this client holds, for as long as somebody holds it here."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from trimaran.client.errors import APIError, NotFound, Unavailable
from trimaran.client.nodes import RESPONSE_TIMEOUT_S

if TYPE_CHECKING:
    from trimaran.client.messages import AsyncMessage

RENEWAL_DIVISOR = 3
"""A lease is extended when a third of it is over, so that there is time for several tries."""
TICK_S = 0.25
"""How often is looked for what is due, as long as anything is held: leases have a second at least."""

RECEIPTS_MAX = 1000
"""So many fit into a request."""


def now_s() -> float:
    """Time on a clock that goes on while the machine sleeps, as leases do."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Leases:
    """Messages that were received and not settled.

    One that the program has dropped is forgotten here too: its lease ends by itself, and somebody else gets it.
    """

    def __init__(self) -> None:
        self._held: WeakValueDictionary[str, AsyncMessage[Any]] = WeakValueDictionary()
        self._renewer: asyncio.Task[None] | None = None
        self._extensions: dict[asyncio.Task[None], list[str]] = {}
        """Those under way, with their receipts."""

    def track(self, message: AsyncMessage[Any]) -> None:
        """Extend this one's lease from now on."""
        self._held[message.receipt], message.is_held = message, True
        if self._renewer is None or self._renewer.done():
            self._renewer = asyncio.create_task(self._renew())

    def untrack(self, message: AsyncMessage[Any]) -> None:
        """This one is settled."""
        self._held.pop(message.receipt, None)
        message.is_held = False

    def stop(self) -> list[AsyncMessage[Any]]:
        """Stop, and return what is still held."""
        for task in (self._renewer, *self._extensions):
            if task is not None:
                task.cancel()
        return list(self._held.values())

    async def _renew(self) -> None:
        """Extend what is due, and give up what could not be extended in time; end when nothing is held."""
        while self._held:
            for messages in self._due():
                task = asyncio.create_task(self._extend(messages))
                self._extensions[task] = [message.receipt for message in messages]
                task.add_done_callback(self._extensions.pop)
            await asyncio.sleep(TICK_S)

    def _due(self) -> list[list[AsyncMessage[Any]]]:
        """What is to be extended now, by what can be extended in one request."""
        groups: dict[tuple[str, int], list[AsyncMessage[Any]]] = defaultdict(list)
        in_flight = {receipt for receipts in self._extensions.values() for receipt in receipts}
        for message in list(self._held.values()):
            left_s = message.lease_deadline_s - now_s()
            if left_s <= 0:
                message.mark_lost("no node has extended its lease in time, or the event loop was blocked for so long")
            elif left_s <= message.lease_ms / 1000 * (1 - 1 / RENEWAL_DIVISOR) and message.receipt not in in_flight:
                groups[message.queue.name, message.lease_ms].append(message)
        return [
            group[start : start + RECEIPTS_MAX]
            for group in groups.values()
            for start in range(0, len(group), RECEIPTS_MAX)
        ]

    async def _extend(self, messages: list[AsyncMessage[Any]]) -> None:
        sent_s, lease_ms = now_s(), messages[0].lease_ms
        params = {"receipts": [message.receipt for message in messages], "lease_ms": lease_ms}
        nodes, path = messages[0].queue.client.nodes, f"{messages[0].queue.path}/extend"
        # A node that is cut off says nothing: leave it while the lease has time left for another one.
        response_timeout_s = (
            min(RESPONSE_TIMEOUT_S, lease_ms / 1000 / RENEWAL_DIVISOR) if len(nodes.urls) > 1 else RESPONSE_TIMEOUT_S
        )
        try:
            async with asyncio.timeout(min(message.lease_deadline_s for message in messages) - sent_s):
                results = (
                    await nodes.request("POST", path, params, deduplicate=False, response_timeout_s=response_timeout_s)
                ).document["results"]
        except NotFound:
            results = [{"status": "stale"}] * len(messages)
        except (APIError, Unavailable, TimeoutError):  # it is tried again until the leases end
            return
        for message, result in zip(messages, results, strict=True):
            if result["status"] == "extended":
                message.lease_deadline_s = sent_s + lease_ms / 1000
            elif message.is_held:  # else it was settled meanwhile
                message.mark_lost("it was cancelled, or its lease has ended")
