"""A nack with `whole_queue` throttles its queue: who may ask, who sees what, and how an operator ends the wait."""

import time
from datetime import datetime

import pytest

from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.test_calendar import node as embedded
from tests.api.test_pause import filled
from tests.api.test_retry_dead_letter import cli
from tests.api.validated_requests import ask, receipts
from trimaran.storage.levels import THROTTLES_LEVEL
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.settle import Ack, Nack
from trimaran.storage.operations.transactions import Transaction

__all__ = ["embedded"]

THROTTLE = {"failed": False, "whole_queue": True, "delay_ms": 600_000, "reason": "<b>429</b> for Ann"}


async def throttle(node, receipt, **fields):
    return await ask(node, "POST", "/v1/queues/q/nack", {"receipts": [receipt]} | THROTTLE | fields)


async def left_s(node):
    until = (await ask(node, "GET", "/v1/queues/q"))["throttled"]["until"]
    return datetime.fromisoformat(until).timestamp() - time.time()


@pytest.mark.slow
async def test_throttle_is_explained_everywhere_and_ends_with_a_resume(embedded, capsys):
    node = embedded
    await filled(node)
    (message,) = (await ask(node, "POST", "/v1/queues/q/receive", {"max": 1, "consumer": "worker-7"}))["messages"]
    await throttle(node, message["receipt"])
    assert await receipts(node, "q") == []
    sqs = {"X-Amz-Target": "AmazonSQS.ReceiveMessage", "Content-Type": "application/x-amz-json-1.0"}
    async with node.http.post("/", json={"QueueUrl": "http://127.0.0.1/000000000000/q"}, headers=sqs) as response:
        assert (response.status, (await response.json(content_type=None)).get("Messages", [])) == (200, [])
    (why,) = (await ask(node, "GET", "/v1/queues/q/messages/2/why"))["reasons"]
    assert (why["code"], why["detail"]) == ("throttled", "worker-7 has asked for that with message 1")
    shown = await cli(node, capsys, "queues", "show", "q")
    assert all(text in shown for text in (why["until"], "worker-7", "for Ann"))
    assert why["until"] in await cli(node, capsys, "doctor")
    for path, texts in {
        "queues/q": ("Resume queue", "worker-7", "&lt;b&gt;429"),
        "queues/q/messages/2": ("The queue is throttled until",),
        "queues?only=throttled": (">throttled</span>",),
    }.items():
        async with node.http.get(f"/console/{path}") as response:
            page = await response.text()
        assert all(text in page for text in texts), path
    assert "is resumed" in await cli(node, capsys, "queues", "resume", "q")
    assert "throttled" not in (await ask(node, "GET", "/v1/queues/q")).document
    assert len(await receipts(node, "q")) == 2


@pytest.mark.slow
async def test_throttle_is_never_shortened_and_has_the_limit_of_push(embedded):
    node = embedded
    await filled(node)
    await ask(node, "POST", "/v1/queues/q/messages", {"body": "c"})
    first, second, third = await receipts(node, "q")
    await throttle(node, first)
    await throttle(node, second, delay_ms=1000)
    assert (await throttle(node, first, delay_ms=900_000))["results"][0]["status"] == "stale"
    await ask(node, "PUT", "/v1/queues/q", {"attempts_max": 2})
    assert await left_s(node) == pytest.approx(600, abs=30)
    await throttle(node, third, delay_ms=86_400_000)
    assert await left_s(node) == pytest.approx(3600, abs=30)
    assert (await ask(node, "GET", "/v1/queues/q"))["delayed"] == 1


async def test_throttle_needs_a_delay(node):
    refused = await ask(node, "POST", "/v1/queues/jobs/nack", {"receipts": ["r"], "whole_queue": True})
    assert (refused.status, "needs delay_ms" in refused["detail"]) == (400, True)


def test_throttle_needs_its_level_also_in_a_transaction():
    nack = Nack("q", [], 1000, whole_queue=True)
    assert level_of(nack) == level_of(Transaction([Ack("q", []), nack])) == THROTTLES_LEVEL
    assert level_of(Transaction([Nack("q", [], 1000)])) < THROTTLES_LEVEL


async def test_throttle_needs_only_a_consumer_and_its_reason_is_for_readers():
    async with keyed_gateway() as node:

        async def call(role, method, path, document=None):
            headers = {"Authorization": basic(role.upper().ljust(20, "0"), "secret")}
            async with node.http.request(method, f"/v1/queues/q{path}", json=document, headers=headers) as response:
                return response.status, await response.json(content_type=None)

        for role in ("admin", "consumer", "monitor", "viewer"):
            make_key(node, role.upper().ljust(20, "0"), "secret", role)
        await call("admin", "PUT", "", {})
        await call("admin", "POST", "/messages", {"body": "a"})
        (message,) = (await call("consumer", "POST", "/receive", {}))[1]["messages"]
        assert (await call("consumer", "POST", "/nack", {"receipts": [message["receipt"]]} | THROTTLE))[0] == 200
        assert (await call("consumer", "POST", "/resume", {}))[0] == 403
        assert (await call("viewer", "GET", ""))[1]["throttled"]["reason"] == THROTTLE["reason"]
        assert (await call("monitor", "GET", ""))[1]["throttled"].keys() == {"until", "message_id"}
