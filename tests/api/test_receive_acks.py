"""A receive that carries acks."""

import asyncio

import pytest

from tests.api.fake_client import Gateway, unknown
from tests.api.validated_requests import ask, receipts, send
from trimaran.storage.operations.settle import Ack

RECEIVE = "/v1/queues/jobs/receive"


async def leased(node: Gateway) -> int:
    return (await ask(node, "GET", "/v1/queues/jobs"))["leased"]


@pytest.mark.slow
async def test_receive_acks_receipts_and_reports_each_result(node: Gateway) -> None:
    await send(node, "jobs", *"abcd")
    [receipt] = await receipts(node, "jobs", 1)
    for body in "bcd":  # the later requests take the hot path
        found = await ask(node, "POST", RECEIVE, {"ack": [receipt, receipt[:-1] + "9", "junk"]})
        assert [each["status"] for each in found["ack_results"]] == ["acked", "stale", "invalid"]
        [message] = found["messages"]
        assert (found["ack_results"][0]["receipt"], message["body"]) == (receipt, body)
        receipt = message["receipt"]
    assert await leased(node) == 1
    assert (await ask(node, "POST", RECEIVE, {"ack": []})).document == {"messages": []}


async def test_receive_acks_take_effect_while_it_waits(node: Gateway) -> None:
    await send(node, "jobs", "a")
    waiting = asyncio.create_task(ask(node, "POST", RECEIVE, {"ack": await receipts(node, "jobs"), "wait_ms": 20_000}))
    await node.client.waiting.wait()
    assert await leased(node) == 0
    await send(node, "jobs", "b")
    assert (await waiting)["ack_results"][0]["status"] == "acked"


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "k"}])
async def test_receive_without_a_wait_sees_its_acks_in_a_fifo_queue(node: Gateway, headers: dict) -> None:
    await ask(node, "PUT", "/v1/queues/line", {"fifo": True})
    await ask(node, "POST", "/v1/queues/line/messages", {"messages": [{"body": each, "group": "g"} for each in "ab"]})
    body = {"ack": await receipts(node, "line", 1)}
    found = await (await node.http.post("/v1/queues/line/receive", json=body, headers=headers)).json()
    assert [each["body"] for each in found["messages"]] == ["b"]


@pytest.mark.parametrize(("fields", "bodies"), [({}, ["a", "c"]), ({"one_per_group": False}, ["a", "b", "c"])])
async def test_receive_takes_one_message_of_each_fifo_group_by_default(node: Gateway, fields: dict, bodies) -> None:
    await ask(node, "PUT", "/v1/queues/line", {"fifo": True})
    messages = [{"body": body, "group": group} for body, group in ("ag", "bg", "ch")]
    await ask(node, "POST", "/v1/queues/line/messages", {"messages": messages})
    found = await ask(node, "POST", "/v1/queues/line/receive", {"max": 10} | fields)
    assert [each["body"] for each in found["messages"]] == bodies


async def test_receive_with_acks_is_retried_under_its_idempotency_key(node: Gateway) -> None:
    await send(node, "jobs", *"abc")
    held = await receipts(node, "jobs", 1)

    async def attempt(**body: object) -> tuple[int, dict]:
        response = await node.http.post(RECEIVE, json=body, headers={"Idempotency-Key": "k"})
        return response.status, await response.json()

    first = await attempt(ack=held, wait_ms=5000)
    assert first[1]["ack_results"] == [{"receipt": held[0], "status": "acked"}]
    assert await attempt(ack=held, wait_ms=0) == first
    assert (await attempt(ack=[first[1]["messages"][0]["receipt"]]))[0] == 422
    assert await leased(node) == 1


async def test_receive_releases_its_messages_if_its_acks_fail(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    await send(node, "jobs", "a", "b")
    held, submit = await receipts(node, "jobs", 1), node.client.submit

    async def fail_acks(operation: object, *arguments: object, **options: object) -> object:
        if isinstance(operation, Ack):
            raise unknown()
        return await submit(operation, *arguments, **options)

    monkeypatch.setattr(node.client, "submit", fail_acks)
    failed = await ask(node, "POST", RECEIVE, {"ack": held})
    assert (failed.status, failed["outcome"]) == (503, "unknown")
    [message] = (await ask(node, "POST", RECEIVE, {"wait_ms": 20_000}))["messages"]
    assert (message["body"], message["attempt"]) == ("b", 1)


async def test_receive_with_acks_counts_once_and_acks_nothing_beyond_a_quota(node: Gateway) -> None:
    await send(node, "jobs", *"abc")
    held = await receipts(node, "jobs", 1)
    await ask(node, "PUT", "/v1/quotas/jobs", {"requests_per_s": 1})
    throttle = (await node._server.keys.current()).throttle
    throttle._monotonic = lambda: 1000.0
    [message] = (await ask(node, "POST", RECEIVE, {"ack": held}))["messages"]
    assert (await ask(node, "POST", RECEIVE, {"ack": [message["receipt"]]})).status == 429
    await ask(node, "DELETE", "/v1/quotas/jobs")
    assert await leased(node) == 1
