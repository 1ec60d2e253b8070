"""Moves messages to another queue. Their chunk must be open."""

from collections.abc import Sequence
from itertools import accumulate

from trimaran.storage.levels import LIFETIMES_LEVEL, MOVED_OPTIONS_LEVEL, ORIGINS_LEVEL
from trimaran.storage.records import NO_EXTRAS, AgedLifetime, Chunk, DeadLetterInfo, Extras, Queue, Segment
from trimaran.storage.rules.links import link
from trimaran.storage.subscription_queues import HELD_MARK
from trimaran.storage.work import (
    activity,
    batch_starts,
    history,
    ledgers,
    lifetimes,
    origins,
    tracebacks,
    workflow_steps,
)
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.ranks import rank_of
from trimaran.storage.work.segments import message_sizes, slice_blocks


def fitting_count(target: Queue, sizes: Sequence[int]) -> int:
    """Return how many messages of these sizes fit into a queue, counted from the first."""
    return sum(target.has_capacity(count, size) for count, size in enumerate(accumulate(sizes), 1))


def move(
    chunk: OpenChunk,
    segment: Segment,
    target: Queue,
    dead: DeadLetterInfo | None,
    *,
    due_ms: int = 0,
    redriven: int = 0,
    what: str = history.ARRIVED,
    why: str = "",
) -> int:
    """Move messages to another queue, and return their first id there. Their bodies stay in place in the log.

    They start as new messages, apart from `dead`, their origin and their send options. `what` and `why` describe the
    arrival in their history. Their own time to live restarts if they are `redriven`, and is suspended otherwise. Level
    7 discards it. Held copies keep their lifetime and get no origin, because no client has seen them.
    """
    work = chunk.work
    queue = chunk.queue
    record = chunk.record
    first = segment.first
    count = segment.count
    message_id = target.next_id
    settings = target.settings
    old = record.extras or NO_EXTRAS
    ttl_ms = lifetimes.own_ttl_ms(chunk, segment) if work.level >= LIFETIMES_LEVEL else 0
    is_held = HELD_MARK in queue.name
    keeps_options = work.level >= MOVED_OPTIONS_LEVEL
    lifetime = AgedLifetime(ttl_ms)
    if keeps_options and segment.due_ms > 0 and not (segment.attempts or segment.ready_ms):
        due_ms = segment.due_ms
        dated = lifetimes.read(work, queue.number, chunk.id)
        lifetime = AgedLifetime(ttl_ms, at_ms=dated.at_ms, due_ms=dated.due_ms)
    restarted_ms = max(work.now_ms, due_ms) + ttl_ms if ttl_ms and redriven else 0
    ranked_priority = 0 if settings.groups else old.priority
    extras = Extras(
        group=old.group,
        grouped=settings.groups and bool(old.group),
        priority=old.priority if keeps_options else ranked_priority,
        key=old.key,
        dedup_id=old.dedup_id,
        expires_ms=old.expires_ms if is_held else restarted_ms,
        properties=old.properties,
        topic=old.topic,
        publish_id=old.publish_id + first if old.topic else 0,
        schedule=old.schedule,
        occurrence_ms=old.occurrence_ms,
        producer=old.producer,
    )
    moved = Chunk(
        record.index,
        work.now_ms,
        slice_blocks(record, first, count),
        record.sizes[4 * first : 4 * (first + count)],
        [Segment(0, count, due_ms=due_ms, dead=dead, redriven=redriven)],
        rank_of(settings, ranked_priority, work.now_ms),
        None if extras == NO_EXTRAS else extras,
    ).sent_by(record.sender)
    if not is_held:
        link(work, (queue.name, target.name))
    activity.touch(work, target)
    if target.is_done and (dead is None or dead.queue != target.name):  # A dead letter that returns continues a batch.
        batch_starts.begin(work.state, target)
    ledgers.add(work.state, queue, moved_out=count)
    ledgers.add(work.state, target, moved_in=count)
    target.next_id += count
    target.bytes += sum(message_sizes(record, first, count))
    if ttl_ms or lifetime.at_ms:
        lifetimes.write(work, target.number, message_id, lifetime)
    if work.level >= ORIGINS_LEVEL and not is_held:
        origin = origins.of_segment(work.state, queue, chunk.id, record, segment)
        origins.write(work.state, target.number, message_id, origin)
    for position, text in tracebacks.take(work.state, queue.number, chunk.id + first, count).items():
        tracebacks.put(work.state, target.number, message_id + position, text)
    workflow_steps.moved(chunk, target, message_id)
    new_chunk = work.add_chunk(target, message_id, moved)
    if not target.retention_due_ms:
        work.schedule_retention(target)
    history.note(chunk, first, count, history.MOVED, target.name, why, message_id)
    history.note(new_chunk, 0, count, what, queue.name, why, chunk.id + first)
    chunk.drop(segment, history.MOVED)
    return message_id
