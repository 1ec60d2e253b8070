"""Requests that every release and the working tree must answer alike, beyond the examples of the OpenAPI document.

They cover undocumented aliases, limits that no schema states, and common errors.
"""

from typing import Any, NamedTuple

from tests.releases.surface.openapi import JSON


class Request(NamedTuple):
    line: str
    body: Any = None
    name: str = ""
    """What a failure calls it; by default its line and number."""
    key: str = ""
    media_type: str = JSON
    is_large: bool = False
    """Whether it tests a limit. A later release may accept it even if an earlier one did not."""
    example: Any = None
    """The documented response, whose receipts later requests use."""


_EVENT = {"specversion": "1.0", "id": "1", "source": "/shop", "type": "order", "data": {"total": 5}}
_EVENTS = "application/cloudevents-batch+json"
_FIFO = "/v1/queues/tiny.fifo"


def _receive(queue, numbers):
    """A receive whose receipts later requests can use as `receipt_NUMBER`."""
    example = [{"receipt": f"receipt_{number}"} for number in numbers]
    return Request(f"POST /v1/queues/{queue}/receive", {"max": len(numbers), "lease_ms": 600_000}, example=example)


def _transaction(kind, numbers, name):
    receipts = [f"receipt_{number}" for number in numbers]
    return Request("POST /v1/transactions", {kind: [{"queue": "bulk", "receipts": receipts}]}, name, is_large=True)


REQUESTS = [
    Request("GET /"),
    Request("GET /healthz"),
    Request("GET /readyz?verbose=1"),
    Request("GET /v1/cluster"),
    Request("GET /v1/cluster/digest"),
    Request("GET /v1/keys"),
    # Limits
    Request("PUT /v1/queues/bulk", {}),
    Request("POST /v1/queues/bulk/messages", {"messages": [{"body": "x"}] * 1000}, "a batch of 1000 messages"),
    _receive("bulk", range(1000)),
    _transaction("acks", range(0, 800, 2), "a transaction with 400 scattered acks"),
    _transaction("nacks", range(800, 901), "a transaction with 101 nacks"),
    Request(
        "PUT /v1/queues/wide",
        {"sqs": {f"a{n}": "x" for n in range(51)}},
        "the setting sqs with 51 members",
        is_large=True,
    ),
    # Other media types
    Request("PUT /v1/queues/events", {}),
    Request("PUT /v1/topics/events", {}),
    Request("POST /v1/queues/events/messages", [_EVENT], media_type=_EVENTS),
    # Filter indexes
    Request("POST /v1/queues/bulk/receive", {"filter": {"a": ["b"]}}),
    Request("GET /v1/queues/bulk"),
    *(Request("POST /v1/queues/events/receive", {"filter": {"a": [n]}}, f"filter {n}") for n in range(1, 18)),
    # Errors
    Request("GET /v1/queues/missing"),
    Request("GET /v1/queues/bulk/messages/5000"),
    Request("GET /v1/queues/bulk/redrive/5"),
    Request("GET /v1/topics/missing"),
    Request("GET /v1/topics/events/subscriptions/missing"),
    Request("GET /v1/schedules/missing"),
    Request("GET /v1/consumers/missing"),
    Request("GET /v1/missing"),
    Request("POST /v1/keys", {"roles": ["consumer"]}, "a first key that is not an admin's"),
    Request("PUT /v1/queues/bulk", {"attempts_max": -1}, "a setting out of range"),
    Request("PUT /v1/queues/bulk", {"fifo": True}, "changing a fixed setting"),
    Request("PATCH /v1/queues/bulk/messages/1000", {"priority": 2}, "changing a leased message"),
    Request(f"PUT {_FIFO}", {"fifo": True, "body_bytes_max": 2, "messages_max": 1}),
    Request(f"POST {_FIFO}/messages", {"body": "x"}, "a FIFO message without a group"),
    Request(f"POST {_FIFO}/messages", {"body": "long", "group": "g"}, "a body that is too large"),
    Request(f"POST {_FIFO}/messages", {"body": "x", "group": "g"}, key="used"),
    Request(f"POST {_FIFO}/messages", {"body": "y", "group": "g"}, "a reused Idempotency-Key", key="used"),
    Request(f"POST {_FIFO}/messages", {"body": "y", "group": "g"}, "a send to a full queue"),
]
