"""Ack, nack and extend. They affect only messages that have not been delivered again since the claim's lease.

When a lease ends, its token is kept, negated, until the next delivery (`storage.records`). A consumer that outlasts its
lease can therefore still ack, unless another consumer has received the message by then. This also holds for the last
attempt (`storage.work.forwards`).
"""

from collections.abc import Iterable
from itertools import pairwise

from trimaran.storage.levels import LATE_ACK_LEVEL
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.refusals import QUEUE_NOT_FOUND, Refused
from trimaran.storage.operations.settle import Ack, Claim, EndLeases, Extend, Nack, Settled
from trimaran.storage.records import DEAD, Queue, Segment
from trimaran.storage.rules.releases import nack_delay_ms, release
from trimaran.storage.work import activity, forwards, history, limiters, throttles
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.segments import isolate
from trimaran.storage.work.unit_of_work import UnitOfWork

NACKED = "it was nacked"


def settle(work: UnitOfWork, operation: Ack | Nack | Extend) -> Outcome:
    """Settle the messages that the claims still cover, and report the others as stale."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    activity.touch(work, queue)
    stale: list[int] = []
    ends: list[int] = []
    # Batched acks mostly refer to one chunk, so look it up once and reconcile it once.
    acked: dict[OpenChunk, None] = {}
    last: OpenChunk | None = None
    for claim in operation.claims:
        for chunk, first, end in _chunks_of(work, queue, claim, last):
            missed = range(first, end) if chunk is None else _settle_chunk(work, chunk, operation, claim, first, end)
            stale += missed
            if chunk is None or chunk is last or len(missed) == end - first:
                continue
            if type(operation) is Ack and not (operation.notes or chunk.is_grouped):
                last = chunk
                acked[chunk] = None
            else:
                chunk.reconcile()
        start = ends[-1] if ends else 0
        if (
            len(stale) > start
            and type(operation) is Ack
            and operation.late
            and claim.token > 0
            and work.level >= LATE_ACK_LEVEL
        ):
            followed = forwards.ack(work, queue, claim, operation.notes)
            stale[start:] = [message_id for message_id in stale[start:] if message_id not in followed]
        ends.append(len(stale))
    for chunk in acked:
        chunk.reconcile()
    if not stale or len(ends) == 1:
        return Settled(stale)
    return Settled(stale, [end - before for before, end in pairwise([0, *ends])])


def end_leases(work: UnitOfWork, operation: EndLeases) -> Outcome:
    """End the leases that are unchanged. An extension that has succeeded in the meantime therefore holds."""
    queue = work.queue(operation.queue)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    unchanged: list[Claim] = []
    stale: list[int] = []
    for claim, expiry_ms in zip(operation.claims, operation.expiries, strict=True):
        others = set(range(claim.message_id, claim.message_id + claim.count))
        for chunk, first, end in work.chunks_between(queue, claim.message_id, claim.count):
            for segment in chunk.segments if chunk is not None and claim.token > 0 else ():
                assert chunk is not None
                ids = range(max(first, chunk.id + segment.first), min(end, chunk.id + segment.first + segment.count))
                if ids and (segment.token, segment.due_ms) == (claim.token, expiry_ms):
                    unchanged.append(Claim(claim.token, ids.start, len(ids)))
                    others.difference_update(ids)
        stale += sorted(others)
    settle(work, Extend(operation.queue, unchanged, 0))
    return Settled(stale)


def _chunks_of(
    work: UnitOfWork, queue: Queue, claim: Claim, likely: OpenChunk | None
) -> Iterable[tuple[OpenChunk | None, int, int]]:
    first = claim.message_id
    end = claim.message_id + claim.count
    if likely is not None and likely.id <= first < end <= likely.id + likely.record.count:
        return ((likely, first, end),)
    return work.chunks_between(queue, first, claim.count)


def _settle_chunk(
    work: UnitOfWork, chunk: OpenChunk, operation: Ack | Nack | Extend, claim: Claim, first: int, end: int
) -> list[int]:
    """Settle messages `first` … `end - 1` of one chunk. Returns the ids that are stale."""
    held = _held(chunk.queue, operation, claim, isolate(chunk.segments, first - chunk.id, end - chunk.id))
    if not held:
        return list(range(first, end))
    stale: list[int] = []
    position = first
    for segment in held:
        stale.extend(range(position, chunk.id + segment.first))
        position = chunk.id + segment.first + segment.count
        _settle_segment(work, chunk, operation, segment)
    stale.extend(range(position, end))
    return stale


def _held(queue: Queue, operation: Ack | Nack | Extend, claim: Claim, inside: list[Segment]) -> list[Segment]:
    """Return the segments of `inside` that the claim may settle."""
    if claim.token <= 0:
        return []
    held = [segment for segment in inside if segment.token == claim.token]
    if len(held) == len(inside) or not operation.late:
        return held
    if type(operation) is Extend and (queue.settings.limits_leases or queue.settings.group_concurrency_max):
        return held
    return [
        segment
        for segment in inside
        if abs(segment.token) == claim.token and (segment.due_ms != DEAD or type(operation) is Ack)
    ]


def _settle_segment(work: UnitOfWork, chunk: OpenChunk, operation: Ack | Nack | Extend, segment: Segment) -> None:
    queue = chunk.queue
    match operation:
        case Ack():
            queue.counts.acked += segment.count
            if operation.notes:
                history.store_notes(chunk, segment, operation.notes, is_acked=True)
            if queue.settings.history_ms:
                history.note(chunk, segment.first, segment.count, history.ACKED, segment.consumer)
            chunk.drop(segment, history.ACKED)
        case Nack():
            if segment.token < 0:
                return  # the lease has already ended
            if operation.whole_queue:
                throttles.begin(work, operation, chunk.id + segment.first, segment.consumer)
            if operation.unseen:
                # A consumer that asks for a delay has tried the work, and may have called the protected service.
                if operation.delay_ms <= 0 and not operation.whole_queue:
                    _refund(work, chunk, segment)
                _forget_attempt(segment)
            else:
                queue.counts.nacked += segment.count
            why = operation.reason or NACKED
            delay_ms = nack_delay_ms(chunk, segment, operation)
            if operation.reason or operation.traceback or queue.settings.history_ms or queue.settings.attempts_max:
                history.note(chunk, segment.first, segment.count, history.NACKED, segment.consumer, operation.reason)
            release(chunk, segment, delay_ms, why, operation.traceback, is_last=operation.give_up)
        case Extend():
            segment.token = abs(segment.token)
            segment.due_ms = work.now_ms + operation.lease_ms
            if operation.notes:
                history.store_notes(chunk, segment, operation.notes, is_acked=False)
            if queue.active == segment.consumer:
                queue.active_until_ms = max(queue.active_until_ms, segment.due_ms)


def _refund(work: UnitOfWork, chunk: OpenChunk, segment: Segment) -> None:
    """Give a delivery that never reached a handler back to the rate limits."""
    queue = chunk.queue
    if queue.settings.rate is not None:
        limiters.open_limiter(work, queue).refund(segment.last_ms, segment.count)
        work.more_ready.add(queue.name)
    extras = chunk.record.extras
    if extras is not None and extras.grouped and (limiter := work.group(queue, extras.group).limiter) is not None:
        limiter.refund(segment.last_ms, segment.count)


def _forget_attempt(segment: Segment) -> None:
    """Undo a delivery that never reached a handler. The time of the delivery before it cannot be restored."""
    segment.attempts -= 1
    segment.token = 0
    if not segment.attempts:
        segment.first_ms = 0
        segment.last_ms = 0
        segment.consumer = ""
