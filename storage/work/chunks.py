"""Open chunks: chunks that an entry is modifying. Each keeps its queue's derived state consistent:

    with work.chunk(queue, chunk_id) as chunk:
        …  # change chunk.segments

On exit, the queue's counts, the ready marks, the timers and the chunk's group are updated to match the segments.
Repeatedly requeued messages move to a separate chunk (`storage.work.splits`), and an empty chunk is removed.
"""

import msgspec

from trimaran.storage import keys
from trimaran.storage.keys import PRESENT
from trimaran.storage.levels import LIFETIMES_LEVEL, WORK_WARNINGS_LEVEL
from trimaran.storage.records import DEAD, Chunk, Queue, Segment
from trimaran.storage.work import batch_starts, bitmaps, history, lifetimes, losses, origins, splits, workflow_steps
from trimaran.storage.work.interfaces import Work
from trimaran.storage.work.segments import NO_MESSAGES, Tally, message_sizes, tally

_NO_MARKS: frozenset[int] = frozenset()


class OpenChunk:
    """A decoded chunk of an existing queue. See the module docstring."""

    __slots__ = ("_marked", "id", "is_changed", "queue", "record", "returned", "segments", "tally", "work")

    def __init__(self, work: Work, queue: Queue, chunk_id: int, record: Chunk, counted: Tally) -> None:
        self.work = work
        self.queue = queue
        self.id = chunk_id
        self.record = record
        self.segments = record.segments
        self.tally = counted
        """The chunk's messages as the queue's counts, marks and timers currently reflect them."""
        self._marked = _NO_MARKS
        """The filter indexes in which the chunk has a ready mark."""
        self.is_changed = False
        """Whether the record must be written at the end of the entry."""
        self.returned: list[Segment] = []
        """Segments that were released from a lease since the last `reconcile`."""

    def __enter__(self) -> OpenChunk:
        return self

    def __exit__(self, error: object, _: object, __: object) -> None:
        if error is None:
            self.reconcile()

    def reconcile(self) -> None:
        """Requeue released messages and update the derived state, as leaving the `with` block does."""
        if self.returned:
            splits.requeue_returned(self)
        else:
            self.update()

    def update(self, *, keeps_history: bool = False) -> None:
        """Update the queue's counts, the marks and the timers to match the segments. Remove the chunk if it is empty.

        No other code maintains this derived state.
        """
        work = self.work
        queue = self.queue
        record = self.record
        before = self.tally
        after = self.tally = tally(self.segments)
        queue.ready += after.ready - before.ready
        if after.ready > before.ready or (after.leased < before.leased and queue.settings.limits_leases):
            work.more_ready.add(queue.name)
        queue.leased += after.leased - before.leased
        queue.delayed += after.delayed - before.delayed
        queue.dead += after.dead - before.dead
        if record.extras is not None and record.extras.grouped:
            work.group(queue, record.extras.group).count(self.id, before, after)
        elif after.ready and not before.ready:
            work.state.put(keys.ready_key(queue.number, record.rank, self.id, record.place), PRESENT)
        elif before.ready and not after.ready:
            work.state.delete(keys.ready_key(queue.number, record.rank, self.id, record.place))
        if before.dues != after.dues:
            subject = keys.chunk_subject(queue.number, self.id)
            for due_ms in sorted(before.dues - after.dues):
                work.cancel_timer(due_ms, keys.TIMER_CHUNK, subject)
            for due_ms in sorted(after.dues - before.dues):
                work.set_timer(due_ms, keys.TIMER_CHUNK, subject)
        if record.matches is not None:
            self._mark_matches()
        if self.segments:
            self.is_changed = True
            if record.extras is not None and record.extras.key and (before is NO_MESSAGES or before.dead != after.dead):
                workflow_steps.changed(self)
            if lifetimes.may_be_over(self) and work.level >= LIFETIMES_LEVEL:
                lifetimes.schedule_check(self)
        else:
            if queue.unindexed:
                self.set_indexed()
            if work.tails.get(queue.number) == self.id:
                del work.tails[queue.number]
            if not keeps_history:
                history.chunk_gone(work, queue, self.id)
            work.forget_chunk(queue.number, self.id, record)

    def drop(self, segment: Segment, event: str) -> None:
        """Remove the messages of a segment. `event` is the cause, from `storage.work.history`."""
        if self.record.extras is not None and self.record.extras.key:
            workflow_steps.removed(self, segment, event)
        is_lost = event in (history.EXPIRED, history.DROPPED) and segment.due_ms != DEAD
        if is_lost and self.work.level >= WORK_WARNINGS_LEVEL:
            losses.add(self.work.state, self.queue, segment.count, self.work.now_ms)
        if segment.due_ms == DEAD and event in (history.EXPIRED, history.CANCELLED):
            batch_starts.note_removed_dead(self.work.state, self.queue, self.id + segment.first, segment.count, event)
        self.queue.bytes -= sum(message_sizes(self.record, segment.first, segment.count))
        if self.work.removed is not None and event != history.MOVED:
            origin = origins.of_segment(self.work.state, self.queue, self.id, self.record, segment)
            self.work.removed.update((origin.queue, origin.message_id + at) for at in range(segment.count))
        self.work.record_ended(self.queue, self.id + segment.first, segment.count)
        self.segments.remove(segment)

    @property
    def is_grouped(self) -> bool:
        """Whether a group controls the delivery of the messages."""
        return self.record.extras is not None and self.record.extras.grouped

    def set_grouped(self, *, is_grouped: bool) -> None:
        """Make the chunk join its group, or leave it. A group's mark can have the same key as the chunk's own."""
        record = self.record
        assert record.extras is not None
        state = self.work.state
        mark = keys.ready_key(self.queue.number, record.rank, self.id, record.place)
        group = self.work.group(self.queue, record.extras.group)
        record.extras = msgspec.structs.replace(record.extras, grouped=is_grouped)
        self.is_changed = True
        if is_grouped:
            if self.tally.ready:
                state.delete(mark)
            group.count(self.id, NO_MESSAGES, self.tally)
        else:
            group.count(self.id, self.tally, NO_MESSAGES)
            if self.tally.ready:
                state.put(mark, PRESENT)

    def remove_for_split(self) -> None:
        """Remove the chunk so that its messages can be added again as several chunks. Its history is kept."""
        self.segments.clear()
        self.update(keeps_history=True)

    def set_rank(self, rank: int) -> None:
        """Move the chunk's marks to another rank. The ready mark of a grouped chunk belongs to its group, and stays."""
        record = self.record
        state = self.work.state
        number = self.queue.number
        if record.matches is not None:
            self._mark_matches()
        has_mark = self.tally.ready and not self.is_grouped
        for each in sorted(self._marked):
            state.delete(self._match_key(each))
        if has_mark:
            state.delete(keys.ready_key(number, record.rank, self.id, record.place))
        record.rank = rank
        for each in sorted(self._marked):
            state.put(self._match_key(each), PRESENT)
        if has_mark:
            state.put(keys.ready_key(number, rank, self.id, record.place), PRESENT)

    # --- filter indexes ---

    @property
    def unindexed_since(self) -> int:
        """The log index since which the chunk awaits indexing; 0 if it is indexed."""
        queue = self.queue
        found = self.work.state.get(keys.unindexed_key(queue.number, self.id)) if queue.unindexed else None
        return 0 if found is None else keys.read_u64(found)

    def set_indexed(self) -> None:
        """Record that the chunk no longer awaits indexing."""
        if self.unindexed_since:
            self.work.state.delete(keys.unindexed_key(self.queue.number, self.id))
            self.queue.unindexed -= 1

    def load_marks(self) -> None:
        """Compute the filter indexes in which the chunk is marked."""
        self._marked = bitmaps.marked(self.record)

    def _mark_matches(self) -> None:
        """Mark the chunk in exactly the filter indexes that match one of its ready messages."""
        record = self.record
        live = {filter_index.number for filter_index in self.queue.filter_indexes}
        if record.matches is not None and not live.issuperset(record.matches):
            record.matches = {number: bitmap for number, bitmap in record.matches.items() if number in live} or None
        before = self._marked
        after = bitmaps.marked(record)
        for number in sorted(before - after):
            self.work.state.delete(self._match_key(number))
        for number in sorted(after - before):
            self.work.state.put(self._match_key(number), PRESENT)
        self._marked = after

    def _match_key(self, filter_number: int) -> bytes:
        record = self.record
        return keys.filter_ready_key(self.queue.number, filter_number, record.rank, self.id, record.place)
