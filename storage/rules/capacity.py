"""Queue capacity: when a queue is full, new messages are refused or the oldest ready ones are evicted."""

from trimaran.storage.operations.refusals import QUEUE_FULL, Refused
from trimaran.storage.records import Queue
from trimaran.storage.rules.batches import BatchPart, due_ms_of
from trimaran.storage.rules.dead_letters import evict, oldest_ready
from trimaran.storage.work import usage
from trimaran.storage.work.unit_of_work import UnitOfWork


def ensure_capacity(work: UnitOfWork, queue: Queue, parts: list[BatchPart], sizes: list[int]) -> Refused | None:
    """Check quotas and capacity for the new messages in `parts`, and evict if allowed. Returns a refusal on failure."""
    settings = queue.settings
    if not (work.shard.quotas or settings.messages_max or settings.bytes_max):
        return None
    new = [part for part in parts if not part.message_id]
    count = sum(part.count for part in new)
    size = sum(sum(sizes[part.first : part.first + part.count]) for part in new)
    if (refused := check_quotas(work, queue, count, size)) is not None:
        return refused
    if settings.count_only_ready:
        count = sum(part.count for part in new if not due_ms_of(work, queue, part.options))
    return fit_or_evict(work, queue, count, size)


def check_quotas(work: UnitOfWork, queue: Queue, count: int, size: int) -> Refused | None:
    """Return a refusal if `count` more messages of `size` bytes would exceed a quota of the queue."""
    if not work.shard.quotas:
        return None
    uncounted_size, uncounted = work.uncounted_growth(queue)
    return usage.refuse_bytes(work, queue.name, queue.owner, uncounted_size + size, uncounted + count)


def fit_or_evict(work: UnitOfWork, queue: Queue, count: int, size: int) -> Refused | None:
    """Check the capacity for `count` messages of `size` bytes, and evict if allowed. Returns a refusal on failure."""
    settings = queue.settings
    for limit, more, what in (
        (settings.messages_max, count, "messages_max"),
        (settings.bytes_max, size, "bytes_max"),
    ):
        if limit and more > limit:
            return Refused(QUEUE_FULL, limit, detail=what)
    if queue.has_capacity(count, size):
        return None
    if settings.overflow != "reject":
        evictions, is_enough = oldest_ready(work, queue, queue.excess(count), queue.excess_bytes(size))
        if is_enough and evict(work, queue, evictions):
            return None
    return full_refusal(queue, count)


def full_refusal(queue: Queue, count: int) -> Refused:
    """Return the refusal of a queue that has no capacity for `count` more messages, or for their bytes."""
    if queue.excess(count) > 0:
        return Refused(QUEUE_FULL, queue.settings.messages_max, detail="messages_max")
    return Refused(QUEUE_FULL, queue.settings.bytes_max, detail="bytes_max")
