"""Read-only lookups in the state: queues by name, chunks and segments by message id, and bodies from the log."""

from collections.abc import Iterator
from functools import lru_cache

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.block import GarbledMessage, StoredMessage
from trimaran.storage.bodies import read_block
from trimaran.storage.limits import CHUNK_MESSAGES_MAX, ENTRY_COST_MAX, ID_END
from trimaran.storage.properties import WITHHELD
from trimaran.storage.records import DEAD, Chunk, Queue, Segment
from trimaran.storage.records.key_record import NO_RECORD, KeyRecord, decode_key_record
from trimaran.storage.records.push import PushTarget, decode_push_target
from trimaran.storage.records.queues import Sweep, decode_sweep
from trimaran.storage.work.segments import slice_blocks


@lru_cache(maxsize=256)
def _decode_queue(record: bytes) -> Queue:
    """Decode a queue record. The result is cached until the record changes, because one receive reads it several
    times.
    """
    return records.decode_queue(record)


_RECORD_BYTES = 512
"""The size of a chunk record that `spread` counts as one more record: about ten segments."""


def find_queue(state: State, name: str) -> Queue | None:
    """Find a queue by name. Do not modify the result: readers share it."""
    number = state.get(keys.name_key(name))
    if number is None:
        return None
    record = state.get(b"n" + number)
    assert record is not None, "a named queue has a record"
    return _decode_queue(record)


def find_chunk(state: State, queue: Queue, message_id: int) -> tuple[int, Chunk] | None:
    """Find the chunk of a message, with the chunk's id."""
    found = state.floor(keys.chunk_prefix(queue.number), keys.u64(message_id))
    if found is None:
        return None
    chunk_id = keys.read_u64(found[0][5:])
    chunk = records.decode_chunk(found[1])
    return (chunk_id, chunk) if message_id < chunk_id + chunk.count else None


def find_message(state: State, queue: Queue, message_id: int) -> tuple[int, Chunk, Segment] | None:
    """Return the chunk id, the chunk and the segment of a message, or None if the message does not exist."""
    found = find_chunk(state, queue, message_id)
    if found is not None:
        for segment in found[1].segments:
            if segment.first <= message_id - found[0] < segment.first + segment.count:
                return *found, segment
    return None


def state_of(segment: Segment) -> str:
    """Return the name of the state of a segment's messages."""
    if segment.token > 0:
        return "leased"
    if segment.due_ms == DEAD:
        return "dead"
    return "delayed" if segment.due_ms else "ready"


def chunk_records_after(state: State, queue: Queue, after: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and records of the chunks that may hold messages with ids above `after`, in order."""
    found = find_chunk(state, queue, after + 1)
    return state.scan(keys.chunk_prefix(queue.number), keys.u64(after + 1 if found is None else found[0]))


def segments_after(state: State, queue: Queue, after: int) -> Iterator[tuple[int, Chunk, Segment]]:
    """Yield the segments that hold messages with ids above `after`, in order, each with its chunk."""
    for key, record in chunk_records_after(state, queue, after):
        chunk_id = keys.read_u64(key[5:])
        chunk = records.decode_chunk(record)
        for segment in chunk.segments:
            if chunk_id + segment.first + segment.count > after + 1:
                yield chunk_id, chunk, segment


def read_messages(state: State, chunk: Chunk, first: int, end: int) -> Iterator[StoredMessage]:
    """Read and verify the messages at positions `first` … `end - 1` of a chunk."""
    properties = None if chunk.extras is None else chunk.extras.properties
    for block in slice_blocks(chunk, first, end - first):
        found = read_block(state, chunk, block, first)
        first += block.count
        if properties is None:
            yield from found
        else:  # the edited properties replace those in the log
            for part in found:
                if type(part) is GarbledMessage:
                    yield part
                else:
                    yield StoredMessage(memoryview(bytes(part.body) + properties), part.body_bytes)


def read_for_display(state: State, chunk: Chunk, first: int, end: int) -> Iterator[StoredMessage]:
    """Like `read_messages`, but withhold the bytes of a damaged message. It has the properties `WITHHELD` instead."""
    for message in read_messages(state, chunk, first, end):
        yield StoredMessage(memoryview(WITHHELD), 0) if type(message) is GarbledMessage else message


def spread(state: State, name: str, message_id: int, count: int) -> int:
    """Estimate how many records a run of messages spans, from 1 to `count`, without decoding any.

    A message with a key or a group has its own chunk. A large chunk counts as several, because it has many segments.
    """
    number = state.get(keys.name_key(name))
    if number is None or not 0 <= message_id < message_id + count <= ID_END:
        return 1
    prefix = keys.chunk_prefix(keys.read_u32(number))
    last_id = message_id + count - 1
    found = 0
    while last_id >= message_id and found < ENTRY_COST_MAX and (chunk := state.floor(prefix, keys.u64(last_id))):
        found += 1 + len(chunk[1]) * min(count, CHUNK_MESSAGES_MAX) // CHUNK_MESSAGES_MAX // _RECORD_BYTES
        last_id = keys.read_u64(chunk[0][len(prefix) :]) - 1
    return max(1, min(found, count))


def find_migration(state: State) -> records.Migration | None:
    """Read the record of a migration from store format 2, if the state has one."""
    found = state.get(keys.MIGRATION_KEY)
    return None if found is None else records.decode_migration(found)


def read_key_record(state: State) -> KeyRecord:
    """Read the record of storage keys and seal keys. It is empty except in shard 0."""
    found = state.get(keys.KEY_RECORD)
    return NO_RECORD if found is None else decode_key_record(found)


def find_sweep(state: State, queue: Queue) -> Sweep | None:
    """Return the sweep that is applying changed limits to a queue's messages, or None."""
    found = state.get(keys.sweep_key(queue.number))
    return None if found is None else decode_sweep(found)


def find_push_target(state: State, queue: str) -> PushTarget | None:
    """Read the push target of a queue, if it has one."""
    found = state.get(keys.push_target_key(queue))
    return None if found is None else decode_push_target(found)


def find_schedule(state: State, name: str) -> records.Schedule | None:
    """Find a schedule by its name."""
    record = state.get(keys.schedule_key(name))
    return None if record is None else records.decode_schedule(record)
