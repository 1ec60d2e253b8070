"""Ranks: the order of ready marks, and so of what is received. The smallest comes first."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trimaran.storage import keys
from trimaran.storage.records import RANK_DEFAULT, Queue
from trimaran.storage.settings import QueueSettings

if TYPE_CHECKING:
    from trimaran.storage.work.unit_of_work import UnitOfWork


def rank_of(settings: QueueSettings, priority: int, sent_ms: int) -> int:
    """The rank by priority, or by the time at which the message is urgent."""
    level = RANK_DEFAULT - priority
    return sent_ms + level * settings.ageing_ms if settings.ageing_ms else level


def next_round(queue: Queue) -> int:
    """The rank of a turn behind all that wait: behind those, too, from before the queue's groups took turns."""
    return max(queue.round, RANK_DEFAULT) + 1


# --- other settings ---------------------------------------------------------------------------------------------------


def start_reranking(work: UnitOfWork, queue: Queue) -> None:
    """Have timers move all that is there now to other ranks: the setting that ranks follow has changed."""
    if not queue.old_ranks_id:
        work.set_timer(work.now_ms, keys.TIMER_RANKS, keys.u32(queue.number))
    queue.old_ranks_id = queue.next_id


def ranks_due(work: UnitOfWork, number: int, steps_max: int) -> int:
    """Move chunks to their new ranks, the youngest first: none that comes meanwhile is touched. Returns the steps
    done."""
    queue = work.queue_by_number(number)
    if queue is None:
        return 0
    prefix = keys.chunk_prefix(number)
    for step in range(steps_max):
        found = work.state.floor(prefix, keys.u64(queue.old_ranks_id - 1))
        if found is None:
            queue.old_ranks_id = 0
            return step
        queue.old_ranks_id = keys.read_u64(found[0][5:])
        chunk = work.chunk(queue, queue.old_ranks_id)
        priority = 0 if chunk.record.extras is None else chunk.record.extras.priority
        rank = rank_of(queue.settings, priority, chunk.record.sent_ms)
        if rank != chunk.record.rank:
            with chunk:
                chunk.set_rank(rank)
    work.set_timer(work.now_ms, keys.TIMER_RANKS, keys.u32(number))
    return steps_max
