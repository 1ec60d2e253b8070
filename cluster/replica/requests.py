"""Takes the requests that gateways send to a replica. They arrive between ticks, and none of them writes to the store.

The leader queues each request for its next tick. A replica that is not the leader drops the request. The gateway then
learns from that replica's status report who the leader is, and sends the request to the leader. The exception is a
local read, a query that accepts stale data: every replica answers such a query at once.
"""

from math import inf

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse, MemberChangeRequest, ScrubResponse
from trimaran.cluster.replica.parts import ReplicaParts
from trimaran.cluster.replica.reporting import build_report
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.storage.operations.checks import is_intact
from trimaran.storage.operations.entry import Outcome, decode_items
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.queries.answer import answer


class Requests:
    """The gateways' interface to one replica."""

    def __init__(self, parts: ReplicaParts) -> None:
        self._parts = parts

    def submit(self, gateway: object, items: memoryview) -> bool:
        """Accept a gateway's operations. If this replica is not serving as leader, drop them and return False.

        Raises `ValueError` if `items` is malformed.
        """
        parts = self._parts
        arrived_s = parts.host.monotonic()
        commit_index = parts.engine.log.commit_index
        requests = [
            GatewayRequest(
                gateway,
                item.session,
                item.seq,
                item.operation,
                raw,
                arrived_s,
                commit_index,
                is_damaged=not is_intact(item.operation, item.block),
            )
            for item, raw in decode_items(items)
        ]
        leadership = parts.leadership
        if leadership is None or parts.health.must_step_down:
            return False
        leadership.heard_from(gateway)
        leadership.submit(requests)
        return True

    @property
    def due_s(self) -> float:
        """Monotonic time at which the submitted requests need a tick."""
        leadership = self._parts.leadership
        return -inf if leadership is None else leadership.lingers_until_s

    def cancel(self, session: int, seq: int) -> None:
        """Drop a waiting request that its gateway has cancelled."""
        leadership = self._parts.leadership
        if leadership is not None:
            leadership.cancel(session, seq)

    def change_members(self, gateway: object, request: MemberChangeRequest, is_vacated: bool = False) -> bool:
        """Accept a membership change. Return False and drop it if this replica is not the leader."""
        leadership = self._parts.leadership
        if leadership is None:
            return False
        leadership.changes.add(gateway, request, is_vacated)
        return True

    def begin_scrub(self, number: int) -> ScrubResponse:
        """On the leader, request a full check of the stored data (a scrub pass). A running pass finishes first."""
        parts = self._parts
        if not build_report(parts).serving:
            return ScrubResponse(number, "this replica is not the leader")
        asked_ms = parts.clock.now_ms()
        parts.scrub.request_pass(asked_ms)
        return ScrubResponse(number, None, asked_ms)

    def forget_gateway(self, gateway: object) -> None:
        """Drop the waiting requests of a gateway that has disconnected."""
        self._parts.backups.forget(gateway)
        leadership = self._parts.leadership
        if leadership is not None:
            leadership.changes.forget_gateway(gateway)
            leadership.receives.forget_gateway(gateway)
            leadership.completion_waiters.forget_gateway(gateway)

    def read_local(self, request: LocalReadRequest) -> LocalReadResponse:
        """Answer a query from the locally applied state, on leader or follower. This is cheap, but may be stale."""
        parts = self._parts
        refusal = self._refusal_of(request)
        if refusal is not None:
            return LocalReadResponse(request.number, refusal, b"", 0, None)
        outcome, block = answer(parts.store, request.query)
        outcome = parts.outcomes.calendar.convert(outcome)
        parts.update_staleness()
        staleness_ms = parts.staleness.milliseconds(parts.host.monotonic())
        return LocalReadResponse(request.number, outcome, block, parts.engine.log.applied_index, staleness_ms)

    def _refusal_of(self, request: LocalReadRequest) -> Outcome | None:
        if self._parts.health.cause is not None:
            return Refused(REPLICA_DAMAGED)
        return self._parts.levels.check(request.query)
