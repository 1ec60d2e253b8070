"""A gateway, a pusher and a real replica on an in-memory store, all on the test's event loop."""

import asyncio

import pytest
from aiohttp import ClientSession

from tests.api.conftest import always_read
from tests.api.validated_requests import ask
from tests.aws.callers import Caller
from tests.push.receiver import receiver
from tests.waiting import eventually
from trimaran.api.access.sealing import SealFile, make
from trimaran.api.app import HttpServer
from trimaran.api.aws.sns.http_payloads import SnsPayloads
from trimaran.api.gateway.context import GatewayContext
from trimaran.api.http.settings import HttpSettings
from trimaran.api.push import circuit_breaker, consumer, flow_control, jobs, pusher
from trimaran.api.push.allow_list import AllowList
from trimaran.api.push.own_ports import OwnPorts
from trimaran.api.push.sender import Sender
from trimaran.testing.node import _Router, _Shard

__all__ = ["always_read"]
NO_BACKOFF = {"kind": "fixed", "base_ms": 0}


class PushNode:
    def __init__(self, seal_key, **settings):
        make(seal_key)
        self.seal_key, self.shard = seal_key, _Shard()
        self.response_bytes = settings.get("push_response_bytes", 0)
        self.router = _Router(self.shard)
        self.server = HttpServer(self.router, HttpSettings(seal_key=seal_key, push_allow="loopback", **settings))
        self.sns, self.sqs = Caller(self, in_json=False, service="sns"), Caller(self, in_json=True)

    def start_pusher(self, allow="loopback", public_url=""):
        context = GatewayContext(self.router, SealFile(self.seal_key), 10_000)
        self.sender = Sender(AllowList.parse(allow), OwnPorts(self.router), None, self.response_bytes)
        self.pusher = pusher.Pusher(context, self.sender, SnsPayloads(context.signing_keys, public_url))
        self.following = asyncio.create_task(self.pusher.run())

    async def stop_pusher(self, grace_s=0):
        self.following.cancel()
        await self.pusher.close(grace_s)
        await self.sender.close()

    async def restart_pusher(self, **options):
        await self.stop_pusher()
        self.start_pusher(**options)

    async def ok(self, method, path, body=None, **headers):
        response = await ask(self, method, path, body, **headers)
        assert response.status < 300, response.document
        return response.document

    async def target(self, url, queue="jobs", settings=None, **fields):
        """Create a queue, which by default retries at once, and its target. Return the secret."""
        await self.ok("PUT", f"/v1/queues/{queue}", {"backoff": NO_BACKOFF} | (settings or {}))
        return (await self.ok("PUT", f"/v1/queues/{queue}/push", {"url": url, **fields}))["secret"]

    async def send(self, *messages, queue="jobs"):
        batch = [each if isinstance(each, dict) else {"body": str(each)} for each in messages]
        await self.ok("POST", f"/v1/queues/{queue}/messages", {"messages": batch})

    async def until(self, path="jobs", **expected):
        """Wait until the document at this path below /v1/queues/ has the expected values, and return it."""

        async def matching():
            async with self.http.get(f"/v1/queues/{path}") as response:
                found = await response.json()
            return all(found.get(name) == value for name, value in expected.items()) and found

        return await eventually(matching, f"{path} has {expected}", 30)

    async def drained(self, queue="jobs", dead=0):
        return await self.until(queue, ready=0, leased=0, delayed=0, dead=dead)

    async def problems(self):
        return {each["code"]: each for each in (await self.ok("GET", "/v1/problems"))["problems"]}


@pytest.fixture
async def node(tmp_path, monkeypatch, request):
    monkeypatch.setattr(pusher, "POLL_S", 0.01)
    monkeypatch.setattr(consumer, "REPORT_INTERVAL_S", 0.01)
    monkeypatch.setattr(circuit_breaker, "BACKOFF_S_MIN", 0.005)
    monkeypatch.setattr(circuit_breaker, "BACKOFF_S_MAX", 0.02)
    monkeypatch.setattr(flow_control, "ATTEMPT_INTERVAL_S_MIN", 0.005)
    monkeypatch.setattr(flow_control, "ATTEMPT_INTERVAL_S_MAX", 0.02)
    monkeypatch.setattr(jobs, "TICK_S", 0.05)
    errors, started = [], PushNode(tmp_path / "seal.key", **getattr(request, "param", {}))
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    started.shard.start()
    started.port = await started.server.start("127.0.0.1", 0)
    started.start_pusher()
    async with ClientSession(f"http://127.0.0.1:{started.port}") as started.http:
        yield started
    await started.stop_pusher()
    await started.server.close()
    await started.shard.close()
    assert not errors, "the pusher's process would have exited"


@pytest.fixture
async def hook():
    async with receiver() as started:
        yield started
