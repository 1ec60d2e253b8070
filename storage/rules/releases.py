"""Releasing messages from a lease, and expiring them. All functions here require the messages' chunk to be open."""

from trimaran.storage.levels import DEFAULT_BACKOFF_LEVEL, KEEP_DEAD_LEVEL
from trimaran.storage.limits import EXPIRED_MOVES_MAX, RETRY_AFTER_MS_MAX
from trimaran.storage.operations.settle import Nack
from trimaran.storage.records import DEAD, Segment
from trimaran.storage.rules.dead_letters import EXPIRED, expired_before, keep_dead, move_to_dead_letters
from trimaran.storage.settings import SECOND_MS, Backoff
from trimaran.storage.work import history, ledgers, lifetimes, tracebacks
from trimaran.storage.work.chunks import OpenChunk

DEFAULT_BACKOFF = Backoff(max_ms=15 * SECOND_MS, jitter_percent=0)
"""The backoff of a queue that sets none. Five attempts span 15 seconds, and every delay is shorter than a long poll.

It has no jitter, so that messages that have failed together stay in one segment.
"""


def nack_delay_ms(chunk: OpenChunk, segment: Segment, nack: Nack) -> int:
    """Return how long nacked messages wait."""
    if nack.whole_queue and nack.delay_ms <= RETRY_AFTER_MS_MAX:
        return 0  # they wait with their queue, so that they are delivered as soon as an operator resumes it
    backoff = chunk.queue.settings.backoff
    if chunk.work.level >= DEFAULT_BACKOFF_LEVEL:
        # A delay of one millisecond only says that a handler has run, so that no rate limit refunds the delivery.
        if nack.unseen and nack.delay_ms <= 1:
            return 0
        backoff = backoff or DEFAULT_BACKOFF
    if nack.delay_ms >= 0:
        return nack.delay_ms
    return 0 if backoff is None else backoff_ms(backoff, segment.attempts, segment.token, chunk.id + segment.first)


def backoff_ms(backoff: Backoff, attempts: int, token: int, message_id: int) -> int:
    """Return the delay after delivery number `attempts` has failed. The jitter is derived from the lease token."""
    wait_ms = backoff.base_ms
    if backoff.kind == "exponential":
        wait_ms = min(backoff.max_ms, wait_ms << min(max(attempts - 1, 0), 40))
    spread_ms = wait_ms * backoff.jitter_percent // 100
    jitter = ((token ^ message_id) * 0x9E3779B97F4A7C15 & (1 << 64) - 1) >> 32
    return wait_ms - spread_ms + (jitter * (spread_ms + 1) >> 32)


def release(
    chunk: OpenChunk, segment: Segment, delay_ms: int, why: str, traceback: str = "", *, is_last: bool = False
) -> None:
    """Release messages from a lease. They become ready or delayed, are dead-lettered, or expire.

    With `is_last`, they are dead-lettered regardless of the queue's `attempts_max`.
    """
    now_ms = chunk.work.now_ms
    attempts_max = chunk.queue.settings.attempts_max
    segment.ready_ms = min(segment.due_ms, now_ms)
    segment.token = -abs(segment.token)
    segment.due_ms = 0
    if is_last or (attempts_max and segment.attempts >= attempts_max):
        _dead_letter(chunk, segment, why, traceback, is_final=is_last)
        return
    # Replace the stored traceback, except in two cases. A token of 0 means that the consumer handed the message back
    # unprocessed, so nothing has failed. A dead letter that has not been redriven keeps the traceback of the failure
    # that made it a dead letter.
    if segment.token and (segment.dead is None or segment.redriven):
        tracebacks.replace(chunk.work.state, chunk.queue.number, chunk.id + segment.first, segment.count, traceback)
    if delay_ms:
        segment.due_ms = now_ms + delay_ms
        chunk.returned.append(segment)
    else:
        over, others = lifetimes.split_by_expiry(chunk, [segment])
        for each in over:
            expire(chunk, each)
        chunk.returned += others


def _dead_letter(chunk: OpenChunk, segment: Segment, why: str, traceback: str, *, is_final: bool) -> None:
    """Move messages to the dead-letter queue, or else keep them here as dead. Level 7 drops them if they have
    expired.
    """
    if move_to_dead_letters(chunk, segment, why, traceback, is_final=is_final):
        return
    if chunk.work.level < KEEP_DEAD_LEVEL and lifetimes.may_be_over(chunk):
        expire(chunk, segment)
    else:
        keep_dead(chunk, segment, why, traceback)


def expire(chunk: OpenChunk, segment: Segment) -> None:
    """Remove expired messages that are not leased, or move them to the dead-letter queue.

    From level 8 on, if that move fails, they stay here as dead for one more retention period.
    """
    queue = chunk.queue
    queue.counts.expired += segment.count
    if queue.settings.on_expiry == "dead_letter" and expired_before(segment) < EXPIRED_MOVES_MAX:
        is_kept = move_to_dead_letters(chunk, segment, EXPIRED)
        if not is_kept and chunk.work.level >= KEEP_DEAD_LEVEL and segment.due_ms != DEAD:
            keep_dead(chunk, segment, EXPIRED)
            is_kept = True
        if is_kept:
            ledgers.add(chunk.work.state, queue, expired_kept=segment.count)
            return
    history.note(chunk, segment.first, segment.count, history.EXPIRED)
    chunk.drop(segment, history.EXPIRED)
