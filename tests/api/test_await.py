"""Awaiting a message returns its final state, whichever it is, as soon as it is reached."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from tests.waiting import eventually
from trimaran import APIError, Conflict, NotFound
from trimaran.cluster.leader.completion_waiters import CompletionWaiters
from trimaran.testing import AsyncTestClient, InMemoryCluster

JOBS = "/v1/queues/jobs"


@pytest.fixture
async def client() -> AsyncIterator[AsyncTestClient]:
    async with InMemoryCluster() as client:
        await client.queue("dead").create()
        await client.queue("jobs").create(attempts_max=1, dead_letter_queue="dead", history=60)
        yield client


def waiters(client: AsyncTestClient) -> CompletionWaiters:
    leadership = client.node.shard._replica.leadership
    assert leadership is not None
    return leadership.completion_waiters


async def waiting(client: AsyncTestClient, many: int = 1) -> None:
    async def all_wait() -> bool:
        return len(waiters(client)) == many

    await eventually(all_wait, f"{many} wait at the leader")


async def acked(client: AsyncTestClient) -> None:
    (message,) = await client.queue("jobs").receive_batch()
    params = {"receipts": [message.receipt], "notes": {message.receipt: "done"}}
    await client.request("POST", f"{JOBS}/ack", params)


async def given_up(client: AsyncTestClient) -> None:
    (message,) = await client.queue("jobs").receive_batch()
    await message.nack("no wind")


async def dead(client: AsyncTestClient) -> None:
    await client.queue("dead").delete()
    await given_up(client)


async def expired(client: AsyncTestClient) -> None:
    await client.advance_time(10)


async def deleted(client: AsyncTestClient) -> None:
    await client.queue("jobs").delete()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "told"),
    [
        (acked, {"state": "gone", "fate": "acked", "note": "done"}),
        (given_up, {"state": "gone", "fate": "moved"}),
        (dead, {"state": "dead", "reason": "no wind"}),
        (lambda client: client.queue("jobs").cancel(1), {"state": "gone", "fate": "cancelled"}),
        (lambda client: client.queue("jobs").purge(), {"state": "gone", "fate": "purged"}),
        (expired, {"state": "gone", "fate": "expired"}),
        (deleted, None),
    ],
)
async def test_await_returns_the_final_state(
    client: AsyncTestClient, end: Callable[[AsyncTestClient], Awaitable[Any]], told: dict[str, str] | None
) -> None:
    await client.queue("jobs").send("a", key="k", ttl=10)
    requested = [
        asyncio.create_task(client.request("GET", f"{JOBS}/await?{which}&wait_ms=20000"))
        for which in ("message_id=1", "key=k")
    ]
    await waiting(client, 2)
    await end(client)
    for each in requested:
        if told is None:
            with pytest.raises(NotFound):
                await each
            continue
        found = await each
        fate = {"fate": found["fate"]["event"]} if "fate" in found else {}
        assert {"message_id": 1} | told == found | fate
    assert len(waiters(client)) == 0


async def test_await_returns_the_current_state_on_timeout(client: AsyncTestClient) -> None:
    await client.queue("jobs").send("a")
    requested = asyncio.create_task(client.request("GET", f"{JOBS}/await?message_id=1&wait_ms=20000"))
    await waiting(client)
    await client.advance_time(20)
    assert await requested == {"message_id": 1, "state": "ready"}
    assert await client.request("GET", f"{JOBS}/await?message_id=1") == {"message_id": 1, "state": "ready"}


async def test_await_waiter_is_removed_when_the_client_disconnects(client: AsyncTestClient) -> None:
    await client.queue("jobs").send("a")
    requested = asyncio.create_task(client.request("GET", f"{JOBS}/await?message_id=1&wait_ms=20000"))
    await waiting(client)
    requested.cancel()
    await waiting(client, 0)


async def test_await_fails_immediately_if_it_cannot_wait(client: AsyncTestClient) -> None:
    for which in ("message_id=7", "key=none"):
        with pytest.raises(NotFound):
            await client.request("GET", f"{JOBS}/await?{which}&wait_ms=20000")
    for which in ("", "message_id=1&key=k"):
        with pytest.raises(APIError, match="exactly one of message_id and key is required"):
            await client.request("GET", f"{JOBS}/await?{which}")


async def test_await_of_several_waits_for_the_first_although_its_key_is_reused(client: AsyncTestClient) -> None:
    jobs = client.queue("jobs")
    for key in "ab":
        await jobs.send("x", key=key)
    params = {"keys": ["a", "none", "b"], "wait_ms": 20_000}
    requested = asyncio.create_task(client.request("POST", f"{JOBS}/await", params))
    await waiting(client)
    await jobs.send("x", key="a")
    await acked(client)
    first, *others = (await requested)["messages"]
    assert (first["message_id"], first["note"], others) == (1, "done", [None, {"message_id": 2, "state": "ready"}])


async def test_await_of_several_has_limits(client: AsyncTestClient) -> None:
    jobs = client.queue("jobs")
    ids = await jobs.send_batch(["x"] * 6)
    for message in await jobs.receive_batch(6):
        await message.ack("é" * 32_768)
    found = await client.request("POST", f"{JOBS}/await", {"message_ids": ids})
    assert [each["message_id"] for each in found["messages"]] == ids[:4]
    for params, cause in (
        ({}, "exactly one"),
        ({"message_ids": [1], "keys": ["k"]}, "exactly one"),
        ({"message_ids": [1] * 101}, "100"),
        ({"message_ids": [0]}, "message_ids"),
        ({"keys": ["k", "é" * 101]}, r"keys\[1\]"),
        ({"keys": ["k"], "wait_ms": 20_001}, "wait_ms"),
    ):
        with pytest.raises(APIError, match=cause):
            await client.request("POST", f"{JOBS}/await", params)
    with pytest.raises(NotFound):
        await client.request("POST", "/v1/queues/none/await", {"message_ids": [1]})


async def test_invalid_notes_and_unique_messages_are_rejected(client: AsyncTestClient) -> None:
    await client.queue("jobs").send("a")
    (message,) = await client.queue("jobs").receive_batch()
    for receipt, note, output in ((message.receipt, "x" * 65537, "65536"), ("other", "", "among the receipts")):
        with pytest.raises(APIError, match=output):
            await client.request("POST", f"{JOBS}/ack", {"receipts": [message.receipt], "notes": {receipt: note}})
    with pytest.raises(APIError, match="Add a key"):
        await client.request("POST", f"{JOBS}/messages", {"body": "a", "unique": True})


async def test_transaction_stores_notes_only_if_it_commits(client: AsyncTestClient) -> None:
    jobs = client.queue("jobs")
    await jobs.send_batch(["a", "b"])
    first, second = await jobs.receive_batch(2)
    step = {"queue": "jobs", "receipts": [first.receipt], "notes": {first.receipt: "done"}}
    more = {"queue": "jobs", "receipts": [second.receipt], "lease_ms": 9000, "notes": {second.receipt: "half"}}
    await jobs.cancel(second.id)
    with pytest.raises(Conflict):
        await client.request("POST", "/v1/transactions", {"acks": [step], "extends": [more]})
    assert await client.request("GET", f"{JOBS}/await?message_id=1") == {"message_id": 1, "state": "leased"}
    await client.request("POST", "/v1/transactions", {"acks": [step]})
    assert (await client.request("GET", f"{JOBS}/await?message_id=1"))["note"] == "done"


async def test_receive_retry_may_use_a_different_wait_time(client: AsyncTestClient) -> None:
    await client.queue("jobs").send("a")
    requested = [
        await client.request("POST", f"{JOBS}/receive", {"max": 1, "wait_ms": wait_ms}, idempotency_key="mine")
        for wait_ms in (5000, 0)
    ]
    assert [found["messages"][0]["message_id"] for found in requested] == [1, 1]
    with pytest.raises(APIError) as refused:
        await client.request("POST", f"{JOBS}/receive", {"max": 2, "wait_ms": 0}, idempotency_key="mine")
    assert refused.value.error_type == "idempotency-mismatch"
