"""A gateway that was frozen during a receive does not deliver messages whose lease has ended meanwhile."""

from types import SimpleNamespace

import pytest

from tests.api.validated_requests import ask, send
from tests.aws.callers import Caller
from tests.stream.peer import bodies, connect
from trimaran.api.gateway import submitter
from trimaran.api.http import late_deliveries
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.settle import Ack, Claim

LEASE_MS, OTHER_TOKEN = 5000, 7


def freeze_during_receive(node, monkeypatch, wall_ms, meanwhile):
    """After the first delivery, call `meanwhile` and advance the wall clock, before the gateway sees the reply."""
    submit, times_ms = node.client.submit, [node.client.now_ms - 1]
    for module in (submitter, late_deliveries):
        monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: times_ms[-1] / 1000))

    async def submit_and_freeze(operation, *arguments, **options):
        reply = await submit(operation, *arguments, **options)
        if isinstance(reply.outcome, Received) and len(times_ms) == 1:
            times_ms.append(node.client.now_ms + wall_ms)
            meanwhile(node.client)
        return reply

    monkeypatch.setattr(node.client, "submit", submit_and_freeze)


def expire(cluster):
    cluster.pass_time(2 * LEASE_MS)


def lease_to_another(cluster):
    expire(cluster)
    assert cluster._apply(Receive("jobs", 1, 0, OTHER_TOKEN)).outcome.deliveries[0].message_id == 1


def ack_by_another(cluster):
    lease_to_another(cluster)
    cluster._apply(Ack("jobs", [Claim(OTHER_TOKEN, 1, 1)]))


async def by_http(node, **headers):
    return bodies((await ask(node, "POST", "/v1/queues/jobs/receive", {}, **headers))["messages"])


async def by_stream(node):
    async with connect(node) as peer:
        await peer.subscribe(1, "jobs")
        return bodies(await peer.messages(1, 1))


async def by_sqs(node, **params):
    received = await Caller(node, in_json=True)("ReceiveMessage", QueueUrl="jobs", **params)
    return [each["Body"] for each in received["Messages"]]


@pytest.fixture(autouse=True)
async def two_messages(node):
    await ask(node, "PATCH", "/v1/queues/jobs", {"lease_ms": LEASE_MS})
    await send(node, "jobs", "first", "second")


@pytest.mark.slow
@pytest.mark.parametrize("receive", [by_http, by_stream, by_sqs])
@pytest.mark.parametrize("meanwhile", [lease_to_another, ack_by_another])
async def test_late_delivery_is_replaced_by_the_next_message(node, monkeypatch, receive, meanwhile):
    freeze_during_receive(node, monkeypatch, 2 * LEASE_MS, meanwhile)
    assert await receive(node) == ["second"]


async def test_late_delivery_with_an_idempotency_key_gets_the_response_of_a_retry(node, monkeypatch):
    freeze_during_receive(node, monkeypatch, 2 * LEASE_MS, ack_by_another)
    assert [await by_http(node, Idempotency_Key="k") for _ in range(2)] == [[], []]


async def test_late_delivery_is_not_assumed_from_a_wrong_wall_clock(node, monkeypatch):
    freeze_during_receive(node, monkeypatch, 2 * LEASE_MS, lambda cluster: None)
    assert await by_http(node) == ["first"]


@pytest.mark.parametrize("is_default", [False, True])
async def test_late_delivery_is_expected_with_a_visibility_timeout_of_zero(node, monkeypatch, is_default):
    if is_default:
        await Caller(node, in_json=True)("SetQueueAttributes", QueueUrl="jobs", Attributes={"VisibilityTimeout": "0"})
    freeze_during_receive(node, monkeypatch, 2 * LEASE_MS, expire)
    assert await by_sqs(node, **({} if is_default else {"VisibilityTimeout": 0})) == ["first"]
    assert (await ask(node, "GET", "/v1/queues/jobs/messages/1"))["attempts"] == 1
