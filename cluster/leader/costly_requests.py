"""Schedules costly requests round-robin by queue, so that a burst to one queue does not delay the other queues.

Entries are applied in log order. A cheap request therefore waits for every costly one that was proposed before it,
however short each tick is. To bound that delay, costly requests wait here, and at most two entries with such requests
are unapplied at a time. Requests that change the same queue keep their order.
"""

from collections import OrderedDict, deque

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.storage.limits import ENTRY_COST_MAX
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Extend, Nack
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.workflows.commands import Part

CHEAP_COST_MAX = ENTRY_COST_MAX // 8
"""The highest cost (`storage.operations.traits.Cost`) at which a request still counts as cheap."""

UNAPPLIED_ENTRIES_MAX = 2
"""Maximum number of unapplied entries with costly requests: one is replicated while the other is applied."""


class CostlyRequests:
    """The costly requests that are waiting for an entry, with their costs, in one FIFO line per queue."""

    def __init__(self) -> None:
        self._lines: OrderedDict[str, deque[tuple[GatewayRequest, int]]] = OrderedDict()
        self._unapplied: set[int] = set()

    @property
    def is_due(self) -> bool:
        """Whether the next entry may include costly requests."""
        return bool(self._lines) and len(self._unapplied) < UNAPPLIED_ENTRIES_MAX

    @property
    def next_bytes(self) -> int:
        """Bytes that the next entry should reserve for the costly request that is next in turn."""
        return len(next(iter(self._lines.values()))[0][0].raw) if self.is_due else 0

    def line_of(self, request: GatewayRequest, cost: int) -> str | None:
        """Return the line in which a request must wait, or None if it need not wait.

        A request waits if it is costly, or if a costly request to the same queue is already waiting.
        """
        if cost <= CHEAP_COST_MAX and not self._lines:
            return None
        operation = request.operation.inner
        if type(operation) is Transaction and operation.steps:
            operation = operation.steps[0]
        if not isinstance(operation, Send | Ack | Nack | Extend | Part):
            return None
        return operation.queue if cost > CHEAP_COST_MAX or operation.queue in self._lines else None

    def add(self, line: str, request: GatewayRequest, cost: int) -> None:
        """Append a request to its line."""
        self._lines.setdefault(line, deque()).append((request, cost))

    def cancel(self, session: int, seq: int) -> None:
        """Drop a request that its gateway has cancelled."""
        for name, line in list(self._lines.items()):
            for waiting in [each for each in line if (each[0].session, each[0].seq) == (session, seq)]:
                line.remove(waiting)
            if not line:
                del self._lines[name]

    def fill(self, entry: list[GatewayRequest], index: int, cost_left: int, bytes_left: int) -> None:
        """Append requests to the entry at `index`, taking them from the queues in turn.

        The first one may exceed `cost_left`. Otherwise a steady flow of cheap requests would starve it.
        """
        is_first = True
        if not self.is_due:
            return
        while self._lines:
            name, line = next(iter(self._lines.items()))
            request, cost = line[0]
            cost_left = cost_left - cost
            bytes_left = bytes_left - len(request.raw)
            if (entry and bytes_left < 0) or (not is_first and cost_left < 0):
                break
            is_first = False
            entry.append(request)
            self._unapplied.add(index)
            line.popleft()
            if line:
                self._lines.move_to_end(name)
            else:
                del self._lines[name]

    def applied(self, index: int) -> None:
        """Record that the entry at `index` was applied."""
        self._unapplied.discard(index)
