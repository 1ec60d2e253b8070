"""An order saga: reserve, pay and ship, each a service of its own with a queue of its own.

What a service does ends with one transaction: the message is acked, and what follows from it is sent, or neither. A
declined payment is compensated: the reservation is released. Shipping is down at first, so its messages are given up to
a dead-letter queue; when it is repaired they are redriven, and every order ends as if nothing had happened.

    python -m examples.order_saga --orders 40
"""

from __future__ import annotations

import argparse
import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from trimaran import AsyncClient, AsyncQueue, DeadLetter

DECLINED_FROM_CENTS = 9_000
FROZEN = "the harbour is frozen"


@dataclass
class Order:
    number: int
    cents: int


@dataclass
class Shop:
    """What the services know. Every step may be done twice for an order: a worker may die before its transaction."""

    reserved: set[int] = field(default_factory=set)
    paid: set[int] = field(default_factory=set)
    shipped: set[int] = field(default_factory=set)
    shipping_is_down: bool = True

    def reserve(self, order: Order) -> str:
        self.reserved.add(order.number)
        return "saga-payments"

    def pay(self, order: Order) -> str:
        if order.cents >= DECLINED_FROM_CENTS:
            return "saga-releases"
        self.paid.add(order.number)
        return "saga-shipments"

    def ship(self, order: Order) -> str:
        if self.shipping_is_down:
            raise DeadLetter(FROZEN)
        self.shipped.add(order.number)
        return "saga-ended"

    def release(self, order: Order) -> str:
        self.reserved.discard(order.number)
        return "saga-ended"


async def serve(client: AsyncClient, queue: str, step: Callable[[Order], str]) -> None:
    """Work for one service, for ever: each step does its part, and names the queue that the order goes to next."""
    async for message in client.queue(queue, Order).receive(prefetch=10, lease=5):
        async with message.transaction() as transaction:
            transaction.send(client.queue(step(message.body), Order), message.body)


async def wait_for(queue: AsyncQueue[Order], least: int) -> int:
    """Wait until so many messages are there; returns how many are."""
    while (ready := (await queue.info())["ready"]) < least:  # noqa: ASYNC110 - it is the cluster's
        await asyncio.sleep(0.05)
    return int(ready)


async def run(count: int) -> tuple[Shop, Counter[str]]:
    """Let so many orders run through; the shop, and how many messages were where in between and at the end."""
    shop, seen = Shop(), Counter[str]()
    services = {
        "saga-orders": shop.reserve,
        "saga-payments": shop.pay,
        "saga-shipments": shop.ship,
        "saga-releases": shop.release,
    }
    async with AsyncClient() as client:
        failed = await client.queue("saga-failed", Order).create()
        ended = await client.queue("saga-ended", Order).create()
        for queue in services:
            await client.queue(queue).create(dead_letter_queue=failed.name)
        async with asyncio.TaskGroup() as group:
            workers = [group.create_task(serve(client, queue, step)) for queue, step in services.items()]
            orders = [Order(number, 250 * number) for number in range(1, count + 1)]
            await client.queue("saga-orders", Order).send_batch(orders)
            seen["given up"] = await wait_for(failed, sum(order.cents < DECLINED_FROM_CENTS for order in orders))
            shop.shipping_is_down = False
            await failed.redrive(reason=FROZEN)
            seen["ended"] = await wait_for(ended, count)
            for worker in workers:
                worker.cancel()
    return shop, seen


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--orders", type=int, default=40)
    shop, seen = asyncio.run(run(parser.parse_args().orders))
    declined = seen["ended"] - len(shop.shipped)
    print(f"{seen['ended']} orders have ended: {len(shop.shipped)} shipped, {declined} declined")
    print(f"{seen['given up']} were given up while shipping was down, and redriven; {len(shop.reserved)} are reserved")


if __name__ == "__main__":
    main()
