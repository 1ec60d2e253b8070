"""Dead-lettering and eviction. Each can cause the other, because a full dead-letter queue obeys its own `overflow`.

If the dead-letter queue is missing, of the other kind, or full and may not evict, or if its setting is stopped, a
message stays in its queue as dead, until it is redriven or its retention ends (`storage.work.lifetimes`).

A dead-letter queue that may evict takes new dead letters first, and then evicts what the entry's budget allows. So it
keeps the newest of a batch that exceeds its limit, and shrinks step by step after its limit was lowered.
"""

from collections.abc import Sequence
from typing import NamedTuple

from trimaran.storage import keys
from trimaran.storage.authorities import interruption_of, of_dead_letters
from trimaran.storage.levels import DEAD_LETTER_OVERFLOW_LEVEL
from trimaran.storage.limits import DEAD_LETTER_STEPS, EVICTION_OWN_CHUNKS
from trimaran.storage.records import DEAD, DeadLetterInfo, Queue, Segment
from trimaran.storage.rules.moves import move
from trimaran.storage.work import forwards, history, tracebacks
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.interfaces import Work
from trimaran.storage.work.segments import isolate, message_sizes
from trimaran.storage.work.unit_of_work import UnitOfWork

LEASE_ENDED = "the lease ended"
EXPIRED = "the time to live was over"
OVERFLOW = "the queue was full"
"""These reasons are stored with dead letters, so their wording is part of the replicated rules."""

type Sources = tuple[str, ...]
"""The queues whose dead letters have caused an eviction. It moves nothing to them, so a cycle of queues ends."""


class Load(NamedTuple):
    """The number of messages that a queue is to take, their total size, and the size of the largest."""

    messages: int
    size: int
    largest: int

    @classmethod
    def of(cls, sizes: Sequence[int]) -> Load:
        """Return the load of messages with these sizes."""
        return cls(len(sizes), sum(sizes), max(sizes))


class Eviction(NamedTuple):
    """The ready messages at positions `first` to `end - 1` of a chunk."""

    chunk: OpenChunk
    first: int
    end: int


def keep_dead(chunk: OpenChunk, segment: Segment, why: str, traceback: str = "") -> None:
    """Keep messages in their queue as dead."""
    _record_dead_lettering(chunk, segment, traceback)
    history.note(chunk, segment.first, segment.count, history.DEAD, segment.consumer, why)
    segment.dead = dead_info(chunk, segment, chunk.id, why)
    segment.due_ms = DEAD
    segment.redriven = 0
    chunk.work.record_ended(chunk.queue, chunk.id + segment.first, segment.count)
    chunk.returned.append(segment)


def move_to_dead_letters(
    chunk: OpenChunk, segment: Segment, why: str, traceback: str = "", *, is_final: bool = False
) -> bool:
    """Move messages to the queue's dead-letter queue. Returns False if there is none that can accept them."""
    sizes = message_sizes(chunk.record, segment.first, segment.count)
    target = available_dead_letter_queue(chunk.work, chunk.queue, Load.of(sizes))
    extras = chunk.record.extras
    if target is None or (target.settings.fifo and (extras is None or not extras.group)):
        return False
    dead_letter(chunk, segment, target, why, traceback, is_final=is_final)
    return True


def available_dead_letter_queue(work: Work, queue: Queue, load: Load, sources: Sources = ()) -> Queue | None:
    """Return the queue's dead-letter queue if it exists, is of the same kind, and may and can take these messages."""
    name = queue.settings.dead_letter_queue
    target = None if name is None else work.queue(name)
    if target is None or target.settings.fifo != queue.settings.fifo:
        return None
    if interruption_of(work.state, of_dead_letters(queue.name, target.name, work.level)) is not None:
        return None
    return target if can_take(work, target, load, (*sources, queue.name)) else None


def can_take(work: Work, target: Queue, load: Load, sources: Sources) -> bool:
    """Whether a queue has capacity for these dead letters, or may evict for them."""
    if target.name in sources:
        return False
    if target.has_capacity(load.messages, load.size):
        return True
    settings = target.settings
    if work.level < DEAD_LETTER_OVERFLOW_LEVEL or settings.overflow == "reject":
        return False
    if 0 < settings.bytes_max < load.largest or not (target.ready or target.has_capacity(1, load.largest)):
        return False  # it would have to evict the new dead letters themselves
    if settings.overflow == "drop_oldest":
        return True
    # The next queue must also have capacity for an earlier excess. Otherwise every eviction could fail.
    passed_on = Load(load.messages + max(0, target.excess(0)), load.size + max(0, target.excess_bytes(0)), load.largest)
    return available_dead_letter_queue(work, target, passed_on, sources) is not None


def dead_letter(
    chunk: OpenChunk,
    segment: Segment,
    target: Queue,
    why: str,
    traceback: str = "",
    *,
    is_final: bool = False,
    sources: Sources = (),
) -> None:
    """Move messages as dead letters to a queue that can take them, and evict its excess.

    `is_final` means that their consumer requested the move, so its receipts cannot ack them there.
    """
    work = chunk.work
    excess = target.excess(segment.count)
    dead = dead_info(chunk, segment, chunk.id + segment.first, why)
    _record_dead_lettering(chunk, segment, traceback)
    message_id = move(chunk, segment, target, dead, why=why)
    if not is_final:
        forwards.remember(chunk, segment, target, message_id)
    if target.settings.overflow != "reject":
        assert isinstance(work, UnitOfWork)
        evictions, _ = oldest_ready(work, target, excess, target.excess_bytes(0))
        evict(work, target, evictions, (*sources, chunk.queue.name))


def oldest_ready(work: UnitOfWork, queue: Queue, count: int, size: int) -> tuple[list[Eviction], bool]:
    """Find the oldest ready messages that amount to `count` messages and `size` bytes, and say if there are enough."""
    evictions: list[Eviction] = []
    start = 0
    steps = 1 if queue.settings.overflow == "drop_oldest" else DEAD_LETTER_STEPS
    for scanned in range(EVICTION_OWN_CHUNKS + work.eviction_steps_left // steps):
        if count <= 0 and size <= 0:
            break
        if scanned >= EVICTION_OWN_CHUNKS:
            work.eviction_steps_left -= steps
        found = work.state.first(keys.chunk_prefix(queue.number), keys.u64(start))
        if found is None:
            break
        chunk = work.chunk(queue, keys.read_u64(found[0][5:]))
        for segment in [each for each in chunk.segments if not each.due_ms]:
            sizes = message_sizes(chunk.record, segment.first, segment.count)
            taken = 0
            while taken < segment.count and (count > 0 or size > 0):
                count -= 1
                size -= sizes[taken]
                taken += 1
            if taken:
                evictions.append(Eviction(chunk, segment.first, segment.first + taken))
        start = chunk.id + 1
    return evictions, count <= 0 and size <= 0


def evict(work: UnitOfWork, queue: Queue, evictions: list[Eviction], sources: Sources = ()) -> bool:
    """Drop or dead-letter messages, as `overflow` says. Returns False, and evicts none, if they have nowhere to go."""
    target = None
    if queue.settings.overflow == "dead_letter" and evictions:
        sizes = [*message_sizes(chunk.record, first, end - first) for chunk, first, end in evictions]
        if (target := available_dead_letter_queue(work, queue, Load.of(sizes), sources)) is None:
            return False
    for chunk, first, end in evictions:
        with chunk:
            for segment in isolate(chunk.segments, first, end):
                if target is not None:
                    dead_letter(chunk, segment, target, OVERFLOW, sources=sources)
                    continue
                queue.counts.dropped += segment.count
                history.note(chunk, segment.first, segment.count, history.DROPPED)
                chunk.drop(segment, history.DROPPED)
    return True


def _record_dead_lettering(chunk: OpenChunk, segment: Segment, traceback: str) -> None:
    tracebacks.replace(chunk.work.state, chunk.queue.number, chunk.id + segment.first, segment.count, traceback)
    chunk.queue.counts.given_up += segment.count
    chunk.work.shard.dead_lettered += segment.count


def dead_info(chunk: OpenChunk, segment: Segment, message_id: int, why: str) -> DeadLetterInfo:
    """Describe messages that become dead letters now. `message_id` is for position 0 of the chunk that keeps them."""
    return DeadLetterInfo(
        chunk.queue.name,
        message_id,
        why,
        segment.attempts,
        segment.consumer,
        chunk.record.sent_ms,
        segment.first_ms,
        segment.last_ms,
        chunk.work.now_ms,
        expired_before(segment) + 1 if why == EXPIRED else 0,
    )


def expired_before(segment: Segment) -> int:
    """Return how many times in a row the messages were moved on expiry without a delivery in between."""
    return 0 if segment.dead is None or segment.redriven or segment.attempts else segment.dead.expired
