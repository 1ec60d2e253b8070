"""Short pauses of Python's garbage collector.

Whenever what is there has grown by a quarter, Python looks through all of it for cycles: 50 ms for a thousand compiled
filters, and nobody is served meanwhile. Here, whatever has been looked through once is left alone from then on; it
still goes with its last reference. Cycles that outlive a look are found when there is time for it: a shard's when it
leads no more (`unfreeze`), a gateway's when nobody asks for anything (`collect_all_when_idle`).
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable
from typing import Any

from trimaran.cluster.runtime.aligned_timers import sleep_until_aligned

_OLDEST = 2
"""The generation that is everything."""
_THRESHOLDS = (5000, 1, 1)
"""When Python looks through the youngest, through those that outlived such looks, and through everything. The requests
of some hundred connections are fewer than the first, and so are never looked at. The last comes after some 30,000 new
objects, which takes some milliseconds."""

UNCOLLECTED_MAX, COUNT_S = 3000, 0.25
"""Objects that may wait for a look, and the pause between two counts of them."""

FULL_COLLECTION_S, IDLE_TIMEOUT_S = 600.0, 3600.0
"""How long a gateway leaves alone what it has looked through, and how long it then waits for a quiet moment at most."""
IDLE_S = 0.1


def configure_collector() -> None:
    """From now on, in this process."""
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    gc.callbacks.append(_freeze_survivors)


def _freeze_survivors(phase: str, info: dict[str, Any]) -> None:
    if phase == "stop" and info["generation"] == _OLDEST:
        gc.freeze()


async def collect_periodically() -> None:
    """Look through what is new before it is much.

    Python goes by how many more objects were made than freed. Where long polls replace each other that stays at none,
    and its next look would meet all of them at once.
    """
    while True:
        await sleep_until_aligned(COUNT_S)
        # In one call, so that no thread runs while these lists refer to a tuple that it is still building.
        if sum(map(len, map(gc.get_objects, range(_OLDEST + 1)))) > UNCOLLECTED_MAX:
            gc.collect()


def unfreeze() -> None:
    """Have the next look go through everything once more."""
    gc.unfreeze()


async def collect_all_when_idle(request_count: Callable[[], int]) -> None:
    """Look through everything from time to time, after a moment without a request; `request_count` counts them."""
    while True:
        await asyncio.sleep(FULL_COLLECTION_S)
        count, latest_s = -1, time.monotonic() + IDLE_TIMEOUT_S
        while request_count() != count and time.monotonic() < latest_s:
            count = request_count()
            await asyncio.sleep(IDLE_S)
        unfreeze()
        gc.collect()
