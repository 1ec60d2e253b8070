"""Lists a queue's messages by state, in bounded scans.

Leased and delayed messages are found through their timers, so a backlog of ready messages does not hide them. The other
states have no index in order of id: their scans read chunks, and report where to continue.
"""

import heapq
from collections.abc import Iterator
from itertools import islice

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.block import join
from trimaran.storage.levels import read_level
from trimaran.storage.limits import BATCH_MESSAGES_MAX, ID_END
from trimaran.storage.lookup import find_chunk, find_queue, segments_after, state_of
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import BrowseByState, Browsed, CountRetries, RetryCount
from trimaran.storage.queries.boundaries import state_entered_ms
from trimaran.storage.queries.due_segments import DueSegments
from trimaran.storage.queries.message_summaries import Located, Page, is_nacked, is_retrying
from trimaran.storage.queries.reason_types import reason_type
from trimaran.storage.queries.task_names import Call
from trimaran.storage.records import DEAD, NO_EXTRAS, Chunk, Queue, Segment
from trimaran.storage.rules.redrive import is_dead_letter

SCAN_COST_MAX = 500
"""Maximum timers and segments that one query reads: a few milliseconds."""
TIMED_STATES = ("leased", "delayed")

_Place = tuple[int, int]
"""A position in a listing: a due time (0 in listings by id) and a message id."""
_Step = tuple[_Place, int, Chunk | None, list[Segment]]
"""The place at which a scan resumes if it ends before this step, a chunk's id, the chunk, and the segments to visit."""


def answer(state: State, query: BrowseByState) -> tuple[Browsed | Refused, bytes]:
    """Return one page of messages, or as much of it as one scan finds, and the block of their bodies."""
    if not (0 <= query.after_id < ID_END and 0 <= query.after_ms < ID_END and 0 < query.limit <= BATCH_MESSAGES_MAX):
        return Refused(MALFORMED), b""
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND), b""
    page = Page(state, queue, with_bodies=query.with_bodies)
    total = getattr(queue, query.state) if query.state else queue.ready + queue.leased + queue.delayed + queue.dead
    resume = _fill(page, state, queue, query) if total else None
    return page.outcome(total, resume), join(page.bodies)


def _fill(page: Page, state: State, queue: Queue, query: BrowseByState) -> _Place | None:
    """Add the matching messages to `page`. Return where the next scan resumes, or None at the end."""
    start = query.after_ms, query.after_id
    last = None
    cost = 0
    due = DueSegments(state, queue)
    for resume, chunk_id, chunk, segments in _steps(state, queue, query, due):
        if (cost >= SCAN_COST_MAX or due.is_spent) and resume != start:
            return resume
        cost += len(segments) or 1
        if chunk is None or query.group not in ("", (chunk.extras or NO_EXTRAS).group):
            continue
        for segment, position in _selected(state, queue, query, resume[0], chunk_id, segments):
            if len(page.messages) >= query.limit or page.bytes_left <= 0:
                return last
            message = Located(chunk_id, chunk, segment, chunk_id + position)
            stored, call = page.read(message)
            last = resume[0], message.message_id
            if _matches_call(query, segment, call) and (
                query.as_of_ms is None
                or state_entered_ms(state, queue, chunk_id, chunk, segment, position) <= query.as_of_ms
            ):
                page.add(message, stored, call)
    return None


def count_retries(state: State, query: CountRetries) -> RetryCount | Refused:
    """Count the messages that wait for a retry, by scanning a limited number of a queue's delayed messages.

    A message that was nacked can be recognized without reading its body. But some task libraries retry a task by
    sending a new, delayed message. To find those retries, the scan reads the body of each delayed message that was not
    nacked.
    """
    if not (0 <= query.after_id < ID_END and 0 <= query.after_ms < ID_END):
        return Refused(MALFORMED)
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    delayed = BrowseByState(query.queue, "delayed", after_ms=query.after_ms, after_id=query.after_id)
    page = Page(state, queue)
    last = query.after_ms, query.after_id
    count = 0
    cost = 0
    due = DueSegments(state, queue)
    for resume, chunk_id, chunk, segments in _by_due_time(state, queue, delayed, due) if queue.delayed else ():
        if (cost >= SCAN_COST_MAX or due.is_spent) and resume != (query.after_ms, query.after_id):
            return RetryCount(count, resume)
        cost += len(segments) or 1
        if chunk is None:
            continue
        for segment, position in _selected(state, queue, delayed, resume[0], chunk_id, segments):
            if page.bytes_left <= 0:
                return RetryCount(count, last)
            call = None
            if not is_nacked(segment):
                _, call = page.read(Located(chunk_id, chunk, segment, chunk_id + position))
            count += is_retrying(segment, call)
            last = resume[0], chunk_id + position
    return RetryCount(count, None)


def _steps(state: State, queue: Queue, query: BrowseByState, due: DueSegments) -> Iterator[_Step]:
    if query.state in TIMED_STATES:
        return _by_due_time(state, queue, query, due)
    if query.oldest_first:
        return _oldest_first(state, queue, query.after_id)
    before = query.after_id or (_end_of_dead(state, queue) if query.state == "dead" else queue.next_id)
    return _newest_first(state, queue, before)


def _oldest_first(state: State, queue: Queue, after: int) -> Iterator[_Step]:
    found = find_chunk(state, queue, after + 1)
    for key, record in state.scan(keys.chunk_prefix(queue.number), keys.u64(after + 1 if found is None else found[0])):
        chunk_id = keys.read_u64(key[5:])
        chunk = records.decode_chunk(record)
        yield (0, max(after, chunk_id - 1)), chunk_id, chunk, chunk.segments


def _newest_first(state: State, queue: Queue, before: int) -> Iterator[_Step]:
    while found := state.floor(keys.chunk_prefix(queue.number), keys.u64(before - 1)):
        chunk_id = keys.read_u64(found[0][5:])
        chunk = records.decode_chunk(found[1])
        yield (0, before), chunk_id, chunk, chunk.segments
        before = chunk_id


def _end_of_dead(state: State, queue: Queue) -> int:
    """Return an id above all dead messages. They usually precede the backlog, which is then skipped."""
    left = queue.dead
    for chunk_id, _, segment in islice(segments_after(state, queue, 0), SCAN_COST_MAX):
        left -= segment.count if segment.due_ms == DEAD else 0
        if not left:
            return chunk_id + segment.first + segment.count
    return queue.next_id


def _by_due_time(state: State, queue: Queue, query: BrowseByState, due: DueSegments) -> Iterator[_Step]:
    found = find_chunk(state, queue, query.after_id + 1)
    number = keys.u32(queue.number)
    start = query.after_ms, query.after_id + 1 if found is None else found[0]
    own = _timers(state, keys.lane_prefix(keys.lane_of(keys.TIMER_CHUNK, number)), number, start)
    shared = _timers(state, keys.lane_prefix(keys.OLD_LANE), keys.TIMER_CHUNK + number, start)
    previous = None
    for timer in heapq.merge(own, shared):
        if timer != previous:  # a chunk may have the same timer in both lanes
            due_ms, chunk_id = previous = timer
            chunk, segments = due.at(due_ms, chunk_id)
            resume = max((query.after_ms, query.after_id), (due_ms, max(0, chunk_id - 1)))
            yield resume, chunk_id, chunk, segments


def _timers(state: State, prefix: bytes, marker: bytes, start: _Place) -> Iterator[_Place]:
    """Yield the due time and the chunk id of a lane's timers whose subject begins with `marker`, from `start` on.

    Level-7 timers share one lane. Each seek past the timers of others yields the time reached, with the chunk id 0.
    """
    due_ms, chunk_id = start
    while found := state.first(prefix, keys.u64(due_ms) + marker + keys.u64(chunk_id)):
        rest = found[0][len(prefix) :]
        due_ms = keys.read_u64(rest[:8])
        subject = rest[8:]
        if subject.startswith(marker):
            chunk_id = keys.read_u64(subject[len(marker) :])
        else:
            if subject > marker:  # no more timers with `marker` are due at `due_ms`, so try the next millisecond
                due_ms += 1
            chunk_id = 0
        yield due_ms, chunk_id
        chunk_id += 1


def _selected(
    state: State, queue: Queue, query: BrowseByState, due_ms: int, chunk_id: int, segments: list[Segment]
) -> Iterator[tuple[Segment, int]]:
    """Yield the messages of `segments` that belong to the listing and follow its start, as segments and positions."""
    is_ascending = query.state in TIMED_STATES or query.oldest_first
    after = query.after_id if due_ms == query.after_ms else 0
    for segment in segments if is_ascending else reversed(segments):
        if _matches(state, queue, query, segment):
            first = segment.first
            end = segment.first + segment.count
            if is_ascending:
                positions = range(max(first, after + 1 - chunk_id), end)
            else:
                positions = range(min(end, (after or ID_END) - chunk_id) - 1, first - 1, -1)
            yield from ((segment, position) for position in positions)


def _matches(state: State, queue: Queue, query: BrowseByState, segment: Segment) -> bool:
    if query.state and state_of(segment) != query.state:
        return False
    if query.reason_type is None and not query.source and (query.task is None or not query.dead_only):
        return True
    return (
        segment.dead is not None
        and is_dead_letter(queue, segment)
        and query.source in ("", segment.dead.queue)
        and (query.reason_type is None or query.reason_type == reason_type(segment.dead.reason, read_level(state)))
    )


def _matches_call(query: BrowseByState, segment: Segment, call: Call | None) -> bool:
    if query.task is not None and query.task != ("" if call is None else call.name):
        return False
    return query.is_retrying is None or query.is_retrying == is_retrying(segment, call)
