"""Deadlines of requests. Few are ever reached, so those that are near each other share one timer of the loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

GRAIN_S = 0.05
"""A deadline is noticed so much later at most."""

_T = TypeVar("_T")


class Deadlines(Generic[_T]):
    """Calls `expire` with what has waited for too long."""

    def __init__(self, expire: Callable[[_T], None]) -> None:
        self._expire = expire
        self._grains: dict[int, dict[_T, None]] = {}

    def add(self, waiter: _T, timeout_s: float) -> dict[_T, None]:
        """Give `waiter` a deadline. Returns all that share it: delete it there when it waits no longer."""
        loop = asyncio.get_running_loop()
        number = int((loop.time() + timeout_s) / GRAIN_S) + 1
        grain = self._grains.get(number)
        if grain is None:
            grain = self._grains[number] = {}
            loop.call_at(number * GRAIN_S, self._reached, number)
        grain[waiter] = None
        return grain

    def _reached(self, number: int) -> None:
        for waiter in list(self._grains.pop(number)):
            self._expire(waiter)
