"""A gateway's control requests to replicas: metrics, digests, local reads, audit records and membership changes.

Unlike operations, their responses are not remembered. A caller that gets no response may simply send the request again.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal, cast

import msgspec

from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.client.errors import NO_MAJORITY, NO_SHARD, ClusterError
from trimaran.cluster.client.links import Leader, Links
from trimaran.cluster.client.status import member_status
from trimaran.cluster.diagnosis.status import NodeStatus
from trimaran.cluster.metrics import GatewayMetrics, ShardMetrics
from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import (
    CONTROL_REQUEST,
    AuditRequest,
    ConsumersReport,
    ConsumersRequest,
    ConsumersResponse,
    ControlRequest,
    ControlResponse,
    DigestRequest,
    DigestResponse,
    HandoverRequest,
    KeyUsageRequest,
    KeyUsageResponse,
    LocalReadRequest,
    LocalReadResponse,
    MemberChangeRequest,
    MemberChangeResponse,
    MetricsRequest,
    MetricsResponse,
    PublishChecks,
    Report,
    ResourcesRequest,
    ResourcesResponse,
    ResyncRequest,
    ScrubRequest,
    ScrubResponse,
    SelfChecks,
)
from trimaran.cluster.raft.membership import ChangeRefusedError
from trimaran.cluster.raft.names import node_of, shard_of
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Outcome, Query, is_query
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records.key_record import NO_RECORD, KeyRecord

ELECTION_WAIT_S = 3.0
"""How long a scrub waits for a shard's leader. The other shards' results are reported only afterwards."""

Observer = Callable[[str, Report], None]


class ShardDigest(msgspec.Struct, frozen=True):
    """The digest of one replica's state at `applied_index`. Replicas at the same index have the same digest."""

    shard: int
    applied_index: int
    digest: str
    records: int


@dataclass(slots=True, eq=False)
class _PendingChange:
    """A membership change in flight. `sent_to` is the leader it was last sent to."""

    request: bytes
    sent_to: Leader | None = None


class ControlClient:
    """The base class of `ShardClient`, which sends its control requests."""

    _links_type = Links

    def __init__(self, node: str, own: str, tls: Tls | None, observe: Observer) -> None:
        """`node` is this node's name, and `own` is the address of its replica, as "unix:PATH".

        `observe` gets the name and the report of a replica whenever one arrives.
        """
        self._node = node
        self._request_number = 0
        self._responses: dict[int, asyncio.Future[ControlResponse]] = {}
        self._changes: dict[int, _PendingChange] = {}
        self._leader_reported = asyncio.Event()
        self._no_majority = NO_MAJORITY
        self._observe = observe
        self._was_removed = False
        self.on_removed: Callable[[], None] = lambda: None
        """Called once, when this node learns that it was removed from the cluster."""
        self.links = self._links_type(
            node,
            own,
            tls,
            on_outcomes=self._on_outcomes,
            on_response=self._on_response,
            on_leader=self._on_leader,
            on_own_lost=self._on_own_lost,
            on_isolated=self._on_isolated,
            on_report=self._on_any_report,
        )

    def _on_outcomes(self, payload: memoryview, source: Connection) -> None:
        raise NotImplementedError

    def _on_isolated(self) -> None:
        raise NotImplementedError

    def _on_leader(self, leader: Leader) -> None:
        """Resend unanswered membership changes to a new leader. Called after every report while a leader is known."""
        self._leader_reported.set()
        for change in self._changes.values():
            self._send_change(change, leader)

    def _on_any_report(self, name: str, report: Report) -> None:
        self._observe(name, report)
        if self.is_removed and not self._was_removed:
            self._was_removed = True
            self.on_removed()

    def _on_own_lost(self) -> None:
        for future in self._responses.values():
            if not future.done():
                future.set_exception(_no_shard())

    def _on_response(self, response: ControlResponse) -> None:
        future = self._responses.get(response.number)
        if future is not None and not future.done():
            future.set_result(response)

    def _raise_if_unavailable(self) -> None:
        """Raise `ClusterError` if this node was removed or cannot reach a majority."""
        if (own := self.links.own.report) is not None and own.is_removed:
            self.raise_if_removed()
        if self.links.is_isolated:
            raise ClusterError("not_done", NO_MAJORITY)

    @property
    def is_removed(self) -> bool:
        """Whether this node was removed from the cluster."""
        own = self.links.own.report
        return own is not None and own.is_removed

    def raise_if_removed(self) -> None:
        """Raise `ClusterError` if this node was removed from the cluster."""
        if self.is_removed:
            raise ClusterError("not_done", f"{self._node} was removed from the cluster")

    @property
    def shard(self) -> int:
        """The shard to which this client connects."""
        return self.links.shard

    def reports(self) -> dict[str, Report]:
        """Return the latest report of each connected replica of this shard, and of each that is copying it."""
        return self.links.reports()

    def reports_by_node(self) -> dict[str, Report]:
        """Return the latest report of each connected replica of this shard, under the name of its node."""
        return {node_of(name): report for name, report in self.reports().items() if shard_of(name) == self.shard}

    def leader_report(self) -> Report | None:
        """Return the latest report of this shard's leader, or None if no leader is known."""
        link = self.links.of(self.links.leader.name) if self.links.leader is not None else None
        return None if link is None else link.report

    @property
    def is_on_leader(self) -> bool:
        """Whether this gateway's node leads this shard."""
        return self.links.leader is not None and node_of(self.links.leader.name) == self._node

    def replica_statuses(self) -> dict[str, NodeStatus]:
        """Return the status of each replica of this shard, and of each that is copying it, by replica name."""
        report = self.leader_report()
        now_s = time.monotonic()
        members = self.links.members if report is None else report.members
        return {member.name: member_status(member, self.links, now_s) for member in members}

    def self_checks(self) -> dict[str, SelfChecks | None]:
        """Return the self-checks of each connected member, or None for one that has not published yet. Does no I/O."""
        links = {member.name: self.links.of(member.name) for member in self.links.members}
        return {name: link.report.checks for name, link in links.items() if link and link.report}

    def key_record(self) -> KeyRecord:
        """Return the latest record of storage keys and seal keys that any replica has reported. Does no I/O."""
        latest = max(self.reports().values(), key=lambda report: report.access_index, default=None)
        return NO_RECORD if latest is None else latest.key_record

    def publish_self_checks(self, checks: SelfChecks) -> None:
        """Publish `checks` to all gateways, through the local replica's report."""
        own = self.links.own
        if own.connection is not None and (own.report is None or own.report.checks != checks):
            own.connection.send(CONTROL_REQUEST, msgspec.msgpack.encode(PublishChecks(0, checks)))

    # --- the leader ---------------------------------------------------------------------------------------------------

    async def change_members(
        self, verb: Literal["add", "remove", "move"], name: str, address: str = "", *, timeout_ms: int
    ) -> None:
        """Ask the leader to add a learner, or to remove or move a member, and wait until the change is committed.

        The request is idempotent, and is resent after a leader change. Raises `ChangeRefusedError`, or `ClusterError`
        if there is no response within `timeout_ms`.
        """
        self._raise_if_unavailable()
        self._request_number += 1
        number = self._request_number
        response: asyncio.Future[ControlResponse] = asyncio.get_running_loop().create_future()
        self._responses[number] = response
        change = self._changes[number] = _PendingChange(
            msgspec.msgpack.encode(MemberChangeRequest(number, verb, name, address))
        )
        if self.links.leader is not None:
            self._send_change(change, self.links.leader)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                result = await response
        except TimeoutError, ClusterError:
            outcome: Literal["not_done", "unknown"] = "unknown" if change.sent_to is not None else "not_done"
            raise ClusterError(outcome, "the cluster did not answer in time") from None
        finally:
            del self._responses[number], self._changes[number]
        assert isinstance(result, MemberChangeResponse)
        if result.code:
            raise ChangeRefusedError(result.code, result.detail)

    def _send_change(self, change: _PendingChange, leader: Leader) -> None:
        if change.sent_to != leader:
            change.sent_to = leader
            leader.connection.send(CONTROL_REQUEST, change.request)

    def request_handover(self, to: str) -> None:
        """Ask the leader of a data shard to hand over to the replica `to`."""
        if self.links.leader is not None:
            self.links.leader.connection.send(CONTROL_REQUEST, msgspec.msgpack.encode(HandoverRequest(0, to)))

    def access_index(self) -> int | None:
        """Return the index of the last entry that created or revoked an access key, or None if no leader is known."""
        link = self.links.of(self.links.leader.name) if self.links.leader is not None else None
        return None if link is None or link.report is None else link.report.access_index

    @property
    def has_own_data(self) -> bool:
        """Whether this node's replica has all that it has acknowledged. An empty, partial or damaged one does not."""
        own = self.links.own.report
        return own is not None and own.store_state in ("intact", "behind")

    async def scrub(self, *, timeout_ms: int) -> int:
        """Ask the leader for a scrub pass. Return a cluster time that precedes its start. Raises `ClusterError`."""
        try:
            async with asyncio.timeout(min(ELECTION_WAIT_S, timeout_ms / 1000)):
                while self.links.leader is None:
                    self._leader_reported.clear()
                    await self._leader_reported.wait()
        except TimeoutError:
            raise ClusterError("not_done", "no leader is known") from None
        response = await self._request(ScrubRequest, timeout_ms, self.links.leader.connection)
        assert isinstance(response, ScrubResponse)
        if response.error is not None:
            raise ClusterError("not_done", response.error)
        return response.asked_ms

    async def resync(self, nodes: list[str], source: str, *, timeout_ms: int) -> None:
        """Make each of `nodes` replace its state with a snapshot from `source`. Raises `ClusterError`."""
        connections = [link.connection for name in nodes if (link := self.links.of(name)) and link.connection]
        if len(connections) < len(nodes):
            raise ClusterError("not_done", "a node is unreachable")
        requests = [
            self._request(lambda number: ResyncRequest(number, source), timeout_ms, each) for each in connections
        ]
        try:
            await asyncio.gather(*requests)
        except ClusterError as error:
            raise ClusterError("unknown", "a node did not confirm the resync in time") from error

    # --- all replicas -------------------------------------------------------------------------------------------------

    def report_key_uses(self, used_ms: dict[str, int]) -> None:
        """Tell all reachable replicas when access keys were used. They do not respond."""
        for connection in filter(None, self._member_connections().values()):
            connection.send(CONTROL_REQUEST, msgspec.msgpack.encode(KeyUsageRequest(0, used_ms)))

    async def key_usage(self, *, timeout_ms: int) -> tuple[dict[str, int], list[str]]:
        """Return the last use of each access key that any replica knows of, and the nodes that could not be asked."""
        last_ms = dict[str, int]()
        missing = list[str]()
        responses = await self._request_all(KeyUsageRequest, timeout_ms, self._member_connections())
        for name, response in responses.items():
            if isinstance(response, KeyUsageResponse):
                last_ms |= {key: at_ms for key, at_ms in response.used_ms.items() if at_ms > last_ms.get(key, 0)}
            else:
                missing.append(name)
        return last_ms, missing

    async def resources(self, *, timeout_ms: int) -> dict[str, ResourcesResponse]:
        """Return the use of disk and memory of each node that responds."""
        found = await self._request_all(ResourcesRequest, timeout_ms, self._member_connections())
        return {name: response for name, response in found.items() if isinstance(response, ResourcesResponse)}

    def _member_connections(self) -> dict[str, Connection | None]:
        """Return each member's connection, or None for a member that is not connected."""
        links = {member.name: self.links.of(member.name) for member in self.links.members}
        return {
            name: link.connection if link and link.report else None
            for name, link in (links if self.links.shard else links | {self._node: self.links.own}).items()
        }

    async def _request_all(
        self, request: Callable[[int], ControlRequest], timeout_ms: int, replicas: dict[str, Connection | None]
    ) -> dict[str, ControlResponse | None]:
        """Send a request to all `replicas` at once. Return each replica's response, or None if it did not respond."""

        async def fetch(connection: Connection | None) -> ControlResponse | None:
            try:
                return None if connection is None else await self._request(request, timeout_ms, connection)
            except ClusterError:
                return None

        return dict(zip(replicas, await asyncio.gather(*map(fetch, replicas.values())), strict=True))

    # --- this node's replica ------------------------------------------------------------------------------------------

    async def digest(self, *, timeout_ms: int) -> ShardDigest:
        """Return the digest of this node's own replica. Raises `ClusterError`."""
        response = await self._request(DigestRequest, timeout_ms)
        assert isinstance(response, DigestResponse)
        if response.error is not None:
            raise ClusterError("not_done", response.error)
        return ShardDigest(self.links.shard, response.applied_index, response.digest.hex(), response.records)

    async def metrics(self, name: str, own: GatewayMetrics, *, timeout_ms: int) -> MetricsResponse:
        """Report this gateway's metrics, and return those of the node's replica and of all its gateways.

        Raises `ClusterError`.
        """
        response = await self._request(lambda number: MetricsRequest(number, name, own), timeout_ms)
        assert isinstance(response, MetricsResponse)
        return response

    async def consumer_reports(
        self, request: ConsumersRequest, *, timeout_ms: int
    ) -> list[tuple[str, ConsumersReport | None]]:
        """Ask all other gateways for their consumers. Return a pair (node name, report) for each gateway.

        The report is None if it did not arrive. This node's replica relays the request to the gateways. If the replica
        itself does not respond, the result is a single pair whose report is None.
        """
        try:
            response = await self._request(lambda number: msgspec.structs.replace(request, number=number), timeout_ms)
        except ClusterError:
            return [(self._node, None)]
        assert isinstance(response, ConsumersResponse)
        return response.reports

    async def replica_metrics(self, name: str, *, timeout_ms: int) -> ShardMetrics:
        """Return the metrics of a replica of this data shard, or of one that is copying it. Raises `ClusterError`."""
        # The gateway's own metrics are reported only to shard 0.
        request = partial(MetricsRequest, name="", own=GatewayMetrics())
        response = await self.ask_member(name, request, timeout_ms=timeout_ms)
        assert isinstance(response, MetricsResponse)
        return response.shard

    async def append_audit_records(self, records: list[ChangeRecord], *, timeout_ms: int) -> None:
        """Add records to the audit log of this node. Raises `ClusterError`."""
        await self._request(lambda number: AuditRequest(number, records, 0), timeout_ms)

    def member_names(self) -> list[str]:
        """Return the names of the members and of this node."""
        return list(dict.fromkeys([*self._member_connections(), self._node]))

    async def ask_member(
        self, name: str, request: Callable[[int], ControlRequest], *, timeout_ms: int
    ) -> ControlResponse:
        """Send a request to the replica `name`, and return its response. Raises `ClusterError`."""
        link = self.links.of(name)
        if link is None or link.connection is None:
            raise ClusterError("not_done", f"the replica {name} is unreachable")
        return await self._request(request, timeout_ms, link.connection)

    async def read_local[OutcomeT: Outcome](
        self, query: Returns[OutcomeT], *, timeout_ms: int
    ) -> LocalReadResponse[OutcomeT | Refused]:
        """Answer `query` from the local replica's applied state, however stale. Raises `ClusterError`."""
        assert is_query(query), "only queries can be answered locally"
        response = await self._request(
            lambda number: LocalReadRequest(number, query), timeout_ms, self._local_read_connection()
        )
        assert isinstance(response, LocalReadResponse)
        return cast("LocalReadResponse[OutcomeT | Refused]", response)

    async def read_from(self, name: str, query: Query, *, timeout_ms: int) -> Outcome:
        """Answer `query` from the applied state of the replica `name`. Raises `ClusterError`."""
        response = await self.ask_member(name, partial(LocalReadRequest, query=query), timeout_ms=timeout_ms)
        assert isinstance(response, LocalReadResponse)
        return response.outcome

    def _local_read_connection(self) -> Connection | None:
        """Return the connection for local reads."""
        return self.links.own.connection

    async def _request(
        self, request: Callable[[int], ControlRequest], timeout_ms: int, connection: Connection | None = None
    ) -> ControlResponse:
        """Send a control request over `connection`, by default to this node's replica, and wait for the response."""
        connection = connection or self.links.own.connection
        if connection is None:
            raise _no_shard()
        self._request_number += 1
        number = self._request_number
        response: asyncio.Future[ControlResponse] = asyncio.get_running_loop().create_future()
        self._responses[number] = response
        connection.send(CONTROL_REQUEST, msgspec.msgpack.encode(request(number)))
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await response
        except TimeoutError:
            raise ClusterError("not_done", "this node's shard did not answer in time") from None
        finally:
            del self._responses[number]


def _no_shard() -> ClusterError:
    return ClusterError("not_done", NO_SHARD)
