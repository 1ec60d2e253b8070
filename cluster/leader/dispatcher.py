"""Receives that wait for messages, at the leader. Nothing here is logged: idle polling costs one small object each.

A queue's receives wait in lines, one for each filter and one for those without, first come, first served, on whatever
node their consumers poll. A receive that is proposed *claims* the messages it may take until it is applied, so that one
ready message wakes exactly one consumer of a line.
"""

from __future__ import annotations

import heapq
from collections import Counter
from itertools import count
from math import inf

import msgspec

from trimaran.storage.limits import BATCH_MESSAGES_MAX
from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.receive import Receive

STALE_DEADLINES_MAX = 1024
"""Deadlines of receives that were woken before: so many more than needed are kept before they are swept out."""


class GatewayRequest(msgspec.Struct, eq=False):
    """An operation that a gateway waits for. `raw` is its item as it came; `index` the commit index at its arrival."""

    gateway: object
    session: int
    seq: int
    operation: Operation
    raw: bytes | memoryview
    arrived_s: float
    index: int
    next_id: int = 0
    """For a receive with a filter whose time is over: the id of the queue's next message at that moment."""
    origin: GatewayRequest | None = None
    """For a publish with its targets filled in: the request as it came."""
    is_damaged: bool = False
    """Whether a message in it is not what its checksum says."""

    @property
    def inner(self) -> Operation:
        """The operation itself, without any idempotency key around it."""
        return self.operation.operation if type(self.operation) is Keyed else self.operation

    @property
    def receive(self) -> Receive | None:
        """The receive that this request is."""
        inner = self.operation.operation if type(self.operation) is Keyed else self.operation
        return inner if type(inner) is Receive else None

    @property
    def key(self) -> bytes:
        """The idempotency key that it is asked under, or nothing."""
        return self.operation.key if type(self.operation) is Keyed else b""

    @property
    def filter_id(self) -> str:
        """The id of a receive's filter; empty: it has none."""
        receive = self.receive
        return "" if receive is None else receive.filter_id


class Dispatcher:
    """The lines of waiting receives, and what proposed ones have claimed."""

    def __init__(self) -> None:
        self._lines: dict[str, dict[str, dict[GatewayRequest, None]]] = {}
        self._queues: dict[tuple[int, int], tuple[str, GatewayRequest]] = {}
        self._keys: dict[bytes, dict[GatewayRequest, None]] = {}
        """Those that are asked under an idempotency key, by it."""
        self._deadlines: list[tuple[float, int, GatewayRequest]] = []
        self._counter = count()
        self._expired: dict[GatewayRequest, None] = {}
        """Requests whose time is over, but whose queue's messages are claimed: they may yet get one that is left."""
        self._claimed: Counter[tuple[str, str]] = Counter()
        """By queue and filter. Lines do not count with each other's: who wants a thousand red messages, of which there
        is one, keeps nobody from the others. At worst somebody is woken for what another line has got."""

    def __len__(self) -> int:
        return len(self._queues)

    @property
    def deadline_count(self) -> int:
        """Number of deadlines that are kept, also of requests that do not wait any more."""
        return len(self._deadlines)

    @property
    def next_deadline_s(self) -> float:
        """Time at which the next waiting receive gives up; inf: none waits."""
        return self._deadlines[0][0] if self._deadlines else inf

    def may_time_out(self, now_s: float) -> bool:
        """Whether `pop_timed_out` may find anybody."""
        return bool(self._expired) or self.next_deadline_s <= now_s

    def has_line(self, queue: str) -> bool:
        """Whether anyone waits for the queue's messages."""
        return queue in self._lines

    def first_per_filter(self, queue: str) -> list[Receive]:
        """The lines of a queue, each by a receive that waits in it."""
        first = [next(iter(line)).receive for line in self._lines.get(queue, {}).values()]
        return [receive for receive in first if receive is not None]

    def park(self, queue: str, request: GatewayRequest, deadline_s: float) -> None:
        """Let a receive wait in line until `deadline_s`. One asked again over another connection replaces itself."""
        self.cancel(request.session, request.seq)
        # As it came it is a slice of a whole frame, which would stay in memory for as long as this waits.
        request.raw = bytes(request.raw)
        self._lines.setdefault(queue, {}).setdefault(request.filter_id, {})[request] = None
        self._queues[request.session, request.seq] = (queue, request)
        if request.key:
            self._keys.setdefault(request.key, {})[request] = None
        heapq.heappush(self._deadlines, (deadline_s, next(self._counter), request))
        if len(self._deadlines) > 2 * len(self._queues) + STALE_DEADLINES_MAX:
            self._deadlines = [deadline for deadline in self._deadlines if self._is_waiting(deadline[2])]
            heapq.heapify(self._deadlines)

    def count_by_consumer(self) -> Counter[str]:
        """Count the waiting receives of each consumer, in all queues."""
        receives = [request.receive for _, request in self._queues.values()]
        return Counter(receive.consumer for receive in receives if receive is not None)

    def claim(self, queue: str, messages: int, filter_id: str = "") -> None:
        """Claim messages for a proposed receive, as many as it may take. `unclaim` as many when it is applied."""
        self._claimed[queue, filter_id] += messages

    def unclaim(self, queue: str, messages: int, filter_id: str = "") -> None:
        """Give back the claim of a proposed receive that was applied."""
        self._claimed[queue, filter_id] -= messages
        if self._claimed[queue, filter_id] <= 0:
            del self._claimed[queue, filter_id]

    def available(self, queue: str, ready: int, filter_id: str = "") -> int:
        """Return how many of a filter's ready messages are not claimed by a receive with the same filter."""
        return ready - self._claimed[queue, filter_id]

    def is_claimed(self, queue: str, filter_id: str = "") -> bool:
        """Whether a proposed receive with the same filter may still take something."""
        return (queue, filter_id) in self._claimed

    def wake(
        self, queue: str, ready: int, consumer: str = "", filter_id: str = "", limit: int = BATCH_MESSAGES_MAX
    ) -> list[GatewayRequest]:
        """Take from a line those who can be served with what is ready for it, and claim it for them.

        consumer: only this one may be served; empty: anybody. most: so many are served at a time.
        """
        line, woken = self._lines.get(queue, {}).get(filter_id), list[GatewayRequest]()
        while line and len(woken) < limit and self.available(queue, ready, filter_id) > 0:
            request = next(
                (r for r in line if not consumer or (r.receive is not None and r.receive.consumer == consumer)), None
            )
            if request is None:
                break
            self._remove(queue, request)
            receive = request.receive
            assert receive is not None, "only receives wait"
            self.claim(queue, receive.messages_max, filter_id)
            woken.append(request)
        return woken

    def pop_by_key(self, key: bytes) -> list[GatewayRequest]:
        """Take out those that are asked under an idempotency key, whose outcome is known now."""
        retries = list(self._keys.get(key, ()))
        for request in retries:
            queue, _ = self._queues[request.session, request.seq]
            self._remove(queue, request)
        return retries

    def take_all(self, queue: str) -> list[GatewayRequest]:
        """Take out every receive that waits for a queue."""
        waiting = [request for line in self._lines.get(queue, {}).values() for request in line]
        for request in waiting:
            self._remove(queue, request)
        return waiting

    def pop_timed_out(self, now_s: float) -> list[GatewayRequest]:
        """Take out those who have waited long enough and have nothing to hope for."""
        while self._deadlines and self._deadlines[0][0] <= now_s:
            request = heapq.heappop(self._deadlines)[2]
            if self._is_waiting(request):
                self._expired[request] = None
        timed_out = []
        for request in list(self._expired):
            queue, _ = self._queues[request.session, request.seq]
            if not self.is_claimed(queue, request.filter_id):
                self._remove(queue, request)
                timed_out.append(request)
        return timed_out

    def cancel(self, session: int, seq: int) -> bool:
        """Drop a receive whose consumer has gone. Returns whether it waited in a line."""
        found = self._queues.get((session, seq))
        if found is not None:
            self._remove(*found)
        return found is not None

    def forget_gateway(self, gateway: object) -> None:
        """Drop all receives of a gateway that has gone."""
        for queue, request in list(self._queues.values()):
            if request.gateway is gateway:
                self._remove(queue, request)

    def _is_waiting(self, request: GatewayRequest) -> bool:
        found = self._queues.get((request.session, request.seq))
        return found is not None and found[1] is request

    def _remove(self, queue: str, request: GatewayRequest) -> None:
        lines = self._lines[queue]
        del lines[request.filter_id][request]
        if not lines[request.filter_id]:
            del lines[request.filter_id]
        if not lines:
            del self._lines[queue]
        del self._queues[request.session, request.seq]
        if request.key:
            del self._keys[request.key][request]
            if not self._keys[request.key]:
                del self._keys[request.key]
        self._expired.pop(request, None)
