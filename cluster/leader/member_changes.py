"""Changes of the membership that gateways wait for, at the leader: each is answered when it is committed, or refused.

What is asked for is how it shall be in the end, so that asking again, of the next leader too, is harmless. A change
waits for the one before it. A leader that is to be removed hands over; whoever asked finds the next leader by itself.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from trimaran.cluster.network.wire import MemberChangeRequest, MemberChangeResponse
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.membership import ChangeRefusedError, Membership


@dataclass(slots=True, eq=False)
class _QueuedChange:
    gateway: object
    request: MemberChangeRequest
    index: int = 0
    has_started_handover: bool = False


class MemberChanges:
    """The changes that one leader was asked for. Used within its ticks."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._queue: deque[_QueuedChange] = deque()

    def add(self, gateway: object, request: MemberChangeRequest) -> None:
        """Take the wish of a gateway."""
        self._queue.append(_QueuedChange(gateway, request))

    def forget_gateway(self, gateway: object) -> None:
        """Drop the wishes of a gateway that has gone. What was appended stays."""
        self._queue = deque(change for change in self._queue if change.gateway is not gateway)

    def advance(self) -> list[tuple[object, MemberChangeResponse]]:
        """Do what can be done now, in order. Returns who is to be answer what once this tick is durable."""
        responses = []
        for change in list(self._queue):
            response = self._advance(change)
            if response is not None:
                self._queue.remove(change)
                responses.append((change.gateway, response))
        return responses

    def _advance(self, change: _QueuedChange) -> MemberChangeResponse | None:
        engine, number = self._engine, change.request.number
        if change.index:
            return MemberChangeResponse(number) if engine.applied_index >= change.index else None
        try:
            wanted = _wanted(engine.membership, change.request)
            if wanted == engine.membership:
                return None if engine.memberships.pending_index else MemberChangeResponse(number)
            if engine.name not in wanted.voters:
                self._hand_over(change)
            elif engine.may_change:
                change.index = engine.change_membership(wanted)
        except ChangeRefusedError as refused:
            return MemberChangeResponse(number, refused.code, refused.detail)
        return None

    def _hand_over(self, change: _QueuedChange) -> None:
        """Hand over first, because the leader itself is to be removed."""
        engine = self._engine
        if not change.has_started_handover:
            engine.transfer(cause="removal")
            change.has_started_handover = True
        elif engine.may_propose:
            raise ChangeRefusedError(
                "no_heir", f"{engine.name} leads, and no other voter has all it has: nobody could take over from it"
            )


def _wanted(membership: Membership, request: MemberChangeRequest) -> Membership:
    match request.verb:
        case "add":
            return membership.with_learner(request.name, request.address)
        case "remove":
            return membership.without(request.name)
        case "move":
            return membership.moved(request.name, request.address)
