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
class _Wish:
    asker: object
    question: MemberChangeRequest
    index: int = 0
    has_made_way: bool = False


class Changes:
    """The changes that one leader was asked for. Used within its ticks."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._wishes: deque[_Wish] = deque()

    def ask(self, asker: object, question: MemberChangeRequest) -> None:
        """Take the wish of a gateway."""
        self._wishes.append(_Wish(asker, question))

    def forget_gateway(self, asker: object) -> None:
        """Drop the wishes of a gateway that has gone. What was appended stays."""
        self._wishes = deque(wish for wish in self._wishes if wish.asker is not asker)

    def advance(self) -> list[tuple[object, MemberChangeResponse]]:
        """Do what can be done now, in order. Returns who is to be answer what once this tick is durable."""
        answers = []
        for wish in list(self._wishes):
            answer = self._advance(wish)
            if answer is not None:
                self._wishes.remove(wish)
                answers.append((wish.asker, answer))
        return answers

    def _advance(self, wish: _Wish) -> MemberChangeResponse | None:
        engine, number = self._engine, wish.question.number
        if wish.index:
            return MemberChangeResponse(number) if engine.applied_index >= wish.index else None
        try:
            wanted = _wanted(engine.membership, wish.question)
            if wanted == engine.membership:
                return None if engine.memberships.pending_index else MemberChangeResponse(number)
            if engine.name not in wanted.voters:
                self._make_way(wish)
            elif engine.may_change:
                wish.index = engine.change_membership(wanted)
        except ChangeRefusedError as refused:
            return MemberChangeResponse(number, refused.code, refused.detail)
        return None

    def _make_way(self, wish: _Wish) -> None:
        """Hand over first, because the leader itself is to be removed."""
        engine = self._engine
        if not wish.has_made_way:
            engine.transfer(cause="removal")
            wish.has_made_way = True
        elif engine.may_propose:
            raise ChangeRefusedError(
                "no_heir", f"{engine.name} leads, and no other voter has all it has: nobody could take over from it"
            )


def _wanted(membership: Membership, question: MemberChangeRequest) -> Membership:
    match question.verb:
        case "add":
            return membership.with_learner(question.name, question.address)
        case "remove":
            return membership.without(question.name)
        case "move":
            return membership.moved(question.name, question.address)
