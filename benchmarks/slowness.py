"""The speed of this processor relative to the one on which the limits for event loops were set."""

import time

_LOOP, _LOOP_S = 200_000, 0.0095
"""The iterations of a reference loop, and its CPU time on the machine on which the stall limits were set."""


def slowness() -> float:
    """Return how many times slower than the reference machine this one runs the loop now, but at least 1."""
    begun_s = time.thread_time()
    total = 0
    for number in range(_LOOP):
        total += number % 7
    return max(1.0, (time.thread_time() - begun_s) / _LOOP_S)
