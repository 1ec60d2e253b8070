"""A pusher's limits, and their division between targets."""

import asyncio

import pytest

from trimaran.api.push.capacity import RESERVED_BYTES, Capacity, Share


async def reserving(capacity, share, wanted=500):
    task = asyncio.create_task(capacity.reserve(share, wanted))
    await asyncio.sleep(0)
    return task


async def test_greedy_targets_leave_one_request_to_each_other_target():
    capacity, shares = Capacity(10, 2**40), [Share() for _ in range(8)]
    assert [(await reserving(capacity, share)).result() for share in shares[:6]] == [5, 1, 1, 1, 1, 1]
    waiting = [await reserving(capacity, shares[number]) for number in (0, 6, 7)]
    capacity.release(shares[1], 1, 0)
    assert [share.requests for share in shares] == [5, 0, 1, 1, 1, 1, 1, 0]
    capacity.release(shares[0], 5, 0)
    assert await asyncio.wait_for(asyncio.gather(*waiting), 30) == [1, 1, 1]


@pytest.mark.parametrize("is_granted", [False, True])
async def test_memory_is_bounded_and_a_cancelled_reservation_is_returned(is_granted):
    capacity, first, second = Capacity(10, RESERVED_BYTES), Share(), Share()
    await reserving(capacity, first, 1)
    waiting = await reserving(capacity, second)
    assert not second.requests
    steps = [waiting.cancel, lambda: capacity.release(first, 1, RESERVED_BYTES)]
    for step in reversed(steps) if is_granted else steps:
        step()
    await asyncio.wait([waiting])
    assert (capacity.requests, capacity.bytes, second.requests) == (0, 0, 0)
