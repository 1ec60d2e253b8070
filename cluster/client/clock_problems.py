"""Derives problems from the shards' leaders whose cluster time is far from the wall clocks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from trimaran.cluster.client.problems import Finding
from trimaran.cluster.network.wire import Report
from trimaran.cluster.raft.clock import ClockMismatch

CHECK = "Check the date on every node, and correct it where it is wrong"


def find_clock_problems(leaders: Mapping[int, Report | None]) -> Iterator[Finding]:
    """Yield a finding for the shards that wait for the wall clocks, and one for those that serve in spite of them."""
    found = {shard: each.clock_mismatch for shard, each in leaders.items() if each and each.clock_mismatch}

    def where(shards: Mapping[int, ClockMismatch]) -> str:
        return f" (shards: {', '.join(map(str, sorted(shards)))})" if len(leaders) > 1 else ""

    if waiting := {shard: each for shard, each in found.items() if each.is_waiting}:
        longest = max(waiting.values(), key=lambda each: each.wait_s or 0)
        what = (
            f"Sends and receives are refused for up to {longest.wait_s} s, because {longest.describe()}{where(waiting)}"
        )
        remedy = (
            f"{CHECK}. If it is right, wait: synchronizing the clocks with NTP ends the wait sooner, and so does a "
            "restart of all nodes on machines that have been up for some minutes. Cluster time then follows the "
            "clocks, and messages that are past their retention expire. To keep those, raise retention_ms now."
        )
        yield Finding("clock-unconfirmed", "critical", what, remedy)
    if serving := {shard: each for shard, each in found.items() if not each.is_waiting}:
        farthest = max(serving.values(), key=lambda each: abs(each.ahead_s))
        what = f"Timestamps, due times and schedules may be wrong, because {farthest.describe()}{where(serving)}"
        remedy = (
            f"{CHECK}. Do not restart all nodes before that: cluster time would jump, and messages would expire."
            if farthest.ahead_s > 0
            else f"{CHECK}. Cluster time runs at half speed until the clocks catch up, so leases and delays end late."
        )
        yield Finding("clock-mismatch", "warning", what, remedy)
