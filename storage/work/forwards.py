"""Forwards: late acks follow a message into its dead-letter queue, from level 8 on.

A receipt stays valid after its lease until the message is delivered again. If the message moves to the dead-letter
queue meanwhile, a forward under the receipt's token records its new location for `LATE_ACK_MS`.
"""

from trimaran.storage import keys, records
from trimaran.storage.levels import LATE_ACK_LEVEL
from trimaran.storage.limits import LATE_ACK_MS
from trimaran.storage.operations.settle import Claim
from trimaran.storage.records import Forward, Queue, Segment
from trimaran.storage.work import history
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.segments import isolate
from trimaran.storage.work.unit_of_work import UnitOfWork


def remember(chunk: OpenChunk, segment: Segment, target: Queue, message_id: int) -> None:
    """Record that messages have moved to `target`, with ids from `message_id` on, if they have a valid receipt."""
    work = chunk.work
    if work.level >= LATE_ACK_LEVEL and segment.token < 0:
        subject = keys.forward_subject(chunk.queue.number, -segment.token, chunk.id + segment.first)
        forward = Forward(segment.count, target.number, message_id, work.now_ms + LATE_ACK_MS)
        work.state.put(keys.forward_key(subject), records.encode(forward))
        work.set_timer(forward.until_ms, keys.TIMER_FORWARD, subject)


def follow(work: UnitOfWork, queue: Queue, token: int, message_id: int) -> tuple[Queue, int] | None:
    """Return the new queue and id of a message that has moved while this lease token was valid."""
    key = keys.forward_key(keys.forward_subject(queue.number, token, message_id))
    if (found := work.state.floor(key[:-8], key[-8:])) is None:
        return None
    forward = records.decode_forward(found[1])
    position = message_id - keys.read_u64(found[0][-8:])
    target = work.queue_by_number(forward.number) if position < forward.count else None
    return None if target is None else (target, forward.message_id + position)


def ack(work: UnitOfWork, queue: Queue, claim: Claim, notes: dict[int, str]) -> set[int]:
    """Ack the claim's messages that wait in a dead-letter queue and were not received there. Returns their old ids."""
    acked: set[int] = set()
    prefix = keys.forward_key(keys.forward_subject(queue.number, claim.token, 0))[:-8]
    end = claim.message_id + claim.count
    while end > claim.message_id and (found := work.state.floor(prefix, keys.u64(end - 1))) is not None:
        moved_id = keys.read_u64(found[0][-8:])
        forward = records.decode_forward(found[1])
        first = max(moved_id, claim.message_id)
        last = min(moved_id + forward.count, end)
        if first < last and forward.until_ms > work.now_ms:
            target = work.queue_by_number(forward.number)
            if target is not None:
                acked.update(_ack_moved(work, target, range(first, last), forward.message_id - moved_id, notes))
        end = moved_id
    return acked


def _ack_moved(work: UnitOfWork, target: Queue, old_ids: range, shift: int, notes: dict[int, str]) -> list[int]:
    """Ack messages whose ids in `target` are their old ones plus `shift`."""
    acked: list[int] = []
    shifted = {old_id + shift: notes[old_id] for old_id in old_ids if old_id in notes}
    for chunk, first, end in work.chunks_between(target, old_ids.start + shift, len(old_ids)):
        if chunk is None:
            continue
        with chunk:
            for segment in isolate(chunk.segments, first - chunk.id, end - chunk.id):
                if segment.attempts:
                    continue
                old_id = chunk.id + segment.first - shift
                acked += range(old_id, old_id + segment.count)
                target.counts.acked += segment.count
                history.store_notes(chunk, segment, shifted, is_acked=True)
                history.note(chunk, segment.first, segment.count, history.ACKED)
                chunk.drop(segment, history.ACKED)
    return acked
