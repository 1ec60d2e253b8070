"""Receiving: which ready messages a consumer gets, in what order, and how many."""

from itertools import islice

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.authorities import interruption_of, of_push_target
from trimaran.storage.limits import BACKLOG_MESSAGES, ID_END, RECEIVE_BYTES_MAX
from trimaran.storage.lookup import find_push_target
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.receive import DeactivateConsumer, Delivery, Receive, Received
from trimaran.storage.operations.refusals import (
    CONSUMER_REQUIRED,
    PUSH_TARGET_CHANGED,
    QUEUE_NOT_FOUND,
    RIGHT_ENDED,
    Refused,
)
from trimaran.storage.records import FilterIndex, Queue
from trimaran.storage.rules import backlog, filter_indexes
from trimaran.storage.rules.registrations import record_seen
from trimaran.storage.work import activity, bitmaps, groups, history, limiters, rates, throttles
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.deliveries import delivery, fitting
from trimaran.storage.work.ranks import next_round
from trimaran.storage.work.segments import isolate, isolate_each, message_sizes
from trimaran.storage.work.unit_of_work import UnitOfWork


class _Progress(msgspec.Struct):
    """The messages that a receive has leased so far, and its remaining allowance."""

    operation: Receive
    until_ms: int
    messages_left: int
    bytes_left: int
    filter_index: FilterIndex | None
    sweep_end_id: int
    """The chunks below this id may be outdated (`storage.rules.backlog`); 0 without a sweep."""
    deliveries: list[Delivery] = []

    def is_outdated(self, chunk: OpenChunk) -> bool:
        """Whether the queue's settings must be applied to the chunk before its messages are leased."""
        return bool(self.sweep_end_id) and backlog.is_outdated(chunk)


def receive(work: UnitOfWork, operation: Receive) -> Outcome:
    """Lease messages."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    outcome = _lease(work, queue, operation)
    if queue.settings.delete_unused_after_ms and type(outcome) is Received:
        if outcome.deliveries:
            activity.touch(work, queue)
        else:
            activity.touch_by_poll(work, queue, operation.wait_ms)
    return outcome


def deactivate(work: UnitOfWork, operation: DeactivateConsumer) -> Outcome:
    """End the time for which a single-active queue is reserved for a consumer."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    if queue.active == operation.consumer:
        queue.active_until_ms = min(queue.active_until_ms, work.now_ms)
        work.more_ready.add(queue.name)
    return Done()


def _lease(work: UnitOfWork, queue: Queue, operation: Receive) -> Received | Refused:
    settings = queue.settings
    until_ms = work.now_ms + (operation.lease_ms or settings.lease_ms)
    if operation.push_version:
        target = find_push_target(work.state, queue.name)
        if target is None or target.version != operation.push_version:
            return Refused(PUSH_TARGET_CHANGED)
        if interruption_of(work.state, of_push_target(queue.name)) is not None:
            return Refused(RIGHT_ENDED)
    if operation.only_wait:
        return Received(operation.token, until_ms, [], backlog=True)
    sweep = backlog.sweep_for_receive(work, queue)
    if settings.paused or (sweep is not None and sweep.holds_back(queue)):
        return Received(operation.token, until_ms, [])
    filter_index = None
    if operation.filter or operation.filter_index:
        chosen = filter_indexes.filter_index_of(work, queue, operation)
        if isinstance(chosen, Refused):
            return chosen
        if chosen is None:
            return Received(operation.token, until_ms, [])
        filter_index = chosen
    if settings.single_active:
        if not operation.consumer:
            return Refused(CONSUMER_REQUIRED)
        if not _is_active(work, queue, operation.consumer, until_ms):
            return Received(operation.token, until_ms, [])
    has_backlogs = settings.delivers_immediately
    limiter = None if settings.rate is None else limiters.open_limiter(work, queue)
    wanted = operation.messages_max if has_backlogs or not operation.others else 1
    if limiter is not None or settings.concurrency_max:
        wanted = min(wanted, _allowance(queue, limiter))
    if throttles.read(work.state, queue.name) is not None:
        wanted = 0
        has_backlogs = False
    bytes_max = min(operation.bytes_max or RECEIVE_BYTES_MAX, RECEIVE_BYTES_MAX, work.receive_bytes_left)
    progress = _Progress(operation, until_ms, wanted, bytes_max, filter_index, 0 if sweep is None else sweep.end_id)
    _take_all(work, queue, progress)
    taken = wanted - progress.messages_left
    if operation.consumer and taken:
        record_seen(work, "consumer", operation.consumer)
    if limiter is not None and taken:
        limiter.charge(taken)
    tokens = [operation.token, *operation.others][:taken] if operation.others else []
    has_more = has_backlogs and queue.ready >= BACKLOG_MESSAGES
    return Received(operation.token, until_ms, progress.deliveries, tokens=tokens, backlog=has_more)


def _take_all(work: UnitOfWork, queue: Queue, progress: _Progress) -> None:
    """Lease messages in delivery order, until the receive has all that it may take."""
    settings = queue.settings
    filter_index = progress.filter_index
    sweep_steps_left = backlog.SWEEP_STEPS
    prefix = keys.ready_prefix(queue.number)
    end = ID_END
    if filter_index is not None:
        prefix = keys.filter_ready_prefix(queue.number, filter_index.number)
        end = filter_indexes.end_of_indexed(work.state, queue, filter_index)
    while progress.messages_left > 0 and progress.bytes_left > 0 and work.takes_left > 0:
        found = work.state.first(prefix)
        if found is not None and settings.fair and queue.marks:
            found = _next_fair_mark(work, queue, found, prefix)
        chunk_id = end if found is None else keys.read_u64(found[0][-8:])
        if chunk_id >= end:
            break
        chunk = work.chunk(queue, chunk_id)
        if progress.sweep_end_id and backlog.is_outdated(chunk):
            if sweep_steps_left <= 0:
                if settings.fair and filter_index is None:
                    _take_regrouped(work, queue, progress)
                break
            steps = backlog.update(chunk, sweep_steps_left)
            sweep_steps_left -= steps
            work.takes_left -= steps
        elif filter_index is None and chunk.is_grouped:
            _take_group(work, chunk, progress)
        elif settings.fair and queue.marks:
            _take_ungrouped(work, chunk, progress)
        else:
            _take(work, chunk, progress, progress.messages_left)


def _allowance(queue: Queue, limiter: limiters.Limiter | None) -> int:
    """Return the number of deliveries that the queue's rate and concurrency limits allow now."""
    settings = queue.settings
    allowed = rates.UNLIMITED if limiter is None else limiter.allowed
    if settings.concurrency_max:
        allowed = min(allowed, settings.concurrency_max - queue.leased)
    return max(allowed, 0)


def _is_active(work: UnitOfWork, queue: Queue, consumer: str, until_ms: int) -> bool:
    """Whether `consumer` is the active consumer. It becomes active if no other consumer is."""
    if queue.active != consumer and (queue.leased or queue.active_until_ms > work.now_ms):
        return False
    queue.active = consumer
    queue.active_until_ms = max(queue.active_until_ms, until_ms)
    return True


def _next_fair_mark(work: UnitOfWork, queue: Queue, first: tuple[bytes, bytes], prefix: bytes) -> tuple[bytes, bytes]:
    """Choose the next mark in a fair queue. If `first` is ungrouped, the first group's mark may have an earlier
    turn.
    """
    if keys.read_ready(first[0])[0] > records.RANK_DEFAULT:
        return first
    other = work.state.first(prefix, keys.u64(records.RANK_DEFAULT + 1))
    return first if other is None or queue.ungrouped_round <= keys.read_ready(other[0])[0] else other


def _take_regrouped(work: UnitOfWork, queue: Queue, progress: _Progress) -> None:
    """Serve the next groups of a fair queue whose turn belongs to chunks that have yet to join their groups.

    A group that begins with a message from after the change waits, because the sweep may still find older ones.
    """
    marks = work.state.scan(keys.ready_prefix(queue.number), keys.u64(records.RANK_DEFAULT + 1))
    for chunk_id in [keys.read_ready(key)[1] for key, _ in islice(marks, backlog.SWEEP_STEPS)]:
        if progress.messages_left <= 0 or progress.bytes_left <= 0 or work.takes_left <= 0:
            break
        chunk = work.chunk(queue, chunk_id)
        if chunk_id < progress.sweep_end_id and chunk.is_grouped and not progress.is_outdated(chunk):
            _take_group(work, chunk, progress)


def _take_ungrouped(work: UnitOfWork, chunk: OpenChunk, progress: _Progress) -> None:
    """Serve the turn of the ungrouped messages in a fair queue, chunk by chunk."""
    queue = chunk.queue
    share = min(progress.messages_left, groups.FAIR_QUANTUM)
    while share > 0 and progress.bytes_left > 0:
        share -= _take(work, chunk, progress, share)
        found = work.state.first(keys.ready_prefix(queue.number))
        assert found is not None, "groups are marked"
        chunk = work.chunk(queue, keys.read_ready(found[0])[1])
        if chunk.is_grouped or progress.is_outdated(chunk):
            break
    queue.round = max(queue.round, queue.ungrouped_round)
    queue.ungrouped_round = next_round(queue)


def _take_group(work: UnitOfWork, chunk: OpenChunk, progress: _Progress) -> None:
    """Serve a group's turn, chunk by chunk. A fifo queue stops at the first message that is not ready."""
    assert chunk.record.extras is not None
    queue = chunk.queue
    settings = chunk.queue.settings
    group = work.group(queue, chunk.record.extras.group)
    share = min(progress.messages_left, group.allowance)
    if settings.fair:
        share = min(share, groups.FAIR_QUANTUM)
    if settings.fifo and progress.operation.one_per_group:
        share = min(share, 1)
    work.serving = group
    left = share
    while share > 0 and progress.bytes_left > 0 and work.takes_left > 0:
        taken = _take(work, chunk, progress, share)
        share -= taken
        if settings.fifo and chunk.tally.live > taken:
            break  # the rest of this chunk must be delivered first, whether it is ready, delayed or leased
        next_id = group.first_chunk(chunk.id)
        if not next_id or (chunk.id < progress.sweep_end_id <= next_id and not settings.fifo):
            break  # a sweep may still add older chunks to the group
        chunk = work.chunk(queue, next_id)
        if (settings.fifo and not groups.is_next_ready(chunk)) or progress.is_outdated(chunk):
            break
    if left and (limiter := group.limiter) is not None:
        limiter.charge(left - share)
    group.served(left - share)


def _take(work: UnitOfWork, chunk: OpenChunk, progress: _Progress, count_max: int) -> int:
    """Lease messages of one chunk, from its first ready one on. Returns how many."""
    record = chunk.record
    operation = progress.operation
    left = count_max
    others = operation.others
    cut = isolate_each if others else isolate
    with chunk:
        for first, ready in _ready_runs(chunk, progress.filter_index):
            sizes = message_sizes(record, first, min(ready, left, work.takes_left if others else left))
            count, taken_bytes = fitting(sizes, progress.bytes_left, at_least=0 if progress.deliveries else 1)
            left -= count
            work.takes_left -= count if others else 1
            progress.bytes_left -= taken_bytes
            work.receive_bytes_left -= taken_bytes
            for taken in cut(chunk.segments, first, first + count) if count else ():
                taken.attempts += 1
                token = others[len(progress.deliveries) - 1] if others and progress.deliveries else operation.token
                taken.token = token
                taken.due_ms = progress.until_ms
                taken.last_ms = work.now_ms
                taken.consumer = operation.consumer
                taken.ready_ms = 0
                taken.first_ms = taken.first_ms or work.now_ms
                progress.deliveries.append(delivery(chunk.id, record, taken, taken.first, taken.count))
            if chunk.queue.settings.history_ms and count:
                history.note(chunk, first, count, history.LEASED, operation.consumer)
            if count < len(sizes):
                progress.bytes_left = 0
            if left <= 0 or progress.bytes_left <= 0 or work.takes_left <= 0:
                break
    total = count_max - left
    chunk.queue.counts.delivered += total
    progress.messages_left -= total
    return total


def _ready_runs(chunk: OpenChunk, filter_index: FilterIndex | None) -> list[tuple[int, int]]:
    """Return the runs of messages that may be leased from a chunk, as (first position, count)."""
    if filter_index is not None:
        return list(bitmaps.ready_runs(chunk.record, filter_index.number))
    runs: list[tuple[int, int]] = []
    is_fifo = chunk.queue.settings.fifo
    for segment in chunk.segments:
        if not segment.due_ms:
            runs.append((segment.first, segment.count))
        elif is_fifo and segment.due_ms != records.DEAD:
            break  # later messages must wait for this segment
    return runs
