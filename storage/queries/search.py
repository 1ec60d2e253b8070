"""Finding messages in all queues: by the index of keys, by id, and by the timers of leases.

Nothing is read that does not match, but for what was leased or delayed and is due soonest."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import ID_END, KEY_BYTES_MAX, fits
from trimaran.storage.lookup import find_message, find_queue, state_of
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import (
    FoundMessage,
    Holder,
    HolderList,
    ListHolders,
    MessagesFound,
    SearchContent,
    SearchMessages,
    SearchOutcome,
    SearchQuery,
)
from trimaran.storage.queries import content
from trimaran.storage.queries.messages import keyed_after
from trimaran.storage.roles import matcher

QUEUES_LOOKED_AT = 200
"""Queues in one look: some milliseconds, and the replica goes on to serve."""
TIMERS_LOOKED_AT = 500
"""Leases, and delays among them, that are looked through for a consumer: those that end soonest."""
HELD_BYTES_LOOKED_AT = 4 * 1024 * 1024
"""Bytes of their records that are read for that: one with hundreds of leases is large."""
FOUND_MAX = 200
"""Messages after which a look ends: each is read by itself."""
HELD_MAX = 100
"""Messages that are told of those that a consumer holds: it may hold a hundred thousand."""
KEYED_MAX = 20
"""Messages of one queue that have the key."""
HOLDER_TIMERS, HOLDER_SEGMENTS = 5000, 1000
"""Timers of all queues, and segments of the one, that are looked through for its holders: some milliseconds."""
HOLDERS_MAX = 100
"""Holders that are told: a page of them."""


def answer(state: State, query: SearchQuery) -> SearchOutcome | Refused:
    """Answer a query."""
    match query:
        case SearchMessages():
            return _search(state, query)
        case SearchContent():
            return content.answer(state, query)
        case ListHolders():
            queue = find_queue(state, query.queue)
            return Refused(QUEUE_NOT_FOUND) if queue is None else _holders(state, queue)


def _search(state: State, query: SearchMessages) -> MessagesFound | Refused:
    """Answer with what the next queues have; the first look finds leases in all queues."""
    if not (fits(query.text, KEY_BYTES_MAX) and 0 <= query.message_id < ID_END):
        return Refused(MALFORMED)
    found = [] if query.after else list(islice(_held_by(state, query), HELD_MAX))
    upto, looked, is_wanted = query.after, 0, matcher(query.patterns)
    for key, number in state.scan(keys.QUEUE_NAMES, query.after.encode()):
        name = key[1:].decode()
        if name == query.after:
            continue
        if looked == QUEUES_LOOKED_AT or len(found) >= FOUND_MAX:
            return MessagesFound(found, upto, False)
        upto, looked = name, looked + 1
        if is_wanted(name):
            found += _found_in(state, name, number, query)
    return MessagesFound(found, upto, True)


def _found_in(state: State, name: str, number: bytes, query: SearchMessages) -> Iterator[FoundMessage]:
    has_key = state.first(keys.key_prefix(int.from_bytes(number), query.text)) is not None
    if not (has_key or query.message_id):
        return  # as in nearly all queues: their records need not be read
    queue = records.decode_queue(state.get(b"n" + number) or b"")
    if 0 < query.message_id < queue.next_id and (found := find_message(state, queue, query.message_id)) is not None:
        _, chunk, segment = found
        yield FoundMessage(name, query.message_id, state_of(segment), chunk.sent_ms, "id")
    for chunk_id, chunk, segment in islice(keyed_after(state, queue, query.text, 0), KEYED_MAX if has_key else 0):
        yield FoundMessage(name, chunk_id + segment.first, state_of(segment), chunk.sent_ms, "key")


def _held_by(state: State, query: SearchMessages) -> Iterator[FoundMessage]:
    """Messages that a consumer of this name works on."""
    timers = (keys.read_timer(key) for key, _ in islice(state.scan(keys.TIMERS), TIMERS_LOOKED_AT))
    subjects = dict.fromkeys(subject for _, kind, subject in timers if kind == keys.TIMER_CHUNK)  # each chunk once
    is_wanted, consumer, bytes_left = matcher(query.patterns), query.text.encode(), HELD_BYTES_LOOKED_AT
    for number, chunk_id in map(keys.read_chunk_subject, subjects):
        record, queue = state.get(keys.chunk_key(number, chunk_id)), state.get(keys.queue_key(number))
        if record is None or queue is None:
            continue  # purged or deleted: what is left of it is cleaned later
        bytes_left -= len(record) + len(queue)
        if bytes_left < 0:
            return
        if consumer not in record or not is_wanted(name := records.decode_queue(queue).name):
            continue
        chunk = records.decode_chunk(record)
        for segment in chunk.segments:
            if segment.token > 0 and segment.consumer == query.text:
                for position in range(segment.first, segment.first + segment.count):
                    yield FoundMessage(name, chunk_id + position, "leased", chunk.sent_ms, "consumer")


def _holders(state: State, queue: records.Queue) -> HolderList:
    holders: dict[str, Holder] = {}
    for chunk_id, segment in islice(_timed_segments(state, queue), HOLDER_SEGMENTS if queue.leased else 0):
        if segment.token > 0:
            found = Holder(segment.consumer, 0, chunk_id + segment.first, segment.last_ms, segment.due_ms)
            holder = holders.setdefault(found.consumer, found)
            holder.leased += segment.count
            holder.until_ms = min(holder.until_ms, found.until_ms)
            if found.since_ms < holder.since_ms:
                holder.message_id, holder.since_ms = found.message_id, found.since_ms
    told = sorted(holders.values(), key=lambda holder: holder.since_ms)[:HOLDERS_MAX]
    return HolderList(told, queue.leased - sum(holder.leased for holder in told))


def _timed_segments(state: State, queue: records.Queue) -> Iterator[tuple[int, records.Segment]]:
    """Yield the segments of a queue's chunks that have a timer, each with its chunk's id; the soonest first."""
    seen: set[int] = set()
    for key, _ in islice(state.scan(keys.TIMERS), HOLDER_TIMERS):
        _, kind, subject = keys.read_timer(key)
        if kind != keys.TIMER_CHUNK:
            continue
        number, chunk_id = keys.read_chunk_subject(subject)
        if number == queue.number and chunk_id not in seen and (record := state.get(keys.chunk_key(number, chunk_id))):
            seen.add(chunk_id)
            for segment in records.decode_chunk(record).segments:
                yield chunk_id, segment
