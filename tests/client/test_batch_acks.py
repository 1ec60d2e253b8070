"""The blocking loop over `receive_batch`: its acks share requests, and none outlasts the loop."""

import asyncio

import pytest

from tests.tcp_proxy import Link
from trimaran import Client, LeaseLost

COUNT = 20
ACKED = b"\xa6status\xa5acked"


@pytest.fixture
async def run(node, client):
    """Run a function in a thread, with a batch of `COUNT` messages, its queue, and a link with slow responses."""
    await (await client.queue("q", int).create()).send_batch(range(COUNT))

    def call(function, link):
        with Client(link.url, stream=False) as blocking:
            queue = blocking.queue("q", int)
            batch = queue.receive_batch(COUNT)
            link.delay_s = 0.02
            return function(batch, queue, link)

    async with Link(node.port) as link:
        yield lambda function: asyncio.to_thread(call, function, link)


@pytest.mark.parametrize("last", [COUNT - 1, COUNT - 5])
async def test_batch_loop_shares_requests_and_ends_after_its_acks(run, last):
    def consume(batch, queue, link):
        for message in batch:
            with message:
                pass
            if message.body == last:
                break
        assert link.response_bytes.count(ACKED) == last + 1
        assert link.requests.count("ack") <= COUNT // 2

    await run(consume)


async def test_batch_loop_waits_for_an_explicit_ack_a_transaction_and_a_block_outside_the_loop(run):
    def consume(batch, queue, link):
        with batch[-1]:
            pass
        assert link.response_bytes.count(ACKED) == 1
        for message in batch:
            if message.body == 0:
                message.ack()
            elif message.body == 1:
                with message.transaction():
                    pass
            else:
                break
            assert link.response_bytes.count(ACKED) == message.body + 2
        with message:
            pass
        assert link.response_bytes.count(ACKED) == 4

    await run(consume)


async def test_batch_loop_that_is_left_open_loses_no_ack_when_the_client_closes(run, client):
    def consume(batch, queue, link):
        messages = iter(batch)
        for _ in range(5):
            with next(messages):
                pass
        return messages

    left_open = await run(consume)
    info = await client.queue("q").info()
    assert (info["counts"]["acked"], info["ready"]) == (5, COUNT - 5)
    left_open.close()


async def test_batch_loop_reports_a_failed_ack(run, caplog):
    def consume(batch, queue, link):
        for message in batch[:2]:
            queue.cancel(message.id)
        with pytest.raises(LeaseLost):
            batch[1].ack()
        for message in batch:
            with message:
                pass
        assert [each.args[0].id for each in caplog.records if each.name == "trimaran"] == [batch[0].id]
        assert queue.info()["backlog"] == 0

    await run(consume)
