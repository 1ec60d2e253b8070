"""The targets. They are printed after a run, and are never written into the manual.

A ratio varies by about a quarter between runs, so a missed target does not change the exit code.
"""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median

from benchmarks.versus.loads import LOADS, Load
from benchmarks.versus.report import Found, Setup, speed_ratio

BARE_RATIOS_MIN = {
    "single sends, 1 connection": 0.8,
    "single sends, 64 connections": 1.0,
    "single sends, 512 connections": 1.2,
    "single receive and ack, 64 streams": 1.2,
    "1,000 a second, from send to receive": 0.8,
    "1,000 a second, from send to receive, streams": 0.8,
}
SYNCS_MAX = 4
"""With slow syncs, the longest p50 from send to receive, as a multiple of the time of one sync."""


def ratio_min(load: Load, setup: Setup) -> float | None:
    """Return Trimaran's least speed relative to the faster of RabbitMQ and NATS, or None if there is no target."""
    if load not in LOADS:
        return None
    is_latency_bound = load.work == "pace" or load.connections * load.batch == 1
    if setup.added_sync_ms:
        return 1.0 if is_latency_bound else None
    if not setup.is_deployed:
        return BARE_RATIOS_MIN.get(load.name)
    return 0.8 if is_latency_bound and load.via != "stream" else 1.0


def verdicts(found: Found, loads: Iterable[Load], setup: Setup) -> list[str]:
    """Return a line for each target that the results can decide."""
    ours = next((results for system, results in found.items() if system.startswith("Trimaran")), None)
    peers = [results for system, results in found.items() if system.startswith(("RabbitMQ", "NATS"))]
    if ours is None:
        return []
    lines = []
    for load in loads:
        if peers and (least := ratio_min(load, setup)) is not None:
            ratio = min(speed_ratio(load, ours[load.name], peer[load.name]) for peer in peers)
            lines.append(f"{load.name}: {ratio:.2f} (target: at least {least}, {_verdict(ratio >= least)})")
        if setup.added_sync_ms and load.work == "pace":
            syncs = median(figures.p50_ms for figures in ours[load.name]) / setup.sync_ms
            lines.append(
                f"{load.name}: {syncs:.1f} syncs (target: at most {SYNCS_MAX}, {_verdict(syncs <= SYNCS_MAX)})"
            )
    return lines


def _verdict(is_met: bool) -> str:
    return "met" if is_met else "missed"
