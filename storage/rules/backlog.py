"""Applies changed limits to the messages that a queue already holds.

Two changes need that. If groups begin or cease to affect delivery, chunks must join or leave their groups. If
`attempts_max` is lowered, waiting messages may have no attempt left.

A *sweep* visits the chunks in bounded steps, oldest first. The change itself takes the first steps, and a timer takes
the others. Meanwhile, a receive updates each outdated chunk before it takes from it. Under `group_concurrency_max`,
receives also wait until the leases from before the change count in their groups (`Sweep.uncounted`).
"""

from trimaran.storage import keys, records
from trimaran.storage.levels import BACKLOG_LIMITS_LEVEL
from trimaran.storage.lookup import find_sweep
from trimaran.storage.records.messages import Segment
from trimaran.storage.records.queues import Queue, Sweep
from trimaran.storage.rules.releases import release
from trimaran.storage.settings import QueueSettings
from trimaran.storage.work import tracebacks
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.segments import isolate_each
from trimaran.storage.work.unit_of_work import UnitOfWork

SWEEP_STEPS = 32
"""The steps of a sweep that a change of settings, or a receive, takes itself: a few milliseconds."""
ATTEMPTS_LOWERED = "attempts_max was lowered"
"""This reason is stored with dead letters, so its wording is part of the replicated rules."""


def start_sweep(work: UnitOfWork, queue: Queue, old: QueueSettings) -> None:
    """Start a sweep if the queue's new settings need one. A running sweep then starts again."""
    if work.level < BACKLOG_LIMITS_LEVEL:
        return
    new = queue.settings
    is_running = find_sweep(work.state, queue) is not None
    has_fewer_attempts = new.attempts_max > 0 and not 0 < old.attempts_max <= new.attempts_max
    has_new_limit = new.group_concurrency_max > 0 and not old.group_concurrency_max
    if new.groups != old.groups or has_fewer_attempts or (is_running and has_new_limit):
        sweep = Sweep(0, queue.next_id, queue.leased if is_running or not old.groups else 0)
        _advance(work, queue, sweep, SWEEP_STEPS)


def sweep_due(work: UnitOfWork, number: int, steps_max: int) -> int:
    """Continue a queue's sweep. Returns the steps done."""
    queue = work.queue_by_number(number)
    sweep = None if queue is None else find_sweep(work.state, queue)
    return 0 if queue is None or sweep is None else _advance(work, queue, sweep, steps_max)


def _advance(work: UnitOfWork, queue: Queue, sweep: Sweep, steps_max: int) -> int:
    work.more_ready.add(queue.name)
    steps = 0
    while steps < steps_max:
        found = work.state.first(keys.chunk_prefix(queue.number), keys.u64(sweep.next_id))
        chunk_id = sweep.end_id if found is None else keys.read_u64(found[0][5:])
        if chunk_id >= sweep.end_id:
            work.state.delete(keys.sweep_key(queue.number))
            return steps
        chunk = work.chunk(queue, chunk_id)
        if is_outdated(chunk):
            steps += update(chunk, steps_max - steps)
        else:
            steps += 1
            sweep.next_id = chunk_id + chunk.record.count
            sweep.uncounted = max(0, sweep.uncounted - chunk.tally.leased)
    work.state.put(keys.sweep_key(queue.number), records.encode(sweep))
    work.set_timer(work.now_ms, keys.TIMER_SWEEP, keys.u32(queue.number))
    return steps


def sweep_for_receive(work: UnitOfWork, queue: Queue) -> Sweep | None:
    """Return the queue's sweep, if it may not have reached a chunk that a receive must not take from yet."""
    sweep = find_sweep(work.state, queue) if queue.settings.groups or queue.settings.attempts_max else None
    if sweep is not None and sweep.uncounted and not queue.leased:
        sweep.uncounted = 0
        work.state.put(keys.sweep_key(queue.number), records.encode(sweep))
    return sweep


def is_outdated(chunk: OpenChunk) -> bool:
    """Whether the queue's settings have yet to be applied to a chunk."""
    return _must_regroup(chunk) or bool(_exhausted(chunk))


def update(chunk: OpenChunk, steps_max: int) -> int:
    """Take up to `steps_max` steps, and at least one, to apply the settings to an outdated chunk. Returns how many."""
    exhausted = _exhausted(chunk)
    if not exhausted:
        chunk.set_grouped(is_grouped=not chunk.is_grouped)
        return 1
    first = exhausted[0].first
    count = min(exhausted[0].count, steps_max)
    with chunk:
        for segment in isolate_each(chunk.segments, first, first + count):
            traceback = tracebacks.read(chunk.work.state, chunk.queue.number, chunk.id + segment.first)
            release(chunk, segment, 0, ATTEMPTS_LOWERED, traceback)
    return count


def _must_regroup(chunk: OpenChunk) -> bool:
    extras = chunk.record.extras
    return extras is not None and bool(extras.group) and extras.grouped != chunk.queue.settings.groups


def _exhausted(chunk: OpenChunk) -> list[Segment]:
    """Return the ready and delayed messages that have no attempt left.

    A dead letter that someone has made ready again keeps the further attempt that this gives it.
    """
    queue = chunk.queue
    return [
        segment
        for segment in chunk.segments
        if 0 < queue.settings.attempts_max <= segment.attempts
        and segment.token <= 0
        and segment.due_ms != records.DEAD
        and (segment.dead is None or segment.redriven or segment.dead.queue != queue.name)
    ]
