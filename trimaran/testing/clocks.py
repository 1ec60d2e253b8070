"""Keeps the test cluster running under freezegun, which sets `time.monotonic` to the frozen date and stops it."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress

DAY_S = 86_400


def _read() -> tuple[float, float | None]:
    """Return the real monotonic time, and how far freezegun's clock is ahead of it (None if time is not frozen)."""
    monotonic = time.monotonic  # Read this only once, because another thread may start or end a freeze.
    freezegun = sys.modules.get("freezegun.api")
    if freezegun is None or monotonic is not getattr(freezegun, "fake_monotonic", None):
        return monotonic(), None
    real_s = freezegun.real_monotonic()
    with suppress(IndexError):  # freezegun raises this if another thread is just ending the freeze.
        # A frozen clock counts from 1970, so it is far ahead. A small lead means that freezegun's ignore list covers
        # this caller, and that it has returned the real time.
        if (lead_s := monotonic() - real_s) > DAY_S:
            return real_s, lead_s
    return real_s, None


def keep_loop_running() -> None:
    """Make the running event loop use the real time, so that its timers still fire during a freeze.

    A loop that has a clock of its own, such as uvloop, is left unchanged.
    """
    loop = asyncio.get_running_loop()
    if type(loop).time is asyncio.BaseEventLoop.time:
        vars(loop).setdefault("time", lambda: _read()[0])


class Clock:
    """A monotonic clock that keeps running during a freeze, and also advances when a test moves the frozen time on.

    It does not jump when a freeze starts or ends.
    """

    def __init__(self) -> None:
        self._ticked_s = 0.0
        self._lead_s: float | None = None

    def now_s(self) -> float:
        """Return the time."""
        real_s, lead_s = _read()
        if lead_s is not None and self._lead_s is not None:
            self._ticked_s += max(0.0, lead_s - self._lead_s)
        self._lead_s = lead_s
        return real_s + self._ticked_s
