"""Sign-ins that failed: counted, told of in the log now and then, and answered ever later.

Nobody is locked out: whoever comes with a good key is let in at once, whatever others have tried from the same address
or with the same key's id.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter

from aiohttp import web

from trimaran.api.http.memory_budget import reservation_of
from trimaran.api.http.meter import METER
from trimaran.cluster.runtime.process import RateLimitedWarning

FORGET_S = 60.0
"""How long failures are remembered, at most."""
REMEMBERED_MAX = 10_000
"""Addresses and ids that are remembered: they are for strangers to choose."""
DELAY_STEP_S, DELAY_MAX_S = 0.02, 2.0
"""How much later the answer is for each failure of the last minute, by the same address or key; and at most."""


class FailedSignIns:
    """The failures of the last minute, by address and by key."""

    def __init__(self) -> None:
        self._failures: Counter[str] = Counter()
        self._since_s = time.monotonic()
        self._warning = RateLimitedWarning("sign-ins failed")

    async def failed(self, request: web.Request, key_id: str) -> None:
        """Count a failed sign-in with this key. Returns when it may be answered."""
        address, shown = reservation_of(request).address, key_id[:40].encode(errors="replace").decode()
        request.app[METER].record_refusal("failed-sign-in")
        self._warning.warn(address=address, key=shown)
        now_s = time.monotonic()
        if now_s - self._since_s > FORGET_S or len(self._failures) > REMEMBERED_MAX:
            self._failures.clear()
            self._since_s = now_s
        named = (f"from {address}", f"of {shown}")
        self._failures.update(named)
        await asyncio.sleep(min(DELAY_MAX_S, DELAY_STEP_S * max(self._failures[name] - 1 for name in named)))


SIGN_INS = web.AppKey("sign_ins", FailedSignIns)
