"""The applications whose consumers compete for a queue, or lose their stream and come back."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from tests.chaos.fault import wait_for
from tests.lifetime.applications import Application
from tests.lifetime.queues import HOUR_S, UNCONFIRMED_LEASE_S
from tests.lifetime.violation import Violation

CONSUMERS = 4
GRACE_S = 0.2
PRESENT_S = 1.4
"""How long a subscription surely counts. A leader may end leases once their gateway is silent for 1.5 s."""


class Competing(Application):
    """Several consumers receive at once, on any nodes. Each holds its messages until the others have received again."""

    needs_recent_release = True

    async def step(self) -> None:
        (queue,) = self.queues
        await queue.send([{} for _ in range(CONSUMERS + 1)])
        held = {number for number, message in queue.model.messages.items() if message.receipt}
        batches = await asyncio.gather(*(queue.receive(may_subscribe=False, count=2) for _ in range(CONSUMERS)))
        await queue.ack(sorted(held.difference(*batches)))
        if batches[0]:
            await queue.release(batches[0][0])


class Returning(Application):
    """A consumer with `return_after_ms` comes back near the end of its grace period, and extends its leases."""

    needs_recent_release = True

    async def step(self) -> None:
        await self.come_back(lambda: wait_for(GRACE_S * self.rng.uniform(0.7, 1.1)), lambda: wait_for(0.1))

    async def come_back(self, away: Callable[[], Awaitable[None]], back: Callable[[], Awaitable[None]]) -> None:
        """Take messages, do `away` without a stream, extend, and do `back`. A rival must get no extended message."""
        (queue,), consumer = self.queues, {"consumer": f"{self.rng.getrandbits(64):x}"}
        await queue.send([{}, {}])
        request = {"lease_ms": UNCONFIRMED_LEASE_S * 1000, "credit": 2, "return_after_ms": int(GRACE_S * 1000)}
        async with self.client.subscribe_and_die(queue.name, consumer | request) as delivered:
            for each in delivered:
                queue.model.delivered(each, 0.0, queue.now_s())
        await away()
        began_s = time.monotonic()
        async with self.client.subscribed(queue.name, consumer | {"credit": 0}) as has_lasted:
            extended = await queue.extend([each.id for each in delivered], HOUR_S)
            for each in extended:
                queue.model.messages[each].leased_until_s = 0.0  # they end if this stream breaks too
            await back()
            taken = await queue.receive(may_subscribe=False, count=30)
            was_present = await has_lasted() and time.monotonic() < began_s + PRESENT_S
        if was_present and (both := {*extended} & {*taken}):
            raise Violation(f"queue {queue.name}: early: the extended messages {sorted(both)} went to another consumer")
        await queue.ack(sorted({*extended, *taken}))
