"""Matching: puts messages to users' filters and patterns, a little in each tick, whoever asks for however much.

Work is done in pieces (`storage.filters.budget`), and waits in lines: one for each topic that is published to, one for
dry runs of a topic, one for what consumers' filters want, and so on. A tick has one budget for all. First in it comes
whose turn it is of those that wait, so that everybody gets on; then whoever has come since, since most need next to
nothing; then the others in turn. So much work delays only its own line.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from trimaran.storage.filters.budget import Budget, Resumable
from trimaran.storage.filters.subscriptions import MatchingTooLongError
from trimaran.storage.limits import MATCHING_STEPS_MAX

MATCHING_MS_MAX = 5
"""Time after which a tick begins no further piece. A piece is short: one message is put to one filter."""

TURNS = 4
"""Number of lines that can share a tick: a turn takes this part of its steps."""

TIMEOUT_S = 5.0
"""Longest time for one request. Its gateway waits longer, so that the user is told why nothing came of it."""

T = TypeVar("T")
RequestId = tuple[int, int]
"""Session and number of a gateway's request."""


class _Job(NamedTuple):
    pieces: Resumable[None]
    request_id: RequestId | None


class Matching:
    """The work of one leader. `budget` is what the piece that is being done may use."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._end_s = 0.0
        self.budget = Budget(0, lambda: self._monotonic() >= self._end_s)
        self._new: dict[str, deque[_Job]] = {}
        """Lines that have not had a turn yet, in order of arrival."""
        self._waiting: dict[str, deque[_Job]] = {}
        """The others, in order of turn."""
        self._jobs_per_request = Counter[RequestId]()
        """Counts the work in all lines for each request that a gateway waits for."""

    @property
    def is_due(self) -> bool:
        """Whether there is something to do."""
        return bool(self._new or self._waiting)

    def has_line(self, line: str) -> bool:
        """Whether anything waits in a line."""
        return line in self._new or line in self._waiting

    def add(self, line: str, pieces: Resumable[None], request_id: RequestId | None = None) -> None:
        """Have something done, behind what waits in the same line."""
        waiting = self._waiting.get(line) or self._new.setdefault(line, deque())
        waiting.append(_Job(pieces, request_id))
        if request_id is not None:
            self._jobs_per_request[request_id] += 1

    def cancel(self, request_id: RequestId) -> None:
        """Drop the work for a request for which nobody waits any more."""
        if not self._jobs_per_request.pop(request_id, 0):  # as of receives, which are cancelled by thousands
            return
        for lines in (self._new, self._waiting):
            for line, waiting in list(lines.items()):
                if any(job.request_id == request_id for job in waiting):
                    lines[line] = deque(job for job in waiting if job.request_id != request_id)
                    if not lines[line]:
                        del lines[line]

    def with_timeout(self, pieces: Resumable[T], arrived_s: float) -> Resumable[T]:
        """Do the same work, but raise `MatchingTooLongError` when the request that arrived then takes too long."""
        while True:
            try:
                next(pieces)
            except StopIteration as done:
                result: T = done.value
                return result
            if self._monotonic() > arrived_s + TIMEOUT_S:
                raise MatchingTooLongError
            yield

    def run(self) -> None:
        """Do what fits into a tick."""
        self._end_s = self._monotonic() + MATCHING_MS_MAX / 1000
        steps_left = MATCHING_STEPS_MAX
        if self._waiting:
            steps_left -= self._turn(self._waiting, steps_left)
        while self.is_due and steps_left > 0 and self._monotonic() < self._end_s:
            steps_left -= self._turn(self._new or self._waiting, steps_left)

    def _turn(self, lines: dict[str, deque[_Job]], steps_max: int) -> int:
        """Let the first of these lines have its turn. Returns the steps it took."""
        line = next(iter(lines))
        waiting, steps = lines.pop(line), min(steps_max, MATCHING_STEPS_MAX // TURNS)
        self.budget.left = steps
        while waiting:
            try:
                next(waiting[0].pieces)
            except StopIteration:
                self._done(waiting.popleft())
            if self.budget.is_spent:
                break
        if waiting:
            self._waiting[line] = waiting
        return max(1, steps - self.budget.left)

    def _done(self, job: _Job) -> None:
        if job.request_id is not None:
            self._jobs_per_request[job.request_id] -= 1
            if not self._jobs_per_request[job.request_id]:
                del self._jobs_per_request[job.request_id]
