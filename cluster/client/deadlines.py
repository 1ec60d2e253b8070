"""Deadlines of requests. Few are ever reached, so those that are near each other share one timer of the loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

GRANULARITY_S = 0.05
"""A deadline is noticed so much later at most."""

_T = TypeVar("_T")


class Deadlines(Generic[_T]):
    """Calls `expire` with what has waited for too long."""

    def __init__(self, expire: Callable[[_T], None]) -> None:
        self._expire = expire
        self._buckets: dict[int, dict[_T, None]] = {}

    def add(self, waiter: _T, timeout_s: float) -> dict[_T, None]:
        """Give `waiter` a deadline. Returns all that share it: delete it there when it waits no longer."""
        loop = asyncio.get_running_loop()
        number = int((loop.time() + timeout_s) / GRANULARITY_S) + 1
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = {}
            loop.call_at(number * GRANULARITY_S, self._expire_bucket, number)
        bucket[waiter] = None
        return bucket

    def _expire_bucket(self, number: int) -> None:
        for waiter in list(self._buckets.pop(number)):
            self._expire(waiter)
