"""Finding messages in all queues: by the index of keys, by id, and by the timers of leases.

Nothing is read that does not match, but for what was leased or delayed and is due soonest."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from trimaran.storage import keys, records
from trimaran.storage.database.protocols import State
from trimaran.storage.limits import ID_END, KEY_BYTES_MAX, fits
from trimaran.storage.lookup import find_message, state_of
from trimaran.storage.operations.refusals import MALFORMED, Refused
from trimaran.storage.operations.search import FoundMessage, MessagesFound, SearchMessages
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


def answer(state: State, query: SearchMessages) -> MessagesFound | Refused:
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
    queue = records.decode_queue(state.get(b"n" + number) or b"")
    if query.message_id and (found := find_message(state, queue, query.message_id)) is not None:
        _, chunk, segment = found
        yield FoundMessage(name, query.message_id, state_of(segment), chunk.sent_ms, "id")
    for chunk_id, chunk, segment in islice(keyed_after(state, queue, query.text, 0), KEYED_MAX):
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
