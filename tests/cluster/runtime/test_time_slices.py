"""Time slices spread a burst of requests over several event-loop iterations."""

import asyncio
import time
from itertools import pairwise

import pytest

from trimaran.cluster.runtime import time_slices as module
from trimaran.cluster.runtime.time_slices import TimeSlice


async def test_burst_is_served_in_order_with_other_work_in_between(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each piece of work takes 8 ms on the test's clock, so three of them use up a time slice."""
    clock = [1.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: clock[0])
    time_slice, done, others = TimeSlice(), list[int](), list[int]()

    async def work(number: int) -> None:
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        clock[0] += 0.008
        done.append(number)

    async def beside() -> None:
        while len(done) < 30:
            others.append(len(done))
            await asyncio.sleep(0)

    await asyncio.gather(beside(), *(work(number) for number in range(30)))
    assert done == list(range(30))
    assert max(after - before for before, after in pairwise(others)) == 3
    assert time.monotonic() == clock[0]


async def test_request_after_an_idle_time_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [1.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: clock[0])
    time_slice = TimeSlice()
    for _ in range(2):
        assert not time_slice.is_used_up()
        clock[0] += 1.1 * module.SLICE_S
        assert time_slice.is_used_up()
        await asyncio.sleep(0)
