"""Routes a gateway's operations to the shards of their names.

The router has one client for each shard. Until a cluster has data shards, it passes everything straight to shard 0.

The cached map may be outdated, because every shard checks ownership itself. An operation stays with one shard until
that shard responds, and is routed again only after the refusal `MOVED`, which proves that it had no effect there.
"""

import asyncio
import posixpath
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, cast

from msgspec import UNSET
from msgspec.structs import replace

from trimaran.cluster.client.client import ShardClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.links import CONNECTING_S
from trimaran.cluster.client.merging import NO_BLOCK, Request, Waiter
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.shards.data_shard import DataShardClient
from trimaran.cluster.client.shards.gathering import Gathering, RefusedError, all_of
from trimaran.cluster.client.shards.key_copies import KeyCopier
from trimaran.cluster.client.shards.quota_copies import QuotaCopier
from trimaran.cluster.client.status import read_status
from trimaran.cluster.diagnosis.diagnosis import Diagnosis
from trimaran.cluster.diagnosis.outage import Outage
from trimaran.cluster.diagnosis.own_replicas import OwnReplicas
from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.diagnosis.shard_problems import settled_replicas
from trimaran.cluster.diagnosis.status import ShardStatus, Status
from trimaran.cluster.forced_recoveries import recovery_count
from trimaran.cluster.network.tls import Tls, WatchedCertificates
from trimaran.cluster.network.wire import LocalReadResponse, Report, SelfChecks
from trimaran.cluster.raft.names import node_of
from trimaran.cluster.replica.shards.layout import Layout, socket_name
from trimaran.cluster.runtime.process import forever
from trimaran.storage.levels import LEVEL_SERVED
from trimaran.storage.operations.access_keys import AccessKeyOperation
from trimaran.storage.operations.authorities import NameSuccessor
from trimaran.storage.operations.backup import ResumeCluster
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Operation, Outcome, is_query
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import DIFFERENT_SHARDS, MOVED, Refused
from trimaran.storage.operations.shards.operations import CurrentShardMap, GetPlacement, GetShardMap, ShardPlacement
from trimaran.storage.operations.waiting import wait_ms_of, with_wait
from trimaran.storage.placement import Routes
from trimaran.storage.records.shards import ShardMap

RETRY_S = (0.05, 0.8)
"""Initial and maximum delay before an operation that was answered `MOVED` is retried, unless a new map arrives."""
SIDE_TIMEOUT_MS = 2000
"""Timeout for reading the map, and for the requests to data shards that may fail without failing the client's."""
CONNECTING_POLL_S = 0.01
"""Interval at which `finish_connecting` checks whether the links are up."""
STILL_MOVING = "the queue is moving to another shard, which took too long"
SPLIT_UNDECIDED = "a split has not been decided in time, and its new shard may still be paused"

_MOVED: Reply[Any] = Reply(Refused(MOVED), NO_BLOCK)


class ShardRouter:
    """Connects one gateway to all shards."""

    certificates: Sequence[WatchedCertificates] = ()
    """The certificates that this node uses."""
    _has_read_map = False
    """Whether this gateway has once had a current map, while its node's replica of shard 0 was ready."""

    def __init__(
        self, node: str, own: str, tls: Tls | None = None, certificates: Sequence[WatchedCertificates] = ()
    ) -> None:
        """`node` is this node's name, and `own` is the address of its replica of shard 0, as "unix:PATH".

        The sockets of its other replicas are in the same folder. `certificates` are the node's other certificates,
        whose problems `status` also reports.
        """
        self.node = node
        self._own = own
        self._tls = tls
        self.shard_0 = self._connect_shard_0()
        """The client for shard 0, and for the control requests that concern the whole cluster."""
        self.announcer = self.shard_0.announcer
        self.certificates = [*([tls] if tls is not None else []), *certificates]
        self._diagnosis = Diagnosis(self, self.certificates)
        self.layout = Layout()
        """The latest known map, with the addresses of the nodes."""
        self.routes = Routes(())
        self.data_shards: dict[int, DataShardClient] = {}
        self.own_history = OwnReplicas(node)
        self._map_changed = asyncio.Event()
        self._fetching: asyncio.Task[None] | None = None
        self._watching_tls: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start connecting to the replicas, and watching the certificates."""
        self.shard_0.start()
        if self._tls is not None:
            self._watching_tls = forever(self._tls.watch())

    async def close(self) -> None:
        """Close every connection. Requests in flight fail with `ClusterError`."""
        tasks = [task for task in (self._fetching, self._watching_tls) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*(client.close() for client in self.clients.values()))
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def clients(self) -> dict[int, ShardClient]:
        """The client of each shard."""
        return {0: self.shard_0, **self.data_shards}

    @property
    def in_flight(self) -> int:
        """Number of requests that are waiting for a response."""
        return sum(client.in_flight for client in self.clients.values())

    @property
    def submitted(self) -> int:
        """Total number of operations submitted so far."""
        return sum(client.submitted for client in self.clients.values())

    def client_of(self, shard: int) -> ShardClient:
        """Return the client of one shard, for its control requests and reports. Use `submit_to` for operations."""
        return self.data_shards[shard] if shard else self.shard_0

    def client_for(self, name: str) -> ShardClient:
        """Return the client of the shard that serves a name, according to the latest known map."""
        return self.client_of(self.routes.shard_of(name)) if self.data_shards else self.shard_0

    def level_for(self, name: str) -> int:
        """Return the level of the shard that serves a name, as its replicas report it."""
        return max((report.level for report in self.client_for(name).reports().values()), default=LEVEL_SERVED)

    @property
    def resource_shards(self) -> list[int]:
        """The shards that hold queues, topics and the other resources."""
        return list(self.data_shards) or [0]

    def date_ms_for(self, name: str) -> int | None:
        """Return the calendar time of the shard that serves a name, or None if its leader does not report it."""
        return self.client_for(name).links.clock.date_ms(time.monotonic())

    def recovery_count(self, shard: int) -> int:
        """Return how often a shard has been recovered by force, according to its replicas' reports."""
        return recovery_count(max((each.term for each in self.client_of(shard).reports().values()), default=0))

    def own_replicas(self) -> dict[str, ShardClient]:
        """Return the data replicas that this node should run, by name, each with the client that connects to it."""
        layout = self.layout
        return {name: self.client_of(layout.followed_shard(name)) for name in layout.replicas_on(self.node)}

    # --- the map ------------------------------------------------------------------------------------------------------

    @property
    def shard_map(self) -> ShardMap:
        """The latest known map."""
        return self.layout.shard_map

    @property
    def is_map_outdated(self) -> bool:
        """Whether a replica of shard 0 reports a map that this gateway has not read yet."""
        return any(report.map_version > self.shard_map.version for report in self.shard_0.reports().values())

    @property
    def is_reading_first_map(self) -> bool:
        """Whether this gateway has just started, and does not know yet which replicas its node should have."""
        return not self._has_read_map and self.is_map_outdated

    async def read_map(self, *, timeout_ms: int) -> ShardMap:
        """Return the current map from the leader of shard 0. Raises `ClusterError`."""
        outcome = (await self.submit_to(0, GetShardMap(), timeout_ms=timeout_ms)).outcome
        if isinstance(outcome, CurrentShardMap):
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
        links = self.shard_0.links
        nodes = {member.name: member.address for member in links.members}
        self.layout = Layout(links.cluster, nodes, shard_map)
        for shard in shard_map.shards:
            if shard not in self.data_shards:
                self.data_shards[shard] = self._connect(shard)
            addresses = self.layout.group(shard)
            local = [name for name in addresses if node_of(name) == self.node and self._own.startswith("unix:")]
            folder = posixpath.dirname(self._own)
            self.data_shards[shard].follow(addresses | {name: f"{folder}/{socket_name(name)}" for name in local})

    def _connect_shard_0(self) -> ShardClient:
        return ShardClient(self.node, self._own, self._tls, self._on_report, self.submit)

    def _connect(self, shard: int) -> DataShardClient:
        cluster = self.shard_0.links.cluster
        observe = self.own_history.on_report
        return DataShardClient(self.node, shard, cluster, self._tls, self.submit, self.announcer, observe)

    def _on_report(self, name: str, report: Report) -> None:
        # The history needs these reports too, because the copies of the first split are members of shard 0.
        self.own_history.on_report(name, report)
        if not self._has_read_map and name == self.node and report.not_ready_reason is None:
            self._has_read_map = not self.is_map_outdated
        if not report.map_version:
            return
        if report.map_version > self.shard_map.version and (self._fetching is None or self._fetching.done()):
            self._fetching = asyncio.create_task(self._fetch_map())
        if self.shard_map.version and self.layout.nodes != {
            each.name: each.address for each in self.shard_0.links.members
        }:
            self._follow(self.shard_map)

    async def _fetch_map(self) -> None:
        """Read the map from the replica of shard 0 that reports the latest. That needs no leader."""
        while reports := self.shard_0.reports():
            name = max(reports, key=lambda name: reports[name].map_version)
            if reports[name].map_version <= self.shard_map.version:
                return
            try:
                outcome = await self.shard_0.read_from(name, GetShardMap(), timeout_ms=SIDE_TIMEOUT_MS)
            except ClusterError:
                return  # the next report starts another attempt
            if not isinstance(outcome, CurrentShardMap):
                return
            self.adopt(outcome.shard_map)

    # --- operations ---------------------------------------------------------------------------------------------------

    def submit_to[OutcomeT: Outcome](
        self, shard: int, operation: Returns[OutcomeT], block: bytes = b"", *, timeout_ms: int
    ) -> Awaitable[Reply[OutcomeT | Refused]]:
        """Submit an operation to one shard, whatever its names. See `ShardClient.submit`."""
        return self.client_of(shard).submit(operation, block, timeout_ms=timeout_ms)

    async def submit[OutcomeT: Outcome](
        self, operation: Returns[OutcomeT], block: bytes = b"", *, timeout_ms: int
    ) -> Reply[OutcomeT | Refused]:
        """Submit an operation to the shard of its names, or to shard 0 if it has none. See `ShardClient.submit`."""
        began_s = time.monotonic()
        version = self.layout.shard_map.version
        if type(operation) is ResumeCluster:
            return await self._resume_all(timeout_ms)
        if self.data_shards:
            reply = await self._route(operation, block, timeout_ms)
        else:
            reply = await self.shard_0.submit(operation, block, timeout_ms=timeout_ms)
        if type(reply.outcome) is Refused and reply.outcome.code == MOVED:
            return await self._reroute(operation, block, timeout_ms, began_s, version)
        return reply

    def begin(self, operation: Operation, block: bytes, waiter: Waiter, timeout_ms: int) -> Request:
        """Submit an operation on one name (`ShardClient.begin`). Unlike with `submit`, the reply may be `MOVED`."""
        if not self.data_shards:
            return self.shard_0.begin(operation, block, waiter, timeout_ms)
        self.shard_0.raise_if_removed()
        return self.client_for(operation.resource_names[0]).begin(operation, block, waiter, timeout_ms)

    def cancel(self, request: Request) -> None:
        """Give up a request that `begin` has returned. See `ShardClient.cancel`."""
        self.client_of(request.shard).cancel(request)

    def release_messages(self, receive: Receive, outcome: Outcome) -> None:
        """Release messages that did not reach their consumer, in any shard. See `ShardClient.release_messages`."""
        self.shard_0.release_messages(receive, outcome)

    async def _resume_all(self, timeout_ms: int) -> Reply[Any]:
        """Resume every shard of a cluster that is paused after a restore. Raises `ClusterError`.

        Return the first refusal, or the last reply if no shard refuses.

        If a shard is being split, this method also waits for the new shard and resumes it. The new shard is a copy of
        its parent shard up to the *fence*, the log entry at which the two shards separate. If the parent was still
        paused at the fence, the new shard starts paused too.
        """
        deadline_s = time.monotonic() + timeout_ms / 1000
        resumed = set[int]()
        while True:
            paused_data_shards = self.data_shards.keys() - resumed
            paused_shard_0 = {0} - resumed
            # Shard 0 is resumed last, so that it still shows the pause if a data shard cannot be reached.
            for shards in (paused_data_shards, paused_shard_0):
                replies = await all_of(self.submit_to(each, ResumeCluster(), timeout_ms=timeout_ms) for each in shards)
                resumed |= shards
                for reply in replies:
                    if type(reply.outcome) is Refused:
                        return reply
                    last_reply = reply
            shard_map = await self.read_map(timeout_ms=timeout_ms)
            if not resumed.issuperset(shard_map.shards):
                continue  # the map has a shard that this gateway did not know yet
            if not await self._may_split_be_fenced(shard_map, timeout_ms):
                return last_reply
            remaining_s = deadline_s - time.monotonic()
            if remaining_s <= 0:
                raise ClusterError("unknown", SPLIT_UNDECIDED)
            await self.wait_for_map(shard_map.version, remaining_s)

    async def _may_split_be_fenced(self, shard_map: ShardMap, timeout_ms: int) -> bool:
        """Whether `shard_map` shows a split as still copying, although the parent shard may have logged the fence.

        The fence is the log entry at which the new shard separates from its parent shard.
        """
        change = shard_map.change
        if change is None or change.task.kind != "split" or change.phase != "copying":
            return False
        reply = await self.submit_to(change.task.shard, GetPlacement(), timeout_ms=timeout_ms)
        if not isinstance(reply.outcome, ShardPlacement):
            # The shard that is being split has refused the query, so assume that it has logged the split's fence entry.
            return True
        placement = reply.outcome.placement
        has_ended = placement.ended >= change.number
        has_fence = placement.split is not None and placement.split.fence_index > 0
        return has_ended or has_fence

    async def _reroute(
        self, operation: Operation, block: bytes, timeout_ms: int, began_s: float, version: int
    ) -> Reply[Any]:
        """Hold an operation until its names have a shard again. A long poll keeps its original deadline."""
        deadline_s = time.monotonic() + timeout_ms / 1000
        delay_s = RETRY_S[0]
        while True:
            await self.wait_for_map(version, delay_s)
            now_s = time.monotonic()
            version = self.shard_map.version
            delay_s = min(2 * delay_s, RETRY_S[1])
            if now_s >= deadline_s:
                raise ClusterError("not_done", STILL_MOVING)
            remaining = _with_less_wait(operation, round(1000 * (now_s - began_s)))
            reply = await self._route(remaining, block, round(1000 * (deadline_s - now_s)))
            if not _is_moved(reply.outcome):
                return reply
            # The operation is a long poll. Its wait for messages does not count towards the timeout.
            if remaining is not operation:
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
        self.shard_0.raise_if_removed()
        return self.data_shards[shard].submit(operation, block, timeout_ms=timeout_ms)

    async def _refuse_different_shards(self, names: Sequence[str], timeout_ms: int) -> Reply[Any]:
        refusal = await self.check_shards(names, timeout_ms)
        return _MOVED if refusal is None else Reply(refusal, NO_BLOCK)

    async def check_shards(self, names: Sequence[str], timeout_ms: int) -> Refused | None:
        """Return a refusal unless the latest map has all `names` in one shard. Raises `ClusterError`."""
        try:
            await self.read_map(timeout_ms=timeout_ms)  # an assignment may have brought the names together
        except ClusterError as error:
            raise ClusterError("not_done", error.detail) from error
        shard_of = self.routes.shard_of
        other = next((name for name in names if shard_of(name) != shard_of(names[0])), None)
        if other is None:
            return None
        detail = f"{names[0]} is in shard {shard_of(names[0])}, and {other} is in shard {shard_of(other)}"
        return Refused(DIFFERENT_SHARDS, detail=detail, queue=other)

    async def _submit_unnamed(self, operation: Operation, block: bytes, timeout_ms: int) -> Reply[Any]:
        """Submit an operation to shard 0, and pass its effect on to the data shards if they need it."""
        inner = operation.inner
        reply = await self.submit_to(0, operation, block, timeout_ms=timeout_ms)
        changes_key = isinstance(inner, AccessKeyOperation | NameSuccessor)
        if type(reply.outcome) is Refused or not (inner.spans_shards or changes_key):
            return reply
        # The leader reported every earlier map before it sent this reply, so reading the map finds all existing shards.
        # The controller updates the shards that later maps add.
        if self.is_map_outdated:
            with suppress(ClusterError):
                await self.read_map(timeout_ms=SIDE_TIMEOUT_MS)
        if changes_key:
            await KeyCopier(self.ask_optional, self.recovery_count).copy(self.resource_shards)
        if isinstance(inner, PutQuota | DeleteQuota | NameSuccessor):
            await QuotaCopier(self.ask_optional, self.recovery_count).copy(list(self.data_shards))
        elif not changes_key:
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

    async def read_local[OutcomeT: Outcome](
        self, query: Returns[OutcomeT], *, timeout_ms: int
    ) -> LocalReadResponse[OutcomeT | Refused]:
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
        """Answer a query from one shard, whatever its names. See `ShardClient.read_local`."""
        return self.client_of(shard).read_local(query, timeout_ms=timeout_ms)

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

    async def finish_connecting(self) -> None:
        """Wait up to `CONNECTING_S` for the connection attempts that have just started.

        Call this method before `status`. Otherwise the status would show a node that has just started as unreachable.
        """
        deadline_s = time.monotonic() + CONNECTING_S
        while any(client.links.is_connecting for client in self.clients.values()):
            if time.monotonic() >= deadline_s:
                return
            await asyncio.sleep(CONNECTING_POLL_S)

    def status(self) -> Status:
        """Return the cluster's status from the latest reports. Does no I/O."""
        return self._diagnosis.status()

    def status_without_warnings(self) -> Status:
        """Like `status`, but without the search for problems."""
        status = read_status(self.node, self.shard_0.links)
        shards = [*status.shards, *map(self._data_shard_status, sorted(self.data_shards))]
        return replace(status, shards=shards, shards_changing=self.shard_map.is_busy or self.is_map_outdated or UNSET)

    def _data_shard_status(self, shard: int) -> ShardStatus:
        client = self.data_shards[shard]
        replicas = client.replicas_by_node(self.layout.group(shard), settled_replicas(self.shard_map, shard))
        return replace(client.shard_status(), replicas=replicas)

    def problems(self) -> list[Finding]:
        """Return the problems of the cluster, and of the nodes' certificates and seal keys. Does no I/O."""
        return self._diagnosis.problems()

    def outage_of(self, shard: int) -> Outage:
        """Describe the voters of a shard that has no leader."""
        return self._diagnosis.outage_of(shard)

    def publish_self_checks(self, checks: SelfChecks) -> None:
        """Publish `checks` and this node's certificate problems to all gateways."""
        notices = [*checks.notices, *self._diagnosis.certificate_notices()]
        self.shard_0.publish_self_checks(replace(checks, notices=notices))


def _is_moved(outcome: Outcome) -> bool:
    return type(outcome) is Refused and outcome.code == MOVED


def _unless_refused(outcome: Outcome) -> Outcome:
    if type(outcome) is Refused:
        raise RefusedError(outcome)
    return outcome


def _with_less_wait(operation: Operation, waited_ms: int) -> Operation:
    """Return a long poll with the rest of its wait, and any other operation unchanged."""
    wait_ms = wait_ms_of(operation)
    if not wait_ms:
        return operation
    # A negative wait stands for the queue's default. Its length is unknown here, so it starts again.
    return with_wait(operation, max(0, wait_ms - waited_ms) if wait_ms > 0 else -1)
