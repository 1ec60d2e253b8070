"""An in-process single-node cluster: the real state machine on a memory store, with one operation per log entry."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from aiohttp import ClientSession, TCPConnector
from aiohttp.typedefs import Middleware

from tests.cluster.routing import due, routed
from tests.storage.harness import at_level
from trimaran.api.app import HttpServer
from trimaran.api.http.memory_budget import MemoryBudget
from trimaran.api.http.server import GuardedServer
from trimaran.api.http.settings import HttpSettings
from trimaran.cluster.audit import AuditLog, ChangeRecord
from trimaran.cluster.client.client import ShardClient, _Call
from trimaran.cluster.client.control import ShardDigest
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.merging import Merging, Request, Waiter
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.diagnosis.status import NodeStatus, ShardStatus, Status
from trimaran.cluster.key_usage import KeyUsage
from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.metrics import GatewayMetrics, PeerMetrics, ProcessMetrics, ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.wire import LocalReadResponse, MetricsResponse, Report, ResourcesResponse, ScrubReport
from trimaran.cluster.presence import Announcer
from trimaran.cluster.replica.shards.layout import Layout
from trimaran.cluster.replica_process.audit_requests import answer_audit_request
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.filters.budget import Budget
from trimaran.storage.filters.indexer import Indexer
from trimaran.storage.levels import read_level
from trimaran.storage.lookup import find_queue, read_key_record
from trimaran.storage.machine import apply
from trimaran.storage.operations.entry import Keyed, Operation, Outcome, Query, block_of, encode_entry, encode_item
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.placement import Routes
from trimaran.storage.queries import redrive
from trimaran.storage.queries.access_keys import access_changed_index
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.deliveries import DeliveryReader
from trimaran.storage.queries.summary import dead_lettered_count, queue_count
from trimaran.storage.records.key_record import KeyRecord

START_MS = 1_700_000_000_000


class Relay(ShardClient):
    """A real client of a shard, with its merge queues, whose leader is the method `submit` of a fake one."""

    def __init__(self, fake: FakeClient) -> None:
        super().__init__("n1", "")
        self._fake, self._merging = fake, fake._merging
        self._sending: dict[int, asyncio.Task[None]] = {}
        self.links = SimpleNamespace(leader=fake, shard=0)

    def _raise_if_unavailable(self) -> None:
        pass

    def _time_out(self, request: Request) -> None:
        """Do nothing, because the fake client ignores timeouts."""

    def _send(self, calls: list[_Call], leader: object) -> None:
        self._sending |= {call.seq: asyncio.create_task(self._ask(call)) for call in calls if call.seq in self._calls}

    async def _ask(self, call: _Call) -> None:
        try:
            reply = await self._fake.submit(call.operation, bytes(block_of(call.item)), timeout_ms=10_000)
        except Exception as error:
            del self._sending[call.seq]
            self._finish(call)
            for waiter in filter(None, map(self._end, call.requests)):
                waiter.set_exception(error)
        else:
            del self._sending[call.seq]
            self._complete(call, reply)

    def _finish(self, call: _Call) -> None:
        if (task := self._sending.pop(call.seq, None)) is not None:
            task.cancel()
        super()._finish(call)


class FakeClient(ShardRouter, ShardClient):
    """A router that is its own client of shard 0, and applies operations directly.

    `fails_with`: the error that operations raise. `asked`: all submitted operations, in order. `now_ms`: cluster time.
    """

    has_old_idempotency_keys = False
    has_own_data = True
    in_flight, release_messages = ShardClient.in_flight, ShardClient.release_messages

    def __init__(self) -> None:
        self.store = at_level(MemoryStore())
        self.now_ms = START_MS
        self.asked: list[Operation] = []
        self.fails_with: Exception | None = None
        self.refuses_with: Outcome | None = None
        self.trouble: str | None = None
        self.shortage: str | None = None
        self.has_leader = True
        self.changed: list[tuple[str, str, str]] = []
        self.staleness_ms: int | None = 3
        self.handed_in: list[GatewayMetrics] = []
        self.others: dict[str, GatewayMetrics] = {}
        self.found: list[Finding] = []
        self.audit, self.silent = AuditLog("n1", None), list[str]()
        self.key_uses = KeyUsage(None)
        self._calls = {}
        self._release_tasks = set()
        self._merging = Merging()
        self._relay = Relay(self)
        self.waiting, self.cancelled = asyncio.Event(), asyncio.Event()
        self._polls_time_out = False
        self._sent = asyncio.Condition()
        self._session, self.announcer = 1, Announcer()
        self.links = SimpleNamespace(leader=("n1", 3), members=[])
        self._route_release, self.shard_0 = None, self
        self.layout, self.data_shards, self.routes, self.node = Layout(), {}, Routes(()), "n1"

    def leader_report(self) -> None:
        return None

    def replica_statuses(self) -> dict[str, NodeStatus]:
        return {node.name: node for node in self.status().nodes}

    def reports(self) -> dict[str, Report]:
        return {}

    def level_for(self, name: str) -> int:
        return read_level(self.store)

    resource_shards = (0,)

    def date_ms_for(self, name: str) -> int | None:
        return self.now_ms

    def submit_to(self, shard: int, operation: Operation, block: bytes = b"", *, timeout_ms: int):
        return self.submit(operation, block, timeout_ms=timeout_ms)

    def begin(self, operation: Operation, block: bytes, waiter: Waiter, timeout_ms: int) -> Request:
        return self._relay.begin(operation, block, waiter, timeout_ms)

    def cancel(self, request: Request) -> None:
        self._relay.cancel(request)

    async def submit(self, operation: Operation, block: bytes = b"", *, timeout_ms: int) -> Reply:
        if block and self._merging.waiting and asyncio.current_task() not in self._relay._sending.values():
            return await self._relay.submit(operation, block, timeout_ms=timeout_ms)  # a real client orders these too
        self.asked.append(operation)
        if self.fails_with is not None:
            raise self.fails_with
        if self.refuses_with is not None:
            return Reply(self.refuses_with, memoryview(b""))
        if isinstance(operation, Query):
            outcome, bodies = answer(self.store, operation)
            return Reply(outcome, memoryview(bodies))
        receive = operation.operation if isinstance(operation, Keyed) else operation
        if not isinstance(receive, Receive):
            reply = self._apply(operation, block)
            if type(receive) is Publish and not receive.is_combined:  # the relay learns from the others
                self._merging.fan_outs.learn(receive, reply.outcome)
            async with self._sent:
                self._sent.notify_all()
            return reply
        return await self._receive(operation, receive)

    async def _receive(self, operation: Operation, receive: Receive) -> Reply:
        """Wait until the receive gets messages, or until the test calls `time_out_polls`."""
        try:
            async with self._sent:
                while True:
                    outcome = self._apply(operation).outcome
                    if receive.filter and isinstance(outcome, Received) and not outcome.deliveries:
                        self.index_messages()
                        outcome = self._apply(operation).outcome
                    if not isinstance(outcome, Received):
                        return Reply(outcome, memoryview(b""))
                    held, bodies = DeliveryReader(self.store).received(receive.queue, outcome)
                    if held.deliveries or self._polls_time_out or not self._wait_ms(receive):
                        return Reply(held, memoryview(bodies))
                    self.waiting.set()
                    await self._sent.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise

    async def time_out_polls(self) -> None:
        """Make the waiting long polls time out, and all later ones too."""
        self._polls_time_out = True
        async with self._sent:
            self._sent.notify_all()

    def key_record(self) -> KeyRecord:
        return read_key_record(self.store)

    def access_index(self) -> int | None:
        """Return the index of the last change to the access keys; None if there is no leader."""
        return access_changed_index(self.store) if self.has_leader else None

    def _wait_ms(self, receive: Receive) -> int:
        queue = find_queue(self.store, receive.queue)
        return receive.wait_ms if receive.wait_ms >= 0 or queue is None else queue.settings.wait_ms

    async def read_local(self, query: Query, *, timeout_ms: int) -> LocalReadResponse:
        outcome, block = answer(self.store, query)
        return LocalReadResponse(1, outcome, block, self.store.last_index, self.staleness_ms)

    def read_local_in(self, shard: int, query: Query, *, timeout_ms: int):
        return self.read_local(query, timeout_ms=timeout_ms)

    def _apply(self, operation: Operation, block: bytes = b"") -> Reply:
        index = self.store.last_index + 1
        raw = encode_item(self._session, index, operation, block)
        request = GatewayRequest("gateway", self._session, index, operation, raw, 0.0, 0)
        found = routed(self.store, request)
        if isinstance(found, Refused):
            return Reply(found, memoryview(b""))
        entry = encode_entry(self.now_ms, [found.raw])
        self.store.begin()
        self.store.append(index, 1, entry)
        (applied,) = apply(self.store, index, entry).applied
        self.store.commit()
        return Reply(applied.outcome, memoryview(applied.replaced))

    def lead(self) -> None:
        """Do the leader's background work: run the due redrive steps, and fire the due schedules."""
        while (step := redrive.next_step(self.store, self.now_ms, Budget())) is not None:
            self._write(encode_item(0, 0, step))
        while items := due(self.store, self.now_ms):
            for item in items:
                self._write(item)

    def index_messages(self) -> None:
        """Index all messages for the consumers' filters."""
        indexer = Indexer(self.store)
        while indexer.is_due:
            step = indexer.next(Budget())
            if step is not None:
                self._write(encode_item(0, 0, step))

    def _write(self, item: bytes) -> Outcome:
        index = self.store.last_index + 1
        entry = encode_entry(self.now_ms, [item])
        self.store.begin()
        self.store.append(index, 1, entry)
        (applied,) = apply(self.store, index, entry).applied
        self.store.commit()
        return applied.outcome

    def pass_time(self, milliseconds: int) -> None:
        """Advance cluster time, and run the work that is due."""
        self.now_ms += milliseconds
        self._write(encode_item(0, 0, RunTimers(500)))
        self.lead()

    async def digest(self, *, timeout_ms: int) -> ShardDigest:
        if self.fails_with is not None:
            raise self.fails_with
        swept = self.store.start_digest().result
        return ShardDigest(0, self.store.last_index, swept.digest.hex(), swept.records)

    async def scrub(self, *, timeout_ms: int) -> int:
        if self.fails_with is not None:
            raise self.fails_with
        return self.now_ms

    async def change_members(self, verb: str, name: str, address: str = "", *, timeout_ms: int) -> None:
        if self.fails_with is not None:
            raise self.fails_with
        self.changed.append((verb, name, address))

    async def metrics(self, name: str, own: GatewayMetrics, *, timeout_ms: int) -> MetricsResponse:
        self.handed_in.append(own)
        if self.fails_with is not None:
            raise self.fails_with
        shard = ShardMetrics(
            ProcessMetrics(1000, 2.5),
            ReplicaMetrics(elections={"won": 3}),
            {"n2": PeerMetrics(True, 7), "n3": PeerMetrics(False, 2, 50)},
            "leader" if self.has_leader else "follower",
            last_index=9,
            file_bytes={"log": 4096, "spare": 1024, "state": 8192},
            queues=queue_count(self.store),
            given_up=dead_lettered_count(self.store),
            clock_ms=self.now_ms,
        )
        return MetricsResponse(1, shard, self.others | {name: own})

    async def append_audit_records(self, records: list[ChangeRecord], *, timeout_ms: int) -> None:
        self.audit.append(records)

    def member_names(self) -> list[str]:
        return ["n1", *self.silent]

    async def ask_member(self, name: str, request, *, timeout_ms: int):
        if name in self.silent:
            raise ClusterError("not_done", f"{name} is unreachable")
        return answer_audit_request(self.audit, request(1))

    async def consumer_reports(self, request: object, *, timeout_ms: int) -> list:
        return [(node, None) for node in self.silent]

    def report_key_uses(self, used_ms: dict[str, int]) -> None:
        self.key_uses.add(used_ms)

    async def key_usage(self, *, timeout_ms: int) -> tuple[dict[str, int], list[str]]:
        return self.key_uses.last_ms, self.silent

    async def resources(self, *, timeout_ms: int) -> dict[str, ResourcesResponse]:
        nodes = [node.name for node in self.status().nodes if node.reachable]
        return dict.fromkeys(nodes, ResourcesResponse(1, 412 * 2**20, 87 * 2**30, 164 * 2**20))

    async def finish_connecting(self) -> None:
        pass

    def problems(self) -> list[Finding]:
        return self.found

    def status(self) -> Status:
        nodes = [NodeStatus("n1", "a:1", True, scrub=ScrubReport())]
        leader, level = "n1" if self.has_leader else None, read_level(self.store)
        return Status("n1", nodes, [ShardStatus(0, leader, 3, 9, 9, self.trouble, self.shortage)], level=level)


class Gateway:
    """A running gateway: `client` is its cluster, `http` a session to it, and `port` is for raw sockets."""

    def __init__(self, client: FakeClient, server: HttpServer, port: int, http: ClientSession) -> None:
        self.client, self.port, self.http, self.tables = client, port, http, server.tables
        self.stop, self.drain, self._server = server.close, server._drain, server

    def connect(self, transport: asyncio.BaseTransport) -> asyncio.Protocol:
        """Create the protocol for a new connection, as the event loop would."""
        factory = self._server._runner.server
        assert factory is not None
        protocol = factory()
        protocol.connection_made(transport)
        return protocol

    @property
    def budget(self) -> MemoryBudget:
        """The gateway's memory budget."""
        served = self._server._runner.server
        assert isinstance(served, GuardedServer)
        return served.budget

    def busy_connections(self) -> int:
        """Count the connections whose client does not read its response."""
        served = self._server._runner.server
        return 0 if served is None else sum(connection.writing_paused for connection in served.connections)


@asynccontextmanager
async def gateway(client: FakeClient | None = None, *around: Middleware, **settings: Any) -> AsyncIterator[Gateway]:
    client = client or FakeClient()
    server = HttpServer(client, HttpSettings(**settings), outer_middlewares=around)
    port = await server.start("127.0.0.1", 0)
    async with ClientSession(f"http://127.0.0.1:{port}", connector=TCPConnector(limit=50)) as http:
        try:
            yield Gateway(client, server, port, http)
        finally:
            await http.close()  # first, because a stopping server waits briefly for open connections
            await server.close()


def unknown() -> ClusterError:
    return ClusterError("unknown", "the leader fell silent")
