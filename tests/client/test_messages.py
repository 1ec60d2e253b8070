"""Settling received messages, and extending and losing their leases."""

import asyncio
import gc
import logging
from contextlib import aclosing
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from tests.api.fake_client import Gateway, unknown
from tests.waiting import eventually
from trimaran import AsyncClient, AsyncQueue, DeadLetter, LeaseLost, RetryLater
from trimaran.client import leases, messages


@pytest.fixture
async def queue(client: AsyncClient) -> AsyncQueue[str]:
    return await client.queue("q", str).create(backoff={"base_ms": 0})


async def state(queue: AsyncQueue[str]) -> list[tuple[str, str]]:
    return [(item["body"], item["state"]) for item in await queue.peek()]


@pytest.mark.slow
async def test_message_block_acks_on_success_and_nacks_on_exception(
    queue: AsyncQueue[str], caplog: pytest.LogCaptureFixture
) -> None:
    await queue.send_batch(["good", "bad"])
    done = list[str]()
    async for message in queue.receive(prefetch=2):
        async with message:
            if message.body == "bad" and message.attempt == 1:
                raise ValueError("what a mess")
            done.append(message.body)
        if len(done) == 2:
            break
    assert done == ["good", "bad"]
    assert await state(queue) == []
    (logged,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert logged.exc_info is not None
    assert "from q failed" in logged.getMessage()


async def test_nack_records_the_exception_as_its_reason(queue: AsyncQueue[str]) -> None:
    message_id = await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message:
        raise ValueError("what a mess")
    nacked = [event for event in await queue.history(message_id) if event["event"] == "nacked"]
    assert nacked[0]["reason"] == "ValueError('what a mess')"


async def test_message_block_counts_a_stray_cancellation_as_an_attempt(queue: AsyncQueue[str]) -> None:
    await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message:
        child = asyncio.create_task(asyncio.Event().wait())
        child.cancel()
        await child
    assert [(item["state"], item["attempts"]) for item in await queue.peek()] == [("ready", 1)]


class Abort(BaseException):
    def __repr__(self):
        raise ValueError("no repr")


@pytest.mark.parametrize(("error", "attempts"), [(Abort, 1), (KeyboardInterrupt, 0), (SystemExit, 0)])
async def test_message_block_counts_a_base_exception_unless_it_stops_the_consumer(queue, error, attempts) -> None:
    await queue.send("x")
    (message,) = await queue.receive_batch()
    with pytest.raises(error):
        async with message:
            raise error
    assert [(item["state"], item["attempts"]) for item in await queue.peek()] == [("ready", attempts)]


async def test_retry_later_counts_no_attempt_and_dead_letter_skips_retries(client: AsyncClient) -> None:
    dead = await client.queue("dead", str).create()
    queue = await client.queue("q", str).create(attempts_max=2, dead_letter_queue="dead")
    await queue.send_batch(["not yet", "never"])
    for _ in range(5):
        (message,) = await queue.receive_batch()
        assert (message.body, message.attempt) == ("not yet", 1)
        async with message:
            raise RetryLater
    await (await queue.receive_batch())[0].ack()
    async with (await queue.receive_batch())[0]:
        raise DeadLetter("no such customer")
    assert await queue.peek() == []
    assert (await dead.peek())[0]["dead"]["reason"] == "no such customer"


async def test_close_releases_prefetched_messages(client: AsyncClient, queue: AsyncQueue[str]) -> None:
    await queue.send_batch(["a", "b", "c"])
    receiving = queue.receive(prefetch=3)
    async with await anext(receiving):
        pass
    await receiving.aclose()
    assert await state(queue) == [("b", "ready"), ("c", "ready")]
    held = await queue.receive_batch(2)
    await client.close()
    assert await state(queue) == [("b", "ready"), ("c", "ready")]
    assert len(held) == 2


async def test_prefetch_batches_acks(queue: AsyncQueue[str], node: Gateway) -> None:
    await queue.send_batch(["x"] * 200)
    before, done = len(node.client.asked), 0
    receiving = queue.receive(prefetch=100, lease=30)
    async for message in receiving:
        async with message:
            done += 1
        if done == 200:
            break
    await receiving.aclose()
    assert await state(queue) == []
    assert len(node.client.asked) - before <= 2 + 2 * 4


async def test_batch_loop_keeps_a_fifo_group_in_order_after_a_failure(client: AsyncClient) -> None:
    queue = await client.queue("payments", str).create(fifo=True, backoff={"base_ms": 0})
    await queue.send_batch(["charge", "refund"], group="ann")
    done = list[str]()
    while batch := await queue.receive_batch(10, wait=0):
        for message in batch:
            async with message:
                if (message.body, message.attempt) == ("charge", 1):
                    raise ConnectionError
                done.append(message.body)
    assert done == ["charge", "refund"]
    await queue.send_batch(["charge", "refund"], group="ann")
    assert len(await queue.receive_batch(10, one_per_group=False)) == 2


async def test_lease_of_a_receive_follows_a_change_of_the_queue(queue: AsyncQueue[str]) -> None:
    await queue.send_batch(["a", "b"])
    for lease in (600, 5):
        await queue.create(lease=lease)
        assert (await queue.receive_batch())[0].lease_ms == 1000 * lease


async def test_release_counts_no_attempt(client: AsyncClient, queue: AsyncQueue[str]) -> None:
    await queue.create(attempts_max=2)
    await queue.send_batch(["a", "b"])
    for _ in range(5):  # Simulates a program that keeps restarting.
        receiving = queue.receive(prefetch=2)
        first = await anext(receiving)
        await receiving.aclose()
        await client.close()
        assert not first.is_lost
    assert [(item["state"], item["attempts"]) for item in await queue.peek()] == [("ready", 0)] * 2


async def test_nack_truncates_a_long_unicode_reason(queue: AsyncQueue[str]) -> None:
    message_id = await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message:
        raise ValueError("Не удалось: " + "😱" * 1000)
    nacked = [event for event in await queue.history(message_id) if event["event"] == "nacked"]
    assert nacked[0]["reason"].startswith("ValueError('Не удалось: 😱😱")


async def test_transaction_sends_only_if_the_block_succeeds(client: AsyncClient, queue: AsyncQueue[str]) -> None:
    after = await client.queue("after", int).create()
    await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message.transaction() as transaction:
        transaction.send(after, 1)
        raise ValueError("not yet")
    assert await after.peek() == []
    (message,) = await queue.receive_batch()
    async with message.transaction() as transaction:
        transaction.send(after, 1, delay=timedelta(minutes=5))
    assert await state(queue) == []
    assert [item["state"] for item in await after.peek()] == ["delayed"]


async def is_extended(queue: AsyncQueue[str], position: int, due: object) -> bool:
    return (await queue.peek())[position]["due"] != due


@pytest.mark.slow
async def test_lease_is_extended_for_the_duration_of_the_block(
    queue: AsyncQueue[str], node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (leases, messages):  # On its own clock, the client would lose the lease whenever the machine stalls.
        monkeypatch.setattr(module, "now_s", lambda: node.client.now_ms / 1000)
    await queue.send("long work")
    (message,) = await queue.receive_batch(lease=1)
    async with message:
        until_ms = node.client.now_ms + 1_500
        while node.client.now_ms < until_ms:  # Longer than the lease.
            due = (await queue.peek())[0]["due"]
            node.client.pass_time(400)
            await eventually(partial(is_extended, queue, 0, due))
    assert await state(queue) == []


async def test_short_lease_is_extended_alongside_a_long_one(queue: AsyncQueue[str], node: Gateway) -> None:
    await queue.send_batch(["long", "short"])
    long = await queue.receive_batch(lease=3600)
    await asyncio.sleep(0)  # Let the renewal task see only the long lease.
    (short,) = await queue.receive_batch(lease=1)
    due = (await queue.peek())[1]["due"]
    node.client.now_ms += 100
    await eventually(partial(is_extended, queue, 1, due), timeout_s=5)
    assert not short.is_lost
    assert len(long) == 1


@pytest.mark.slow
async def test_lease_that_cannot_be_extended_cancels_the_block(
    queue: AsyncQueue[str], node: Gateway, caplog: pytest.LogCaptureFixture
) -> None:
    await queue.send("x")
    async with AsyncClient(
        f"http://127.0.0.1:{node.port}", retry_timeout=3600
    ) as retrying:  # Only lease expiry can end the block.
        (message,) = await retrying.queue(queue.name, str).receive_batch(lease=1)
        node.client.fails_with = unknown()
        async with asyncio.timeout(30), message:
            await asyncio.Event().wait()
    assert "the lease expired because no node was reachable" in caplog.text


async def test_lease_that_expires_during_suspend_is_lost(
    queue: AsyncQueue[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    await queue.send("x")
    (message,) = await queue.receive_batch(lease=3600)
    late_s = leases.now_s() + 4000
    monkeypatch.setattr(leases, "now_s", lambda: late_s)
    async with asyncio.timeout(5):
        async with message:
            await asyncio.Event().wait()
    assert message.is_lost


async def test_lost_message_is_not_processed(queue: AsyncQueue[str]) -> None:
    await queue.send_batch(["a", "b", "c"])
    begun = list[str]()
    receiving = queue.receive(prefetch=3)
    async with await anext(receiving) as first:
        begun.append(first.body)
        for message in list(queue.client.leases._held.values()):
            if message.body == "b":
                message.mark_lost("it was cancelled")
    async with await anext(receiving) as third:
        begun.append(third.body)
    assert begun == ["a", "c"]
    await queue.send("d")
    (late,) = await queue.receive_batch()
    late.mark_lost("it was cancelled")
    async with late:
        await asyncio.sleep(0)
        begun.append(late.body)
    async with late:
        pass  # The block exits before the cancellation is delivered.
    await asyncio.sleep(0)
    assert begun == ["a", "c"]
    assert asyncio.current_task().cancelling() == 0  # type: ignore[union-attr]


async def test_transaction_after_a_manual_ack_logs_that_nothing_was_sent(
    queue: AsyncQueue[str], caplog: pytest.LogCaptureFixture
) -> None:
    await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message.transaction() as transaction:
        transaction.send(queue, "y")
        await message.ack()
    assert "nothing was sent" in caplog.text


async def test_transaction_that_is_rejected_nacks_the_message(
    client: AsyncClient, queue: AsyncQueue[str], caplog: pytest.LogCaptureFixture
) -> None:
    full = await client.queue("full", int).create(messages_max=1)
    await full.send(1)
    message_id = await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message.transaction() as transaction:
        transaction.send(full, 2)
    assert "The queue is full" in caplog.text
    assert await state(queue) == [("x", "ready")]
    assert "The queue is full" in str((await queue.history(message_id))[-1]["reason"])


async def test_ack_with_a_lost_response_succeeds_only_if_the_message_is_gone(
    queue: AsyncQueue[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    await queue.send_batch(["done", "taken over"])
    done, taken = await queue.receive_batch(2)
    ask = queue.client.nodes.request

    async def ask_twice(method: str, path: str, *args: object, **more: object) -> object:
        found = await ask(method, path, *args, **more)  # type: ignore[arg-type]
        if path.endswith("/ack"):
            found = (await ask(method, path, *args, **more))._replace(is_repeat=True)  # type: ignore[arg-type]
        return found

    monkeypatch.setattr(queue.client.nodes, "request", ask_twice)
    await done.ack()
    await queue.post("nack", {"receipts": [taken.receipt], "delay_ms": 0}, deduplicate=False)
    await queue.receive_batch()
    with pytest.raises(LeaseLost):
        await taken.ack()


async def test_receive_survives_an_outage_longer_than_the_retry_timeout(
    client: AsyncClient, queue: AsyncQueue[str], node: Gateway, caplog: pytest.LogCaptureFixture
) -> None:
    client.nodes.retry_timeout_s = 0.01
    node.client.fails_with = unknown()
    consuming = asyncio.ensure_future(anext(queue.receive()))
    async with asyncio.timeout(20):
        await eventually(lambda: "receiving from q failed, retrying" in caplog.text, poll_s=0)
        node.client.fails_with = None
        client.nodes.retry_timeout_s = 10
        await queue.send("x")
        assert (await consuming).body == "x"


async def test_cancelling_a_message_cancels_its_block(queue: AsyncQueue[str], caplog: pytest.LogCaptureFixture) -> None:
    message_id = await queue.send("x")
    (message,) = await queue.receive_batch(lease=1)
    async with message:
        await queue.cancel(message_id)
        async with asyncio.timeout(30):
            await asyncio.Event().wait()
    assert message.is_lost
    assert "lost the lease of <message 1, attempt 1> from q during processing" in caplog.text
    with pytest.raises(LeaseLost):
        await message.ack()


async def test_cancelled_consumer_releases_its_message(queue: AsyncQueue[str]) -> None:
    await queue.send("x")
    begun = asyncio.Event()

    async def consume() -> None:
        async for message in queue.receive():
            async with message:
                begun.set()
                await asyncio.Event().wait()

    consumer = asyncio.create_task(consume())
    await begun.wait()
    consumer.cancel()
    with pytest.raises(asyncio.CancelledError):
        await consumer
    assert await state(queue) == [("x", "ready")]


async def test_lease_of_a_garbage_collected_message_is_not_extended(
    client: AsyncClient, queue: AsyncQueue[str]
) -> None:
    await queue.send("x")
    for message in await queue.receive_batch():
        assert message.attempt == 1
    assert message.is_held
    receipt, message = message.receipt, None  # type: ignore[assignment]
    gc.collect()
    assert receipt not in client.leases._held


async def test_concurrent_acks_are_batched(queue: AsyncQueue[str], node: Gateway) -> None:
    await queue.send_batch(["x"] * 500)
    messages = await queue.receive_batch(500)
    before = len(node.client.asked)
    await asyncio.gather(*(message.ack() for message in messages))
    assert len(node.client.asked) - before <= 4
    assert await state(queue) == []


async def test_wait_for_returns_the_consumers_note(queue: AsyncQueue[str]) -> None:
    first, second = await queue.send("x"), await queue.send("y", key="k", unique=True)
    assert await queue.send("y", key="k", unique=True) == second
    one, other = await queue.receive_batch(2)
    await one.note("half way")
    with pytest.raises(TimeoutError, match="message 1 of q is still leased"):
        await queue.wait_for(first, timeout=0)
    async with one:
        one.result = "done"
    await other.ack("done, too")
    assert (await queue.wait_for(first))["note"] == "done"
    assert (await queue.wait_for(key="k", timeout=1))["note"] == "done, too"
    with pytest.raises(LeaseLost):
        await one.note("late")


async def test_transaction_stores_the_result(client: AsyncClient, queue: AsyncQueue[str]) -> None:
    message_id = await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message.transaction() as transaction:
        transaction.send(queue, "next")
        message.result = "done"
    assert (await queue.wait_for(message_id))["note"] == "done"


async def test_cancelled_receive_releases_its_messages_without_counting_an_attempt(
    client: AsyncClient, queue: AsyncQueue[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    await queue.send("x")
    ask = client.nodes.request

    async def interrupted(*asked: Any, **more: Any) -> Any:
        monkeypatch.setattr(client.nodes, "request", ask)
        await ask(*asked, **more)
        raise asyncio.CancelledError  # Cancelled just after the node leased the message.

    monkeypatch.setattr(client.nodes, "request", interrupted)
    with pytest.raises(asyncio.CancelledError):
        await queue.receive_batch(wait=5)
    await client.release([])  # Waits for pending releases.
    (item,) = await queue.peek()
    assert (item["state"], item["attempts"]) == ("ready", 0)


async def test_rejected_ack_nacks_the_message(queue: AsyncQueue[str]) -> None:
    message_id = await queue.send("x")
    (message,) = await queue.receive_batch()
    async with message:
        message.result = "x" * 65_537
    assert (await queue.history(message_id))[-1]["event"] == "nacked"
    assert await state(queue) == [("x", "ready")]


@pytest.mark.parametrize(("left_ms", "expected_s"), [(2000, 2), (None, 60)], ids=["this release", "an older one"])
async def test_lease_deadline_is_the_one_that_the_node_reports(
    queue: AsyncQueue[str], node: Gateway, monkeypatch: pytest.MonkeyPatch, left_ms: int | None, expected_s: int
) -> None:
    node.client.date_ms_for = lambda name: left_ms and node.client.now_ms + 60_000 - left_ms
    monkeypatch.setattr(queue.client.leases, "track", lambda message: setattr(message, "is_held", True))
    await queue.send_batch(["polled", "pushed"])
    before_s = leases.now_s()
    (polled,) = await queue.receive_batch(lease=60)
    async with aclosing(queue.receive(lease=60)) as messages:
        for message in (polled, await anext(messages)):
            assert before_s <= message.lease_deadline_s - expected_s <= leases.now_s()


async def test_failed_message_is_delayed_on_a_default_queue(client: AsyncClient) -> None:
    queue = await client.queue("q", str).create()
    await queue.send("bad")
    async with (await queue.receive_batch())[0]:
        raise ConnectionError
    assert await state(queue) == [("bad", "delayed")]
