"""Sending: adds messages and their options to a queue atomically."""

import struct

import msgspec

from trimaran.storage.levels import LIFETIMES_LEVEL
from trimaran.storage.limits import CHUNK_MESSAGES_MAX
from trimaran.storage.operations.refusals import (
    BODY_TOO_LARGE,
    DEDUP_ID_REQUIRED,
    GROUP_REQUIRED,
    MALFORMED,
    PRIORITY_NOT_ALLOWED,
    QUEUE_NOT_FOUND,
    Refused,
)
from trimaran.storage.operations.send import Send, Sent, SentRun
from trimaran.storage.options import Options
from trimaran.storage.records import NO_EXTRAS, BlockSlice, Chunk, Extras, Queue, Segment
from trimaran.storage.rules import dedup
from trimaran.storage.rules.batches import (
    PLAIN,
    Batch,
    BatchPart,
    EntryBlock,
    ParsedBlock,
    Source,
    batches_of,
    due_ms_of,
    read_block,
)
from trimaran.storage.rules.capacity import ensure_capacity
from trimaran.storage.rules.registrations import record_seen
from trimaran.storage.work import activity, batch_starts, lifetimes
from trimaran.storage.work.calendar_time import lifetime_for
from trimaran.storage.work.ranks import rank_of
from trimaran.storage.work.unit_of_work import UnitOfWork


class PlacedRun(msgspec.Struct, frozen=True):
    """Messages of a block from position `first` on, and their ids from `message_id` on.

    For duplicates, the ids and `sent_ms` are those of the originals.
    """

    first: int
    count: int
    message_id: int
    duplicate: bool
    sent_ms: int


class Placement(msgspec.Struct, frozen=True):
    """The ids of messages that were added to a queue. The new ones start at `message_id`."""

    message_id: int
    runs: list[PlacedRun]


def send(work: UnitOfWork, operation: Send, bodies: EntryBlock) -> Sent | Refused:
    """Add messages to a queue."""
    queue = work.queue(operation.queue)
    count = operation.count
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    block = read_block(bodies, count)
    if block is None or sum(run.count for run in operation.runs) not in (0, count):
        return Refused(MALFORMED)
    if operation.counted:
        if len(operation.counted) != count:
            return Refused(MALFORMED)
        counted = tuple(operation.counted)
        block = msgspec.structs.replace(block, body_bytes=counted, largest=max(counted))
    batches = batches_of(operation.runs) if operation.runs else [Batch(0, count, PLAIN)]
    window_ms = operation.dedup_window_ms
    if not window_ms and (operation.runs or queue.settings.dedup_by != "id"):  # otherwise no message has a dedup id
        window_ms = dedup.default_window_ms(work)
    placed = place(work, queue, batches, block, None, window_ms)
    if isinstance(placed, Refused):
        return placed
    activity.touch(work, queue)
    sent = queue.next_id - placed.message_id
    if sent == count:
        return Sent(placed.message_id, count, work.now_ms)
    runs = [SentRun(run.message_id, run.count, run.duplicate, run.sent_ms) for run in placed.runs]
    return Sent(placed.message_id, sent, work.now_ms, runs)


def place(
    work: UnitOfWork,
    queue: Queue,
    batches: list[Batch],
    block: ParsedBlock,
    source: Source | None = None,
    window_ms: int = 0,
) -> Placement | Refused:
    """Add batches of a block to a queue, either all or none. `window_ms` applies if the queue has no dedup window."""
    settings = queue.settings
    window_ms = settings.dedup_window_ms or window_ms
    if block.largest > settings.body_bytes_max:
        for batch in batches:
            for position in range(batch.first, batch.first + batch.count):
                if block.body_bytes[position] > settings.body_bytes_max:
                    return Refused(BODY_TOO_LARGE, settings.body_bytes_max, position)
    is_plain = settings.accepts_plain_messages and len(batches) == 1 and batches[0].options is PLAIN
    if is_plain:
        parts = [BatchPart(batches[0].first, batches[0].count, PLAIN)]
    else:
        refused = _refusal(queue, batches)
        if refused is not None:
            return refused
        parts = list(dedup.parts_of(work, queue, batches, block, window_ms, "" if source is None else source.topic))
    # A transaction that has removed the last message, and now sends one, continues the batch.
    begins_batch = queue.is_done and not work.removed
    refused = ensure_capacity(work, queue, parts, block.sizes)
    if refused is not None:
        return refused
    if begins_batch and not all(part.message_id for part in parts):
        batch_starts.begin(work.state, queue)
    if not is_plain:
        _record_producers(work, batches)
    placement = _add(work, queue, parts, block, source, window_ms)
    if work.removed:
        new = [run for run in placement.runs if not run.duplicate]
        ids = {run.first + at: run.message_id + at for run in new for at in range(run.count)}
        dedup.record_successors(work, queue, batches, block, ids)
    return placement


def place_unchecked(
    work: UnitOfWork, queue: Queue, batches: list[Batch], block: ParsedBlock, source: Source, window_ms: int
) -> Placement:
    """Like `place`, but regardless of the queue's limits, for copies that leave the queue in the same entry."""
    window_ms = queue.settings.dedup_window_ms or window_ms
    parts = list(dedup.parts_of(work, queue, batches, block, window_ms, source.topic))
    if queue.is_done and not all(part.message_id for part in parts):
        batch_starts.begin(work.state, queue)
    _record_producers(work, batches)
    return _add(work, queue, parts, block, source, window_ms)


def _record_producers(work: UnitOfWork, batches: list[Batch]) -> None:
    for producer in {batch.options.producer: None for batch in batches if batch.options.producer}:
        record_seen(work, "producer", producer)


def _refusal(queue: Queue, batches: list[Batch]) -> Refused | None:
    settings = queue.settings
    for batch in batches:
        if settings.fifo and not batch.options.group:
            return Refused(GROUP_REQUIRED, 0, batch.first)
        if settings.dedup_by == "required_id" and not batch.options.dedup_id:
            return Refused(DEDUP_ID_REQUIRED, 0, batch.first)
        if batch.options.priority and settings.groups:
            return Refused(PRIORITY_NOT_ALLOWED, 0, batch.first)
    return None


def _add(
    work: UnitOfWork, queue: Queue, parts: list[BatchPart], block: ParsedBlock, source: Source | None, window_ms: int
) -> Placement:
    start = queue.next_id
    ids: dict[int, int] = {}
    runs: list[PlacedRun] = []
    for part in parts:
        first = part.first
        count = part.count
        message_id = part.message_id
        duplicate = message_id != 0
        if message_id < 0:  # the original is in the same send
            message_id = ids[-1 - message_id]
        elif not message_id:
            message_id = queue.next_id
            ids[first] = message_id
            for begin in range(first, first + count, CHUNK_MESSAGES_MAX):
                piece = min(CHUNK_MESSAGES_MAX, first + count - begin)
                _add_chunk(work, queue, Batch(begin, piece, part.options), block, source)
            if part.dedup:
                dedup.remember(work, queue, part.dedup, message_id, window_ms)
        runs.append(PlacedRun(first, count, message_id, duplicate, part.sent_ms or work.now_ms))
    return Placement(start, runs)


def _add_chunk(work: UnitOfWork, queue: Queue, batch: Batch, block: ParsedBlock, source: Source | None) -> None:
    """Add up to a chunk's worth of messages, as a new chunk or appended to this entry's last one."""
    message_id = queue.next_id
    first = batch.first
    count = batch.count
    queue.next_id += count
    queue.counts.sent += count
    lengths = block.sizes if count == len(block.sizes) else block.sizes[first : first + count]
    queue.bytes += sum(lengths)
    sizes = struct.pack(f"<{count}I", *lengths)
    begin = block.places[first]
    end = block.places[first + count]
    blocks = BlockSlice(block.bodies.offset, len(block.sizes), first, count, begin, end - begin)
    due_ms = due_ms_of(work, queue, batch.options)
    extras = _extras(work, queue, batch, due_ms, source)
    is_plain = extras is None and not due_ms
    tail_id = work.tails.get(queue.number) if is_plain else None
    tail = None if tail_id is None else work.chunk(queue, tail_id)
    sender = block.bodies.sender
    if tail is not None and tail.record.count + count <= CHUNK_MESSAGES_MAX and tail.record.sender == sender:
        with tail:
            _extend(tail.segments, message_id - tail.id, count)
            tail.record.blocks.append(blocks)
            tail.record.sizes += sizes
        return
    rank = rank_of(queue.settings, batch.options.priority, work.now_ms)
    segment = Segment(0, count, due_ms=due_ms)
    ttl_ms = batch.options.ttl_ms
    at_ms = batch.options.at_ms
    if (ttl_ms or at_ms) and work.level >= LIFETIMES_LEVEL:
        lifetimes.write(work, queue.number, message_id, lifetime_for(work, ttl_ms, at_ms, due_ms))
    chunk = Chunk(work.index, work.now_ms, [blocks], sizes, [segment], rank, extras)
    work.add_chunk(queue, message_id, chunk.sent_by(sender))
    if is_plain:
        work.tails[queue.number] = message_id
    if not queue.retention_due_ms:
        work.schedule_retention(queue)


def send_stored(work: UnitOfWork, queue: Queue, stored: Chunk, options: Options) -> int:
    """Add the single message of a chunk that is in no queue, without any check. Returns its id."""
    if queue.is_done:
        batch_starts.begin(work.state, queue)
    message_id = queue.next_id
    due_ms = due_ms_of(work, queue, options)
    queue.next_id += 1
    queue.counts.sent += 1
    queue.bytes += stored.blocks[0].size
    if options.ttl_ms or options.at_ms:
        lifetimes.write(work, queue.number, message_id, lifetime_for(work, options.ttl_ms, options.at_ms, due_ms))
    segments = [Segment(0, 1, due_ms=due_ms)]
    rank = rank_of(queue.settings, options.priority, work.now_ms)
    extras = _extras(work, queue, Batch(0, 1, options), due_ms, None)
    chunk = Chunk(stored.index, work.now_ms, stored.blocks, stored.sizes, segments, rank, extras)
    work.add_chunk(queue, message_id, chunk.sent_by(stored.sender))
    if not queue.retention_due_ms:
        work.schedule_retention(queue)
    activity.touch(work, queue)
    return message_id


def _extend(segments: list[Segment], first: int, count: int) -> None:
    """Append ready messages to a chunk. They join the last segment if that is adjacent and was never delivered."""
    last = segments[-1]
    if last == Segment(first - last.count, last.count):
        last.count += count
    else:
        segments.append(Segment(first, count))


def _extras(work: UnitOfWork, queue: Queue, batch: Batch, due_ms: int, source: Source | None) -> Extras | None:
    """Build the extras of a batch. Level 7 derives a delayed message's expiry from the retention at send time."""
    options = batch.options
    if options is PLAIN and not due_ms and source is None:
        return None
    expires_ms = 0
    if options.ttl_ms or (due_ms and work.level < LIFETIMES_LEVEL):
        expires_ms = (due_ms or work.now_ms) + (options.ttl_ms or queue.settings.retention_ms)
    extras = Extras(
        group=options.group,
        grouped=queue.settings.groups and bool(options.group),
        priority=options.priority,
        key=options.key,
        dedup_id=options.dedup_id,
        expires_ms=expires_ms,
        schedule=options.schedule,
        occurrence_ms=options.occurrence_ms,
        producer=options.producer,
        topic="" if source is None else source.topic,
        publish_id=0 if source is None else source.message_id + batch.first,
    )
    return None if extras == NO_EXTRAS else extras
