"""Lists a queue's messages by state, in bounded scans.

Leased and delayed messages are found through their timers, so a backlog of ready messages does not hide them. The other
states have no index in order of id: their scans read chunks, and report where to continue.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.block import StoredMessage
from trimaran.storage.limits import BATCH_MESSAGES_MAX, ID_END
from trimaran.storage.lookup import find_chunk, find_queue, read_messages, state_of
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import BrowseByState, Browsed, MessageSummary
from trimaran.storage.properties import decode_properties
from trimaran.storage.queries import final_states
from trimaran.storage.queries.messages import message_info
from trimaran.storage.queries.reason_types import reason_type
from trimaran.storage.queries.task_names import task_name
from trimaran.storage.records import DEAD, Chunk, Queue, Segment
from trimaran.storage.rules.redrive import is_dead_letter
from trimaran.storage.work import history

SCAN_COST_MAX = 500
"""Maximum timers and segments that one query reads: a few milliseconds."""
READ_BYTES_MAX = 1024 * 1024
"""Bytes of messages after which a query ends. A whole message is read to verify its checksum."""
EXCERPT_BYTES = 400
TIMED_STATES = ("leased", "delayed")

_Place = tuple[int, int]
"""A position in a listing: a due time (0 in listings by id) and a message id."""
_Step = tuple[_Place, int, Chunk | None]
"""A chunk, with the place at which a scan that has not read it yet resumes, and its id."""


def answer(state: State, query: BrowseByState) -> Browsed | Refused:
    """Return one page of messages, or as much of it as one scan finds."""
    if not (0 <= query.after_id < ID_END and 0 <= query.after_ms < ID_END and 0 < query.limit <= BATCH_MESSAGES_MAX):
        return Refused(MALFORMED)
    queue = find_queue(state, query.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    total = getattr(queue, query.state) if query.state else queue.ready + queue.leased + queue.delayed + queue.dead
    found: list[MessageSummary] = []
    last = None
    cost = 0
    bytes_left = READ_BYTES_MAX
    for resume, chunk_id, chunk in _steps(state, queue, query) if total else ():
        if cost >= SCAN_COST_MAX and resume != (query.after_ms, query.after_id):
            return Browsed(found, total, resume)
        cost += 1 if chunk is None else len(chunk.segments)
        if chunk is None:
            continue
        for segment, position in _selected(queue, query, resume[0], chunk_id, chunk):
            if len(found) >= query.limit or bytes_left <= 0:
                return Browsed(found, total, last)
            (stored,) = read_messages(state, chunk, position, position + 1)
            bytes_left -= stored.body_bytes
            last = resume[0], chunk_id + position
            if query.task is None or query.task == task_name(stored.body):
                found.append(_summary(state, queue, chunk_id, chunk, segment, position, stored))
            else:
                cost += 1
    return Browsed(found, total, None)


def _steps(state: State, queue: Queue, query: BrowseByState) -> Iterator[_Step]:
    if query.state in TIMED_STATES:
        return _by_due_time(state, queue, query)
    if query.oldest_first:
        return _oldest_first(state, queue, query.after_id)
    before = query.after_id or (_end_of_dead(state, queue) if query.state == "dead" else queue.next_id)
    return _newest_first(state, queue, before)


def _oldest_first(state: State, queue: Queue, after: int) -> Iterator[_Step]:
    found = find_chunk(state, queue, after + 1)
    for key, record in state.scan(keys.chunk_prefix(queue.number), keys.u64(after + 1 if found is None else found[0])):
        chunk_id = keys.read_u64(key[5:])
        yield (0, max(after, chunk_id - 1)), chunk_id, records.decode_chunk(record)


def _newest_first(state: State, queue: Queue, before: int) -> Iterator[_Step]:
    while found := state.floor(keys.chunk_prefix(queue.number), keys.u64(before - 1)):
        chunk_id = keys.read_u64(found[0][5:])
        yield (0, before), chunk_id, records.decode_chunk(found[1])
        before = chunk_id


def _end_of_dead(state: State, queue: Queue) -> int:
    """Return an id above all dead messages. They usually precede the backlog, which is then skipped."""
    left = queue.dead
    segments = (
        (chunk_id, segment)
        for _, chunk_id, chunk in _oldest_first(state, queue, 0)
        for segment in (chunk.segments if chunk is not None else ())
    )
    for chunk_id, segment in islice(segments, SCAN_COST_MAX):
        left -= segment.count if segment.due_ms == DEAD else 0
        if not left:
            return chunk_id + segment.first + segment.count
    return queue.next_id


def _by_due_time(state: State, queue: Queue, query: BrowseByState) -> Iterator[_Step]:
    found = find_chunk(state, queue, query.after_id + 1)
    number = keys.u32(queue.number)
    start = query.after_ms, query.after_id + 1 if found is None else found[0]
    own = _timers(state, keys.lane_prefix(keys.lane_of(keys.TIMER_CHUNK, number)), number, start)
    shared = _timers(state, keys.lane_prefix(keys.OLD_LANE), keys.TIMER_CHUNK + number, start)
    previous = None
    for timer in heapq.merge(own, shared):
        if timer != previous:  # a chunk may have the same timer in both lanes
            due_ms, chunk_id = previous = timer
            record = state.get(keys.chunk_key(queue.number, chunk_id)) if chunk_id else None
            resume = max((query.after_ms, query.after_id), (due_ms, max(0, chunk_id - 1)))
            yield resume, chunk_id, None if record is None else records.decode_chunk(record)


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
            due_ms = due_ms + (subject > marker)
            chunk_id = 0
        yield due_ms, chunk_id
        chunk_id += 1


def _selected(
    queue: Queue, query: BrowseByState, due_ms: int, chunk_id: int, chunk: Chunk
) -> Iterator[tuple[Segment, int]]:
    """Yield the messages of a chunk that belong to the listing and follow its start, as segments and positions."""
    is_timed = query.state in TIMED_STATES
    is_ascending = is_timed or query.oldest_first
    after = query.after_id if due_ms == query.after_ms else 0
    for segment in chunk.segments if is_ascending else reversed(chunk.segments):
        if _matches(queue, query, segment) and (not is_timed or segment.due_ms == due_ms):
            first = segment.first
            end = segment.first + segment.count
            if is_ascending:
                positions = range(max(first, after + 1 - chunk_id), end)
            else:
                positions = range(min(end, (after or ID_END) - chunk_id) - 1, first - 1, -1)
            yield from ((segment, position) for position in positions)


def _matches(queue: Queue, query: BrowseByState, segment: Segment) -> bool:
    if query.state and state_of(segment) != query.state:
        return False
    if query.reason_type is None and query.task is None and not query.source:
        return True
    return (
        segment.dead is not None
        and is_dead_letter(queue, segment)
        and query.source in ("", segment.dead.queue)
        and query.reason_type in (None, reason_type(segment.dead.reason))
    )


def _last_error(state: State, queue: Queue, message_id: int, found: tuple[int, Chunk, Segment]) -> str:
    if not found[2].attempts or found[2].due_ms == DEAD:
        return ""
    known = final_states.history_of(state, queue, message_id, found)
    for event in () if isinstance(known, Refused) else reversed(known.events):
        if event.what in (history.NACKED, history.LEASE_ENDED):
            return event.why if event.what == history.NACKED else "lease expired"
    return ""


def _summary(
    state: State, queue: Queue, chunk_id: int, chunk: Chunk, segment: Segment, position: int, stored: StoredMessage
) -> MessageSummary:
    try:
        is_binary = bool(stored.properties) and decode_properties(bytes(stored.properties)).binary
    except (msgspec.MsgspecError, UnicodeDecodeError):
        # The message was already garbled when it entered the Raft log.
        is_binary = True
    excerpt = None if is_binary else bytes(stored.body[:EXCERPT_BYTES]).decode(errors="ignore")
    error = _last_error(state, queue, chunk_id + position, (chunk_id, chunk, segment))
    return MessageSummary(message_info(chunk_id, chunk, segment, position), stored.body_bytes, excerpt, error)
