"""Derives problems from the wall clocks that the shards' leaders have compared with their calendars."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from trimaran.cluster.diagnosis.problems import Finding, finding
from trimaran.cluster.network.wire import Report
from trimaran.cluster.raft.names import node_of

_UNITS = (("days", 86_400), ("hours", 3600), ("minutes", 60))


def find_clock_problems(leaders: Iterable[Report | None]) -> Iterator[Finding]:
    """Yield a finding for each node whose clock differs from a calendar, or may be behind."""
    reports = [each for each in leaders if each is not None]
    skews = {node_of(name): skew_s for each in reports for name, skew_s in each.clock_skews_s.items()}
    for node, skew_s in sorted(skews.items()):
        what = f"The clock of {node} is {_distance(skew_s)} the cluster's calendar"
        yield finding("clock-mismatch", what, node=node)
    for node in sorted({node_of(each.node) for each in reports if each.may_clock_be_behind}):
        what = f"The clock of {node} may be behind: it was set back, or has not been synchronized since its boot"
        yield finding("clock-may-be-behind", what, node=node)


def _distance(ahead_s: int) -> str:
    size = next((f"{abs(ahead_s) / unit_s:.1f} {unit}" for unit, unit_s in _UNITS if abs(ahead_s) >= 2 * unit_s), None)
    return f"{size or f'{abs(ahead_s)} s'} {'ahead of' if ahead_s > 0 else 'behind'}"
