"""Short pauses of Python's garbage collector.

Whenever what is there has grown by a quarter, Python looks through all of it for cycles: 50 ms for a thousand compiled
filters, and nobody is served meanwhile. Here, whatever has been looked through once is left alone from then on; it
still goes with its last reference. Cycles that outlive a look are found when there is time for it: a shard's when it
leads no more (`look_again`), a gateway's when nobody asks for anything (`look_again_when_quiet`).
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable
from typing import Any

from trimaran.cluster.runtime.aligned_timers import next_beat

_OLDEST = 2
"""The generation that is everything."""
_THRESHOLDS = (5000, 1, 1)
"""When Python looks through the youngest, through those that outlived such looks, and through everything. The requests
of some hundred connections are fewer than the first, and so are never looked at. The last comes after some 30,000 new
objects, which takes some milliseconds."""

UNSEEN_MAX, COUNT_S = 3000, 0.25
"""Objects that may wait for a look, and the pause between two counts of them."""

LOOK_AGAIN_S, PATIENCE_S = 600.0, 3600.0
"""How long a gateway leaves alone what it has looked through, and how long it then waits for a quiet moment at most."""
QUIET_S = 0.1


def keep_pauses_short() -> None:
    """From now on, in this process."""
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    gc.callbacks.append(_looked)


def _looked(phase: str, about: dict[str, Any]) -> None:
    if phase == "stop" and about["generation"] == _OLDEST:
        gc.freeze()


async def look_in_time() -> None:
    """Look through what is new before it is much.

    Python goes by how many more objects were made than freed. Where long polls replace each other that stays at none,
    and its next look would meet all of them at once.
    """
    while True:
        await next_beat(COUNT_S)
        # In one call, so that no thread runs while these lists refer to a tuple that it is still building.
        if sum(map(len, map(gc.get_objects, range(_OLDEST + 1)))) > UNSEEN_MAX:
            gc.collect()


def look_again() -> None:
    """Have the next look go through everything once more."""
    gc.unfreeze()


async def look_again_when_quiet(asked: Callable[[], int]) -> None:
    """Look through everything from time to time, after a moment without a request; `asked` counts them."""
    while True:
        await asyncio.sleep(LOOK_AGAIN_S)
        count, latest_s = -1, time.monotonic() + PATIENCE_S
        while asked() != count and time.monotonic() < latest_s:
            count = asked()
            await asyncio.sleep(QUIET_S)
        look_again()
        gc.collect()
