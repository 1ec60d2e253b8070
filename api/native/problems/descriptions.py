"""Describes stuck messages and schedules. `api.native.problems.stuck` decides which of them are reported."""

from functools import partial
from typing import Any

from trimaran.api.http.refusal_table import REFUSALS
from trimaran.api.http.times import timestamp
from trimaran.cluster.diagnosis.problems import Finding, finding
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.operations.stuck import RAN_AHEAD, SKIPPING, FailingSchedule, StuckMessage
from trimaran.storage.records.queues import Losses, Throttle
from trimaran.storage.records.tasks import DESTINATION_DELETED


def backlog(queue: QueueInfo, related: Finding | None, *, has_acks: bool) -> Finding:
    """Report that a queue's ready messages have waited too long.

    `related` is another finding that explains the backlog, or None. Such a finding says either that pushes to the
    queue's target are slowed down, or that all of the queue's leases have lasted too long. The queue's own limits are
    checked before its consumers, because more consumers would not help against a limit. `has_acks` says
    whether the queue is known to have had recent acks.
    """
    settings = queue.settings
    report = partial(finding, "queue-waits", queue=queue.queue, since_ms=queue.oldest_ms)
    what = _waiting(queue)
    if related and related.code == "push-slowed":
        return report(f"{what}: the endpoint of its push target accepts them too slowly", is_slowed=True)
    if settings.paused:
        return report(f"{what}: it is paused", is_paused=True)
    if queue.throttle is not None:
        return report(f"{what}: it {_throttled(queue.throttle)}", is_throttled=True)
    if related and queue.leased:
        return report(f"{what}: all its leases are old, so its consumers may hang", is_hung=True)
    if 0 < settings.concurrency_max <= queue.leased:
        return report(f"{what}: its concurrency_max of {settings.concurrency_max:,} is reached", is_at_concurrency=True)
    leased = f"{queue.leased:,} {'is' if queue.leased == 1 else 'are'} leased"
    limits = [name for name in ("rate", "group_rate") if getattr(settings, name)]
    if queue.leased or has_acks:
        limits += [name for name in ("group_concurrency_max", "single_active", "fifo") if getattr(settings, name)]
    if limits:
        return report(f"{what}: {leased}, and its settings limit deliveries ({', '.join(limits)})", is_limited=True)
    if queue.leased or has_acks:
        return report(f"{what}: {leased}, and its consumers do not keep up", is_busy=True)
    return report(f"{what}: no consumer {'holds any' if queue.counts.delivered else 'is receiving'}")


def expected_backlog(queue: QueueInfo, *, is_abandoned: bool) -> Finding:
    """Note a backlog that shrinks, or that will be deleted with its queue."""
    why = "the queue deletes itself when it is unused" if is_abandoned else "its consumers are working them off"
    what = f"{_waiting(queue)}: {why}"
    return finding("backlog-expected", what, queue=queue.queue, since_ms=queue.oldest_ms, is_abandoned=is_abandoned)


def throttled(queue: str, throttle: Throttle) -> Finding:
    """Note that a queue waits at a consumer's request."""
    return finding("queue-throttled", f"Queue {queue} {_throttled(throttle)}", queue=queue)


def _throttled(throttle: Throttle) -> str:
    return f"is throttled until {timestamp(throttle.until_ms)}, because {throttle.cause}"


def _waiting(queue: QueueInfo) -> str:
    return f"{queue.ready:,} {'message is' if queue.ready == 1 else 'messages are'} waiting in {queue.queue}"


def _about(queue: str, message: StuckMessage) -> dict[str, Any]:
    return {"queue": queue, "message_id": message.message_id, "since_ms": message.since_ms}


def overdue_message(queue: str, message: StuckMessage) -> Finding:
    """Report a message whose total age is too high, although no single wait or lease has lasted too long."""
    report = partial(finding, "message-overdue", **_about(queue, message))
    what = f"Message {message.message_id} of {queue} is overdue"
    state = _describe_state(message)
    if message.failures:
        what += f": it has failed {_times(message.failures)}, and {state}"
        return report(what, awaits_retry=message.state == "delayed")
    if message.state == "leased":
        return report(f"{what}: it had to wait, and {state}", has_waited=True)
    return report(f"{what}: a consumer has handed it back, and it {state}", was_handed_back=True)


def _describe_state(message: StuckMessage) -> str:
    if message.state == "leased":
        return f"is now held by {message.consumer or 'an unnamed consumer'}"
    if message.state == "delayed":
        return f"is delayed until {timestamp(message.due_ms)}"
    return "is ready again"


def old_lease(queue: QueueInfo, message: StuckMessage) -> Finding:
    """Report a lease that has lasted too long."""
    what = f"Message {message.message_id} of {queue.queue} is still held by {message.consumer or 'an unnamed consumer'}"
    setting = "lease_warning" if queue.settings.lease_warning_ms else "age_warning"
    return finding("lease-old", what, setting=setting, **_about(queue.queue, message))


def lost_messages(queue: QueueInfo, series: Losses, *, is_incident: bool) -> Finding:
    """Report messages that have expired or were dropped."""
    acked = queue.counts.acked - series.acked
    count = f"{acked:,} {'was' if acked == 1 else 'were'}" if acked > 0 else "none was"
    what = f"{queue.queue} has lost {series.count:,} of its messages to expiry or overflow, and {count} acked meanwhile"
    if not is_incident:
        return finding("losses-expected", what, queue=queue.queue, since_ms=series.first_ms)
    return finding("messages-lost", what, queue=queue.queue, since_ms=series.first_ms, has_no_acks=acked <= 0)


def blocked_group(queue: str, message: StuckMessage, attempts_max: int) -> Finding:
    """Report the message that holds up a FIFO group."""
    report = partial(finding, "group-blocked", **_about(queue, message))
    what = f"FIFO group {message.group!r} of {queue} is blocked: its first message, {message.message_id},"
    delayed = f"is delayed until {timestamp(message.due_ms)}"
    if message.failures:
        is_delayed = message.state == "delayed"
        what += f" has failed {_times(message.failures)}" + (f" and {delayed}" if is_delayed else "")
        return report(what, awaits_retry=is_delayed, is_unlimited=not attempts_max)
    if message.state == "leased":
        return report(f"{what} is still leased by {message.consumer or 'a consumer'}", is_leased=True)
    return report(f"{what} {delayed if message.due_ms else 'is not being received'}", is_waiting=True)


def failing_message(queue: str, message: StuckMessage, attempts_max: int) -> Finding:
    """Report a message that has failed many deliveries."""
    what = f"Message {message.message_id} of {queue} has failed {_times(message.failures)}"
    limit = attempts_max and f"{attempts_max:,}"
    return finding("message-failing", what, attempts_max=limit, is_unlimited=not limit, **_about(queue, message))


def failing_schedule(failing: FailingSchedule) -> Finding:
    """Report a schedule that sends nothing."""
    name = failing.schedule
    target = failing.queue or failing.topic
    if failing.cause == SKIPPING:
        what = f"Schedule {name} skips its runs, because its last message is still in {target or 'its queue'}"
        return finding("schedule-skipping", what, schedule=name, queue=target, since_ms=failing.last_sent_ms)
    if failing.cause == RAN_AHEAD:
        what = f"Schedule {name} sends nothing, because it sent the present runs before the clocks were set back"
        return finding("schedule-failing", what, schedule=name, ran_ahead=True)
    if failing.cause == DESTINATION_DELETED:
        what = f"Schedule {name} is paused, because {target or 'its destination'} was deleted"
        return finding("schedule-failing", what, schedule=name, destination_deleted=True)
    _, cause, _ = REFUSALS.get(failing.cause, (0, failing.cause, ""))
    last = (
        f"it last succeeded at {timestamp(failing.last_sent_ms)}" if failing.last_sent_ms else "it has never succeeded"
    )
    return finding(
        "schedule-failing",
        f"Schedule {name} failed to send to {target or 'its destination'} ({last}): {cause[:1].lower()}{cause[1:]}",
        schedule=name,
        missing_queue=failing.cause == refusals.QUEUE_NOT_FOUND and failing.queue,
        missing_topic=failing.cause == refusals.TOPIC_NOT_FOUND and failing.topic,
        is_at_limit=failing.cause in (refusals.QUEUE_FULL, refusals.QUOTA_EXCEEDED),
        is_store_full=failing.cause == STORE_FULL,
        has_ended=failing.has_ended,
        runs_again=not failing.has_ended,
    )


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count:,} times"
