"""Finding messages in all queues: by the index of keys, by id, and by the timers of leases.

Keys and chunks lie in the order of their queues' numbers. A seek that finds nothing in one queue lands in the next that
has any, so queues without keys, or without messages, cost nothing. Of leases, those that end soonest are read.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from itertools import islice

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import CHUNK_MESSAGES_MAX, ID_END, KEY_BYTES_MAX, fits
from trimaran.storage.lookup import find_message, find_queue, state_of
from trimaran.storage.operations.refusals import MALFORMED, QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.search import (
    LAST_NUMBER,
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
"""Queues in one look: about a millisecond, and the replica goes on to serve."""
TIMERS_LOOKED_AT = 500
"""Leases, and delays among them, that are looked through for a consumer: those that end soonest."""
TURNS_LOOKED_AT = 1000
"""Lanes in which those are looked for: the lanes whose turns come soonest."""
HELD_BYTES_LOOKED_AT = 4 * 1024 * 1024
"""Bytes of their records that are read for that: one with hundreds of leases is large."""
MATCH_COST = 4
"""A record that is read for a match counts as so many queues that are looked at."""
HELD_MAX = 100
"""Messages that are told of those that a consumer holds: it may hold a hundred thousand."""
KEYED_MAX = 20
"""Messages of one queue that have the key."""
HOLDER_TIMERS, HOLDER_SEGMENTS = 5000, 1000
"""Timers and segments that are looked through for the holders of a queue: some milliseconds."""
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
    is_in_range = 0 <= query.message_id < ID_END and 0 <= query.start <= LAST_NUMBER
    if not (is_in_range and fits(query.text, KEY_BYTES_MAX)):
        return Refused(MALFORMED)
    if query.by == "consumer":
        return MessagesFound(list(islice(_held_by(state, query), HELD_MAX)))
    if query.queue:
        queue = find_queue(state, query.queue)
        return MessagesFound([] if queue is None else list(_found_in(state, queue, query)))
    found, cost = list[FoundMessage](), 0
    for number, may_match in _by_key(state, query) if query.by == "key" else _by_id(state, query):
        if cost >= QUEUES_LOOKED_AT:
            return MessagesFound(found, number)
        cost += 1
        if may_match and (record := state.get(keys.queue_key(number))):  # none: purged or deleted, and cleaned later
            more = list(_found_in(state, records.decode_queue(record), query))
            found += more
            cost += MATCH_COST * (1 + len(more))
    return MessagesFound(found)


def _by_key(state: State, query: SearchMessages) -> Iterator[tuple[int, bool]]:
    """Yield the numbers of queues that have any keys, and whether they have this one."""
    wanted = keys.key_prefix(0, query.text)[5:]
    for number, rest, _ in _floors(state, keys.KEYED, query.start, wanted + keys.u64(ID_END)):
        yield number, rest.startswith(wanted)


def _by_id(state: State, query: SearchMessages) -> Iterator[tuple[int, bool]]:
    """Yield the numbers of queues that have any messages, and whether a chunk of theirs spans the id."""
    for number, rest, record in _floors(state, keys.CHUNKS, query.start, keys.u64(query.message_id)):
        position = query.message_id - int.from_bytes(rest)
        yield number, 0 <= position < CHUNK_MESSAGES_MAX and position < records.decode_chunk(record).count


def _floors(state: State, prefix: bytes, number: int, end: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Seek the last key up to `end` in each queue, from `number` down: two seeks at most for one that has any.

    Yields where each seek lands: the queue's number, the rest of the key, and the record.
    """
    while number >= 0 and (found := state.floor(prefix, number.to_bytes(4) + end)):
        key, record = found
        number, rest = int.from_bytes(key[1:5]), key[5:]
        yield number, rest, record
        if rest <= end:  # else it has come from another queue, and landed behind the place
            number -= 1


def _found_in(state: State, queue: records.Queue, query: SearchMessages) -> Iterator[FoundMessage]:
    if not matcher(query.patterns)(queue.name):
        return
    if query.by == "key":
        for chunk_id, chunk, segment in islice(keyed_after(state, queue, query.text, 0), KEYED_MAX):
            yield FoundMessage(queue.name, chunk_id + segment.first, state_of(segment), chunk.sent_ms, "key")
    elif (found := find_message(state, queue, query.message_id)) is not None:
        _, chunk, segment = found
        yield FoundMessage(queue.name, query.message_id, state_of(segment), chunk.sent_ms, "id")


def _chunk_timers(state: State, lanes: Iterable[bytes], timers_max: int) -> Iterator[bytes]:
    """Yield the subjects of the chunk timers in these lanes and of level 7, the soonest first."""
    scans = [
        (keys.read_timer(key) for key, _ in islice(state.scan(keys.lane_prefix(lane)), timers_max))
        for lane in (keys.OLD_LANE, *lanes)
    ]
    return (subject for _, kind, subject in heapq.merge(*scans) if kind == keys.TIMER_CHUNK)


def _held_by(state: State, query: SearchMessages) -> Iterator[FoundMessage]:
    """Messages that a consumer of this name works on."""
    soonest = (keys.read_turn(key)[1] for key, _ in islice(state.scan(keys.TURNS), TURNS_LOOKED_AT))
    timers = _chunk_timers(state, [lane for lane in soonest if lane.startswith(keys.TIMER_CHUNK)], TIMERS_LOOKED_AT)
    subjects = dict.fromkeys(islice(timers, TIMERS_LOOKED_AT))  # each chunk once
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
    left = queue.leased
    for chunk_id, segment in islice(_timed_segments(state, queue), HOLDER_SEGMENTS if queue.leased else 0):
        if segment.token > 0:
            found = Holder(segment.consumer, 0, chunk_id + segment.first, segment.last_ms, segment.due_ms)
            holder = holders.setdefault(found.consumer, found)
            holder.leased += segment.count
            holder.until_ms = min(holder.until_ms, found.until_ms)
            if found.since_ms < holder.since_ms:
                holder.message_id, holder.since_ms = found.message_id, found.since_ms
            left -= segment.count
            if not left:
                break  # behind the last lease lies a timer of each queue that has messages
    told = sorted(holders.values(), key=lambda holder: holder.since_ms)[:HOLDERS_MAX]
    return HolderList(told, queue.leased - sum(holder.leased for holder in told))


def _timed_segments(state: State, queue: records.Queue) -> Iterator[tuple[int, records.Segment]]:
    """Yield the segments of a queue's chunks that have a timer, each with its chunk's id; the soonest first."""
    seen: set[int] = set()
    for subject in _chunk_timers(state, [keys.lane_of(keys.TIMER_CHUNK, keys.u32(queue.number))], HOLDER_TIMERS):
        number, chunk_id = keys.read_chunk_subject(subject)
        if number == queue.number and chunk_id not in seen and (record := state.get(keys.chunk_key(number, chunk_id))):
            seen.add(chunk_id)
            for segment in records.decode_chunk(record).segments:
                yield chunk_id, segment
