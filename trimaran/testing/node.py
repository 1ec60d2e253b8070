"""The node of the test cluster: a single replica on an in-memory store, behind an HTTP gateway."""

import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

import msgspec

from trimaran.api.access import sealing
from trimaran.api.app import HttpServer
from trimaran.api.http.settings import HttpSettings
from trimaran.cluster.audit import AuditLog
from trimaran.cluster.client.client import ShardClient
from trimaran.cluster.client.links import Leader
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.key_usage import KeyUsage
from trimaran.cluster.metrics import ProcessMetrics
from trimaran.cluster.network import wire
from trimaran.cluster.network.connection import Connection
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica_process.audit_requests import answer_audit_request
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.dates import read_calendar
from trimaran.storage.keys import read_u32
from trimaran.storage.limits import HOLD_MS_MAX
from trimaran.storage.lookup import find_queue, segments_after, state_of
from trimaran.storage.operations.settle import Claim, Extend
from trimaran.storage.records import Chunk, Segment
from trimaran.storage.records.workflows import blocked_prefix
from trimaran.storage.work import throttles
from trimaran.storage.work.workflow_steps import find_step
from trimaran.storage.work.workflows import find_content, read_details, read_node, read_workflow
from trimaran.tasks.workflows.fallback.messages import is_control_group
from trimaran.testing.clocks import Clock, keep_loop_running

NAME = "test"
RENEWED_LEASE_MS = 30_000
"""The time that is left of a renewed lease after the clock has been advanced."""


class _Shard(ShardClient):
    """A shard client with an embedded single replica, which is ticked whenever a timer is due."""

    def __init__(self) -> None:
        super().__init__(NAME, "")
        self._clock = Clock()
        self._clock_offset_s = 0.0
        # Read the date only once. If a test fakes the date later, the replica's calendar must not follow.
        epoch_s = time.time() - self._now_s()
        self._audit = AuditLog(NAME, None)
        self._key_usage = KeyUsage(None)
        self._store = MemoryStore()
        host = ReplicaHost(
            post=lambda node, message: None,
            answer=lambda gateway, parts: self._on_outcomes(memoryview(b"".join(parts)), cast(Connection, self)),
            answer_change=lambda gateway, response: self._on_response(response),
            monotonic=self._now_s,
            wall_ms=lambda: int(1000 * (epoch_s + self._now_s())),
            rng=random.Random(0),
            is_subscribed=self.announcer.__contains__,
            is_announced=self.announcer.__contains__,
        )
        settings = ReplicaSettings(tuning=Tuning(), disk_reserve_bytes=0)
        self._replica = Replica(NAME, [NAME], self._store, host, settings)
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def start(self) -> None:
        """Advance the clock until the replica has become the leader."""
        while not self._replica.report().serving:
            self._clock_offset_s += 0.01
            self._tick()
        own = self.links.own
        own.connection = cast(Connection, self)
        self.links.leader = Leader(NAME, self._replica.report().term, own.connection)
        self.links.note_quorum(has_quorum=True)

    async def close(self) -> None:
        """Stop the shard, discarding its data."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await super().close()

    async def advance_time(self, duration_s: float, renewed: Sequence[str]) -> None:
        """Advance the clock, and run everything that becomes due. Leases in the queues `renewed` do not expire."""
        self._run_due()
        while expiring := self._expiring(renewed, round(1000 * duration_s)):
            for queue, claim in expiring:
                lease_ms = min(round(1000 * duration_s) + RENEWED_LEASE_MS, HOLD_MS_MAX)
                await self.submit(Extend(queue, [claim], lease_ms), timeout_ms=RENEWED_LEASE_MS)
            self._run_due()  # In the meantime, the worker may have received messages or shortened a lease again.
        self._clock_offset_s += duration_s
        self._run_due()

    def date_ms(self) -> int:
        """Return the calendar time."""
        return read_calendar(self._store).date_by_age(self._replica.parts.clock.now_ms())

    def is_idle(self, queues: Sequence[str]) -> bool:
        """Whether no message in these queues is leased or can be, and no blocked step is about to be enqueued."""
        self._run_due()
        if any(map(self._fits_blocked_step, queues)):
            return False
        throttled = self._throttle_ends_ms(queues)
        states = ((name, state_of(segment)) for name, *_, segment in self._segments(queues))
        return not any(state == "leased" or (state == "ready" and name not in throttled) for name, state in states)

    def _throttle_ends_ms(self, queues: Sequence[str]) -> dict[str, int]:
        return {name: found.until_ms for name in queues if (found := throttles.read(self._store, name)) is not None}

    def _fits_blocked_step(self, name: str) -> bool:
        store = self._store
        queue = find_queue(self._store, name)
        if queue is None or (found := store.first(blocked_prefix(name))) is None:
            return False
        workflow = read_workflow(store, read_u32(found[0][-8:-4]))
        message = find_content(store, workflow, read_node(store, workflow, read_u32(found[0][-4:])))
        return message is None or queue.has_capacity(1, message.blocks[0].size)

    def next_due_s(self, queues: Sequence[str]) -> float | None:
        """Return the time until the first delay or throttle in these queues ends, or None if there is none.

        The waiting messages of a workflow's group do not count, because a failed member keeps them waiting. Neither do
        the steps that wait for a signal, which the test may still want to send.
        """
        times = [
            segment.due_ms
            for name, chunk_id, chunk, segment in self._segments(queues)
            if state_of(segment) == "delayed"
            and not (chunk.extras and is_control_group(chunk.extras.group))
            and not self._waits_for_signal(name, chunk_id, chunk)
        ]
        times += self._throttle_ends_ms(queues).values()
        return max(1, min(times) - self._replica.parts.clock.now_ms()) / 1000 if times else None

    def _waits_for_signal(self, name: str, chunk_id: int, chunk: Chunk) -> bool:
        queue = find_queue(self._store, name)
        found = queue and find_step(self._store, queue.number, chunk_id, chunk)
        return bool(found and read_details(self._store, found[0], found[1].number).signal)

    def _expiring(self, queues: Sequence[str], duration_ms: int) -> list[tuple[str, Claim]]:
        """Return the leases that would have expired, or nearly so, after `duration_ms`."""
        end_ms = (
            self._replica.parts.clock.now_ms()
            + min(duration_ms, HOLD_MS_MAX - RENEWED_LEASE_MS)
            + RENEWED_LEASE_MS // 2
        )
        return [
            (name, Claim(segment.token, chunk_id + segment.first, segment.count))
            for name, chunk_id, _, segment in self._segments(queues)
            if segment.token > 0 and segment.due_ms < end_ms
        ]

    def _segments(self, queues: Sequence[str]) -> Iterator[tuple[str, int, Chunk, Segment]]:
        for name in queues:
            if (queue := find_queue(self._store, name)) is not None:
                yield from ((name, *found) for found in segments_after(self._store, queue, 0))

    def _run_due(self) -> None:
        self._tick()
        while self._replica.next_wakeup() <= self._now_s():
            self._tick()

    def send(self, kind: int, *parts: bytes) -> None:
        """Handle a frame from the gateway, as the shard process would."""
        payload = memoryview(b"".join(parts))
        if kind == wire.OPERATIONS:
            self._replica.requests.submit(self, payload)
        elif kind == wire.CANCEL:
            self._replica.requests.cancel(*wire.CANCEL_PAYLOAD.unpack(payload))
        elif kind == wire.CONTROL_REQUEST and (response := self._answer(payload)) is not None:
            self._on_response(response)
        self._wake_in(0)

    def _answer(self, payload: memoryview) -> wire.ControlResponse | None:
        match question := wire.control_request_decoder.decode(payload):
            case wire.LocalReadRequest():
                return self._replica.requests.read_local(question)
            case wire.MetricsRequest():
                shard = self._replica.measure(ProcessMetrics(), ())
                return wire.MetricsResponse(question.number, shard, {question.name: question.own})
            case wire.ResourcesRequest():
                return wire.ResourcesResponse(question.number, 0, 0, 0)
            case wire.KeyUsageRequest():
                self._key_usage.add(question.used_ms)
                return wire.KeyUsageResponse(question.number, self._key_usage.last_ms)
            case wire.AuditRequest() | wire.AuditFilesRequest() | wire.AuditReadRequest():
                return answer_audit_request(self._audit, question)
            case wire.ScrubRequest():
                return self._replica.requests.begin_scrub(question.number)
            case wire.MemberChangeRequest(verb="remove"):
                self._replica.requests.change_members(self, question)
            case wire.MemberChangeRequest():
                return wire.MemberChangeResponse(
                    question.number, "no_raft_port", "the in-memory cluster has no network"
                )
            case wire.ConsumersRequest():
                return wire.ConsumersResponse(question.number, [])
            case wire.DigestRequest():
                return wire.DigestResponse(question.number, 0, b"", 0, "the in-memory cluster has no digests")
        return None

    def _now_s(self) -> float:
        return self._clock.now_s() + self._clock_offset_s

    def _tick(self) -> None:
        self._replica.tick()
        own = self.links.own
        members = self._replica.members()
        own.report = msgspec.structs.replace(self._replica.report(), members=members)
        own.heard_s = time.monotonic()
        self.links.members = members
        self.links.cluster = own.report.cluster
        self._wake_in(self._replica.next_wakeup() - self._now_s())

    def _wake_in(self, delay_s: float) -> None:
        if self._is_closed:  # Requests that the shutdown ended still send frames, and each tick schedules the next.
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(max(0.0, delay_s), self._tick)


class _Router(ShardRouter):
    """A router whose only shard is the embedded one."""

    def __init__(self, shard: _Shard) -> None:
        self._shard = shard
        super().__init__(NAME, "")

    def _connect_shard_0(self) -> ShardClient:
        return self._shard

    def date_ms_for(self, name: str) -> int:
        return self._shard.date_ms()


class Node:
    """The shard, and an HTTP server for it on a free loopback port."""

    def __init__(self, *, has_keys: bool = False) -> None:
        """Create the node. With `has_keys`, the node can store access keys.

        To store access keys, a node needs a seal key, which encrypts their secrets. A throwaway seal key is generated.
        """
        self.shard = _Shard()
        self._files = ExitStack()
        seal_key = None
        if has_keys:
            seal_key = Path(self._files.enter_context(TemporaryDirectory(prefix="trimaran-test-"))) / "seal.key"
            sealing.make(seal_key)
        self._server = HttpServer(_Router(self.shard), HttpSettings(seal_key=seal_key))

    async def start(self) -> str:
        """Start serving, and return the URL."""
        keep_loop_running()
        self.shard.start()
        return f"http://127.0.0.1:{await self._server.start('127.0.0.1', 0)}"

    async def stop(self) -> None:
        """Stop without waiting for open requests."""
        await self._server.close()
        await self.shard.close()
        self._files.close()
