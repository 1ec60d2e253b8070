"""Ranks: the order of ready marks, and so of what is received. The smallest comes first."""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.records import RANK_DEFAULT, Queue
from trimaran.storage.settings import QueueSettings
from trimaran.storage.work.interfaces import Work


def rank_of(settings: QueueSettings, priority: int, sent_ms: int) -> int:
    """The rank by priority, or by the time at which the message is urgent."""
    level = RANK_DEFAULT - priority
    return sent_ms + level * settings.ageing_ms if settings.ageing_ms else level


def next_round(queue: Queue) -> int:
    """The rank of a turn behind all that wait: behind those, too, from before the queue's groups took turns."""
    return max(queue.round, RANK_DEFAULT) + 1


# --- other settings ---------------------------------------------------------------------------------------------------


def start_reranking(work: Work, queue: Queue) -> None:
    """Have timers move all that is there now to other ranks: the setting that ranks follow has changed."""
    if not queue.old_ranks_id:
        work.set_timer(work.now_ms, keys.TIMER_RANKS, keys.u32(queue.number))
    queue.old_ranks_id = queue.next_id
