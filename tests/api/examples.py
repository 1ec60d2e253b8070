"""Runs the routes' examples. Each one starts from the same small cluster, which `SETUP` builds."""

import json
from contextlib import asynccontextmanager
from copy import deepcopy

from tests.api.fake_client import FakeClient
from tests.api.keys import keyed_gateway
from tests.api.push_endpoint import pushing
from tests.api.validated_requests import ask
from trimaran.api.openapi.examples import PUSH_URL, RECEIPT
from trimaran.api.routes import ROUTES

_CHAIN = {"nodes": [{"chain": 2}, {"message": {"body": "download"}}, {"message": {"body": "resize"}}]}
_DIGEST = {
    "cron": "0 9 * * MON-FRI",
    "time_zone": "Europe/Berlin",
    "queue": "mails",
    "message": {"body": "news", "attributes": {"to": "crew"}},
    "catch_up": "none",
}

SETUP = (
    # Each row has a request line, a body, and perhaps an Idempotency-Key. LAST stands for the latest receipt.
    *((f"PUT /v1/queues/{name}", {}) for name in ("dead", "mails", "images", "hooks")),
    # In `orders`, message 1 is leased, 2 is delayed, 3 was acked, 4 waits for a retry, and 5 is ready.
    ("PUT /v1/queues/orders", {"attempts_max": 5, "dead_letter_queue": "dead", "history_ms": 3_600_000}),
    ("POST /v1/queues/orders/messages", {"body": "one sloop", "key": "order 7", "attributes": {"colour": "red"}}),
    ("POST /v1/queues/orders/receive", {"consumer": "worker 1"}, "9c41"),
    ("POST /v1/queues/orders/extend", {"receipts": [RECEIPT], "lease_ms": 60_000, "notes": {RECEIPT: "half way"}}),
    ("POST /v1/queues/orders/messages", {"body": "two oars", "delay_ms": 60_000}),
    ("POST /v1/queues/orders/messages", {"messages": [{"body": "a buoy"}, {"body": "a mast"}, {"body": "a sail"}]}),
    ("POST /v1/queues/orders/receive", {}),
    ("POST /v1/queues/orders/ack", {"receipts": ["LAST"], "notes": {"LAST": "it floats"}}),
    ("POST /v1/queues/orders/receive", {}),
    ("POST /v1/queues/orders/nack", {"receipts": ["LAST"], "delay_ms": 5_000, "reason": "the yard is closed"}),
    # `dead` has one dead letter. Its redrive 1 was cancelled. Redrive 2, of `dead-mails`, is running.
    ("PUT /v1/queues/trips", {"attempts_max": 1, "dead_letter_queue": "dead"}),
    ("POST /v1/queues/trips/messages", {"body": "to Fiji"}),
    ("POST /v1/queues/trips/receive", {}),
    ("POST /v1/queues/trips/nack", {"receipts": ["LAST"], "reason": "no wind"}),
    ("POST /v1/queues/dead/redrive", {}),
    ("DELETE /v1/queues/dead/redrive/1", None),
    ("PUT /v1/queues/dead-mails", {}),
    ("POST /v1/queues/dead-mails/messages", {"body": "hello"}),
    ("POST /v1/queues/dead-mails/redrive", {"to": "mails"}),
    # Workflow w7 has succeeded. The second step of w8, which is message 4, is leased.
    ("POST /v1/queues/images/workflows/w7", _CHAIN),
    ("POST /v1/queues/images/receive", {}),
    ("POST /v1/queues/images/complete", {"receipt": "LAST", "result": "sloop.png"}),
    ("POST /v1/queues/images/receive", {}),
    ("POST /v1/queues/images/complete", {"receipt": "LAST", "result": "small.png"}),
    ("POST /v1/queues/images/workflows/w8", _CHAIN),
    ("POST /v1/queues/images/receive", {}),
    ("POST /v1/queues/images/complete", {"receipt": "LAST", "result": "sloop.png"}),
    ("POST /v1/queues/images/receive", {}, "a2"),
    # The simple API has one leased message and one that is ready.
    *[("POST /send_message", {"message": "Hello, world!"})] * 2,
    ("GET /receive_message", None, "51d0"),
    # Each other kind of resource exists once.
    ("PUT /v1/topics/shop", {}),
    ("PUT /v1/topics/shop/subscriptions/mails", {"queue": "mails", "pattern": "orders.*"}),
    ("POST /v1/topics/shop/messages", {"routing_key": "orders.paid", "body": "one frigate"}),
    ("PUT /v1/schedules/digest", _DIGEST),
    ("PUT /v1/producers/shop", {"name": "The shop", "type": "web"}),
    ("PUT /v1/consumers/mailer", {"name": "The mailer", "type": "worker"}),
    ("PUT /v1/queues/hooks/push", {"url": PUSH_URL, "concurrency": 20, "headers": {"X-Team": "shop"}}),
    ("PUT /v1/owners/queue:hooks", {"scope": ["hook*"], "file_settings": ["lease_ms"]}),
    ("PUT /v1/quotas/shop-*", {"queues": 50}),
)


@asynccontextmanager
async def example_cluster():
    """Yield a function that starts a gateway on a new copy of the example cluster, and the cluster's push endpoint."""
    async with pushing() as (original, endpoint):
        receipt = ""
        for line, body, *key in SETUP:
            sent = body and json.loads(json.dumps(body).replace("LAST", receipt))
            answer = await _call(original, endpoint, *line.split(), sent, *key)
            assert answer.status < 300, (line, answer.document)
            if line.endswith("/receive"):
                receipt = answer["messages"][0]["receipt"]

        def copy():
            client = FakeClient()
            client.store = deepcopy(original.client.store)
            return keyed_gateway(client=client, push_allow="loopback")

        yield copy, endpoint


async def _call(node, endpoint, method, path, body, key=""):
    headers = {"Idempotency_Key": key} if key else {}
    return await ask(node, method, path, endpoint.from_example(body), **headers)


async def run_examples():
    """Yield each route and example that can be run, with the status and the body of the real response."""
    async with example_cluster() as (copy, endpoint):
        for route in ROUTES:
            for example in filter(lambda each: each.is_run, route.examples):
                async with copy() as node:
                    answer = await _call(node, endpoint, route.method, example.path, example.body, example.key)
                is_json = not isinstance(answer.document, bytes)
                yield route, example, answer.status, endpoint.as_example(answer.document) if is_json else None
