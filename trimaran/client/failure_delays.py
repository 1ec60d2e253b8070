"""The delay before a message whose `with` block has failed is delivered again."""

from __future__ import annotations

import math
import time
from typing import Any

from trimaran.client.errors import APIError
from trimaran.client.nodes import Nodes

IMMEDIATE_RETRIES = 5
"""By default, a message is redelivered without a delay after this many failures.

Existing programs and their tests expect a failed message to come back at once.
"""
FIRST_DELAY_S = 0.1
DELAY_S_MAX = 15.0
POLL_MARGIN_S = 0.5
"""A default delay is at least this much shorter than the `wait` of the receive that delivered the message.

Some programs call `receive_batch` until it returns nothing. With a longer delay, they would stop before the retry.
"""
SETTINGS_AGE_S_MAX = 10.0
"""How long the queue's settings are cached."""


class FailureDelays:
    """Chooses the delays for one queue, so that a message that always fails does not keep its consumer busy.

    `first_s` is the client's `failure_delay`.
    """

    def __init__(self, nodes: Nodes, path: str, first_s: float | None) -> None:
        self._nodes = nodes
        self._path = path
        self._first_s = first_s
        self._settings: dict[str, Any] = {}
        self._read_s = -math.inf

    async def after(self, attempt: int, receive_wait_s: float) -> float | None:
        """Return the delay after a failed attempt, or None if the queue's settings apply. Raises `Unavailable`."""
        is_default = self._first_s is None
        first_s = FIRST_DELAY_S if is_default else self._first_s
        doublings = attempt - 1 - (IMMEDIATE_RETRIES if is_default else 0)
        limit_s = receive_wait_s - POLL_MARGIN_S if is_default else math.inf
        if not first_s or doublings < 0 or limit_s <= 0:
            return None
        if time.monotonic() - self._read_s > SETTINGS_AGE_S_MAX:
            try:
                self._settings = (await self._nodes.request("GET", self._path)).document["settings"]
            except APIError:  # The queue may have a backoff, which a delay in the nack would override.
                return None
            self._read_s = time.monotonic()
        if self._settings.get("backoff") is not None or (is_default and self._settings.get("attempts_max")):
            return None
        doubled_s = math.ldexp(first_s, min(doublings, 20))
        return min(doubled_s, max(first_s, DELAY_S_MAX), limit_s)
