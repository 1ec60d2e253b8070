"""A gateway that may push to loopback, and an endpoint for its trial requests. No pusher runs."""

from contextlib import asynccontextmanager

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.api.keys import SEAL, keyed_gateway
from trimaran.api.access.sealing import SealFile
from trimaran.api.openapi.examples import PUSH_SECRET, PUSH_URL, WEBHOOK_ID
from trimaran.api.push.endpoints import Endpoint, seal_endpoint
from trimaran.storage.operations.push.commands import ConfirmHttpSubscription, PutHttpSubscription, ReportPushHealth
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.records.push import PushSettings
from trimaran.storage.subscription_queues import subscription_queue

TOPIC, SUBSCRIPTION = "t" * 256, "0f8fad5b-d9cb-469f-a165-70867728950e"
SNS_QUEUE = subscription_queue(TOPIC, SUBSCRIPTION)
"""The longest possible name of a queue."""


class Recorder:
    """Responds with `status`, and keeps the body and the headers of each request."""

    def __init__(self):
        self.url, self.status, self.requests = "", 204, []

    async def handle(self, request):
        self.requests.append((await request.text(), {name.lower(): text for name, text in request.headers.items()}))
        return web.Response(status=self.status)

    def from_example(self, body):
        """Point the body of an OpenAPI example at this endpoint."""
        return body | {"url": self.url} if body and "url" in body else body

    def as_example(self, value):
        """Replace the values of a push response that differ between runs."""
        fixed = {"secret": PUSH_SECRET, "duration_ms": 12, "old_secrets_expire": "2023-11-14T23:13:20.000Z"}
        fixed["webhook_id"] = WEBHOOK_ID
        if isinstance(value, dict):
            return {name: fixed.get(name) or self.as_example(each) for name, each in value.items()}
        if isinstance(value, list):
            return list(map(self.as_example, value))
        return PUSH_URL if value == self.url else value


@asynccontextmanager
async def pushing():
    """Yield a gateway and a `Recorder`."""
    endpoint = Recorder()
    async with RawTestServer(endpoint.handle) as server, keyed_gateway(push_allow="loopback") as node:
        endpoint.url = str(server.make_url("/hook"))
        yield node, endpoint


async def report(node, queue, state, reason):
    """Store a target's health, as a pusher would."""
    target = (await node.client.submit(GetPushTarget(queue), timeout_ms=1000)).outcome.target
    await node.client.submit(ReportPushHealth(queue, target.version, state, reason), timeout_ms=1000)


async def subscribe(node, endpoint):
    """Create `SNS_QUEUE` with a disabled target and one dead letter."""
    await node.http.put(f"/v1/topics/{TOPIC}", json={}, raise_for_status=True)
    settings = PushSettings(seal_endpoint(SealFile(SEAL), SNS_QUEUE, Endpoint(endpoint.url, PUSH_SECRET)))
    put = await node.client.submit(
        PutHttpSubscription(TOPIC, SUBSCRIPTION, settings, 0, attempts_max=1), timeout_ms=1000
    )
    await node.client.submit(ConfirmHttpSubscription(SNS_QUEUE, put.outcome.target.version), timeout_ms=1000)
    await node.http.post(f"/v1/topics/{TOPIC}/messages", json={"body": "news"}, raise_for_status=True)
    (message,) = (await (await node.http.post(f"/v1/queues/{SNS_QUEUE}/receive", json={})).json())["messages"]
    nack = {"receipts": [message["receipt"]], "reason": "HTTP 500"}
    await node.http.post(f"/v1/queues/{SNS_QUEUE}/nack", json=nack, raise_for_status=True)
    await report(node, SNS_QUEUE, "disabled", "HTTP 410")
