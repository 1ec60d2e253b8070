"""Disk space: messages are refused before a store is full, while receives, acks and deletes go on.

Every replica measures its own store and tells the leader with every answer. The leader refuses operations that add data
when fewer than a majority have enough space: what it took then would perhaps never be committed. If the leader itself
has too little, while others have enough, it hands over to one of them. It refuses only when that cannot be.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf

import msgspec
import structlog

from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.redrive import RetryDeadLetter, StartRedrive
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Extend
from trimaran.storage.operations.topics import PutSubscription, PutTopic
from trimaran.storage.operations.transactions import Transaction

STORE_FULL = "store_full"
"""Refusal by the leader: the data would not leave enough free space on enough replicas."""

SETTLE_S = 0.3
"""Time that a leader waits before it acts on its own lack of space, or on another replica's new space. By then it knows
of all replicas. They hold the same, so they often run out of space, and have it again, at the same time."""

HANDOVER_BACKOFF_S = 10.0
"""Time for which a leader without space leads on after it was handed over to, or has tried to hand over. So leadership
stays where it is for a while when space comes and goes on several disks."""

ELECTION_DELAY_S = 0.1
"""Delay with which a replica without space campaigns after others. One with space and the whole log has won by then."""

REMEDY = "Drain queues, or give the node more disk. Messages are refused while a majority of the nodes has no room."

_log = structlog.get_logger()

_ADDING = (Send, Publish, PutQueue, PutTopic, PutSubscription, PutSchedule, StartRedrive, RetryDeadLetter)


def adds_data(operation: Operation) -> bool:
    """Whether an operation is refused while there is little room."""
    if type(operation) is Keyed:
        operation = operation.operation
    return type(operation) in _ADDING or (
        type(operation) is Transaction and any(type(step) is Send for step in operation.steps)
    )


def without_notes(operation: Operation) -> Operation:
    """An operation without what consumers leave with messages: while there is little room, it is not kept, and what is
    done is done all the same."""
    match operation:
        case Ack(notes=notes) | Extend(notes=notes) if notes:
            return msgspec.structs.replace(operation, notes={})
        case Keyed():
            inner = without_notes(operation.operation)
            return operation if inner is operation.operation else msgspec.structs.replace(operation, operation=inner)
        case Transaction():
            steps = [without_notes(step) for step in operation.steps]
            is_same = all(step is before for step, before in zip(steps, operation.steps, strict=True))
            return operation if is_same else msgspec.structs.replace(operation, steps=steps)
    return operation


class DiskSpace:
    """Knows which replicas have enough free disk space, this one included."""

    def __init__(self, reserve_bytes: int) -> None:
        """`reserve_bytes`: so much must stay free of a store."""
        self.reserve_bytes = reserve_bytes
        self.has_local_space = True
        """Whether this replica has enough."""
        self._since_s = 0.0
        self._peers: dict[str, bool] = {}
        self._recovered_s: dict[str, float] = {}
        """Time since which others have space that had none."""
        self.full_peers: frozenset[str] = frozenset()
        """The others that have too little space."""

    @property
    def election_delay_s(self) -> float:
        """Delay with which this replica campaigns after others."""
        return 0.0 if self.has_local_space else ELECTION_DELAY_S

    def measured(self, free_bytes: int, now_s: float) -> None:
        """Note how many bytes are free for this replica's store."""
        had_space, self.has_local_space = self.has_local_space, free_bytes >= self.reserve_bytes
        if had_space is not self.has_local_space:
            self._since_s = now_s
            if had_space:
                _log.warning("this node's disk is full", free_bytes=free_bytes, remedy=REMEDY)
            else:
                _log.info("this node's disk has room again", free_bytes=free_bytes)

    def is_confirmed_full(self, now_s: float) -> bool:
        """Whether this replica has too little, and has had time to hear of the others."""
        return not self.has_local_space and now_s - self._since_s >= SETTLE_S

    def update_peer(self, node: str, has_space: bool, now_s: float) -> None:
        """Note whether another replica has enough."""
        known = self._peers.get(node)
        if known is not has_space:
            self._peers[node] = has_space
            if known is not None:
                self._recovered_s[node] = now_s
            self.full_peers = frozenset(name for name, peer_has_space in self._peers.items() if not peer_has_space)

    def disconnected(self, node: str) -> None:
        """Forget `node`, which is not heard any more."""
        self._peers.pop(node, None)
        self._recovered_s.pop(node, None)
        self.full_peers -= {node}

    def may_accept_data(self, voters: Collection[str], now_s: float) -> bool:
        """Whether this replica, as leader, may take operations that add data."""
        if self.has_local_space and not self.full_peers:
            return True
        if self.is_confirmed_full(now_s):
            return False
        spaces = [self.has_local_space, *(self._peers[name] for name in voters if name in self._peers)]
        # Without a majority nothing is committed, but not for lack of room.
        return 2 * len(spaces) <= len(voters) or 2 * sum(spaces) > len(voters)

    def transfer_target(self, voters: Collection[str], candidates: Mapping[str, int], now_s: float) -> str | None:
        """Return the replica that should lead instead of this one, so that data can be added; None: there is none.

        `candidates`: replicas that could lead, and up to where each holds the log.
        """
        settled_s = now_s - SETTLE_S
        with_space = {
            name for name in voters if self._peers.get(name) and self._recovered_s.get(name, -inf) <= settled_s
        }
        if 2 * len(with_space) <= len(voters):
            return None
        return max(with_space & candidates.keys(), key=lambda name: (candidates[name], name), default=None)
