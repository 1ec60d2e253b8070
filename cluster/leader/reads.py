"""Linearizable reads: each is answered by a state that has everything that was answered before it was asked.

Raft, section 6.4 of Ongaro's thesis: a majority has confirmed, after a read arrived, that this replica leads, and what
was committed at its arrival is applied. docs/internals/architecture.md has the argument.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.leader.outbox import Outbox
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.tuning import TICK_S
from trimaran.storage.limits import ENTRY_RECEIVE_BYTES_MAX

TICK_BYTES_MAX = 2 * 1024 * 1024
"""Bytes of answers after which further reads wait for the next tick: they are copied again when they leave."""


class Reads:
    """Holds the requests that the leader answers from its applied state, until they may be answered."""

    def __init__(
        self,
        engine: Engine,
        outbox: Outbox,
        monotonic: Callable[[], float],
        answer: Callable[[GatewayRequest], bool],
    ) -> None:
        """answer(request) is called when a request may be answered. It returns False to have it wait longer."""
        self._engine, self._outbox, self._monotonic, self._answer = engine, outbox, monotonic, answer
        self._waiting: dict[tuple[int, int], GatewayRequest] = {}
        """Requests by session and seq, since thousands may be cancelled at once."""
        self._is_deferred = False
        self._confirmation_requested_s = -inf
        self._awaited_s = inf

    @property
    def are_due(self) -> bool:
        """Whether some wait only because the last tick had answered enough, or were confirmed since."""
        return self._is_deferred or (self._awaited_s < inf and self._awaited_s <= self._engine.confirmed_since())

    def add(self, request: GatewayRequest) -> None:
        """Take a request that reads."""
        self._waiting[request.session, request.seq] = request

    def add_all(self, requests: Iterable[GatewayRequest]) -> None:
        """Take several requests that read."""
        for request in requests:
            self.add(request)

    def cancel(self, session: int, seq: int) -> None:
        """Drop a request for which nobody waits any more."""
        self._waiting.pop((session, seq), None)

    def answer(self) -> None:
        """Answer those that may be, and have a majority asked for the others."""
        self._is_deferred, self._awaited_s = False, inf
        if not self._waiting:
            return
        confirmed_s, applied_index = self._engine.confirmed_since(), self._engine.applied_index
        deadline_s = self._monotonic() + TICK_S
        bytes_max = min(ENTRY_RECEIVE_BYTES_MAX, self._outbox.answer_bytes + TICK_BYTES_MAX)
        requests, self._waiting = self._waiting, {}
        waiting: list[GatewayRequest] = []
        for request in requests.values():
            if request.arrived_s > confirmed_s:
                waiting.append(request)
                self._awaited_s = min(self._awaited_s, request.arrived_s)
            elif request.index > applied_index:
                waiting.append(request)
            elif self._outbox.answer_bytes > bytes_max or self._monotonic() > deadline_s:
                waiting.append(request)
                self._is_deferred = True
            elif not self._answer(request):
                waiting.append(request)
        self.add_all(waiting)
        if any(request.arrived_s > self._confirmation_requested_s for request in waiting):
            self._confirmation_requested_s = self._monotonic()
            self._engine.confirm_leadership()
