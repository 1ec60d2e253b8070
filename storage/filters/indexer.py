"""Finds out which messages match the filters of consumers: at the leader, some in each tick. It proposes what it finds.

What comes, or was edited, is matched for all filter indexes of its queue; what was there before a filter index, for
that one, from the first message on. Whole chunks are proposed; what was found out of a part of one is kept here until
the rest is, and if that takes long, in the queue's record as well. Between any two filters a look may end, and goes on
there.
"""

from __future__ import annotations

from collections.abc import Iterator

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.block import StoredMessage
from trimaran.storage.filters.budget import READ_BYTES, Budget
from trimaran.storage.filters.compiler import compile_filter
from trimaran.storage.filters.conditions import FilterError
from trimaran.storage.filters.filter import Filter, MatchResult
from trimaran.storage.filters.subscriptions import MessageView
from trimaran.storage.limits import (
    INDEXING_BODY_BYTES_MAX,
    INDEXING_BYTES_MAX,
    INDEXING_MESSAGES_MAX,
    INDEXING_PASSES_MAX,
)
from trimaran.storage.lookup import read_messages
from trimaran.storage.operations.filter_indexes import Matched, StepIndexing
from trimaran.storage.records import Chunk, PartlyIndexed, Queue
from trimaran.storage.work.bitmaps import bits_of, bytes_of

FILTERS_MAX = 1024
"""Filters that are kept compiled."""
PARTLY_MAX = 1000
"""Chunks of which it is kept here how far looks came."""


class _OutOfBudgetError(Exception):
    """Enough was done for one tick."""


class _Allowance:
    """Budget of one look. Something is looked at in any case, so that looks come to an end."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._messages, self._bytes = INDEXING_MESSAGES_MAX, INDEXING_BYTES_MAX
        self._begun = self._is_first = False

    def read(self, size: int) -> None:
        """One more message, or run of messages, of so many bytes is to be read. Raises `_OutOfBudgetError`."""
        self._messages -= 1
        self._bytes -= size
        if self._begun and (self._messages < 0 or self._bytes < 0 or self._budget.is_spent):
            raise _OutOfBudgetError
        self._begun = True
        self._budget.spend(1 + size // READ_BYTES)
        self._is_first = True

    def match(self) -> None:
        """One more filter is to be put to the message that was read. Raises `_OutOfBudgetError`."""
        if self._budget.is_spent and not self._is_first:
            raise _OutOfBudgetError
        self._is_first = False

    def spend(self, steps: int) -> None:
        """That took so many steps."""
        self._budget.spend(steps)


class _Progress:
    """Progress in a chunk: it is matched up to a position, and there for the first `filters` of the filter indexes."""

    def __init__(self, chunk_id: int, index: int, filter_indexes: list[int]) -> None:
        self.chunk_id, self.index, self.filter_indexes = chunk_id, index, filter_indexes
        self.position = self.filters = self.looks = 0
        self.matches: dict[int, int] = {}
        self.given_up: dict[int, int] = {}

    @classmethod
    def known(cls, found: PartlyIndexed) -> _Progress:
        """Go on where an earlier leader was."""
        progress = cls(found.chunk_id, found.index, found.filter_indexes)
        progress.position, progress.given_up = found.position, dict(found.given_up)
        progress.matches = {number: bits_of(mine) for number, mine in found.matches.items()}
        return progress

    def record(self) -> PartlyIndexed:
        """Make the record of it that is written down."""
        before = (1 << self.position) - 1
        matches = {number: bytes_of(bits & before) for number, bits in self.matches.items()}
        return PartlyIndexed(
            self.chunk_id, self.index, self.filter_indexes, self.position, matches, dict(self.given_up)
        )

    def is_of(self, chunk_id: int, index: int, filter_indexes: list[int]) -> bool:
        """Whether that is what was looked at."""
        return (self.chunk_id, self.index, self.filter_indexes) == (chunk_id, index, filter_indexes)


class Indexer:
    """Looks at one queue after the other."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._last = 0
        """The queue that was looked at last."""
        self._progress: dict[tuple[int, bool], _Progress] = {}
        """The chunks in which looks ended, by queue, and whether they are new there."""
        self._filters: dict[int, Filter | None] = {}

    @property
    def is_due(self) -> bool:
        """Whether anything is to be indexed."""
        return self._state.first(keys.UNINDEXED) is not None and self._next_queue() is not None

    def next(self, budget: Budget) -> StepIndexing | None:
        """The next step, of the next queue in turn. None: there is nothing to do, or a large chunk needs more time."""
        queue = self._next_queue()
        if queue is None:
            return None
        self._last = queue.number
        allowance = _Allowance(budget)
        for partly in queue.partly_indexed:
            self._progress.setdefault((queue.number, partly.index > 0), _Progress.known(partly))
        behind = [filter_index.number for filter_index in queue.filter_indexes if filter_index.is_behind]
        matched: list[Matched] = []
        upto = 0
        looks = [(True, self._new(queue, allowance)), (False, self._old(queue, allowance))]
        if queue.indexing_step % 2:  # now one first, now the other: neither waits for the other to come to its end
            looks.reverse()
        try:
            for is_new, look in looks:
                for found, seen in look:
                    matched.extend(found)
                    upto = max(upto, seen)
                self._progress.pop((queue.number, is_new), None)
        except _OutOfBudgetError:
            pass
        progress = [known for is_new in (True, False) if (known := self._progress.get((queue.number, is_new)))]
        for known in progress:
            known.looks += 1
        if not (matched or upto or any(known.looks % INDEXING_PASSES_MAX == 0 for known in progress)):
            return None
        return StepIndexing(
            queue.number, queue.indexing_step, matched, behind, upto, [known.record() for known in progress]
        )

    def _next_queue(self) -> Queue | None:
        """The first queue after the last one in which there is something to be indexed."""
        for start, end in ((self._last + 1, 1 << 32), (0, self._last + 1)):
            while start < end:
                found = self._state.first(keys.UNINDEXED, keys.u32(start))
                if found is None or (number := keys.read_u32(found[0][1:5])) >= end:
                    break
                record = self._state.get(keys.queue_key(number))
                if record is not None and (queue := records.decode_queue(record)).filter_indexes:
                    return queue
                start = number + 1  # it was purged, or has no filter index any more: timers clean what is left
        return None

    def _new(self, queue: Queue, allowance: _Allowance) -> Iterator[tuple[list[Matched], int]]:
        """Match what has come, or was edited, for all filter indexes."""
        numbers = [filter_index.number for filter_index in queue.filter_indexes]
        for key, value in self._state.scan(keys.unindexed_prefix(queue.number), keys.u64(1)):
            chunk_id, index = keys.read_u64(key[5:]), keys.read_u64(value)
            chunk = records.decode_chunk(self._state.get(keys.chunk_key(queue.number, chunk_id)) or b"")
            yield [self._matched(queue, chunk_id, chunk, index, numbers, allowance)], 0

    def _old(self, queue: Queue, allowance: _Allowance) -> Iterator[tuple[list[Matched], int]]:
        """Match what was there before, for the filter indexes that lack it. Says each time up to which id that came."""
        behind = [filter_index for filter_index in queue.filter_indexes if filter_index.is_behind]
        if not behind:
            return
        since, end = min(each.indexed_id for each in behind), max(each.until_id for each in behind)
        for key, value in self._state.scan(keys.chunk_prefix(queue.number), keys.u64(since)):
            chunk_id = keys.read_u64(key[5:])
            if chunk_id >= end:
                break
            chunk, found = records.decode_chunk(value), list[Matched]()
            numbers = [each.number for each in behind if each.indexed_id <= chunk_id < each.until_id]
            if self._state.get(keys.unindexed_key(queue.number, chunk_id)) is not None:
                allowance.read(0)  # it is matched for all of them anyway
            else:
                found = [self._matched(queue, chunk_id, chunk, 0, numbers, allowance)]
            yield [each for each in found if each.matches or each.given_up], chunk_id + chunk.count
        yield [], end

    def _matched(
        self, queue: Queue, chunk_id: int, chunk: Chunk, index: int, numbers: list[int], allowance: _Allowance
    ) -> Matched:
        """Match a chunk. Raises `_OutOfBudgetError`, and goes on from there the next time."""
        name = (queue.number, index > 0)
        progress = self._progress.get(name)
        if progress is None or not progress.is_of(chunk_id, index, numbers):
            progress = _Progress(chunk_id, index, numbers)
        try:
            self._go_on(queue, chunk_id, chunk, progress, allowance)
        except _OutOfBudgetError:
            if progress.position or progress.filters:
                self._progress[name] = progress
            if len(self._progress) > PARTLY_MAX:
                del self._progress[next(iter(self._progress))]
            raise
        matches = {number: bytes_of(bits) for number, bits in progress.matches.items()}
        return Matched(chunk_id, chunk.count, index, matches, progress.given_up)

    def _go_on(self, queue: Queue, chunk_id: int, chunk: Chunk, progress: _Progress, allowance: _Allowance) -> None:
        """Match the rest of a chunk. Raises `_OutOfBudgetError` where that ends for now."""
        for at, part in _living(self._state, chunk, progress.position):
            if at > progress.position:  # those in between have gone
                progress.position, progress.filters = at, 0
            allowance.read(len(part.data))
            view = MessageView(part)
            for number in progress.filter_indexes[progress.filters :]:
                allowance.match()
                progress.filters += 1
                filter_ = self._filter(queue, number, allowance)
                if filter_ is None:
                    continue
                verdict = _judged(filter_, part, view)
                allowance.spend(verdict.steps)
                if verdict.matched:
                    progress.matches[number] = progress.matches.get(number, 0) | 1 << at
                if verdict.given_up:
                    progress.given_up[number] = chunk_id + at
            progress.position, progress.filters = at + 1, 0

    def _filter(self, queue: Queue, number: int, allowance: _Allowance) -> Filter | None:
        """The filter of a filter index; None if this version cannot read it: then it matches nothing."""
        if number not in self._filters:
            if len(self._filters) >= FILTERS_MAX:
                self._filters.clear()
            known = records.decode_consumer_filter(self._state.get(keys.filter_key(queue.number, number)) or b"")
            allowance.spend(len(known.filter))
            try:
                self._filters[number] = compile_filter(known.filter, known.filter_on)
            except FilterError:
                self._filters[number] = None
        return self._filters[number]


def _judged(filter_: Filter, part: StoredMessage, view: MessageView) -> MatchResult:
    if filter_.on == "body" and part.body_bytes > INDEXING_BODY_BYTES_MAX:
        return MatchResult(False, 1)
    return filter_.evaluate(view.fields(filter_))


def _living(state: State, chunk: Chunk, position: int) -> Iterator[tuple[int, StoredMessage]]:
    """The messages that a chunk still has, from a position on."""
    for segment in chunk.segments:
        first, end = max(position, segment.first), segment.first + segment.count
        if first < end:
            yield from enumerate(read_messages(state, chunk, first, end), first)
