"""The largest batches, of messages that each have records of their own."""

from __future__ import annotations

from typing import Any

from benchmarks.holds.watch import Watched

BATCH = 1000
HOUR_MS = 3_600_000
REASON = "r" * 1024


def unlike(batch: int) -> dict[str, Any]:
    """A send in which each message has its own group, key and dedup id."""
    names = [f"{batch}-{number}".ljust(128, "x") for number in range(BATCH)]
    return {"messages": [{"body": "x", "group": each, "key": each, "dedup_id": each, "unique": True} for each in names]}


async def receive(node: Watched, queue: str, count: int) -> list[str]:
    """Lease so many messages, and return their receipts."""
    receipts: list[str] = []
    while len(receipts) < count:
        wish = {"max": min(BATCH, count - len(receipts)), "lease_ms": HOUR_MS, "consumer": "worker"}
        found = await node.ok("n1", "POST", f"/v1/queues/{queue}/receive", wish)
        assert found["messages"]
        receipts += [message["receipt"] for message in found["messages"]]
    return receipts
