"""Problems of the cluster, as one node knows them without asking: what is wrong, since when, and what to do."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Literal

import msgspec

if TYPE_CHECKING:
    from trimaran.cluster.client.status import NodeStatus, ShardStatus, Status

BEHIND_ENTRIES = 10_000
"""Number of missing entries from which on a node is reported as behind: seconds of a busy cluster."""
WRONG_SEAL_KEY = "wrong-seal-key"

Severity = Literal["critical", "warning", "note"]
"""critical: somebody is not served. warning: one more failure, or some hours, it is critical. note: worth knowing."""
SEVERITIES: tuple[Severity, ...] = ("critical", "warning", "note")


class Finding(msgspec.Struct, frozen=True):
    """Something that is wrong, or is about to be."""

    code: str
    severity: Severity
    what: str
    """A sentence, without its full stop. It may begin with a name."""
    remedy: str
    """Advice for the operator, in sentences."""
    command: str = ""
    """The command that helps, or that tells more."""
    node: str = ""
    """The node that it is about."""
    queue: str = ""
    """The queue that it is about."""
    since_ms: int = 0
    """Since when, by this node's clock; 0: unknown."""


def sort_by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings: the most severe first, of these the cluster's, and then those that have lasted longest."""
    now_ms = time.time() * 1000

    def rank(found: Finding) -> tuple[int, bool, float]:
        return SEVERITIES.index(found.severity), bool(found.queue), found.since_ms or now_ms

    return sorted(findings, key=rank)


class FindingTracker:
    """Remembers since when each finding has been there."""

    def __init__(self, wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000) -> None:
        self._wall_ms = wall_ms
        self._since: dict[tuple[str, str, str], int] = {}

    def stamp(self, findings: Iterable[Finding]) -> list[Finding]:
        """Date all that there is now. What is not among them has ended, and begins anew if it comes back."""
        before, now_ms = self._since, self._wall_ms()
        self._since, dated = {}, []
        for found in findings:
            # Two certificates of a node have the same code: what tells them apart is the sentence.
            key = found.code, found.node, found.what if found.code == "certificate" else ""
            self._since[key] = since_ms = before.get(key, now_ms)
            dated.append(msgspec.structs.replace(found, since_ms=since_ms))
        return dated


def find_problems(nodes: list[NodeStatus], shard: ShardStatus) -> Iterator[Finding]:
    """Find which nodes do not answer and what that means, whether somebody leads, and the troubles of the others."""
    yield from _find_unreachable(nodes, shard)
    for node in nodes:
        behind = 0 if node.held_index is None else shard.commit_index - node.held_index
        if node.reachable and node.trouble is not None and shard.leader is not None:
            what = f"{node.name}: {node.trouble}"
            remedy = "If it does not mend by itself within minutes, the node's log says more."
            yield Finding("node-unfit", "warning", what, remedy, node=node.name)
        elif node.copy_percent is not None:
            what = f"{node.name} gets a copy of everything, and has {node.copy_percent} % of it"
            yield Finding(
                "node-copying", "note", what, "Nothing is to be done. Stop no other node meanwhile.", node=node.name
            )
        elif behind > BEHIND_ENTRIES:
            what = f"{node.name} is behind: it lacks {behind} entries of the log"
            remedy = "Stop no other node. If the number grows, look at its disk and at the network to it."
            yield Finding("node-behind", "warning", what, remedy, node=node.name)
    for disagreement in {node.scrub.disagreement: None for node in nodes if node.scrub is not None}:
        if disagreement is not None:
            what = f"The nodes' states differ: {disagreement}"
            remedy = "Keep one node's state, by default the leader's, and have the other nodes replace theirs with it."
            yield Finding("states-differ", "critical", what, remedy, "trimaran cluster resync")


def find_upgrade_notes(status: Status) -> Iterator[Finding]:
    """Find whether the nodes run different releases, and whether an upgrade waits to be finished."""
    releases: dict[str, list[str]] = {}
    for node in status.nodes:
        if node.release is not None:
            releases.setdefault(node.release, []).append(node.name)
    if len(releases) > 1:
        listed = "; ".join(f"{release} on {', '.join(names)}" for release, names in sorted(releases.items()))
        remedy = "This is normal during a rolling upgrade. Upgrade the remaining nodes, one at a time."
        what = f"The nodes run different releases: {listed}"
        yield Finding("releases-differ", "note", what, remedy, "trimaran cluster upgrade")
    possible = min((node.level_max or 0 for node in status.nodes), default=0)
    if possible > status.level:
        what = f"The upgrade is not finished: the cluster is at level {status.level}, and all nodes support {possible}"
        remedy = "Finish it to turn on the new rules and features. Until then, any node can go back."
        yield Finding("upgrade-not-finished", "note", what, remedy, "trimaran cluster upgrade finish")


def _find_unreachable(nodes: list[NodeStatus], shard: ShardStatus) -> Iterator[Finding]:
    unreachable = [node for node in nodes if not node.reachable]
    voters = [node for node in nodes if node.role == "voter"]
    reachable, needed = sum(node.reachable for node in voters), len(voters) // 2 + 1
    if reachable < needed and shard.leader is not None and shard.trouble is None:
        return  # its replica reaches a majority: this gateway has just started, and is about to
    if not unreachable:
        if nodes and shard.leader is None:
            what = "Nobody leads, though all nodes answer: nothing is sent or received before somebody does"
            remedy = "An election takes less than a second. If this stays, the nodes do not meet: see their logs."
            yield Finding("no-leader", "critical", what, remedy)
        return
    names = f"{', '.join(node.name for node in unreachable)} {'does' if len(unreachable) == 1 else 'do'} not answer"
    causes = "".join(f" {node.name}: {node.trouble}." for node in unreachable if node.trouble)
    remedy = f"Start what has stopped; its log says why it ended.{causes}"
    about = unreachable[0].name if len(unreachable) == 1 else ""
    if reachable < needed:
        what = f"{names}: nothing is sent or received before {needed - reachable} more can be reached"
        yield Finding("no-majority", "critical", what, remedy)
    elif reachable == needed and len(voters) > 1:
        what = f"{names}: if one more fails, nothing is sent or received"
        yield Finding("bare-majority", "warning", what, f"{remedy} Stop no other node meanwhile.", node=about)
    else:
        yield Finding("node-silent", "warning", names, remedy, node=about)
