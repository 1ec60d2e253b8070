"""Automatic lease extension for the messages that a client has received and not yet settled."""

import asyncio
import math
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol
from weakref import WeakValueDictionary

from trimaran.client.errors import APIError, NotFound, Unavailable
from trimaran.client.nodes import Nodes
from trimaran.client.options import Duration, milliseconds
from trimaran.client.transport.attempts import RESPONSE_TIMEOUT_S

RENEWAL_DIVISOR = 3
"""A lease is extended after a third of its duration, which leaves time for several attempts."""
TICK_S = 0.25
"""Interval between checks for leases that are due for extension. The shortest lease is one second."""

RECEIPTS_MAX = 1000
"""Maximum number of receipts in one request."""


def now_s() -> float:
    """Return a monotonic time that, where the platform allows, includes system suspend, as lease expiry does."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def deadline_s(timeout: Duration | None) -> float:
    """Return the value of `now_s` at which a timeout ends."""
    return math.inf if timeout is None else now_s() + milliseconds(timeout) / 1000


def remaining_s(until_s: float) -> float | None:
    """Return the timeout that ends at a deadline."""
    return None if until_s == math.inf else max(0.0, until_s - now_s())


class SourceQueue(Protocol):
    """The queue that a leased message came from."""

    path: str

    async def release(self, receipts: Sequence[str]) -> None:
        """Return messages to the queue without counting an attempt."""


class LeasedMessage(Protocol):
    """The part of `AsyncMessage` that is needed to extend and release its lease."""

    receipt: str
    lease_ms: int
    lease_deadline_s: float
    is_held: bool

    @property
    def queue(self) -> SourceQueue:
        """The queue that the message came from."""

    def mark_lost(self, reason: str) -> None:
        """Record that the lease was lost."""


class Leases:
    """Tracks unsettled messages and extends their leases.

    References are weak. If the application drops a message, its lease expires and another consumer receives it.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._held: WeakValueDictionary[str, LeasedMessage] = WeakValueDictionary()
        self._renewer: asyncio.Task[None] | None = None
        self._extensions: dict[asyncio.Task[None], list[str]] = {}
        """Extension requests in flight, with their receipts."""
        self.is_shared = False
        """Whether another process extends these leases while this one is blocked, as a worker's supervisor does."""

    def track(self, message: LeasedMessage) -> None:
        """Start extending a message's lease."""
        self._held[message.receipt] = message
        message.is_held = True
        if self._renewer is None or self._renewer.done():
            self._renewer = asyncio.create_task(self._renew())

    def untrack(self, message: LeasedMessage) -> None:
        """Stop extending a message's lease."""
        self._held.pop(message.receipt, None)
        message.is_held = False

    def stop(self) -> list[LeasedMessage]:
        """Stop extending all leases, and return the messages that are still unsettled."""
        for task in (self._renewer, *self._extensions):
            if task is not None:
                task.cancel()
        return list(self._held.values())

    async def _renew(self) -> None:
        """Extend leases as they become due, until no messages are left."""
        while self._held:
            for messages in self._due():
                task = asyncio.create_task(self._extend(messages))
                self._extensions[task] = [message.receipt for message in messages]
                task.add_done_callback(self._extensions.pop)
            slept_s = now_s()
            await asyncio.sleep(TICK_S)
            if self.is_shared and now_s() - slept_s > 2 * TICK_S:
                for message in list(self._held.values()):
                    self.recheck(message)

    def recheck(self, message: LeasedMessage) -> None:
        """Track a message whose lease another process may have extended. The next extension shows if it is held."""
        message.lease_deadline_s = max(message.lease_deadline_s, now_s() + message.lease_ms / 1000 / 2)
        self.track(message)

    def verify(self, queue: SourceQueue) -> None:
        """Extend the leases in a queue at the next tick, which shows whether they are still held."""
        for message in list(self._held.values()):
            if message.queue is queue:
                due_s = now_s() + message.lease_ms / 1000 * (1 - 1 / RENEWAL_DIVISOR)
                message.lease_deadline_s = min(message.lease_deadline_s, due_s)

    def _due(self) -> list[list[LeasedMessage]]:
        """Return the messages that are due for extension, grouped by request. Marks expired leases as lost."""
        groups: dict[tuple[str, int], list[LeasedMessage]] = defaultdict(list)
        in_flight = {*receipts for receipts in self._extensions.values()}
        for message in list(self._held.values()):
            left_s = message.lease_deadline_s - now_s()
            if left_s <= 0:
                message.mark_lost("the lease expired because no node was reachable or the event loop was blocked")
            elif left_s <= message.lease_ms / 1000 * (1 - 1 / RENEWAL_DIVISOR) and message.receipt not in in_flight:
                groups[message.queue.path, message.lease_ms].append(message)
        return [
            group[start : start + RECEIPTS_MAX]
            for group in groups.values()
            for start in range(0, len(group), RECEIPTS_MAX)
        ]

    async def _extend(self, messages: list[LeasedMessage]) -> None:
        sent_s = now_s()
        lease_ms = messages[0].lease_ms
        params = {"receipts": [message.receipt for message in messages], "lease_ms": lease_ms}
        nodes = self._nodes
        path = f"{messages[0].queue.path}/extend"
        # A partitioned node never responds, so time out early enough to try another node before the lease expires.
        response_timeout_s = (
            min(RESPONSE_TIMEOUT_S, lease_ms / 1000 / RENEWAL_DIVISOR) if len(nodes.urls) > 1 else RESPONSE_TIMEOUT_S
        )
        try:
            async with asyncio.timeout(min(message.lease_deadline_s for message in messages) - sent_s):
                response = await nodes.request(
                    "POST", path, params, deduplicate=False, response_timeout_s=response_timeout_s
                )
            results = response.document["results"]
        except NotFound:
            results = [{"status": "stale"}] * len(messages)
        except APIError, Unavailable, TimeoutError:
            # Later ticks retry the extension, until the leases expire.
            return
        for message, result in zip(messages, results, strict=True):
            if result["status"] == "extended":
                message.lease_deadline_s = max(message.lease_deadline_s, sent_s + lease_ms / 1000)
            elif message.is_held:
                # A message that is no longer held was settled in the meantime.
                message.mark_lost("the message was cancelled or released, or its lease expired")
