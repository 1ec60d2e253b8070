"""Beats: what recurs in a process does so at whole multiples of its period, and so shares wake-ups.

To wake a process that has slept costs more than most of what it then does, and an idle node does nothing else.
"""

from __future__ import annotations

import asyncio


def next_aligned_s(now_s: float, period_s: float) -> float:
    """Return the multiple of `period_s` that is nearest to one period from now: timers may go off a little early."""
    return (round(now_s / period_s) + 1) * period_s


async def sleep_until_aligned(period_s: float) -> None:
    """Sleep until then."""
    now_s = asyncio.get_running_loop().time()
    await asyncio.sleep(next_aligned_s(now_s, period_s) - now_s)
