"""The targets for single messages. They are printed after a run, and are never written into the manual."""

from __future__ import annotations

from collections.abc import Iterable

from benchmarks.versus.loads import Load
from benchmarks.versus.report import Found, speed_ratio

RATIOS_MIN = {
    "single sends, 1 connection": 0.8,
    "single sends, 64 connections": 1.0,
    "single sends, 512 connections": 1.2,
    "single receive and ack, 64 streams": 1.2,
    "1,000 a second, from send to receive": 0.8,
    "1,000 a second, from send to receive, streams": 0.8,
}
"""Trimaran's least speed in each load, relative to the faster of RabbitMQ and NATS.

A ratio varies by about a quarter between runs, so a missed target does not change the exit code.
"""


def verdicts(found: Found, loads: Iterable[Load]) -> list[str]:
    """Return a line for each load that has a target. Without results of Trimaran and of a peer, there are none."""
    ours = next((results for system, results in found.items() if system.startswith("Trimaran")), None)
    peers = [results for system, results in found.items() if system.startswith(("RabbitMQ", "NATS"))]
    if ours is None or not peers:
        return []
    lines = []
    for load in loads:
        if (ratio_min := RATIOS_MIN.get(load.name)) is not None:
            ratio = min(speed_ratio(load, ours[load.name], peer[load.name]) for peer in peers)
            verdict = "met" if ratio >= ratio_min else "missed"
            lines.append(f"{load.name}: {ratio:.2f} (target: at least {ratio_min}, {verdict})")
    return lines
