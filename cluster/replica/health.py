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
from trimaran.cluster.replica.reset import ELECTION_DELAY_S, ResetPoll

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
        self.damaged_nodes: dict[str, str] = {}
        """The damage of each damaged replica, by name."""
        self._reset_poll: ResetPoll | None = None
        self.space_reset_poll: ResetPoll | None = None
        """Asks whether this replica may delete its store to make space. From then on it spares no other replica."""
        if cause is not None:
            self._start_reset_poll(cause)

    @property
    def cause(self) -> str | None:
        """The damage of this replica's store, or None."""
        return self._reset_poll.cause if self._reset_poll is not None else None

    @property
    def is_reset_approved(self) -> bool:
        """Whether the others can spare this damaged replica, so that its store may be set aside now."""
        return self._reset_poll is not None and self._reset_poll.is_reset_approved

    @property
    def may_resync(self) -> bool:
        """Whether the cluster goes on while this damaged replica takes a state.

        Damaged replicas do not spare each other, but they still count. So they take turns, by name.
        """
        engine, voters = self._engine, self._engine.membership.voters.keys()
        has_healthy_leader = engine.leader is not None and engine.leader not in self.damaged_nodes
        ahead = sum(name < self._name for name in self.damaged_nodes)
        has_turn = (
            self._reset_poll is not None
            and len(self.damaged_nodes) > 1
            and self._reset_poll.round > TURN_ROUNDS * ahead
        )
        return self.is_reset_approved or (
            has_healthy_leader and has_turn and 2 * len(voters & self._connected) > len(voters)
        )

    @property
    def must_step_down(self) -> bool:
        """Whether this replica must not serve as leader: its store is damaged, and there are others."""
        return self._reset_poll is not None and len(self._engine.membership.voters) > 1

    @property
    def election_delay_s(self) -> float:
        """Delay with which this replica campaigns after others."""
        return ELECTION_DELAY_S if self.must_step_down else 0.0

    @property
    def next_s(self) -> float:
        """Monotonic time in seconds at which the others are asked again."""
        poll = self._reset_poll or self.space_reset_poll
        return poll.next_s if poll is not None else inf

    def mark_damaged(self, cause: str) -> None:
        """Stop serving and begin a repair, unless one is in progress."""
        if self._reset_poll is None:
            self._start_reset_poll(cause)

    def after_tick(self, now_s: float, damage: str | None) -> None:
        """Ask to be spared, and hand over, if the store is damaged. `damage`: what the scrub has found, or None."""
        if damage is not None:
            self.mark_damaged(damage)
        if self.space_reset_poll is None and self._engine.needs_old_space:
            self.space_reset_poll = self._new_poll(NO_SPACE)
        if (poll := self._reset_poll or self.space_reset_poll) is not None:
            poll.step(now_s)
        if self.must_step_down:
            self._engine.transfer(cause="damage")

    def on_reset_request(self, node: str, message: ResetRequest) -> None:
        """Answer a damaged replica that asks whether it can be spared."""
        self._set_damage(node, message.cause)
        engine = self._engine
        is_healthy = (
            (self._reset_poll or self.space_reset_poll) is None and engine.is_trusted and engine.leader is not None
        )
        # Before an entry of the present term is here, the end of this journal may be one that nobody committed.
        if is_healthy and engine.has_applied_own_term and engine.durable_index >= message.index:
            self._post(node, ResetApproved(engine.current_term, message.round, engine.memberships.known[0]))

    def on_reset_approved(self, node: str, message: ResetApproved) -> None:
        """Count an answer: another replica can spare this one."""
        if (poll := self._reset_poll or self.space_reset_poll) is not None:
            poll.on_approval(node, message)

    def disconnected(self, node: str) -> None:
        """Forget the damage of `node`, which has gone: it comes back repaired, or says again that it is damaged."""
        self._set_damage(node, None)

    def _start_reset_poll(self, cause: str) -> None:
        self._set_damage(self._name, cause)
        self._reset_poll = self._new_poll(cause)

    def _new_poll(self, cause: str) -> ResetPoll:
        engine = self._engine
        return ResetPoll(
            self._name,
            cause,
            voters=lambda: engine.membership.voters,
            broadcast=self._broadcast,
            index=lambda: engine.commit_index,
            term=lambda: engine.current_term,
        )

    def _broadcast(self, message: Message) -> None:
        for node in sorted(self._connected):
            self._post(node, message)

    def _set_damage(self, node: str, cause: str | None) -> None:
        """Note that `node` is damaged, or that it is not (None)."""
        if self.damaged_nodes.get(node) == cause:
            return
        known = {name: known for name, known in self.damaged_nodes.items() if name != node}
        self.damaged_nodes = known | ({} if cause is None else {node: cause})
        self._engine.ineligible = frozenset(self.damaged_nodes)
