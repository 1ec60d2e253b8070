"""Dead copies: what a subscribed queue cannot take becomes a dead letter of that queue. From level 14 on.

The copies enter the subscribed queue regardless of its limits, and move on to the subscription's dead-letter queue in
the same entry. So they are deduplicated, counted and redriven like the queue's other messages.
"""

from msgspec.structs import replace

from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records import DeadLetterInfo, Queue
from trimaran.storage.rules.capacity import check_quotas, full_refusal
from trimaran.storage.rules.dead_letters import OVERFLOW, Load, can_take, dead_info, dead_letter
from trimaran.storage.work import dead_copy_queues
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.unit_of_work import UnitOfWork

REASONS = {
    refusals.QUEUE_FULL: OVERFLOW,
    refusals.QUOTA_EXCEEDED: "the queue had reached a quota",
    refusals.BODY_TOO_LARGE: "the body exceeded the queue's body_bytes_max",
    refusals.DEDUP_ID_REQUIRED: "the queue required a dedup id",
    refusals.QUEUE_NOT_FOUND: "the queue was missing, or of the wrong kind",
}
"""The reason for each refusal. They are stored with dead letters, so their wording is part of the replicated rules."""


def check_capacity(work: UnitOfWork, subscribed: Queue, target: Queue, load: Load) -> Refused | None:
    """Return a refusal unless `target` can take these copies. They are new, so its quotas apply."""
    if not can_take(work, target, load, (subscribed.name,)):
        return full_refusal(target, load.messages)
    return check_quotas(work, target, load.messages, load.size)


def move_on(work: UnitOfWork, subscribed: Queue, first_id: int, target: Queue, cause: str) -> None:
    """Dead-letter the messages of `subscribed` from `first_id` on. `cause` is the code of the queue's refusal."""
    for chunk, _, _ in work.chunks_between(subscribed, first_id, subscribed.next_id - first_id):
        assert chunk is not None, "the copies have just arrived, in chunks of their own"
        with chunk:
            dead_letter(chunk, chunk.segments[0], target, REASONS[cause])
    dead_copy_queues.add(work.state, subscribed, target.name)


def mark_orphans(work: UnitOfWork, target: Queue, first_id: int, missing: str) -> None:
    """Make the messages of `target` from `first_id` on dead letters of the queue `missing`, which they cannot enter."""
    for chunk, _, _ in work.chunks_between(target, first_id, target.next_id - first_id):
        assert chunk is not None, "the copies have just arrived, in chunks of their own"
        with chunk:
            chunk.segments[0].dead = orphan_info(chunk, missing)


def orphan_info(chunk: OpenChunk, missing: str) -> DeadLetterInfo:
    """Describe a chunk's copies as dead letters of a missing queue. They have no id there, so they get the topic's."""
    extras = chunk.record.extras
    assert extras is not None, "a copy names its topic"
    segment = chunk.segments[0]
    dead = dead_info(chunk, segment, extras.publish_id + segment.first, REASONS[refusals.QUEUE_NOT_FOUND])
    return replace(dead, queue=missing)
