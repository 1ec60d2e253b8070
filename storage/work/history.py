"""The history of messages, as far as it is kept.

By default that is what explains trouble, while a message of the chunk is there; and for a day after the last one has
gone, if any ended otherwise than by an ack. So nothing is written for messages that go well, and of one that has gone
without a word it is known that it was acked. With `history_ms` everything is kept, for so long.

What consumers leave with messages, notes, is kept as long as the history of their chunk, which there is for their sake,
too (`storage.work.notes`).

Bounded: of more than `EVENTS_MAX` events of a chunk, and of the histories of more than `HISTORIES_MAX` chunks that have
gone, the oldest are forgotten; which is remembered, so that nothing is said that is not known.
"""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.keys import PRESENT
from trimaran.storage.limits import EVENTS_MAX, HISTORIES_MAX, HISTORY_MS, NOTES_BYTES_MAX
from trimaran.storage.records import Event, History, Note, Queue, Segment
from trimaran.storage.work import notes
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
"""All that can happen to a message after it was sent."""

QUEUE_EVENTS = frozenset({MOVED, ARRIVED, REDRIVEN, UNDONE})
"""Events whose `who` is a queue: where it moved to, or came from."""

FINAL_EVENTS = frozenset({ACKED, MOVED, CANCELLED, EXPIRED, DROPPED})
"""After these a message is not in its queue any more."""

_ROUTINE_EVENTS = frozenset({LEASED, ACKED})
"""Events of every message that goes well."""


def note(
    chunk: ChunkHandle, first: int, count: int, what: str, who: str = "", why: str = "", message_id: int = 0
) -> None:
    """Remember that something happened to messages of a chunk, if it is to be remembered."""
    work, queue = chunk.work, chunk.queue
    if what in _ROUTINE_EVENTS and not queue.settings.history_ms:
        return
    history = _open(chunk)
    history.events.append(Event(first, count, work.now_ms, what, who, why, message_id))
    if len(history.events) > EVENTS_MAX:
        least = next((place for place, event in enumerate(history.events) if event.what not in FINAL_EVENTS), 0)
        del history.events[least]
        history.forgotten += 1


def store_notes(chunk: ChunkHandle, segment: Segment, texts: dict[int, str], *, is_acked: bool) -> None:
    """Keep what a consumer leaves with messages of a segment, by their ids, if there is room for it."""
    work, queue = chunk.work, chunk.queue
    start = chunk.id + segment.first
    left = [message_id for message_id in range(start, start + segment.count) if message_id in texts]
    if left:
        _open(chunk)  # notes are kept as long as a history, so there must be one
    for message_id in left:
        while queue.notes_bytes >= NOTES_BYTES_MAX and work.forgets_left > 0:
            oldest = work.state.first(keys.gone_prefix(queue.number))
            if oldest is None:
                break
            _forget(work, queue, oldest[0])
            work.forgets_left -= 1
        if queue.notes_bytes < NOTES_BYTES_MAX:
            notes.put(work, queue, message_id, Note(texts[message_id], work.now_ms if is_acked else 0))


def _open(chunk: ChunkHandle) -> History:
    """Open the history of a chunk that is there, or begin one. The unit of work writes it."""
    work, record, key = chunk.work, chunk.record, keys.history_key(chunk.queue.number, chunk.id)
    history = _read(work, key)
    if history is None:
        history = History(record.count, record.sent_ms, [], key="" if record.extras is None else record.extras.key)
    history.count = record.count  # it may have grown in this very entry
    work.histories[key] = history
    return history


def _read(work: Work, key: bytes) -> History | None:
    if key in work.histories:
        return work.histories[key]
    found = work.state.get(key)
    return None if found is None else records.decode_history(found)


def delete(work: Work, key: bytes) -> None:
    """Delete a history, whether it was written or not."""
    work.histories.pop(key, None)
    work.state.delete(key)


def cut(work: Work, queue: Queue, chunk_id: int, pieces: list[tuple[int, int]], live: set[int]) -> None:
    """Cut the history of a chunk that was cut into `pieces`: where they began, and how many messages they had. `live`
    are those that still have messages."""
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
    """Keep the history of a chunk whose last message has gone, if it is worth it."""
    key = keys.history_key(queue.number, chunk_id)
    history = _read(work, key)
    if history is None:
        return
    keeps_all = queue.settings.history_ms > 0
    has_ended = any(event.what in FINAL_EVENTS for event in history.events)
    if not (keeps_all or has_ended or notes.exist(work, queue, chunk_id, history.count)):
        delete(work, key)
        return
    work.state.put(keys.gone_key(queue.number, work.now_ms, chunk_id), PRESENT)
    if history.key:
        work.state.put(keys.gone_key_prefix(queue.number, history.key) + keys.u64(chunk_id), PRESENT)
    queue.histories += 1
    if not queue.history_due_ms:
        _set_timer(work, queue, work.now_ms)
    if not keeps_all and queue.histories > HISTORIES_MAX:
        oldest = work.state.first(keys.gone_prefix(queue.number))
        assert oldest is not None, "what is counted is there"
        _forget(work, queue, oldest[0])


def due(work: Work, number: int, steps_max: int) -> int:
    """Forget histories of messages that went long ago. Returns the steps done."""
    queue = work.queue_by_number(number)
    if queue is None:
        return 0
    queue.history_due_ms = steps = 0
    while (oldest := work.state.first(keys.gone_prefix(number))) is not None:
        gone_ms, _ = keys.read_gone(oldest[0])
        if steps >= steps_max or gone_ms + kept_ms(queue) > work.now_ms:
            _set_timer(work, queue, gone_ms)
            break
        steps += _forget(work, queue, oldest[0])
    return steps


def kept_ms(queue: Queue) -> int:
    """The time for which a history is kept after its messages have gone."""
    return queue.settings.history_ms or HISTORY_MS


def _set_timer(work: Work, queue: Queue, gone_ms: int) -> None:
    queue.history_due_ms = gone_ms + kept_ms(queue)
    work.set_timer(queue.history_due_ms, keys.TIMER_HISTORIES, keys.u32(queue.number))


def _forget(work: Work, queue: Queue, gone_key: bytes) -> int:
    """Forget a history with its notes. Returns how many steps that was."""
    _, chunk_id = keys.read_gone(gone_key)
    key = keys.history_key(queue.number, chunk_id)
    history = _read(work, key)
    assert history is not None, "what has gone with a history has one"
    if queue.history_from_id:
        queue.history_from_id = max(queue.history_from_id, chunk_id + history.count)
    if history.key:
        work.state.delete(keys.gone_key_prefix(queue.number, history.key) + keys.u64(chunk_id))
    delete(work, key)
    work.state.delete(gone_key)
    queue.histories -= 1
    return 1 + notes.forget(work, queue, chunk_id, history.count)
