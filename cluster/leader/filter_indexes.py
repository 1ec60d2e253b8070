"""The leader's part in filter indexes: it finds out what matches, and lets an empty receive wait for that."""

from __future__ import annotations

import msgspec

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.leader.matching import Matching
from trimaran.storage.base.protocols import State
from trimaran.storage.filters.budget import Resumable
from trimaran.storage.filters.indexer import Indexer
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.entry import Keyed, encode_item
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.receive import Received
from trimaran.storage.queries.queues import is_unindexed
from trimaran.storage.rules.filter_indexes import find_filter_index

_LINE = "indexing"
"""The line in which this work waits for its turn (`cluster.leader.matching`)."""

WAIT_S = 1.0
"""Time for which a receive with a filter waits beyond its own while earlier messages are still being indexed."""


class Indexing:
    """The leader's part in it. One step is under way at a time."""

    def __init__(self, state: State, matching: Matching) -> None:
        self._state, self._matching = state, matching
        self._indexer = Indexer(state)
        self._found: StepIndexing | None = None
        self._is_in_flight = False

    @property
    def is_due(self) -> bool:
        """Whether there is something to look at."""
        return not self._is_in_flight and self._indexer.is_due

    def start_search(self) -> None:
        """Have the next step looked for, if there is one and none is under way."""
        if self.is_due and not self._matching.has_line(_LINE):
            self._matching.add(_LINE, self._search())

    def _search(self) -> Resumable[None]:
        self._found = self._indexer.next(self._matching.budget)
        return
        yield

    def take_step(self) -> list[bytes]:
        """The step that was found, as an item to propose."""
        if self._found is None:
            return []
        found, self._found, self._is_in_flight = self._found, None, True
        return [encode_item(0, 0, found)]

    def done(self) -> None:
        """The step that was under way was taken, or is somebody else's concern by now."""
        self._is_in_flight = False

    def log_item(self, request: GatewayRequest) -> bytes | memoryview:
        """A request as it is logged: the number of a filter index takes the place of the filter, if it is known."""
        receive = request.receive
        if receive is None or not receive.filter:
            return request.raw
        queue = find_queue(self._state, receive.queue)
        filter_index = None if queue is None else find_filter_index(self._state, queue, receive)
        if filter_index is None:
            return request.raw
        short = msgspec.structs.replace(receive, filter="", filter_index=filter_index.number)
        original = request.operation
        operation = msgspec.structs.replace(original, operation=short) if type(original) is Keyed else short
        return encode_item(request.session, request.seq, operation)

    def is_behind(self, request: GatewayRequest) -> bool:
        """Whether messages that were there when a receive's time was over are still to be put to its filter."""
        receive = request.receive
        if receive is None or not receive.filter:
            return False
        if not request.next_id:
            queue = find_queue(self._state, receive.queue)
            request.next_id = 1 if queue is None else queue.next_id
        return is_unindexed(self._state, receive, request.next_id)

    def empty_outcome(self, request: GatewayRequest) -> Received:
        """Return the empty outcome for a receive whose time is over."""
        receive = request.receive
        assert receive is not None
        queue = find_queue(self._state, receive.queue) if receive.filter else None
        filter_index = None if queue is None else find_filter_index(self._state, queue, receive)
        timed_out_id = 0 if filter_index is None else filter_index.timed_out_id
        return Received(receive.token, 0, [], self.is_behind(request), timed_out_id)
