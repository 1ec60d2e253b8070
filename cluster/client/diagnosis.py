"""Derives the cluster's status and problems from the reports that a gateway has from all shards. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec import UNSET
from msgspec.structs import replace

from trimaran.cluster.client.clock_problems import find_clock_problems
from trimaran.cluster.client.encryption import Encryption
from trimaran.cluster.client.full_stores import find_full_stores
from trimaran.cluster.client.known_damage import find_known_damage
from trimaran.cluster.client.outage import Outage
from trimaran.cluster.client.problems import (
    WRONG_SEAL_KEY,
    Finding,
    FindingTracker,
    Severity,
    find_problems,
    find_upgrade_notes,
)
from trimaran.cluster.client.shards.problems import (
    ShardReports,
    find_change_notes,
    find_outage,
    find_removed_replicas,
    find_shard_problems,
    settled_replicas,
)
from trimaran.cluster.client.slow_disks import find_slow_disks
from trimaran.cluster.client.status import ShardStatus, Status, read_status
from trimaran.cluster.network.tls import WatchedCertificates
from trimaran.cluster.network.wire import Notice
from trimaran.cluster.raft.names import node_of

if TYPE_CHECKING:
    from trimaran.cluster.client.router import ShardRouter

READING_MAP = "this node is reading the shard map"


class Diagnosis:
    """One gateway's view of the cluster's health. It remembers when each problem began."""

    def __init__(self, router: ShardRouter, certificates: Sequence[WatchedCertificates]) -> None:
        self._router, self._certificates = router, certificates
        self._findings = FindingTracker()

    def status(self) -> Status:
        """See `ShardRouter.status`."""
        status = self._read_status()
        return replace(status, warnings=[found.what for found in self._find_problems(status)])

    def problems(self) -> list[Finding]:
        """See `ShardRouter.problems`."""
        status = self._read_status()
        return self._findings.stamp([*self._find_problems(status), *self._find_notes(status)])

    def outage_of(self, shard: int) -> Outage:
        """See `ShardRouter.outage_of`."""
        return find_outage(self._read_status(), shard, self._shard_reports(), self._removed_holders().get(shard, ()))

    def certificate_notices(self) -> list[Notice]:
        """Return the problems of this node's certificates."""
        notices = []
        for watched in self._certificates:
            severity: Severity = "critical" if watched.is_expired else "warning"
            remedy = f"Renew it: {watched.remedy}."
            notices += [
                Notice("certificate", severity, what[:1].upper() + what[1:], remedy, self._router.node)
                for what in watched.warnings()
            ]
        return notices

    def _read_status(self) -> Status:
        router = self._router
        status = read_status(router.node, router.shard_0.links)
        shards = [*status.shards, *map(self._data_shard_status, sorted(router.data_shards))]
        return replace(
            status, shards=shards, shards_changing=router.shard_map.is_busy or router.is_map_outdated or UNSET
        )

    def _data_shard_status(self, shard: int) -> ShardStatus:
        router = self._router
        client = router.data_shards[shard]
        replicas = client.replicas_by_node(router.layout.group(shard), settled_replicas(router.shard_map, shard))
        return replace(client.shard_status(), replicas=replicas)

    def _shard_reports(self) -> ShardReports:
        return {shard: client.reports_by_node() for shard, client in self._router.clients.items()}

    def _removed_holders(self) -> dict[int, list[str]]:
        """Return, by shard, the removed nodes that the map still lists. Only a leader's members are current."""
        router = self._router
        if router.shard_0.leader_report() is None or router.is_map_outdated:
            return {}
        members = {each.name for each in router.shard_0.links.members}
        holders = {shard: set(map(node_of, settled_replicas(router.shard_map, shard))) for shard in router.data_shards}
        return {shard: sorted(nodes - members) for shard, nodes in holders.items() if nodes - members}

    def _find_problems(self, status: Status) -> list[Finding]:
        router, found = self._router, self._find_node_problems(status)
        if router.shard_0.is_removed:  # the members refuse this node, so every shard looks as if it had no leader
            return found
        found += find_shard_problems(status, router.shard_map, self._shard_reports(), self._removed_holders())
        if router.is_reading_first_map:
            what, remedy = f"{router.node}: {READING_MAP}", "Do not stop another node meanwhile."
            found.append(Finding("node-unfit", "warning", what, remedy, node=router.node))
        return found

    def _find_node_problems(self, status: Status) -> list[Finding]:
        """Return the problems of shard 0, and of the nodes' disks, clocks, certificates and seal keys."""
        router, notices = self._router, self._notices()
        explained = {notice.node for notice in notices if notice.code == WRONG_SEAL_KEY}
        reports, shard = router.shard_0.reports_by_node(), status.shards[0]
        found = find_problems(status.nodes, shard, reports, has_shards=len(status.shards) > 1)
        if router.shard_0.is_removed:
            what = f"{router.node} was removed from the cluster, and refuses all requests"
            remedy = "Stop it, and point clients and load balancers at the other nodes."
            found = iter([Finding("node-removed", "critical", what, remedy, node=router.node)])
        return [
            *(each for each in found if each.code != "node-unfit" or each.node not in explained),
            *find_full_stores(shard, status.nodes, reports),
            *find_slow_disks(each for client in router.clients.values() for each in client.links.reports().values()),
            *find_clock_problems(client.leader_report() for client in router.clients.values()),
            *(Finding(each.code, each.severity, each.what, each.remedy, node=each.node) for each in notices),
        ]

    def _notices(self) -> list[Notice]:
        """Return the distinct notices of all nodes."""
        notices = self.certificate_notices()
        for name, checks in self._router.shard_0.self_checks().items():
            for notice in checks.notices if checks is not None else ():
                if notice.code != "certificate":
                    notices.append(notice)
                elif name != self._router.node:  # this node's own certificates are already listed
                    notices.append(replace(notice, what=f"{name}: {notice.what}"))
        return list(dict.fromkeys(notices))

    def _find_notes(self, status: Status) -> list[Finding]:
        """Return the findings that `Status.warnings` leaves out, because scripts wait for those to clear."""
        return [
            *find_known_damage(status),
            *find_upgrade_notes(status),
            *Encryption(status, self._router.shard_0.self_checks()).findings(),
            *find_change_notes(self._router.shard_map),
            *find_removed_replicas(self._removed_holders().keys()),
        ]
