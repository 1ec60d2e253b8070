"""Serves the gateways that are connected to a shard's process: reports how things are, and answers questions.

Operations are the replica's: it answers them by itself, through `send_outcomes`. Questions
(`cluster.network.wire.ControlRequest`)
are about this very replica, leading or not. What reads the store is answered after the next tick.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable

import msgspec
import structlog

from trimaran.cluster.audit import AuditLog
from trimaran.cluster.metrics import GatewayMetrics, ShardMetrics
from trimaran.cluster.network.peers import Peers
from trimaran.cluster.network.wire import (
    CANCEL,
    CANCEL_PAYLOAD,
    CONTROL_REQUEST,
    CONTROL_RESPONSE,
    OPERATIONS,
    OUTCOMES,
    REPORT,
    AuditRequest,
    AuditResponse,
    Connection,
    ControlRequest,
    ControlResponse,
    DigestRequest,
    DigestResponse,
    LocalReadRequest,
    MemberChangeRequest,
    MemberChangeResponse,
    MetricsRequest,
    MetricsResponse,
    PublishChecks,
    Report,
    ResyncRequest,
    ResyncResponse,
    ScrubRequest,
    ScrubResponse,
    SelfChecks,
    control_request_decoder,
)
from trimaran.cluster.raft.tuning import TICK_S
from trimaran.cluster.replica.lifecycle import Lifecycle
from trimaran.cluster.replica.reset import RepairStub
from trimaran.cluster.runtime import garbage_collection
from trimaran.storage.base.protocols import BackgroundRead, DamageError

REPORT_S = 0.2
"""Pause between two looks at how things are, and between two reports of which only figures differ."""
SAME_REPORT_S = 0.5
"""Least pause before a follower sends the very same report again. Of a leader gateways doubt much shorter silences."""
DIGEST_POLL_S = 0.02
"""Pause between two looks whether a digest is ready."""

_log = structlog.get_logger()


def send_outcomes(gateway: object, parts: list[bytes]) -> None:
    """Send a gateway the outcomes of its operations, as the parts of one frame."""
    assert isinstance(gateway, Connection)
    gateway.send(OUTCOMES, *parts)


def send_change(gateway: object, answer: MemberChangeResponse) -> None:
    """Tell a gateway what became of the change of the members that it asked for."""
    assert isinstance(gateway, Connection)
    _log.info("change of the members answered", code=answer.code or "done", detail=answer.detail)
    _respond(gateway, answer)


def _respond(gateway: Connection, answer: ControlResponse) -> None:
    gateway.send(CONTROL_RESPONSE, msgspec.msgpack.encode(answer))


class Gateways:
    """The gateways of all nodes that are connected to this one."""

    def __init__(
        self,
        node: str,
        lifecycle: Lifecycle,
        peers: Peers,
        *,
        measure: Callable[[], ShardMetrics],
        cause: Callable[[], str | None],
        add_member_error: str | None,
        tick_soon: Callable[[], None],
        tick_by: Callable[[float], None],
        audit: AuditLog,
    ) -> None:
        """Begin without any. `audit` takes what they were asked to change.

        measure() returns the numbers of this process. cause() says why no other replica is spoken with, if that is so.
        refuse_member: why no member can be added through this node, or None. tick_soon() makes a tick due,
        tick_by(time) one at that time at the latest.
        """
        self._node, self._lifecycle, self._peers = node, lifecycle, peers
        self._measure, self._cause, self._add_member_error = measure, cause, add_member_error
        self._tick_soon, self._tick_by, self._audit = tick_soon, tick_by, audit
        self._connected: set[Connection] = set()
        self._metrics: dict[Connection, tuple[str, GatewayMetrics]] = {}
        """Name of each gateway, and the numbers that it last handed in."""
        self._local_reads: deque[tuple[Connection, LocalReadRequest]] = deque()
        self._digests = _Digests(lifecycle, tick_soon)
        self._checks: SelfChecks | None = None
        self._last: Report | None = None
        self._last_s = 0.0
        self._sent, self._sent_s = b"", 0.0
        """The report that all gateways have, and when it was sent; empty: one of them has got another since."""
        self._local_gone: asyncio.Future[None] | None = None

    def connected(self, gateway: Connection) -> None:
        """Serve one more."""
        self._connected.add(gateway)
        self._send_report(gateway)

    def lost(self, gateway: Connection) -> None:
        """Forget one that has gone, and what it waited for."""
        self._connected.discard(gateway)
        self._metrics.pop(gateway, None)
        self._lifecycle.replica.forget_gateway(gateway)
        self._check_local_gateways()

    def close_below(self, level: int) -> None:
        """Close the connections of gateways that do not support `level`."""
        for gateway in list(self._connected):
            if gateway.peer is not None and gateway.peer.level_max < level:
                gateway.close()

    async def wait_for_local_gateways(self) -> None:
        """Wait until this node's own gateways have answered what is under way, and have gone."""
        self._local_gone = asyncio.get_running_loop().create_future()
        self._check_local_gateways()
        await self._local_gone

    def _check_local_gateways(self) -> None:
        own = (gateway for gateway in self._connected if gateway.peer and gateway.peer.name == self._node)
        if self._local_gone is not None and not self._local_gone.done() and not any(own):
            self._local_gone.set_result(None)

    # --- what they send -----------------------------------------------------------------------------------------------

    def on_frame(self, gateway: Connection, kind: int, payload: memoryview) -> None:
        """Take a frame. Raises `ValueError` for one that no gateway sends."""
        if kind == OPERATIONS:
            replica = self._lifecycle.replica
            if replica.request(gateway, payload):
                self._tick_by(replica.requests_due_s)
            else:
                self._send_report(gateway)
        elif kind == CONTROL_REQUEST:
            self._on_control_request(gateway, control_request_decoder.decode(payload))
            self._tick_soon()
        elif kind == CANCEL and len(payload) == CANCEL_PAYLOAD.size:
            self._lifecycle.replica.cancel(*CANCEL_PAYLOAD.unpack(payload))
        else:
            raise ValueError(f"a gateway does not send such frames of kind {kind}")

    def _on_control_request(self, gateway: Connection, request: ControlRequest) -> None:
        match request:
            case LocalReadRequest():
                self._local_reads.append((gateway, request))
            case DigestRequest():
                self._digests.add(gateway, request.number)
            case MemberChangeRequest():
                if request.verb == "add" and self._add_member_error is not None:
                    send_change(gateway, MemberChangeResponse(request.number, "no_raft_port", self._add_member_error))
                elif not self._lifecycle.replica.change_members(gateway, request):
                    self._send_report(gateway)
            case MetricsRequest():
                self._metrics[gateway] = (request.name, request.own)
                shard = self._measure()
                shard.gateways = len(self._connected)
                _respond(gateway, MetricsResponse(request.number, shard, dict(self._metrics.values())))
            case AuditRequest():
                named = [msgspec.structs.replace(record, node=self._node) for record in request.records]
                self._audit.append(named)
                _respond(gateway, AuditResponse(request.number, self._audit.latest(request.limit)))
            case PublishChecks():
                self._checks = request.checks
            case ScrubRequest():
                _respond(gateway, self._begin_scrub(request.number))
            case ResyncRequest():
                self._lifecycle.resync(request.source)
                _respond(gateway, ResyncResponse(request.number))

    def _begin_scrub(self, number: int) -> ScrubResponse:
        replica = self._lifecycle.replica
        if isinstance(replica, RepairStub) or not replica.report().serving:
            return ScrubResponse(number, "this replica does not lead")
        replica.scrub.request_pass()
        return ScrubResponse(number, None, replica.clock.now_ms())

    # --- what they are sent after a tick ------------------------------------------------------------------------------

    def after_tick(self) -> Report:
        """Answer questions about the state, and report if something has changed or it is time. Returns the report."""
        self._answer_local_reads()
        self._digests.answer()
        report, last, now_s = self._report(), self._last, time.monotonic()
        if last is not None and now_s - self._last_s < REPORT_S and _urgent_fields(report) == _urgent_fields(last):
            return report
        if last is None or (report.leader, report.term, report.serving) != (last.leader, last.term, last.serving):
            _log.info("leader", leader=report.leader, term=report.term, serving=report.serving)
            if last is not None and last.serving and not report.serving:
                # What was made for a leader's term is over, and nobody waits for this replica.
                garbage_collection.unfreeze()
        self._last, self._last_s = report, now_s
        encoded = msgspec.msgpack.encode(self._with_members(report))
        if report.serving or encoded != self._sent or now_s - self._sent_s >= SAME_REPORT_S:
            self._sent, self._sent_s = encoded, now_s
            for gateway in self._connected:
                gateway.send(REPORT, encoded)
        return report

    def next_wakeup(self) -> float:
        """Monotonic time in seconds at which a tick is due for the gateways' sake."""
        return time.monotonic() + (DIGEST_POLL_S if self._digests.is_running else REPORT_S)

    def reset(self) -> None:
        """The replica was put on another store."""
        self._digests.reset()

    def _answer_local_reads(self) -> None:
        """Answer from what is applied here. Reads beyond the time of one tick wait for the next."""
        deadline_s = time.monotonic() + TICK_S
        while self._local_reads and time.monotonic() <= deadline_s:
            gateway, request = self._local_reads.popleft()
            if gateway.transport is not None:
                _respond(gateway, self._lifecycle.read_local(request))
        if self._local_reads:
            self._tick_soon()

    def _report(self) -> Report:
        """The replica's report, as far as this process knows better."""
        replica = self._lifecycle.replica
        report, voters = replica.report(), replica.engine.membership.voters
        reachable = sum(name == self._node or self._peers.reachable(name) for name in voters)
        has_quorum = report.has_quorum and 2 * reachable > len(voters)
        has_no_leader = report.leader is None and not report.is_removed
        trouble = (self._cause() if has_no_leader else None) or report.trouble
        if self._checks is not None and not report.is_removed:
            trouble = self._checks.trouble or trouble  # a wrong seal key may be why no leader is known
        # A leader that has just lost its majority still believes that it leads: nobody should wait for it.
        serving = report.serving and has_quorum
        return msgspec.structs.replace(
            report, has_quorum=has_quorum, serving=serving, trouble=trouble, checks=self._checks
        )

    def _with_members(self, report: Report) -> Report:
        """The report with the members, each at the address where it was found."""
        members = [
            msgspec.structs.replace(member, address=self._peers.address(member.name) or member.address)
            for member in self._lifecycle.replica.members()
        ]
        return msgspec.structs.replace(report, members=members)

    def _send_report(self, gateway: Connection) -> None:
        self._sent = b""
        gateway.send(REPORT, msgspec.msgpack.encode(self._with_members(self._report())))


def _urgent_fields(report: Report) -> tuple[object, ...]:
    """Return the part of a report that gateways must know at once when it changes."""
    return (
        *(report.leader, report.term, report.serving, report.has_quorum, report.trouble),
        *(report.members_version, report.is_removed, report.access_index, report.cluster, report.shortage),
        report.level,
    )


class _Digests:
    """Answers those who ask for the digest of this replica's state: one serves all who asked before it was begun."""

    def __init__(self, lifecycle: Lifecycle, tick_soon: Callable[[], None]) -> None:
        self._lifecycle, self._tick_soon = lifecycle, tick_soon
        self._current: BackgroundRead | None = None
        self._served: list[tuple[Connection, int]] = []
        self._waiting: list[tuple[Connection, int]] = []
        """Questions that wait for the next one."""

    @property
    def is_running(self) -> bool:
        """Whether one is being made."""
        return self._current is not None

    def add(self, gateway: Connection, number: int) -> None:
        """Take a question."""
        self._waiting.append((gateway, number))

    def reset(self) -> None:
        """Begin anew for everybody: the store was replaced."""
        self._waiting, self._served, self._current = self._served + self._waiting, [], None

    def answer(self) -> None:
        """Begin one if somebody waits for it, and answer when it is done."""
        if not (self._waiting or self._served):
            return
        store = None if isinstance(self._lifecycle.replica, RepairStub) else self._lifecycle.store
        try:
            if store is None:
                raise DamageError("the store cannot be used")
            if self._current is None:
                self._current, self._served, self._waiting = store.start_digest(), self._waiting, []
            if not self._current.ready:
                return
            found = self._current.result
            answer = DigestResponse(0, found.applied[0], found.digest, found.records)
        except DamageError as error:
            answer = DigestResponse(0, 0, b"", 0, f"this replica is damaged: {error}")
            self._served, self._waiting = self._served + self._waiting, []
            if store is not None:
                self._lifecycle.report_damage(error)
                self._tick_soon()
        self._current = None
        for gateway, number in self._served:
            _respond(gateway, msgspec.structs.replace(answer, number=number))
        self._served = []
