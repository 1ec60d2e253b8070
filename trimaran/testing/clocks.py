"""Keeps the test cluster running under freezegun, which sets `time.monotonic` to the frozen date and stops it."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress

DAY_S = 86_400


def _read() -> tuple[float, float | None]:
    """Return the real time, and how far a frozen clock is ahead of it. Another thread may start or end a freeze."""
    monotonic = time.monotonic
    freezegun = sys.modules.get("freezegun.api")
    if freezegun is None or monotonic is not getattr(freezegun, "fake_monotonic", None):
        return monotonic(), None
    real_s = freezegun.real_monotonic()
    with suppress(IndexError):  # The freeze is just ending.
        if (lead_s := monotonic() - real_s) > DAY_S:  # Callers that freezegun ignores get the real time.
            return real_s, lead_s
    return real_s, None


def keep_loop_running() -> None:
    """Give the running event loop the real time, as freezegun's `real_asyncio` does, unless it has its own clock."""
    loop = asyncio.get_running_loop()
    if type(loop).time is asyncio.BaseEventLoop.time:
        vars(loop).setdefault("time", lambda: _read()[0])


class Clock:
    """Monotonic time that follows the ticks of a frozen clock, but not its jumps at the start and the end."""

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
