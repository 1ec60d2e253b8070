"""Builds the status of a shard's members from their connections and latest reports."""

from __future__ import annotations

import time

from msgspec import UNSET

from trimaran.cluster.client.errors import NO_MAJORITY, NO_SHARD
from trimaran.cluster.client.links import Links
from trimaran.cluster.diagnosis.status import NodeStatus, ShardStatus, Status
from trimaran.cluster.network.wire import MemberReport
from trimaran.storage.levels import LEVEL_MIN

STALE_S = 1.5
"""A replica that has not reported for this long is shown as unreachable."""


def read_status(node: str, links: Links) -> Status:
    """Build the status of `node` from the replicas' latest reports. `warnings` is left empty."""
    now_s = time.monotonic()
    nodes = [member_status(member, links, now_s) for member in sorted(links.members, key=lambda member: member.name)]
    levels = [link.report.level for each in nodes if (link := links.of(each.name)) and link.report]
    return Status(node, nodes, [_shard_status(links)], cluster=links.cluster, level=max(levels, default=LEVEL_MIN))


def member_status(member: MemberReport, links: Links, now_s: float) -> NodeStatus:
    """Build the status of one member from its latest report."""
    link = links.of(member.name)
    report = link.report if link is not None else None
    reason = (
        report.not_ready_reason or report.full_reason if report is not None else link.cause or None if link else None
    )
    is_reachable = link is not None and report is not None and now_s - link.heard_s < STALE_S
    if link is not None and link.commit_s and not is_reachable:
        reason = f"its disk is slow (its last commit took {link.commit_s} s)" + (f"; {reason}" if reason else "")
    elif report is not None and report.silent_gateways and not (report.not_ready_reason or report.is_stopping):
        reason = f"{report.silent_gateways} of its gateways stopped responding, frozen or overloaded"
    return NodeStatus(
        member.name,
        member.address,
        is_reachable,
        "voter" if member.voter else "learner",
        member.held_index if is_reachable else None,  # a new leader assumes 0 for a member that it has never reached
        member.copy_percent,
        report.scrub if report is not None else None,
        reason,
        report.release if report is not None else None,
        report.level_max if report is not None else None,
        (report and report.full_reason) or UNSET,
    )


def _shard_status(links: Links) -> ShardStatus:
    report = links.own.report
    if report is None:
        return ShardStatus(0, None, 0, 0, 0, NO_SHARD)
    reason = report.not_ready_reason
    if reason is None and not report.has_quorum:
        reason = NO_MAJORITY
    return ShardStatus(
        0, report.leader, report.term, report.commit_index, report.applied_index, reason, report.full_reason
    )
