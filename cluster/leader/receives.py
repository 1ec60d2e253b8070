"""Receives at the leader: which are proposed, which wait for messages, and which are woken.

None waits while there are messages for it that nobody has claimed. So whatever may have added to what a queue has for
its receives has it looked at in the next tick: an entry, a receive that took less than it had claimed, or time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import ceil, inf

from trimaran.cluster.leader.dispatcher import Dispatcher, GatewayRequest
from trimaran.cluster.leader.filter_indexes import WAIT_S, Indexing
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.storage.base.protocols import State
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.queries.queues import Receivable, receivable
from trimaran.storage.queries.shard import is_key_remembered, is_remembered
from trimaran.storage.work import activity

LONG_WAIT_MS, GRANULARITY_S = 10_000, 0.1
"""Waits from this length on end at whole multiples of the grain, a hundredth later at most. Those that end together
share a tick, and a frame."""


class Receives:
    """The receives of one leader. `lines` holds those that wait, and what those that were proposed have claimed."""

    def __init__(self, state: State, clock: ClusterClock, monotonic: Callable[[], float], indexing: Indexing) -> None:
        self._state, self._clock, self._monotonic, self._indexing = state, clock, monotonic, indexing
        self.dispatcher = Dispatcher()
        self._found: dict[tuple[str, str], Receivable] = {}
        """Messages that this tick has found for receives with filters, by queue and filter."""
        self._more_ready: set[str] = set()
        self._revisits: dict[str, int] = {}
        """Queues that may be able to deliver more at a time (cluster milliseconds), without anything being done."""

    @property
    def next_ms(self) -> float:
        """Cluster time at which a queue must be looked at again; 0: at once; inf: not by the clock."""
        if self._more_ready and any(map(self.dispatcher.has_line, self._more_ready)):
            return 0
        return min(self._revisits.values()) if self._revisits else inf

    def are_due(self, now_s: float, now_ms: int) -> bool:
        """Whether a waiting receive may be woken, or has waited for long enough."""
        return self.next_ms <= now_ms or self.dispatcher.may_time_out(now_s)

    def applied(self, more_ready: set[str]) -> None:
        """Look at these queues again in the next tick: an applied entry may have added to them."""
        self._found.clear()
        self._more_ready |= more_ready

    def release_claim(self, receive: Receive) -> None:
        """Give back the claim of an applied receive, and look at its queue again: it may have taken less."""
        self.dispatcher.unclaim(receive.queue, receive.messages_max, receive.filter_id)
        self._more_ready.add(receive.queue)

    def wake(self, limit: int) -> list[GatewayRequest]:
        """Take out the receives for which there are messages by now, `limit` of them, and claim these for them."""
        self._found.clear()
        now_ms = self._clock.now_ms()
        woken: list[GatewayRequest] = []
        for queue in [queue for queue, at_ms in self._revisits.items() if at_ms <= now_ms]:
            del self._revisits[queue]
            self._more_ready.add(queue)
        for queue in sorted(filter(self.dispatcher.has_line, self._more_ready)):
            for receive in self.dispatcher.first_per_filter(queue):
                found = self._takeable(receive)
                woken += self.dispatcher.wake(
                    queue, found.messages, found.consumer, receive.filter_id, limit - len(woken)
                )
            if len(woken) >= limit:
                return woken
            self._more_ready.remove(queue)
        self._more_ready.clear()
        return woken

    def served_by(self, sends: Iterable[Send], limit: int) -> list[GatewayRequest]:
        """Take out the receives for which these sends bring messages, `limit` of them, to be proposed behind them.

        So they need no entry of their own. Who gets nothing, because a send was refused, waits on.
        """
        incoming: dict[str, int] = {}
        served: list[GatewayRequest] = []
        for send in sends:
            if not send.runs and self.dispatcher.has_line(send.queue):
                incoming[send.queue] = incoming.get(send.queue, 0) + send.count
        for name, messages in incoming.items():
            queue = find_queue(self._state, name)
            if queue is not None and queue.settings.delivers_immediately:
                ready = receivable(self._state, name, self._clock.now_ms()).messages
                served += self.dispatcher.wake(name, ready + messages, limit=limit - len(served))
        return served

    def must_wait(self, request: GatewayRequest, receive: Receive, now_s: float) -> bool:
        """Let a receive wait if there is nothing for it now; else claim what there is."""
        if self.may_take(receive) or self.is_remembered(request) or self._must_log_use(request, receive, now_s):
            self.dispatcher.claim(receive.queue, receive.messages_max, receive.filter_id)
            return False
        self.dispatcher.park(receive.queue, request, max(self._deadline_s(request, receive), now_s))
        return True

    def _must_log_use(self, request: GatewayRequest, receive: Receive, now_s: float) -> bool:
        """Whether a queue that is deleted when unused does not count as used until this receive's wait ends."""
        queue = find_queue(self._state, receive.queue)
        if queue is None or not queue.settings.delete_unused_after_ms:
            return False
        until_ms = self._clock.now_ms() + 1000 * max(0, self._deadline_s(request, receive) - now_s)
        return activity.read(self._state, queue.name).used_ms < until_ms

    def park(self, request: GatewayRequest, receive: Receive) -> None:
        """Let a receive that came out empty wait on."""
        self.dispatcher.park(receive.queue, request, self._deadline_s(request, receive))

    def may_take(self, receive: Receive) -> bool:
        """Whether there are messages for this receive that nobody else has claimed."""
        found = self._takeable(receive)
        if found.consumer and found.consumer != receive.consumer:
            return False
        return self.dispatcher.available(receive.queue, found.messages, receive.filter_id) > 0

    def awaits_indexing(self, request: GatewayRequest, receive: Receive) -> bool:
        """Whether a receive whose time is over may soon get one of the messages that were there by then."""
        if not self._indexing.is_behind(request) or self.may_take(receive):
            return False
        return self._monotonic() < self._deadline_s(request, receive) + WAIT_S

    def _takeable(self, receive: Receive) -> Receivable:
        """Find what there is for a receive. With a filter this costs a little, and is done once a tick."""
        name = (receive.queue, receive.filter_id)
        found = self._found.get(name)
        if found is None:
            found = receivable(self._state, receive.queue, self._clock.now_ms(), receive)
            if receive.filter:
                self._found[name] = found
        if found.changes_ms:
            self._revisits[receive.queue] = found.changes_ms
        return found

    def _deadline_s(self, request: GatewayRequest, receive: Receive) -> float:
        """Return until when a receive waits: as long as it says, or else as its queue says."""
        wait_ms = receive.wait_ms
        if wait_ms < 0:
            queue = find_queue(self._state, receive.queue)
            wait_ms = 0 if queue is None else queue.settings.wait_ms
        deadline_s = request.arrived_s + wait_ms / 1000
        return ceil(deadline_s / GRANULARITY_S) * GRANULARITY_S if wait_ms >= LONG_WAIT_MS else deadline_s

    def is_remembered(self, request: GatewayRequest) -> bool:
        """Whether it had its effect before, and is asked again."""
        if type(request.operation) is Keyed and is_key_remembered(self._state, request.operation.key):
            return True
        return is_remembered(self._state, request.session, request.seq)
