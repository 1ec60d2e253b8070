"""Message histories.

By default, only events that explain failures are recorded. They are kept while the chunk has messages, and for another
day if any message ended without an ack. Nothing is written for messages that succeed, so a message that was removed
without a recorded event is known to have been acked. With `history_ms`, all events are recorded and kept for that time.

Consumer notes are kept as long as the history of their chunk, and create one if necessary (`storage.work.notes`).

Histories are bounded. The oldest events beyond `EVENTS_MAX` in a chunk are dropped. So are the oldest histories of
removed chunks, once they and the notes exceed `NOTES_BYTES_MAX`. *Bare* histories, which have no notes, are listed
separately and go first, so that a flood of expiries cannot displace results. Queries never infer an ack from missing
data, because both kinds of loss are recorded.
"""

from trimaran.storage import keys, records
from trimaran.storage.keys import PRESENT
from trimaran.storage.levels import HISTORY_SPACE_LEVEL
from trimaran.storage.limits import (
    BARE_HISTORIES_KEPT,
    EVENTS_MAX,
    HISTORIES_MAX,
    HISTORY_BYTES,
    HISTORY_MS,
    NOTES_BYTES_MAX,
)
from trimaran.storage.records import Event, History, Note, NoteWithSender, Queue, Segment
from trimaran.storage.work import notes, tracebacks
from trimaran.storage.work.interfaces import ChunkHandle, Work

LEASED = "leased"
ACKED = "acked"
NACKED = "nacked"
LEASE_ENDED = "lease_ended"
DEAD = "dead"
MOVED = "moved"
ARRIVED = "came"
CHANGED = "changed"
CANCELLED = "cancelled"
EXPIRED = "expired"
DROPPED = "dropped"
REDRIVEN = "redriven"
UNDONE = "undone"

EVENTS = (
    LEASED,
    ACKED,
    NACKED,
    LEASE_ENDED,
    DEAD,
    MOVED,
    ARRIVED,
    CHANGED,
    CANCELLED,
    EXPIRED,
    DROPPED,
    REDRIVEN,
    UNDONE,
)
"""Every kind of event that can follow the send of a message."""

QUEUE_EVENTS = frozenset({MOVED, ARRIVED, REDRIVEN, UNDONE})
"""Events whose `who` is a queue: the destination or the source of a move."""

FINAL_EVENTS = frozenset({ACKED, MOVED, CANCELLED, EXPIRED, DROPPED})
"""Events that remove a message from its queue."""

_ROUTINE_EVENTS = frozenset({LEASED, ACKED})
"""Events that every successful message has."""


def note(
    chunk: ChunkHandle, first: int, count: int, what: str, who: str = "", why: str = "", message_id: int = 0
) -> None:
    """Record an event for messages of a chunk. Routine events are recorded only if the queue has `history_ms`."""
    work = chunk.work
    queue = chunk.queue
    if what in _ROUTINE_EVENTS and not queue.settings.history_ms:
        return
    history = _open(chunk)
    history.events.append(Event(first, count, work.now_ms, what, who, why, message_id))
    if len(history.events) > EVENTS_MAX:
        least = next((place for place, event in enumerate(history.events) if event.what not in FINAL_EVENTS), 0)
        del history.events[least]
        history.forgotten += 1


def store_notes(chunk: ChunkHandle, segment: Segment, texts: dict[int, str], *, is_acked: bool) -> None:
    """Store a consumer's notes on the messages of a segment, as far as space allows. `texts` is keyed by message id."""
    work = chunk.work
    queue = chunk.queue
    start = chunk.id + segment.first
    left = [message_id for message_id in range(start, start + segment.count) if message_id in texts]
    if left:
        _open(chunk)  # notes are deleted with the history, so one must exist
    acked_ms = work.now_ms if is_acked else 0
    sender = chunk.record.sender
    for message_id in left:
        while queue.notes_bytes >= NOTES_BYTES_MAX and work.forgets_left > 0:
            oldest = _oldest(work, queue, is_bare=False)
            if oldest is None:
                break
            _forget(work, queue, oldest)
            work.forgets_left -= 1
        if queue.notes_bytes < NOTES_BYTES_MAX:
            text = texts[message_id]
            record = NoteWithSender(text, acked_ms, sender) if sender else Note(text, acked_ms)
            notes.put(work, queue, message_id, record)


def _open(chunk: ChunkHandle) -> History:
    """Open or create the history of an existing chunk. The unit of work writes it back."""
    work = chunk.work
    record = chunk.record
    key = keys.history_key(chunk.queue.number, chunk.id)
    history = _read(work, key)
    if history is None:
        history = History(record.count, record.sent_ms, [], key="" if record.extras is None else record.extras.key)
    history.count = record.count  # the chunk may have grown in this entry
    work.histories[key] = history
    return history


def _read(work: Work, key: bytes) -> History | None:
    if key in work.histories:
        return work.histories[key]
    found = work.state.get(key)
    return None if found is None else records.decode_history(found)


def delete(work: Work, key: bytes) -> None:
    """Delete a history from both the cache and the state."""
    work.histories.pop(key, None)
    work.state.delete(key)


def cut(work: Work, queue: Queue, chunk_id: int, pieces: list[tuple[int, int]], live: set[int]) -> None:
    """Split the history of a chunk that was split into `pieces`, given as (first position, count).

    `live` has the first positions of the pieces that still have messages.
    """
    key = keys.history_key(queue.number, chunk_id)
    history = _read(work, key)
    if history is None:
        return
    delete(work, key)
    for first, count in pieces:
        events = [
            Event(start - first, end - start, e.at_ms, e.what, e.who, e.why, e.of(start).message_id)
            for e in history.events
            if (start := max(e.first, first)) < (end := min(first + count, e.first + e.count))
        ]
        piece = History(count, history.sent_ms, events, history.forgotten, history.key)
        work.histories[keys.history_key(queue.number, chunk_id + first)] = piece
        if first not in live:
            chunk_gone(work, queue, chunk_id + first)


def chunk_gone(work: Work, queue: Queue, chunk_id: int) -> None:
    """Clean up after the last message of a chunk (a stored batch of messages) has been removed.

    The tracebacks of the chunk's messages are deleted. The chunk's history of events is deleted too, unless the history
    must be kept for later queries.
    """
    key = keys.history_key(queue.number, chunk_id)
    history = _read(work, key)
    if history is None:
        return
    tracebacks.take(work.state, queue.number, chunk_id, history.count)
    keeps_all = queue.settings.history_ms > 0
    has_ended = any(event.what in FINAL_EVENTS for event in history.events)
    has_notes = notes.exist(work, queue, chunk_id, history.count)
    if not (keeps_all or has_ended or has_notes):
        delete(work, key)
        return
    counts_bytes = work.level >= HISTORY_SPACE_LEVEL
    is_bare = counts_bytes and not has_notes
    work.state.put((keys.bare_gone_key if is_bare else keys.gone_key)(queue.number, work.now_ms, chunk_id), PRESENT)
    if is_bare:
        _count_bare(work, queue, 1)
    if history.key:
        work.state.put(keys.gone_key_prefix(queue.number, history.key) + keys.u64(chunk_id), PRESENT)
    queue.histories += 1
    if not queue.history_due_ms:
        _set_timer(work, queue, work.now_ms)
    if keeps_all:
        return
    if counts_bytes:
        _evict_excess(work, queue)
    elif queue.histories > HISTORIES_MAX:
        _forget_one(work, queue)


def _evict_excess(work: Work, queue: Queue) -> None:
    """Delete histories until the queue is within its space, or the entry's budget is spent.

    The first deletion is free, because one entry may add more histories than the budget has.
    """
    cost = 0
    while queue.histories and queue.notes_bytes + queue.histories * HISTORY_BYTES > NOTES_BYTES_MAX:
        if cost > work.forgets_left:
            break
        work.forgets_left -= cost
        _forget_one(work, queue)
        cost = 1


def _forget_one(work: Work, queue: Queue) -> None:
    """Delete the oldest bare history if there are many of them or no others, and otherwise the oldest other one."""
    bare = _bare_count(work, queue)
    oldest = _oldest(work, queue, is_bare=bare > BARE_HISTORIES_KEPT or bare == queue.histories)
    assert oldest is not None, "the count implies that a record exists"
    _forget(work, queue, oldest)


def _oldest(work: Work, queue: Queue, *, is_bare: bool) -> bytes | None:
    # In the other keys, the prefix is followed by a time, whose first byte is 0.
    found = work.state.first(keys.bare_gone_prefix(queue.number) if is_bare else keys.gone_prefix(queue.number) + b"\0")
    return None if found is None else found[0]


def _bare_count(work: Work, queue: Queue) -> int:
    return int.from_bytes(work.state.get(keys.bare_histories_key(queue.number)) or b"")


def _count_bare(work: Work, queue: Queue, change: int) -> None:
    key = keys.bare_histories_key(queue.number)
    if count := _bare_count(work, queue) + change:
        work.state.put(key, keys.u64(count))
    else:
        work.state.delete(key)


def due(work: Work, number: int, steps_max: int) -> int:
    """Delete expired histories of removed messages. Returns the steps done."""
    queue = work.queue_by_number(number)
    if queue is None:
        return 0
    queue.history_due_ms = steps = 0
    while heads := [head for is_bare in (False, True) if (head := _oldest(work, queue, is_bare=is_bare))]:
        oldest = min(heads, key=keys.read_gone)
        gone_ms, _ = keys.read_gone(oldest)
        if steps >= steps_max or gone_ms + kept_ms(queue) > work.now_ms:
            _set_timer(work, queue, gone_ms)
            break
        steps += _forget(work, queue, oldest)
    return steps


def kept_ms(queue: Queue) -> int:
    """Return how long a history is kept after its messages were removed."""
    return queue.settings.history_ms or HISTORY_MS


def _set_timer(work: Work, queue: Queue, gone_ms: int) -> None:
    queue.history_due_ms = gone_ms + kept_ms(queue)
    work.set_timer(queue.history_due_ms, keys.TIMER_HISTORIES, keys.u32(queue.number))


def _forget(work: Work, queue: Queue, gone_key: bytes) -> int:
    """Delete a history and its notes. Returns the steps done."""
    _, chunk_id = keys.read_gone(gone_key)
    key = keys.history_key(queue.number, chunk_id)
    history = _read(work, key)
    assert history is not None, "an indexed history exists"
    if queue.history_from_id:
        queue.history_from_id = max(queue.history_from_id, chunk_id + history.count)
    if history.key:
        work.state.delete(keys.gone_key_prefix(queue.number, history.key) + keys.u64(chunk_id))
    delete(work, key)
    work.state.delete(gone_key)
    queue.histories -= 1
    if gone_key.startswith(keys.bare_gone_prefix(queue.number)):
        _count_bare(work, queue, -1)
    return 1 + notes.forget(work, queue, chunk_id, history.count)
