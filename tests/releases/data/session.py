"""A client of a test cluster that works with every release."""

import base64
from uuid import uuid4

from tests.waiting import eventually

HOUR_MS = 3_600_000
"""Leases, delays and windows are this long, so that nothing changes by itself during a test."""


class Session:
    """Sends requests to `node`."""

    def __init__(self, cluster, node):
        self.cluster, self.node, self.key = cluster, node, None

    def use_key(self, key):
        """Send this access key, or none, with all further requests, including those that `Cluster` makes."""
        self.key = key
        self.cluster.http.headers.pop("Authorization", None)
        self.cluster.http.headers.update(_authorization(key))

    async def attempt(self, line, body=None, idempotency_key=None, key=None):
        """One try of a request such as `GET /v1/queues`: its status and response."""
        headers = {"Idempotency_Key": idempotency_key} if idempotency_key else {}
        return await self.cluster.call(self.node, *line.split(), body, **headers, **_authorization(key))

    async def request(self, line, body=None, idempotency_key=None, key=None):
        """Like `attempt`, but retried while the cluster is unavailable."""
        idempotency_key = idempotency_key or (None if line.startswith("GET") else uuid4().hex)

        async def answered():
            status, response = await self.attempt(line, body, idempotency_key, key)
            return None if status in (0, 503) else (status, response)

        return await eventually(answered, f"{self.node} answers {line}")

    async def __call__(self, line, body=None, **options):
        status, response = await self.request(line, body, **options)
        assert status < 300, (line, status, response)
        return response

    async def send(self, queue, *messages, **options):
        """Send messages, or plain bodies, as one batch."""
        batch = [{"body": message} if isinstance(message, str) else message for message in messages]
        return (await self(f"POST /v1/queues/{queue}/messages", {"messages": batch}, **options))["messages"]

    async def receive(self, queue, count=1000, **fields):
        request = {"max": count, "lease_ms": HOUR_MS, "consumer": "packer"} | fields
        return (await self(f"POST /v1/queues/{queue}/receive", request))["messages"]

    async def settle(self, verb, queue, *messages, **fields):
        """Ack, nack or extend, and return the status of each."""
        request = {"receipts": [message["receipt"] for message in messages]} | fields
        return [result["status"] for result in (await self(f"POST /v1/queues/{queue}/{verb}", request))["results"]]

    async def messages(self, queue):
        found = []
        while True:
            after = found[-1]["message_id"] if found else 0
            page = (await self(f"GET /v1/queues/{queue}/messages?limit=1000&after={after}"))["messages"]
            if not page:
                return found
            found += page

    async def until(self, line, condition):
        """Repeat a request until its response meets the condition."""

        async def is_met():
            return condition(await self(line))

        await eventually(is_met, f"the expected response to {line}")


def _authorization(key):
    if key is None:
        return {}
    return {"Authorization": "Basic " + base64.b64encode(f"{key['id']}:{key['secret']}".encode()).decode()}


def bodies(messages):
    return [message["body"] for message in messages]
