"""A pusher's limits, and their division between targets."""

import asyncio

import pytest

from trimaran.api.push.capacity import BYTES_MAX, RESERVED_BYTES, Capacity, Share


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
    steps = [waiting.cancel, lambda: capacity.end_receive(first, 1)]
    for step in reversed(steps) if is_granted else steps:
        step()
    await asyncio.wait([waiting])
    assert (capacity.requests, capacity.bytes, second.requests) == (0, 0, 0)


async def test_busy_target_gets_its_turn_among_the_receives_of_idle_ones():
    capacity, busy, idle = Capacity(), Share(), [Share() for _ in range(100)]
    capacity.add(busy, 1, 0)
    earlier = [await reserving(capacity, share, 1) for share in idle[:50]]
    waiting = await reserving(capacity, busy, 39)
    later = [await reserving(capacity, share, 1) for share in idle[50:]]
    for share, task in zip(idle[:22], earlier, strict=False):
        capacity.end_receive(share, await task)
    assert (await asyncio.wait_for(waiting, 30), capacity.bytes <= BYTES_MAX) == (39, True)
    assert sum(task.done() for task in later) <= 2
    for task in later:
        task.cancel()
