"""The speed of this processor relative to the one on which the limits for event loops were set."""

import time

_LOOP, _LOOP_S = 200_000, 0.0095
"""A loop, and the processor time that it takes where the limits of holds were measured."""


def slowness() -> float:
    """Return how many times longer than the reference this processor takes for the loop now; at least 1."""
    begun_s, total = time.thread_time(), 0
    for number in range(_LOOP):
        total += number % 7
    return max(1.0, (time.thread_time() - begun_s) / _LOOP_S)
