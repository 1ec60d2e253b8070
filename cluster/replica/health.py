"""Health: which replicas have damaged stores, and what follows from that.

A damaged replica serves nothing while there are others. It hands over if it leads, campaigns later than all others, and
asks until they can spare it (`cluster.replica.reset`). Nobody hands over to it. A sound replica answers its question.
A replica that has no free space for a snapshot beside its old store asks the same question.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from math import inf

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.messages import Message, ResetApproved, ResetRequest
from trimaran.cluster.replica.reset import RELUCTANCE_S, Repair

TURN_ROUNDS = 20
"""Rounds of asking for which a damaged replica lets each one go first whose name is before its own."""

NO_SPACE = "it has no free space for a snapshot beside its outdated messages, and waits to delete those"


class Health:
    """Tracks which replicas have damaged stores, this one included."""

    def __init__(
        self,
        name: str,
        engine: Engine,
        *,
        post: Callable[[str, Message], None],
        connected: Set[str],
        cause: str | None,
    ) -> None:
        """`connected`: the replicas that can be asked now. `cause`: the known damage of the own store, or None."""
        self._name, self._engine, self._post, self._connected = name, engine, post, connected
        self.known: dict[str, str] = {}
        """The damage of each damaged replica, by name."""
        self._repair: Repair | None = None
        self.space_request: Repair | None = None
        """Asks whether this replica may delete its store to make space. From then on it spares no other replica."""
        if cause is not None:
            self._begin_repair(cause)

    @property
    def cause(self) -> str | None:
        """The damage of this replica's store, or None."""
        return self._repair.cause if self._repair is not None else None

    @property
    def is_spared(self) -> bool:
        """Whether the others can spare this damaged replica, so that its store may be set aside now."""
        return self._repair is not None and self._repair.is_spared

    @property
    def may_pause(self) -> bool:
        """Whether the cluster goes on while this damaged replica takes a state.

        Damaged replicas do not spare each other, but they still count. So they take turns, by name.
        """
        engine, voters = self._engine, self._engine.membership.voters.keys()
        is_led = engine.leader is not None and engine.leader not in self.known
        before = sum(name < self._name for name in self.known)
        has_turn = self._repair is not None and len(self.known) > 1 and self._repair.round > TURN_ROUNDS * before
        return self.is_spared or (is_led and has_turn and 2 * len(voters & self._connected) > len(voters))

    @property
    def is_unfit(self) -> bool:
        """Whether this replica must not serve as leader: its store is damaged, and there are others."""
        return self._repair is not None and len(self._engine.membership.voters) > 1

    @property
    def election_delay_s(self) -> float:
        """Delay with which this replica campaigns after others."""
        return RELUCTANCE_S if self.is_unfit else 0.0

    @property
    def next_s(self) -> float:
        """Monotonic time in seconds at which the others are asked again."""
        request = self._repair or self.space_request
        return request.next_s if request is not None else inf

    def damaged(self, cause: str) -> None:
        """Stop serving and begin a repair, unless one is in progress."""
        if self._repair is None:
            self._begin_repair(cause)

    def after_tick(self, now_s: float, damage: str | None) -> None:
        """Ask to be spared, and hand over, if the store is damaged. `damage`: what the scrub has found, or None."""
        if damage is not None:
            self.damaged(damage)
        if self.space_request is None and self._engine.needs_old_space:
            self.space_request = self._request(NO_SPACE)
        if (request := self._repair or self.space_request) is not None:
            request.step(now_s)
        if self.is_unfit:
            self._engine.transfer(cause="damage")

    def asked(self, node: str, message: ResetRequest) -> None:
        """Answer a damaged replica that asks whether it can be spared."""
        self._hear_of(node, message.cause)
        engine = self._engine
        is_sound = (self._repair or self.space_request) is None and engine.is_trusted and engine.leader is not None
        # Before an entry of the present term is here, the end of this journal may be one that nobody committed.
        if is_sound and engine.has_applied_own_term and engine.durable_index >= message.index:
            self._post(node, ResetApproved(engine.current_term, message.round, engine.memberships.known[0]))

    def spared(self, node: str, message: ResetApproved) -> None:
        """Count an answer: another replica can spare this one."""
        if (request := self._repair or self.space_request) is not None:
            request.heard(node, message)

    def silent(self, node: str) -> None:
        """Forget the damage of `node`, which has gone: it comes back repaired, or says again that it is damaged."""
        self._hear_of(node, None)

    def _begin_repair(self, cause: str) -> None:
        self._hear_of(self._name, cause)
        self._repair = self._request(cause)

    def _request(self, cause: str) -> Repair:
        engine = self._engine
        return Repair(
            self._name,
            cause,
            voters=lambda: engine.membership.voters,
            tell=self._broadcast,
            index=lambda: engine.commit_index,
            term=lambda: engine.current_term,
        )

    def _broadcast(self, message: Message) -> None:
        for node in sorted(self._connected):
            self._post(node, message)

    def _hear_of(self, node: str, cause: str | None) -> None:
        """Note that `node` is damaged, or that it is not (None)."""
        if self.known.get(node) == cause:
            return
        known = {name: known for name, known in self.known.items() if name != node}
        self.known = known | ({} if cause is None else {node: cause})
        self._engine.ineligible = frozenset(self.known)
