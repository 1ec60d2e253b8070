"""Keeps a replica's connections in line with its replicated state.

The state decides who the members are, which level the cluster has, and which storage keys it refuses. A new connection
is checked against all three in its handshake. This file applies later changes to the connections that are already open.
"""

from __future__ import annotations

import structlog

from trimaran.cluster.gateways import Gateways
from trimaran.cluster.network.peers import Peers
from trimaran.cluster.network.wire import Report
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.replica.handshake import Handshake
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.shards.assignment import Assignment
from trimaran.cluster.replica.stub import RepairStub

_log = structlog.get_logger()


class ConnectionUpkeep:
    """Dials new members, and closes the connections that the handshake would no longer accept."""

    def __init__(
        self, assignment: Assignment, handshake: Handshake, peers: Peers, gateways: Gateways, report: Report
    ) -> None:
        """`report` describes the replica before any connection is open."""
        self._assignment = assignment
        self._handshake = handshake
        self._peers = peers
        self._gateways = gateways
        self._followed: tuple[Replica | RepairStub, int] | None = None
        """The replica, and the version of its memberships, for which the peers were last updated."""
        self._level = report.level
        """The level that every open connection is known to support."""
        self._key_record = report.key_record
        """The record of storage keys against which every open connection has been checked."""

    def follow_members(self, replica: Replica | RepairStub) -> None:
        """Keep connections to all nodes that are members, or may become members again if a change is rolled back."""
        memberships = replica.engine.memberships
        if self._followed == (replica, memberships.version):
            return
        self._followed = (replica, memberships.version)

        assignment = self._assignment
        addresses: dict[str, list[str]] = {}
        for membership in reversed(memberships.known):  # the newest address of a member is tried first
            for name, address in membership.members.items():
                addresses.setdefault(name, []).append(address)
        # A new replica of a data shard replays an old log, which lists past members or those of the parent shard. Until
        # it has caught up, it therefore also dials all peers in its node's layout file.
        is_new_data_replica = shard_of(assignment.name) != 0 and not replica.engine.voting.is_eligible
        for name, address in assignment.peers.items():
            if name in addresses or is_new_data_replica:
                addresses.setdefault(name, []).append(address)

        others = [name for name in addresses if name != assignment.name and assignment.is_peer(name)]
        self._peers.follow({name: tuple(dict.fromkeys(addresses[name])) for name in others})

    def close_outdated(self, report: Report) -> None:
        """Disconnect the peers and gateways that lack the replica's level, and the peers with a refused storage key."""
        level = report.level
        if level > self._level:
            _log.info("level raised", from_level=self._level, to_level=level)
            self._level = level
            self._peers.close_if(lambda peer: peer.level_max < level)
            self._gateways.close_below(level)
        if report.key_record is not self._key_record:
            self._key_record = report.key_record
            refused = self._handshake.enforced_policy().refused
            self._peers.close_if(lambda peer: peer.storage_key in refused)
