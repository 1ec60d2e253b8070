"""A backlog of due timers ends about as fast as it was sent, and does not postpone a delayed message in another queue.

Add `-s` to see the figures.
"""

import time
from datetime import UTC, datetime
from pathlib import Path

from tests.processes.nodes import Cluster

TIMERS = 200_000
BATCH = 1000
LATE_S_MAX = 1.0
PROBE_DELAY_MS = 200
RATIO_MAX = 3
"""The time for the timers, relative to the time for sending their messages."""


def timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")


async def send_timers(cluster: Cluster, queue: str, count: int, due_s: float) -> None:
    """Send messages that are all due at the same time. Each has a key, and therefore a separate timer."""
    at = timestamp(due_s)
    for first in range(0, count, BATCH):
        messages = [{"body": "", "key": str(number), "at": at} for number in range(first, first + BATCH)]
        await cluster.ok("n1", "POST", f"/v1/queues/{queue}/messages", {"messages": messages})


async def lateness_s(cluster: Cluster) -> float:
    """Send a delayed message to the quiet queue, and return how long after its due time it is received."""
    due_s = time.time() + PROBE_DELAY_MS / 1000
    await cluster.ok("n1", "POST", "/v1/queues/quiet/messages", {"body": "probe", "at": timestamp(due_s)})
    received = await cluster.ok("n1", "POST", "/v1/queues/quiet/receive", {"wait_ms": 20_000, "lease_ms": 3_600_000})
    assert len(received["messages"]) == 1
    return time.time() - due_s


async def test_delay_ends_on_time_while_200_000_timers_are_due_in_another_queue(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        for queue in ("calibration", "busy", "quiet"):
            await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {})
        began_s = time.time()
        await send_timers(cluster, "calibration", TIMERS // 10, began_s + 86_400)
        due_s = time.time() + 20 * (time.time() - began_s)  # twice the time that sending all of them should take
        began_s = time.time()
        await send_timers(cluster, "busy", TIMERS, due_s)
        sending_s = time.time() - began_s
        assert time.time() < due_s, "sending took too long: run this on a quiet machine"

        idle = []
        loaded = []
        while time.time() < due_s - PROBE_DELAY_MS / 1000:
            idle.append(await lateness_s(cluster))
        while (await cluster.counts("n1", "busy"))["delayed"]:
            loaded.append(await lateness_s(cluster))
        timers_s = time.time() - due_s
        print(
            f"\n{TIMERS:,} timers took {timers_s:.1f} s, {timers_s / sending_s:.1f} times as long as sending them. "
            "Worst lateness in the other queue: "
            f"{max(loaded) * 1000:.0f} ms of {len(loaded)} probes, and {max(idle) * 1000:.0f} ms before."
        )
        assert max(loaded) < LATE_S_MAX
        assert timers_s < RATIO_MAX * sending_s
