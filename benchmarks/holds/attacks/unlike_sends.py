"""Ten sends at once of 1,000 unique messages, each with its own group and dedup id."""

from __future__ import annotations

import asyncio

from benchmarks.holds.batches import BATCH, HOUR_MS, unlike
from benchmarks.holds.watch import Watched


async def attack(node: Watched) -> None:
    await node.ok("n1", "PUT", "/v1/queues/q", {"fifo": True, "dedup_window_ms": HOUR_MS, "dedup_max": BATCH})
    await asyncio.gather(*(node.ok("n1", "POST", "/v1/queues/q/messages", unlike(batch)) for batch in range(10)))
