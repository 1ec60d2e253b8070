"""Long polling at the leader: holds the receives that are waiting for messages.

Nothing here enters the Raft log, so an idle poll costs only one small object. The receives of a queue wait in FIFO
*lines*: one for each filter, and one for receives without a filter, regardless of which node the consumer polls. A
proposed receive *claims* as many messages as it may take, until it is applied. One ready message therefore wakes
exactly one consumer per line.
"""

import heapq
from collections import Counter
from itertools import chain, count, islice
from math import inf

import msgspec

from trimaran.storage.limits import BATCH_MESSAGES_MAX
from trimaran.storage.operations.entry import Keyed, Operation
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.search import WaitingConsumer, WaitingList

WAITING_LOOKED_AT = 2000
"""Maximum receives that are read to list a queue's waiting consumers."""
WAITING_LISTED = 100
"""Maximum consumers in that list."""
STALE_DEADLINES_MAX = 1024
"""Number of obsolete deadlines, left behind by woken receives, that the heap may hold before it is rebuilt."""


class GatewayRequest(msgspec.Struct, eq=False):
    """An operation that a gateway is waiting for.

    `raw` is the encoded item as it was received, and `index` is the commit index at its arrival.
    """

    gateway: object
    session: int
    seq: int
    operation: Operation
    raw: bytes | memoryview
    arrived_s: float
    index: int
    next_id: int = 0
    """For a filtered receive whose wait has ended: the queue's next message id at that moment."""
    origin: GatewayRequest | None = None
    """For a publish whose targets have been filled in: the original request."""
    is_damaged: bool = False
    """Whether a message in the request does not match its checksum."""
    receive: Receive | None = None
    """The operation if it is a receive."""

    def __post_init__(self) -> None:
        if type(inner := self.operation.inner) is Receive:
            self.receive = inner

    @property
    def key(self) -> bytes:
        """The request's idempotency key, or empty if it has none."""
        return self.operation.key if type(self.operation) is Keyed else b""

    @property
    def filter_id(self) -> str:
        """The id of a receive's filter, or empty if it has none."""
        receive = self.receive
        return "" if receive is None else receive.filter_id


class Dispatcher:
    """The lines of waiting receives, and the messages that proposed receives have claimed."""

    def __init__(self) -> None:
        self._lines: dict[str, dict[str, dict[GatewayRequest, None]]] = {}
        self._queues: dict[tuple[int, int], tuple[str, GatewayRequest]] = {}
        self._keys: dict[bytes, dict[GatewayRequest, None]] = {}
        """Waiting receives that have an idempotency key, by that key."""
        self._deadlines: list[tuple[float, int, GatewayRequest]] = []
        self._counter = count()
        self._expired: dict[GatewayRequest, None] = {}
        """Receives past their deadline that still wait, because a proposed receive may not take all that it claimed."""
        self._claimed: Counter[tuple[str, str]] = Counter()
        """Claimed messages by queue and filter. Lines ignore each other's claims, so a consumer that asks for a
        thousand messages with a rarely matching filter does not block the others. At worst a consumer is woken for a
        message that another line has taken.
        """

    def __len__(self) -> int:
        return len(self._queues)

    @property
    def deadline_count(self) -> int:
        """Number of deadlines in the heap, including those of requests that no longer wait."""
        return len(self._deadlines)

    @property
    def next_deadline_s(self) -> float:
        """Monotonic time at which the next waiting receive times out, or inf if none is waiting."""
        return self._deadlines[0][0] if self._deadlines else inf

    def may_time_out(self, now_s: float) -> bool:
        """Whether `pop_timed_out` may return any receives."""
        return bool(self._expired) or self.next_deadline_s <= now_s

    def has_waiting_receives(self, queue: str) -> bool:
        """Whether any receive is waiting for the queue."""
        return queue in self._lines

    @property
    def queues(self) -> list[str]:
        """The queues for which receives are waiting."""
        return list(self._lines)

    def first_per_filter(self, queue: str) -> list[Receive]:
        """Return the first receive of each of the queue's lines."""
        first = [next(iter(line)).receive for line in self._lines.get(queue, {}).values()]
        return [receive for receive in first if receive is not None]

    def park(self, queue: str, request: GatewayRequest, deadline_s: float) -> None:
        """Make a receive wait until `deadline_s`. A receive that is resent on another connection replaces itself."""
        self.cancel(request.session, request.seq)
        # Copy, so that a waiting request does not keep its whole frame in memory.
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
        """Count the waiting receives of each consumer, across all queues."""
        receives = [request.receive for _, request in self._queues.values()]
        return Counter(receive.consumer for receive in receives if receive is not None)

    def waiting(self, queue: str, now_s: float) -> WaitingList:
        """Summarize a queue's waiting receives by consumer."""
        lines = self._lines.get(queue, {}).values()
        consumers = dict[str, WaitingConsumer]()
        for request in islice(chain.from_iterable(lines), WAITING_LOOKED_AT):
            receive = request.receive
            assert receive is not None, "only receives wait"
            found = consumers.setdefault(receive.consumer, WaitingConsumer(receive.consumer))
            found.receives += 1
            found.messages += receive.messages_max
            found.waited_ms = max(found.waited_ms, round(1000 * (now_s - request.arrived_s)))
            found.has_filter |= bool(receive.filter)
        listed = [consumers[name] for name in sorted(consumers)[:WAITING_LISTED]]
        return WaitingList(listed, sum(map(len, lines)) - sum(each.receives for each in listed))

    def claim(self, queue: str, messages: int, filter_id: str = "") -> None:
        """Claim as many messages as a proposed receive may take. Call `unclaim` once it is applied."""
        self._claimed[queue, filter_id] += messages

    def unclaim(self, queue: str, messages: int, filter_id: str = "") -> None:
        """Release the claim of a proposed receive that has been applied."""
        self._claimed[queue, filter_id] -= messages
        if self._claimed[queue, filter_id] <= 0:
            del self._claimed[queue, filter_id]

    def available(self, queue: str, ready: int, filter_id: str = "") -> int:
        """Return how many of a filter's ready messages are not claimed by a receive with the same filter."""
        return ready - self._claimed[queue, filter_id]

    def is_claimed(self, queue: str, filter_id: str = "") -> bool:
        """Whether a proposed receive with the same filter holds a claim."""
        return (queue, filter_id) in self._claimed

    def wake(
        self, queue: str, ready: int, consumer: str = "", filter_id: str = "", limit: int = BATCH_MESSAGES_MAX
    ) -> list[GatewayRequest]:
        """Remove and return the receives of a line that the `ready` messages can serve, and claim those messages.

        If `consumer` is given, only that consumer's receives are woken. At most `limit` receives are returned.
        """
        line = self._lines.get(queue, {}).get(filter_id)
        woken = list[GatewayRequest]()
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
        """Remove and return the receives with this idempotency key, whose outcome is now known."""
        retries = list(self._keys.get(key, ()))
        for request in retries:
            queue, _ = self._queues[request.session, request.seq]
            self._remove(queue, request)
        return retries

    def take_all(self, queue: str) -> list[GatewayRequest]:
        """Remove and return every receive that is waiting for a queue."""
        waiting = [*line for line in self._lines.get(queue, {}).values()]
        for request in waiting:
            self._remove(queue, request)
        return waiting

    def pop_timed_out(self, now_s: float) -> list[GatewayRequest]:
        """Remove and return the receives that are past their deadline and cannot get a claimed message."""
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
        """Drop a receive whose consumer has disconnected. Return whether it was waiting here."""
        found = self._queues.get((session, seq))
        if found is not None:
            self._remove(*found)
        return found is not None

    def forget_gateway(self, gateway: object) -> list[GatewayRequest]:
        """Remove and return all receives of a gateway."""
        found = [(queue, request) for queue, request in self._queues.values() if request.gateway is gateway]
        for queue, request in found:
            self._remove(queue, request)
        return [request for _, request in found]

    def has_copy(self, request: GatewayRequest) -> bool:
        """Whether a receive with this request's id is waiting."""
        return (request.session, request.seq) in self._queues

    def has_consumer(self, queue: str, consumer: str) -> bool:
        """Whether a receive of this consumer is waiting for the queue."""
        receives = (request.receive for line in self._lines.get(queue, {}).values() for request in line)
        return any(receive is not None and receive.consumer == consumer for receive in receives)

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
