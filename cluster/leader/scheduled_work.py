"""Scheduled work: operations that the leader proposes on its own when they are due.

They expire leases and delays, advance redrives, fire schedules, index messages for filters, and dead-letter corrupt
messages. Only one operation of each kind is in flight at a time, because the next one depends on its result.
"""

from math import inf

import structlog

from trimaran.cluster.leader.filter_indexes import Indexing
from trimaran.cluster.leader.matching import Matching
from trimaran.cluster.leader.schedules import Occurrences
from trimaran.storage.base.protocols import State
from trimaran.storage.filters.budget import Resumable
from trimaran.storage.limits import TIMER_STEPS_MAX
from trimaran.storage.operations.entry import Operation, encode_item
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.redrive import StepRedrive
from trimaran.storage.operations.schedules import FireSchedule
from trimaran.storage.operations.settle import Nack
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.queries import redrive
from trimaran.storage.queries.summary import next_timer_ms
from trimaran.storage.work.backup import is_cluster_paused

_LINE = "redrives"
"""The line in which the search for the next redrive step waits for its turn (`cluster.leader.matching`)."""

_log = structlog.get_logger()


class ScheduledWork:
    """Tracks which scheduled work of one leader is due, and which is in flight."""

    def __init__(self, state: State, occurrences: Occurrences, indexing: Indexing, matching: Matching) -> None:
        self._state = state
        self._occurrences = occurrences
        self._indexing = indexing
        self._matching = matching
        self._running_timers = False
        self._redriving = False
        self._timers_run_ms = inf
        """The cluster time at which this leader last proposed `RunTimers`, or inf if it has never proposed one."""
        self._step: StepRedrive | None = None
        """The next redrive step, once the search has found it."""
        self._nacks: list[Nack] = []
        self._next_ms: float | None = None
        """Cached time at which the next work is due; None if it must be read from the state again."""

    def invalidate(self) -> None:
        """Drop the cached due time, because an entry was applied."""
        self._next_ms = None

    def work_added(self, due_ms: float) -> None:
        """Drop the cached due time if an entry has added earlier work."""
        if self._next_ms is not None and due_ms < self._next_ms:
            self._next_ms = None

    def dead_letter(self, nack: Nack) -> None:
        """Schedule corrupt messages to be dead-lettered.

        If this leader fails first, the next one finds them again after their lease has expired.
        """
        _log.error(
            "dead-lettering messages that are damaged on every replica",
            queue=nack.queue,
            ids=[claim.message_id for claim in nack.claims],
            remedy="send them again, and run trimaran doctor; if it reports no damage, test the nodes' memory",
        )
        self._nacks.append(nack)
        self._next_ms = None

    def start_searches(self, now_ms: int) -> None:
        """Start the searches for messages to index and to redrive, if they are due."""
        if now_ms < self.next_ms() or is_cluster_paused(self._state):
            return
        self._indexing.start_search()
        due_ms = None if self._redriving else redrive.next_step_ms(self._state)
        if due_ms is not None and due_ms <= now_ms and not self._matching.has_line(_LINE):
            self._matching.add(_LINE, self._find_redrive_step(now_ms))

    def _find_redrive_step(self, now_ms: int) -> Resumable[None]:
        self._step = redrive.next_step(self._state, now_ms, self._matching.budget)
        return
        yield

    def due(self, now_ms: int, blocked_reason: str) -> list[bytes]:
        """Return the encoded operations that are due to be proposed now.

        Once an operation has been returned, no further operation of the same kind is returned until `done` is called.
        `blocked_reason` says why schedules cannot send messages now. It is empty if schedules can send.
        """
        if now_ms < self.next_ms():
            return []
        self._next_ms = None
        if is_cluster_paused(self._state):
            return []
        items = [encode_item(0, 0, nack) for nack in self._nacks]
        self._nacks.clear()
        due_ms = None if self._running_timers else next_timer_ms(self._state, self._timers_run_ms)
        if due_ms is not None and due_ms <= now_ms:
            self._running_timers = True
            self._timers_run_ms = now_ms
            items.append(encode_item(0, 0, RunTimers(TIMER_STEPS_MAX)))
        items.extend(self._occurrences.due(now_ms, blocked_reason))
        if self._step is not None:
            items.append(encode_item(0, 0, self._step))
            self._step = None
            self._redriving = True
        items.extend(self._indexing.take_step())
        return items

    def next_ms(self) -> float:
        """Return the cluster time at which the next work is due: 0 for immediately, inf for never."""
        if self._next_ms is None:
            self._next_ms = self._find_next_ms()
        return self._next_ms

    def _find_next_ms(self) -> float:
        if is_cluster_paused(self._state):
            return inf
        dues_ms = (
            None if self._running_timers else next_timer_ms(self._state, self._timers_run_ms),
            None if self._redriving else redrive.next_step_ms(self._state),
            self._occurrences.next_ms(),
            0 if self._indexing.is_due or self._nacks else None,
        )
        return min((due_ms for due_ms in dues_ms if due_ms is not None), default=inf)

    def done(self, operation: Operation) -> None:
        """Record that a proposed operation has been applied."""
        if type(operation) is RunTimers:
            self._running_timers = False
        elif type(operation) is StepRedrive:
            self._redriving = False
        elif type(operation) is StepIndexing:
            self._indexing.done()
        elif type(operation) is FireSchedule:
            self._occurrences.done()
