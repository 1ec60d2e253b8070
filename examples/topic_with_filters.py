"""One topic, three consumers: invoices wants every order, sales the large ones, and shipping those of its country.

The shop publishes each order once and knows none of them.

    python -m examples.topic_with_filters
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any

from trimaran import Client

SUBSCRIPTIONS: dict[str, dict[str, Any]] = {
    "shop-invoices": {"where": {"kind": ["order", "refund"]}},
    "shop-sales": {"where_body": {"total": [{"numeric": [">=", 100]}]}},
    "shop-shipping": {"pattern": "*.de.#", "where": {"kind": ["order"]}},
}
"""What each queue wants, by its name."""


@dataclass
class Order:
    kind: str
    place: str
    total: int


ORDERS = [
    Order("order", "orders.de", 150),
    Order("order", "orders.fr.express", 20),
    Order("refund", "orders.de", 120),
    Order("inquiry", "letters.de.berlin", 0),
]


def main() -> None:
    """Publish the orders, and say who got which."""
    with Client() as client:
        topic = client.topic("shop-orders", Order).create()
        queues = [client.queue(name, Order).create() for name in SUBSCRIPTIONS]
        for queue in queues:
            topic.subscribe(queue, **SUBSCRIPTIONS[queue.name])
        for name, why in why_not(client, ORDERS[3]).items():
            print(f"{name} would not get an inquiry: {why}")
        for order in ORDERS:  # the kind is beside the body too, where filters of attributes look
            takers = topic.publish(order, routing_key=order.place, attributes={"kind": order.kind})
            print(f"{order.kind} {order.place} of {order.total} went to {', '.join(takers) or 'nobody'}")
        for queue in queues:
            totals = []
            for message in queue.receive_batch(100):
                with message:
                    totals.append(message.body.total)
            print(f"{queue.name} took {totals}")


def why_not(client: Client, order: Order) -> dict[str, str]:
    """Which consumers would not get an order, and why."""
    message = {
        "body": json.dumps(asdict(order)),
        "attributes": {"kind": order.kind},
        "routing_key": order.place,
    }
    told = client.request("POST", "/v1/topics/shop-orders/messages?dry_run=true", message)
    return {each["queue"]: each["why"] for each in told["messages"][0]["subscriptions"] if not each["takes"]}


if __name__ == "__main__":
    main()
