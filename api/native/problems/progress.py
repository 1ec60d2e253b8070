"""Decides whether a queue's backlog and its lost messages are an incident, or the result of normal work.

Only an ack counts as progress. A backlog that shrinks because its messages expire or are evicted makes none.
"""

import re

from trimaran.api.native.overview.flow_history import STEP_S, Work
from trimaran.storage.limits import RETRY_AFTER_MS_MAX
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.records.queues import Losses
from trimaran.storage.settings import DAY_MS, MINUTE_MS, WARNING_AGE_MS
from trimaran.storage.work import losses

DRAIN_MS_MAX = DAY_MS // 4
"""A backlog that needs longer than this to disappear has too few consumers, unless a rate limit sets its pace."""
SURPLUS_MIN = 0.05
"""The share by which acks must outnumber arrivals. A smaller difference also occurs in steady traffic."""
_UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")


def has_old_backlog(queue: QueueInfo, now_ms: int) -> bool:
    """Whether a message has been ready for longer than its queue allows."""
    return 0 < queue.oldest_ms < now_ms - queue.settings.allowed_age_ms and not holds_replies(queue)


def holds_replies(queue: QueueInfo) -> bool:
    """Whether a queue keeps messages for one process, which need not read them, as Celery's queues for results do.

    Such a queue has a random name, deletes itself, and has a retention that is at least as long as that takes.
    """
    settings = queue.settings
    if settings.age_warning_ms or settings.lease_warning_ms:
        return False
    return 0 < settings.delete_unused_after_ms <= settings.retention_ms and bool(_UUID.search(queue.queue))


def is_temporary(queue: QueueInfo) -> bool:
    """Whether a queue deletes itself so soon that it is meant to end with its consumer."""
    return 0 < queue.settings.delete_unused_after_ms < DAY_MS and not queue.settings.age_warning_ms


def is_abandoned(queue: QueueInfo, work: Work | None, now_ms: int) -> bool:
    """Whether the consumer of a temporary queue has gone, and no producer keeps a backlog alive in it."""
    is_kept_alive = 0 < queue.oldest_ms < now_ms - 2 * queue.settings.delete_unused_after_ms
    return is_temporary(queue) and not (is_kept_alive or queue.leased or queue.delayed or (work and work.acked))


def window_start_s(queue: QueueInfo, oldest_ms: int, now_ms: int) -> int:
    """Return the time from which a queue's work is measured. Its oldest message became available at `oldest_ms`.

    The window covers a whole delivery and two periods of a rate limit. It omits the time in which an overdue batch was
    being sent, because those arrivals would hide that the batch shrinks.
    """
    settings = queue.settings
    start_s = (now_ms - max(MINUTE_MS, settings.old_lease_ms, 2 * _rate_period_ms(queue))) // 1000
    if now_ms - oldest_ms <= settings.allowed_age_ms:
        return start_s
    return max(start_s, oldest_ms // 1000 + settings.allowed_age_ms // 3000 // STEP_S * STEP_S)


def _rate_period_ms(queue: QueueInfo) -> int:
    return max(rate.per_ms if rate else 0 for rate in (queue.settings.rate, queue.settings.group_rate))


def is_draining(queue: QueueInfo, work: Work | None, now_ms: int) -> bool:
    """Whether consumers ack faster than messages arrive, and will soon be done or are held back by a rate limit."""
    settings = queue.settings
    if settings.paused or not queue.counts.acked:
        return False
    if 0 < now_ms - queue.oldest_ms - settings.allowed_age_ms < _rate_period_ms(queue):
        return True  # the limit may allow no delivery until its next period
    if work is None or work.acked <= (1 + SURPLUS_MIN) * work.came:
        return False
    rates = filter(None, (settings.rate, settings.group_rate))
    is_at_rate = any(2 * work.acked * rate.per_ms >= rate.messages * work.covered_ms for rate in rates)
    return is_at_rate or queue.ready * work.covered_ms <= DRAIN_MS_MAX * (work.acked - work.came)


def is_explained_by_throttle(queue: QueueInfo, oldest_ms: int, now_ms: int) -> bool:
    """Whether one throttle can explain the age of the oldest message. Throttles that never cease are an incident."""
    return queue.throttle is not None and now_ms - oldest_ms <= queue.settings.allowed_age_ms + RETRY_AFTER_MS_MAX


def is_loss_incident(queue: QueueInfo, series: Losses, work: Work | None, now_ms: int) -> bool:
    """Whether a series of lost messages shows that the queue's consumers are missing or too slow.

    The series does not record why its messages were lost, so the cause is inferred from the queue's settings.
    """
    settings = queue.settings
    counts = queue.counts
    is_mostly_acked = losses.is_mostly_acked(series, counts.acked)
    if is_mostly_acked and now_ms - series.last_ms >= WARNING_AGE_MS:
        return False
    # With a longer retention, the backlog has long been reported by the time that a message expires.
    by_retention = counts.expired > 0 and 0 < settings.retention_ms <= min(DAY_MS, series.last_ms - queue.created_ms)
    if by_retention and not is_mostly_acked:
        return not (counts.acked or queue.leased) or now_ms - series.first_ms > WARNING_AGE_MS
    if series.last_ms - series.first_ms <= max(WARNING_AGE_MS, settings.allowed_age_ms):
        return False
    by_eviction = counts.dropped > 0 and settings.overflow != "reject"
    has_stopped = work is not None and not work.acked and now_ms - series.last_ms < WARNING_AGE_MS
    return by_retention or by_eviction or has_stopped or counts.acked == series.acked
