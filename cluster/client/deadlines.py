"""Request deadlines. Few of them ever expire, so deadlines that are close together share one event-loop timer."""

import asyncio
from collections.abc import Callable

GRANULARITY_S = 0.05
"""Maximum delay with which an expired deadline is noticed."""


class Deadlines[T]:
    """Calls `expire` for each waiter whose deadline has passed."""

    def __init__(self, expire: Callable[[T], None]) -> None:
        self._expire = expire
        self._buckets: dict[int, dict[T, None]] = {}

    def bucket(self, timeout_s: float) -> dict[T, None]:
        """Return the waiters that expire after `timeout_s`. The caller adds one, and deletes it when it is done."""
        loop = asyncio.get_running_loop()
        number = int((loop.time() + timeout_s) / GRANULARITY_S) + 1
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = {}
            loop.call_at(number * GRANULARITY_S, self._expire_bucket, number)
        return bucket

    def _expire_bucket(self, number: int) -> None:
        for waiter in list(self._buckets.pop(number)):
            self._expire(waiter)
