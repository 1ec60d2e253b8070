"""Describes the replicas that are out of space: which limit they have reached, and whether sends fail."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.diagnosis.status import NodeStatus, ShardStatus
from trimaran.cluster.leader.disk_space import DISK_REMEDY, SIZE_LIMIT_REMEDY
from trimaran.cluster.network.wire import Report

_UNKNOWN_LIMIT_REMEDY = "If the disk has free space, the store has reached --store-bytes-max: raise that."


def find_full_stores(
    shard: ShardStatus, replicas: list[NodeStatus], reports: Mapping[str, Report]
) -> Iterator[Finding]:
    """Yield one finding if a shard refuses messages, or else one for each full replica. `reports` are by node."""
    full = [each for each in replicas if each.reachable and each.shortage]
    voters = [each for each in replicas if each.role == "voter"]
    with_space = sum(each.reachable and not each.shortage for each in voters)
    if any(each.name == shard.leader or (each in voters and 2 * with_space <= len(voters)) for each in full):
        nodes_by_cause: dict[str, list[str]] = {}
        for each in full:
            nodes_by_cause.setdefault(str(each.shortage), []).append(each.name)
        causes = "; ".join(f"on {', '.join(names)}, {cause}" for cause, names in nodes_by_cause.items())
        subject = f"Shard {shard.shard}" if shard.shard else "The cluster"
        remedy = f"{_remedy(reports.get(each.name) for each in full)} Sends resume automatically."
        yield Finding("store-full", "critical", f"{subject} refuses new messages: {causes}", remedy, "trimaran queues")
        return
    for each in full:
        code, about = (f"shard-{shard.shard}-replica", f", shard {shard.shard}") if shard.shard else ("node-unfit", "")
        remedy = f"{_remedy([reports.get(each.name)])} Sends are refused once a majority is out of space."
        yield Finding(code, "warning", f"{each.name}{about}: {each.shortage}", remedy, node=each.name)


def describe_full_stores(reports: Iterable[Report]) -> str:
    """Return why the replicas of a shard are out of space, or "" if no reason is known.

    The returned text does not include the names of the nodes.
    """
    reasons = {each.full_reason for each in reports if each.full_reason}
    return "; ".join(sorted(reasons))


def _remedy(reports: Iterable[Report | None]) -> str:
    limits = {None if each is None else each.is_at_size_limit for each in reports}
    if limits == {True}:
        return SIZE_LIMIT_REMEDY
    return DISK_REMEDY if limits == {False} else f"{DISK_REMEDY} {_UNKNOWN_LIMIT_REMEDY}"
