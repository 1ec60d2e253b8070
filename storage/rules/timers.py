"""Runs the timers that are due. Each step removes its timer or makes progress, so a run always ends.

At level 7 all timers run in the order of their due times. From level 8 on, lanes take turns (`storage.work.lanes`).
"""

from trimaran.storage import keys
from trimaran.storage.levels import TIMER_TURNS_LEVEL
from trimaran.storage.limits import TIMER_TURN_STEPS
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.timers import TimersRun
from trimaran.storage.rules import held_copies
from trimaran.storage.rules.backlog import sweep_due
from trimaran.storage.rules.dead_letters import LEASE_ENDED
from trimaran.storage.rules.dedup import dedups_due
from trimaran.storage.rules.filter_indexes import filter_index_due
from trimaran.storage.rules.idempotency import keys_due
from trimaran.storage.rules.publish import routes_due
from trimaran.storage.rules.queues import free_name
from trimaran.storage.rules.references import delete_if_unused, references_due
from trimaran.storage.rules.releases import expire, release
from trimaran.storage.rules.reordering import delays_due, mark_all, ranks_due, rate_due
from trimaran.storage.rules.schedules import replan_due
from trimaran.storage.rules.sessions import outcomes_due, session_due
from trimaran.storage.rules.topic_dedup import topic_dedups_due
from trimaran.storage.rules.workflows.cleanup import catalog_due
from trimaran.storage.rules.workflows.enqueuing import unblock
from trimaran.storage.rules.workflows.progress import workflow_due
from trimaran.storage.work import activity, calendar_time, history, identifiers, lanes, lifetimes, throttles
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.segments import is_scheduled
from trimaran.storage.work.unit_of_work import UnitOfWork


def run_timers(work: UnitOfWork, steps_max: int) -> Outcome:
    """Run up to `steps_max` steps of the due timers."""
    return TimersRun(
        _take_turns(work, steps_max) if work.level >= TIMER_TURNS_LEVEL else _run_lane(work, keys.OLD_LANE, steps_max)
    )


def _take_turns(work: UnitOfWork, steps_max: int) -> int:
    """Give the lanes that are due their turns, in order. Returns the steps done; an idle turn counts as one."""
    if (old := lanes.first_timer(work.state, keys.OLD_LANE)) is not None:
        # Timers that were set at level 7 have no turn yet.
        lanes.ensure_turn(work, keys.OLD_LANE, keys.read_timer(old)[0])
    steps = 0
    while steps < steps_max and (found := work.state.first(keys.TURNS)) is not None:
        turn_ms, lane = keys.read_turn(found[0])
        if turn_ms > work.now_ms:
            break
        steps += max(1, _run_lane(work, lane, min(TIMER_TURN_STEPS, steps_max - steps)))
        lanes.renew_turn(work, lane, steps)
    return steps


def _run_lane(work: UnitOfWork, lane: bytes, steps_max: int) -> int:
    """Run a lane's timers that are due, the earliest first. Returns the steps done."""
    steps = 0
    while steps < steps_max and (timer := lanes.first_timer(work.state, lane)) is not None:
        due_ms, kind, subject = keys.read_timer(timer)
        if due_ms > work.now_ms:
            break
        steps += 1 + _step(work, timer, due_ms, kind, subject, steps_max - steps)
    return steps


def _step(work: UnitOfWork, timer: bytes, due_ms: int, kind: bytes, subject: bytes, steps_max: int) -> int:
    """Run one timer. Returns the number of steps beyond the first that it took."""
    if kind == keys.TIMER_CHUNK:
        return _end_holds(work, due_ms, *keys.read_chunk_subject(subject), steps_max)
    if kind == keys.TIMER_LIFETIME:
        return _check_lifetime(work, timer, *keys.read_chunk_subject(subject), steps_max)
    if kind == keys.TIMER_RETENTION:
        return _sweep_retention(work, subject.decode(), due_ms, steps_max)
    if kind in (keys.TIMER_QUEUE, keys.TIMER_TOPIC):
        return _clean(work, timer, kind, keys.read_u32(subject), steps_max)
    if kind == keys.TIMER_SESSION:
        return session_due(work, timer, due_ms, keys.read_u64(subject))
    if kind == keys.TIMER_FILTER:
        return filter_index_due(work, timer, *keys.read_filter_subject(subject), steps_max)
    if kind == keys.TIMER_KEYS:
        return keys_due(work, timer, due_ms, subject, steps_max)
    work.state.delete(timer)
    match kind:
        case keys.TIMER_KEY:
            work.state.delete(keys.idempotency_record_key(subject))
            work.shard.keys -= 1
        case keys.TIMER_FORWARD:
            work.state.delete(keys.forward_key(subject))
        case keys.TIMER_UNUSED:
            return delete_if_unused(work, subject.decode())
        case keys.TIMER_REFERENCES:
            return references_due(work, subject, steps_max)
        case keys.TIMER_NAME:
            free_name(work, subject.decode())
        case keys.TIMER_THROTTLE:
            throttles.end(work, subject.decode())
        case keys.TIMER_DEDUP:
            return dedups_due(work, keys.read_u32(subject), steps_max)
        case keys.TIMER_TOPIC_DEDUP:
            return topic_dedups_due(work, keys.read_u32(subject), steps_max)
        case keys.TIMER_OUTCOMES:
            return outcomes_due(work, keys.read_u64(subject), steps_max)
        case keys.TIMER_ROUTES:
            return routes_due(work, subject.decode(), steps_max)
        case keys.TIMER_RATE:
            rate_due(work, *keys.read_group_subject(subject))
        case keys.TIMER_GROUPS:
            return mark_all(work, *keys.read_group_subject(subject), steps_max)
        case keys.TIMER_HISTORIES:
            return history.due(work, keys.read_u32(subject), steps_max)
        case keys.TIMER_RANKS:
            return ranks_due(work, keys.read_u32(subject), steps_max)
        case keys.TIMER_SWEEP:
            return sweep_due(work, keys.read_u32(subject), steps_max)
        case keys.TIMER_DELAYS:
            return delays_due(work, *keys.read_delays_subject(subject), steps_max)
        case keys.TIMER_HELD:
            return held_copies.deliver(work, subject.decode(), steps_max)
        case keys.TIMER_HELD_REVIEW:
            held_copies.review_due(work, subject)
        case keys.TIMER_DATES:
            return calendar_time.dates_due(work, subject, steps_max)
        case keys.TIMER_SCHEDULES:
            return replan_due(work, subject, steps_max)
        case keys.TIMER_HISTORY:
            history.delete(work, keys.history_key(*keys.read_chunk_subject(subject)))
        case keys.TIMER_EXPIRY:
            return _expire(work, due_ms, *keys.read_chunk_subject(subject), steps_max)
        case keys.TIMER_WORKFLOW:
            return workflow_due(work, keys.read_u32(subject[4:]), steps_max)
        case keys.TIMER_WORKFLOW_CATALOG:
            return catalog_due(work, keys.read_u32(subject), steps_max)
        case keys.TIMER_BLOCKED_STEPS:
            return unblock(work, subject.decode(), steps_max)
        case _:
            raise AssertionError(f"a timer of unknown kind {kind!r}")
    return 0


def _end_holds(work: UnitOfWork, due_ms: int, number: int, chunk_id: int, steps_max: int) -> int:
    """End up to `steps_max` leases and delays of a chunk. The timer stays for the rest."""
    queue = work.queue_by_number(number)
    if queue is None:  # the queue was purged or deleted, and another timer deletes its chunks
        work.cancel_timer(due_ms, keys.TIMER_CHUNK, keys.chunk_subject(number, chunk_id))
        return 0
    with work.chunk(queue, chunk_id) as chunk:
        ended = [segment for segment in chunk.segments if segment.due_ms == due_ms]
        if any(segment.token <= 0 for segment in ended) and calendar_time.follow_calendar(chunk):
            ended = [segment for segment in chunk.segments if segment.due_ms == due_ms]
        del ended[steps_max:]
        if ended:
            activity.touch(work, queue)
        delayed = [segment for segment in ended if segment.token <= 0]
        is_retry = not any(map(is_scheduled, delayed))
        lifetimes.restart(chunk, delayed, due_ms, is_retry=is_retry)
        for segment in ended:
            if segment.token > 0:
                queue.counts.lease_ended += segment.count
                history.note(chunk, segment.first, segment.count, history.LEASE_ENDED, segment.consumer)
                release(chunk, segment, 0, LEASE_ENDED)
            else:
                segment.due_ms = 0
                segment.ready_ms = due_ms
                for over in lifetimes.split_by_expiry(chunk, [segment])[0]:
                    expire(chunk, over)
    return max(0, len(ended) - 1)


def _expire(work: UnitOfWork, due_ms: int, number: int, chunk_id: int, steps_max: int) -> int:
    """Expire the ready and dead messages of a chunk whose time to live is over. The rest expire when released."""
    queue = work.queue_by_number(number)
    chunk = None if queue is None else work.find_chunk(queue, chunk_id)
    if chunk is None or not lifetimes.may_be_over(chunk):
        return 0
    steps, is_done = _expire_free(chunk, steps_max)
    if not is_done:
        work.set_timer(due_ms, keys.TIMER_EXPIRY, keys.chunk_subject(number, chunk_id))
    return steps - 1


def _check_lifetime(work: UnitOfWork, timer: bytes, number: int, chunk_id: int, steps_max: int) -> int:
    """Expire messages of a chunk whose retention started after their send. The timer moves on to the next expiry."""
    queue = work.queue_by_number(number)
    if queue is None:
        work.state.delete(timer)
        return 0
    held_copies.follow_lifetime(work, queue)
    steps, _ = _expire_free(work.chunk(queue, chunk_id), steps_max)
    if (chunk := work.find_chunk(queue, chunk_id)) is not None:
        lifetimes.schedule_check(chunk)
    return steps - 1


def _expire_free(chunk: OpenChunk, steps_max: int) -> tuple[int, bool]:
    """Expire the ready and dead messages of a chunk whose lifetime is over.

    Returns the steps done, at least one, and whether no such messages remain.
    """
    with chunk:
        free, _ = lifetimes.split_by_expiry(chunk, [segment for segment in chunk.segments if segment.due_ms <= 0])
        for segment in free[:steps_max]:
            expire(chunk, segment)
    return max(1, min(len(free), steps_max)), len(free) <= steps_max


def _sweep_retention(work: UnitOfWork, name: str, due_ms: int, steps_max: int) -> int:
    """Expire the ready and dead messages in chunks that are older than the queue's retention, oldest first."""
    queue = work.queue(name)
    assert queue is not None, "a retention timer belongs to a queue"
    assert queue.retention_due_ms == due_ms, "a queue has one retention timer"
    held_copies.follow_lifetime(work, queue)
    steps = 0
    while steps < steps_max:
        found = work.state.first(keys.chunk_prefix(queue.number), keys.u64(queue.swept_id))
        if found is None:
            break
        chunk = work.chunk(queue, keys.read_u64(found[0][5:]))
        if chunk.record.sent_ms + queue.settings.retention_ms > work.now_ms:
            break
        # A chunk that cannot be over yet has an expiry time and a timer of its own.
        if lifetimes.may_be_over(chunk):
            done, is_done = _expire_free(chunk, steps_max - steps)
            steps += done
            if not is_done:
                break
        else:
            steps += 1
        queue.swept_id = chunk.id + 1
    work.schedule_retention(queue, work.now_ms)  # continue after all timers that are already due
    return steps


def _clean(work: UnitOfWork, timer: bytes, kind: bytes, number: int, steps_max: int) -> int:
    """Delete the remaining records of a purged or deleted queue, or of a deleted topic."""
    steps = 0
    is_queue = kind == keys.TIMER_QUEUE
    while is_queue and steps < steps_max:
        found = work.state.first(keys.chunk_prefix(number))
        if found is None:
            break
        work.remove_dead_chunk(number, keys.read_u64(found[0][5:]))
        steps += 1
    letters = keys.QUEUE_PREFIXES + keys.SKIPPED_IDS if is_queue else keys.TOPIC_PREFIXES
    for prefix in (bytes((letter,)) + keys.u32(number) for letter in letters):
        while steps < steps_max:
            found = work.state.first(prefix)
            if found is None:
                break
            work.state.delete(found[0])
            # When deleting a dedup id's entry in the expiry index, delete the id's own record too. This loop could miss
            # that record, because it may be stored outside the queue's key prefixes (`storage.work.identifiers`).
            if prefix == keys.dedup_age_prefix(number):
                identifiers.delete(work.state, keys.dedup_key(number, keys.read_dedup_age(found[0])[1]))
            steps += 1
    work.state.delete(timer)
    if steps >= steps_max:  # continue after all timers that are already due
        work.set_timer(work.now_ms, kind, keys.u32(number))
    elif is_queue and work.level >= TIMER_TURNS_LEVEL:
        # Renew the turns of the queue's lanes. Their timers were cancelled, but the turns would stay until they are
        # due, which may take years.
        for cancelled in (keys.TIMER_CHUNK, keys.TIMER_EXPIRY, keys.TIMER_LIFETIME):
            lanes.renew_turn(work, keys.lane_of(cancelled, keys.u32(number)), steps)
    return steps
