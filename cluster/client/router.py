"""Routes a gateway's operations to the shards of their names.

The router is the client of shard 0, and has one more client for each data shard. Until a cluster has data shards, it
passes everything straight to shard 0.

The cached map may be outdated, because every shard checks ownership itself. An operation stays with one shard until
that shard responds, and is routed again only after the refusal `MOVED`, which proves that it had no effect there.
"""

from __future__ import annotations

import asyncio
import posixpath
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from msgspec import UNSET
from msgspec.structs import replace

from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.data_shard import DataShardClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.gathering import Gathering, RefusedError, all_of
from trimaran.cluster.client.merging import NO_BLOCK
from trimaran.cluster.client.outage import Outage
from trimaran.cluster.client.own_replicas import OwnReplicas
from trimaran.cluster.client.problems import Finding
from trimaran.cluster.client.quota_copies import QuotaCopier
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.resume import resume_all
from trimaran.cluster.client.shard_problems import (
    ShardReports,
    find_change_notes,
    find_outage,
    find_removed_replicas,
    find_shard_problems,
    settled_replicas,
)
from trimaran.cluster.client.status import ShardStatus, Status
from trimaran.cluster.forced_recoveries import recovery_count
from trimaran.cluster.network.tls import Tls, WatchedCertificates
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse, Report
from trimaran.cluster.raft.names import node_of
from trimaran.cluster.replica.layout import Layout, socket_name
from trimaran.storage.operations.backup import ResumeCluster
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Keyed, Operation, Outcome, OutcomeT, is_query
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import DIFFERENT_SHARDS, MOVED, Refused
from trimaran.storage.operations.shards.operations import CurrentShardMap, GetShardMap
from trimaran.storage.placement import Routes
from trimaran.storage.records.shards import ShardMap

RETRY_S = (0.05, 0.8)
"""Initial and maximum delay before an operation that was answered `MOVED` is retried, unless a new map arrives."""
SIDE_TIMEOUT_MS = 2000
"""Timeout for reading the map, and for the requests to data shards that may fail without failing the client's."""
READING_MAP = "this node is reading the shard map"
STILL_MOVING = "the queue is moving to another shard, which took too long"

_MOVED: Reply[Any] = Reply(Refused(MOVED), NO_BLOCK)


class ShardRouter(ClusterClient):
    """Connects one gateway to all shards."""

    _has_read_map = False
    """Whether this gateway has once had a current map, while its node's replica of shard 0 was ready."""

    def __init__(
        self, node: str, own: str, tls: Tls | None = None, certificates: Sequence[WatchedCertificates] = ()
    ) -> None:
        """See `ClusterClient`. The sockets of this node's other replicas are in the same folder as `own`."""
        super().__init__(node, own, tls, certificates)
        self._own = own
        self.layout = Layout()
        """The latest known map, with the addresses of the nodes."""
        self.routes = Routes(())
        self.data_shards: dict[int, DataShardClient] = {}
        self.own_history = OwnReplicas(node)
        self._map_changed = asyncio.Event()
        self._fetching: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """See `ClusterClient.close`."""
        if self._fetching is not None:
            self._fetching.cancel()
        await asyncio.gather(super().close(), *(client.close() for client in self.data_shards.values()))

    @property
    def in_flight(self) -> int:
        """See `ClusterClient.in_flight`."""
        return super().in_flight + sum(client.in_flight for client in self.data_shards.values())

    @property
    def submitted(self) -> int:
        """See `ClusterClient.submitted`."""
        return super().submitted + sum(client.submitted for client in self.data_shards.values())

    def client_of(self, shard: int) -> ClusterClient:
        """Return the client of one shard, for its control requests and reports. Use `submit_to` for operations."""
        return self.data_shards[shard] if shard else self

    def recovery_count(self, shard: int) -> int:
        """Return how often a shard has been recovered by force, according to its replicas' reports."""
        return recovery_count(max((each.term for each in self.client_of(shard).reports().values()), default=0))

    def own_replicas(self) -> dict[str, ClusterClient]:
        """Return the data replicas that this node should run, by name, each with the client that connects to it."""
        layout = self.layout
        return {name: self.client_of(layout.followed_shard(name)) for name in layout.replicas_on(self._node)}

    # --- the map ------------------------------------------------------------------------------------------------------

    @property
    def shard_map(self) -> ShardMap:
        """The latest known map."""
        return self.layout.shard_map

    @property
    def is_map_outdated(self) -> bool:
        """Whether a replica of shard 0 reports a map that this gateway has not read yet."""
        return any(report.map_version > self.shard_map.version for report in self.reports().values())

    @property
    def is_reading_first_map(self) -> bool:
        """Whether this gateway has just started, and does not know yet which replicas its node should have."""
        return not self._has_read_map and self.is_map_outdated

    async def read_map(self, *, timeout_ms: int) -> ShardMap:
        """Return the current map from the leader of shard 0. Raises `ClusterError`."""
        outcome = (await self.submit_to(0, GetShardMap(), timeout_ms=timeout_ms)).outcome
        if isinstance(outcome, CurrentShardMap):  # otherwise the level is too low for shards
            self.adopt(outcome.shard_map)
        return self.shard_map

    def adopt(self, shard_map: ShardMap) -> None:
        """Use a committed map, unless a later one is known."""
        if shard_map.version <= self.shard_map.version:
            return
        if shard_map.steps != self.shard_map.steps:
            self.routes = Routes(shard_map.steps)
        self._follow(shard_map)
        self._map_changed.set()
        self._map_changed = asyncio.Event()

    async def wait_for_map(self, version: int, timeout_s: float | None) -> None:
        """Wait until a map after `version` is known, or for `timeout_s`."""
        if self.shard_map.version <= version:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._map_changed.wait()

    def _follow(self, shard_map: ShardMap) -> None:
        links = self._links
        nodes = {member.name: member.address for member in links.members}
        self.layout = Layout(links.cluster, nodes, shard_map)
        for shard in shard_map.shards:
            if shard not in self.data_shards:
                self.data_shards[shard] = self._connect(shard)
            addresses = self.layout.group(shard)
            local = [name for name in addresses if node_of(name) == self._node and self._own.startswith("unix:")]
            folder = posixpath.dirname(self._own)
            self.data_shards[shard].follow(addresses | {name: f"{folder}/{socket_name(name)}" for name in local})

    def _connect(self, shard: int) -> DataShardClient:
        cluster, observe = self._links.cluster, self.own_history.on_report
        return DataShardClient(self._node, shard, cluster, self._tls, self.submit, self.announcer, observe)

    def _on_report(self, name: str, report: Report) -> None:
        self.own_history.on_report(name, report)  # the copies of the first split follow shard 0
        if not self._has_read_map and name == self._node and report.trouble is None:
            self._has_read_map = not self.is_map_outdated
        if not report.map_version:
            return
        if report.map_version > self.shard_map.version and (self._fetching is None or self._fetching.done()):
            self._fetching = asyncio.create_task(self._fetch_map())
        if self.shard_map.version and self.layout.nodes != {each.name: each.address for each in self._links.members}:
            self._follow(self.shard_map)

    async def _fetch_map(self) -> None:
        """Read the map from the replica of shard 0 that reports the latest. That needs no leader."""
        while reports := self.reports():
            name = max(reports, key=lambda name: reports[name].map_version)
            link = self._links.of(name)
            if reports[name].map_version <= self.shard_map.version or link is None or link.connection is None:
                return
            try:
                request = partial(LocalReadRequest, query=GetShardMap())
                response = await self._request(request, SIDE_TIMEOUT_MS, link.connection)
            except ClusterError:
                return  # the next report starts another attempt
            if not (isinstance(response, LocalReadResponse) and isinstance(response.outcome, CurrentShardMap)):
                return
            self.adopt(response.outcome.shard_map)

    # --- operations ---------------------------------------------------------------------------------------------------

    def submit_to(
        self, shard: int, operation: Returns[OutcomeT], block: bytes = b"", *, timeout_ms: int
    ) -> Awaitable[Reply[OutcomeT | Refused]]:
        """Submit an operation to one shard, whatever its names. See `ClusterClient.submit`."""
        return ClusterClient.submit(self.client_of(shard), operation, block, timeout_ms=timeout_ms)

    async def submit(
        self, operation: Returns[OutcomeT], block: bytes = b"", *, timeout_ms: int
    ) -> Reply[OutcomeT | Refused]:
        """Submit an operation to the shard of its names, or to shard 0 if it has none. See `ClusterClient.submit`."""
        began_s, version = time.monotonic(), self.layout.shard_map.version
        if type(operation) is ResumeCluster:
            return await resume_all(self, timeout_ms)
        if self.data_shards:
            reply = await self._route(operation, block, timeout_ms)
        else:
            reply = await ClusterClient.submit(self, operation, block, timeout_ms=timeout_ms)
        if type(reply.outcome) is Refused and reply.outcome.code == MOVED:
            return await self._reroute(operation, block, timeout_ms, began_s, version)
        return reply

    async def _reroute(
        self, operation: Operation, block: bytes, timeout_ms: int, began_s: float, version: int
    ) -> Reply[Any]:
        """Hold an operation until its names have a shard again. A long poll keeps its original deadline."""
        deadline_s, delay_s = time.monotonic() + timeout_ms / 1000, RETRY_S[0]
        while True:
            await self.wait_for_map(version, delay_s)
            now_s, version, delay_s = time.monotonic(), self.shard_map.version, min(2 * delay_s, RETRY_S[1])
            if now_s >= deadline_s:
                raise ClusterError("not_done", STILL_MOVING)
            remaining = _with_less_wait(operation, round(1000 * (now_s - began_s)))
            reply = await self._route(remaining, block, round(1000 * (deadline_s - now_s)))
            if not _is_moved(reply.outcome):
                return reply
            if remaining is not operation:  # the time that a long poll spends waiting for messages is no delay
                deadline_s += time.monotonic() - now_s

    def _route(self, operation: Operation, block: bytes, timeout_ms: int) -> Awaitable[Reply[Any]]:
        if not self.data_shards:
            return self.submit_to(0, operation, block, timeout_ms=timeout_ms)
        if operation.spans_shards and is_query(operation):
            return self._gather(operation, timeout_ms)
        names = operation.resource_names
        if not names:
            return self._submit_unnamed(operation, block, timeout_ms)
        shard = self.routes.shard_of(names[0])
        if len(names) > 1 and any(self.routes.shard_of(name) != shard for name in names):
            return self._refuse_different_shards(names, timeout_ms)
        self._raise_if_removed()
        return self.data_shards[shard].submit(operation, block, timeout_ms=timeout_ms)

    async def _refuse_different_shards(self, names: Sequence[str], timeout_ms: int) -> Reply[Any]:
        try:
            await self.read_map(timeout_ms=timeout_ms)  # an assignment may have brought the names together
        except ClusterError as error:
            raise ClusterError("not_done", error.detail) from error
        shard_of = self.routes.shard_of
        other = next((name for name in names if shard_of(name) != shard_of(names[0])), None)
        if other is None:
            return _MOVED
        detail = f"{names[0]} is in shard {shard_of(names[0])}, and {other} is in shard {shard_of(other)}"
        return Reply(Refused(DIFFERENT_SHARDS, detail=detail, queue=other), NO_BLOCK)

    async def _submit_unnamed(self, operation: Operation, block: bytes, timeout_ms: int) -> Reply[Any]:
        """Submit an operation to shard 0, and pass its effect on to the data shards if they need it."""
        inner = operation.operation if type(operation) is Keyed else operation
        reply = await self.submit_to(0, operation, block, timeout_ms=timeout_ms)
        if type(reply.outcome) is Refused or not inner.spans_shards:
            return reply
        # The leader has reported any earlier map before this reply. The controller updates the shards of later ones.
        if self.is_map_outdated:
            with suppress(ClusterError):
                await self.read_map(timeout_ms=SIDE_TIMEOUT_MS)
        if isinstance(inner, PutQuota | DeleteQuota):
            await QuotaCopier(self.ask_optional, self.recovery_count).copy(list(self.data_shards))
        else:
            await all_of(self.ask_optional(shard, inner) for shard in self.data_shards)
        return reply

    async def ask_optional(self, shard: int, operation: Operation) -> Outcome | None:
        """Submit an operation to one shard, and return its outcome, or None if the shard is unavailable."""
        with suppress(ClusterError):
            return (await self.submit_to(shard, operation, timeout_ms=SIDE_TIMEOUT_MS)).outcome
        return None

    async def _gather(self, query: Operation, timeout_ms: int) -> Reply[Any]:
        async def ask(shard: int, part: Operation) -> Outcome:
            return _unless_refused((await self.submit_to(shard, part, timeout_ms=timeout_ms)).outcome)

        return Reply(await self._merge(query, ask, self.ask_optional), NO_BLOCK)

    async def _merge(
        self,
        query: Operation,
        ask: Callable[[int, Operation], Awaitable[Outcome | None]],
        ask_optional: Callable[[int, Operation], Awaitable[Outcome | None]],
    ) -> Outcome:
        gathering = Gathering(sorted(self.data_shards), len(self.shard_map.steps), self.routes, ask, ask_optional)
        try:
            return await gathering.answer(query)
        except RefusedError as error:
            return error.refusal

    # --- local reads --------------------------------------------------------------------------------------------------

    async def read_local(self, query: Returns[OutcomeT], *, timeout_ms: int) -> LocalReadResponse[OutcomeT | Refused]:
        """Answer a query from this node's replica of its shard, or else from another replica, however stale.

        Lists leave out the shards that cannot be reached. Raises `ClusterError`.
        """
        deadline_s = time.monotonic() + timeout_ms / 1000
        while True:
            version = self.shard_map.version
            response = await self._read_local(query, timeout_ms)
            if not _is_moved(response.outcome):
                return cast("LocalReadResponse[OutcomeT | Refused]", response)
            if time.monotonic() >= deadline_s:
                raise ClusterError("not_done", STILL_MOVING)
            await self.wait_for_map(version, RETRY_S[0])

    def read_local_in(self, shard: int, query: Operation, *, timeout_ms: int) -> Awaitable[LocalReadResponse[Any]]:
        """Answer a query from one shard, whatever its names. See `ClusterClient.read_local`."""
        return ClusterClient.read_local(self.client_of(shard), query, timeout_ms=timeout_ms)

    async def _read_local(self, query: Operation, timeout_ms: int) -> LocalReadResponse[Any]:
        if not (self.data_shards and query.spans_shards):
            names = query.resource_names if self.data_shards else ()
            return await self.read_local_in(
                self.routes.shard_of(names[0]) if names else 0, query, timeout_ms=timeout_ms
            )
        responses: list[LocalReadResponse[Any]] = []
        stalenesses_ms: list[int | None] = []

        async def ask(shard: int, part: Operation) -> Outcome | None:
            limit_ms = min(timeout_ms, SIDE_TIMEOUT_MS) if shard else timeout_ms
            try:
                response = await self.read_local_in(shard, part, timeout_ms=limit_ms)
            except ClusterError:
                if not shard:
                    raise
                stalenesses_ms.append(None)  # an incomplete list must not look current
                return None
            responses.append(response)
            stalenesses_ms.append(response.staleness_ms)
            return _unless_refused(response.outcome)

        async def ask_optional(shard: int, part: Operation) -> Outcome | None:
            with suppress(RefusedError):
                return await ask(shard, part)
            return None

        outcome = await self._merge(query, ask, ask_optional)
        staleness_ms = None if None in stalenesses_ms else max(filter(None, stalenesses_ms), default=0)
        return LocalReadResponse(0, outcome, b"", sum(each.applied_index for each in responses), staleness_ms)

    # --- status -------------------------------------------------------------------------------------------------------

    def _read_status(self) -> Status:
        status = super()._read_status()
        shards = [*status.shards, *map(self._data_shard_status, sorted(self.data_shards))]
        return replace(status, shards=shards, shards_changing=self.shard_map.is_busy or self.is_map_outdated or UNSET)

    def _data_shard_status(self, shard: int) -> ShardStatus:
        client = self.data_shards[shard]
        replicas = client.replicas_by_node(self.layout.group(shard), settled_replicas(self.shard_map, shard))
        return replace(client.shard_status(), replicas=replicas)

    def _shard_reports(self) -> ShardReports:
        return {shard: self.client_of(shard).reports_by_node() for shard in (0, *self.data_shards)}

    def outage_of(self, shard: int) -> Outage:
        """Describe the voters of a shard that has no leader."""
        return find_outage(self._read_status(), shard, self._shard_reports(), self._removed_holders().get(shard, ()))

    def _removed_holders(self) -> dict[int, list[str]]:
        """Return, by shard, the removed nodes that the map still lists. Only a leader's members are current."""
        if self.leader_report() is None or self.is_map_outdated:
            return {}
        members = {each.name for each in self._links.members}
        holders = {shard: set(map(node_of, settled_replicas(self.shard_map, shard))) for shard in self.data_shards}
        return {shard: sorted(nodes - members) for shard, nodes in holders.items() if nodes - members}

    def _leader_reports(self) -> dict[int, Report | None]:
        return {shard: self.client_of(shard).leader_report() for shard in (0, *self.data_shards)}

    def _find_problems(self, status: Status) -> list[Finding]:
        found = super()._find_problems(status)
        if self._is_removed:  # the members refuse this node, so every shard looks as if it had no leader
            return found
        found += find_shard_problems(status, self.shard_map, self._shard_reports(), self._removed_holders())
        if self.is_reading_first_map:
            what, remedy = f"{self._node}: {READING_MAP}", "Do not stop another node meanwhile."
            found.append(Finding("node-unfit", "warning", what, remedy, node=self._node))
        return found

    def _find_notes(self, status: Status) -> list[Finding]:
        notes = [*super()._find_notes(status), *find_change_notes(self.shard_map)]
        return [*notes, *find_removed_replicas(self._removed_holders().keys())]


def _is_moved(outcome: Outcome) -> bool:
    return type(outcome) is Refused and outcome.code == MOVED


def _unless_refused(outcome: Outcome) -> Outcome:
    if type(outcome) is Refused:
        raise RefusedError(outcome)
    return outcome


def _with_less_wait(operation: Operation, waited_ms: int) -> Operation:
    """Return a long poll with the rest of its wait, and any other operation unchanged."""
    if type(operation) is Keyed:
        inner = _with_less_wait(operation.operation, waited_ms)
        return operation if inner is operation.operation else replace(operation, operation=inner)
    if isinstance(operation, Receive | AwaitCompletion) and operation.wait_ms:
        # A negative wait stands for the queue's default, which starts again.
        return replace(operation, wait_ms=max(0, operation.wait_ms - waited_ms) if operation.wait_ms > 0 else -1)
    return operation
