"""Extends the leases of everything that this client holds, for as long as somebody holds it here."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from trimaran.client.errors import NoAnswer, NotFound, Refused
from trimaran.client.nodes import ANSWER_S

if TYPE_CHECKING:
    from trimaran.client.messages import AsyncMessage

PART = 3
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
        self._keeper: asyncio.Task[None] | None = None
        self._extensions: dict[asyncio.Task[None], list[str]] = {}
        """Those under way, with their receipts."""

    def hold(self, message: AsyncMessage[Any]) -> None:
        """Extend this one's lease from now on."""
        self._held[message.receipt], message.is_held = message, True
        if self._keeper is None or self._keeper.done():
            self._keeper = asyncio.create_task(self._keep())

    def let_go(self, message: AsyncMessage[Any]) -> None:
        """This one is settled."""
        self._held.pop(message.receipt, None)
        message.is_held = False

    def take_all(self) -> list[AsyncMessage[Any]]:
        """Stop, and return what is still held."""
        for task in (self._keeper, *self._extensions):
            if task is not None:
                task.cancel()
        return list(self._held.values())

    async def _keep(self) -> None:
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
        under_way = {receipt for receipts in self._extensions.values() for receipt in receipts}
        for message in list(self._held.values()):
            left_s = message.held_until_s - now_s()
            if left_s <= 0:
                message.lose("no node has extended its lease in time, or the event loop was blocked for so long")
            elif left_s <= message.lease_ms / 1000 * (1 - 1 / PART) and message.receipt not in under_way:
                groups[message.queue.name, message.lease_ms].append(message)
        return [
            group[start : start + RECEIPTS_MAX]
            for group in groups.values()
            for start in range(0, len(group), RECEIPTS_MAX)
        ]

    async def _extend(self, messages: list[AsyncMessage[Any]]) -> None:
        asked_s, lease_ms = now_s(), messages[0].lease_ms
        wish = {"receipts": [message.receipt for message in messages], "lease_ms": lease_ms}
        nodes, path = messages[0].queue.client.nodes, f"{messages[0].queue.path}/extend"
        # A node that is cut off says nothing: leave it while the lease has time left for another one.
        answer_s = min(ANSWER_S, lease_ms / 1000 / PART) if len(nodes.urls) > 1 else ANSWER_S
        try:
            async with asyncio.timeout(min(message.held_until_s for message in messages) - asked_s):
                results = (await nodes.ask("POST", path, wish, keyed=False, answer_s=answer_s)).document["results"]
        except NotFound:
            results = [{"status": "stale"}] * len(messages)
        except (Refused, NoAnswer, TimeoutError):  # it is tried again until the leases end
            return
        for message, result in zip(messages, results, strict=True):
            if result["status"] == "extended":
                message.held_until_s = asked_s + lease_ms / 1000
            elif message.is_held:  # else it was settled meanwhile
                message.lose("it was cancelled, or its lease has ended")
