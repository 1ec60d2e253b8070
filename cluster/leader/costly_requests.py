"""Costly requests take turns by queue, so that a burst of them to one queue does not delay the other queues.

Entries are applied in the order of the log. A cheap request therefore waits for every costly one that was proposed
before it, however short each tick is. So costly requests wait here, and only two entries with such requests are
unapplied at a time. Requests that change the same queue keep their order.
"""

from __future__ import annotations

from collections import OrderedDict, deque

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.storage.limits import ENTRY_COST_MAX
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Extend, Nack
from trimaran.storage.operations.transactions import Transaction

CHEAP_COST_MAX = ENTRY_COST_MAX // 8
"""The highest cost (`storage.operations.checks.cost_of`) of a request that needs no turn."""

UNAPPLIED_ENTRIES_MAX = 2
"""Unapplied entries with costly requests: one is replicated while the other is applied."""


class CostlyRequests:
    """The costly requests that wait for an entry, each with its cost, in a line for each queue."""

    def __init__(self) -> None:
        self._lines: OrderedDict[str, deque[tuple[GatewayRequest, int]]] = OrderedDict()
        self._unapplied: set[int] = set()

    @property
    def is_due(self) -> bool:
        """Whether the next entry may take requests from here."""
        return bool(self._lines) and len(self._unapplied) < UNAPPLIED_ENTRIES_MAX

    @property
    def next_bytes(self) -> int:
        """The bytes that the next entry should leave free for the request whose turn it is."""
        return len(next(iter(self._lines.values()))[0][0].raw) if self.is_due else 0

    def line_of(self, request: GatewayRequest, cost: int) -> str | None:
        """Name the line in which a request must wait: it is costly, or follows one that is. None: it need not wait."""
        if cost <= CHEAP_COST_MAX and not self._lines:
            return None
        operation = request.inner
        if type(operation) is Transaction and operation.steps:
            operation = operation.steps[0]
        if not isinstance(operation, Send | Ack | Nack | Extend):
            return None
        return operation.queue if cost > CHEAP_COST_MAX or operation.queue in self._lines else None

    def add(self, line: str, request: GatewayRequest, cost: int) -> None:
        """Put a request at the end of its line."""
        self._lines.setdefault(line, deque()).append((request, cost))

    def cancel(self, session: int, seq: int) -> None:
        """Drop a request for which its gateway no longer waits."""
        for name, line in list(self._lines.items()):
            for waiting in [each for each in line if (each[0].session, each[0].seq) == (session, seq)]:
                line.remove(waiting)
            if not line:
                del self._lines[name]

    def fill(self, entry: list[GatewayRequest], index: int, cost_left: int, bytes_left: int) -> None:
        """Append requests to the entry at `index`, from the queues in turn.

        The first one may exceed `cost_left`: otherwise a steady flow of cheap requests would keep it out.
        """
        is_first = True
        if not self.is_due:
            return
        while self._lines:
            name, line = next(iter(self._lines.items()))
            request, cost = line[0]
            cost_left, bytes_left = cost_left - cost, bytes_left - len(request.raw)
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
        """Note that an entry was applied."""
        self._unapplied.discard(index)
