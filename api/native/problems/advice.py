"""Builds the reports (findings) about stuck messages and schedules, each with a description, a remedy and a command.

`api.native.problems.stuck` decides which findings apply.
"""

from __future__ import annotations

import shlex

from msgspec.structs import astuple

from trimaran.api.http.refusal_table import REFUSALS
from trimaran.api.http.times import timestamp
from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.operations.stuck import RAN_AHEAD, SKIPPING, FailingSchedule, StuckMessage
from trimaran.storage.records.queues import Losses

SUGGESTED_ATTEMPTS_MAX = 10


class StuckFinding(Finding, frozen=True):
    """A finding about one message or one schedule."""

    message_id: int = 0
    schedule: str = ""


class SlowedBacklog(Finding, frozen=True):
    """A finding about a backlog that is caused by the queue's push target being slowed down."""


def backlog(queue: QueueInfo, related: Finding | None) -> Finding:
    """Report that a queue's ready messages have waited too long.

    `related` is another finding that explains the backlog, or None. Such a finding says either that pushes to the
    queue's target are slowed down, or that all of the queue's leases have lasted too long.
    """
    name = queue.queue
    is_slowed = related is not None and related.code == "push-slowed"
    if related and is_slowed:
        cause = "the endpoint of its push target accepts them too slowly"
        remedy = f"{related.remedy} {_if_intended('the wait')}"
        command = f"trimaran push show {name}"
    elif related and queue.leased and not queue.settings.paused:
        cause = "all its leases are old, so its consumers may hang"
        remedy = related.remedy
        command = related.command
    else:
        cause, remedy, command = _backlog_advice(queue)
        remedy = f"{remedy} {_if_intended('the wait')}"
    what = f"{queue.ready:,} {'message is' if queue.ready == 1 else 'messages are'} waiting in {name}: {cause}"
    found = Finding("queue-waits", "warning", what, remedy, command, queue=name, since_ms=queue.oldest_ms)
    return SlowedBacklog(*astuple(found)) if is_slowed else found


def _backlog_advice(queue: QueueInfo) -> tuple[str, str, str]:
    """Return the likely cause of a backlog, a remedy and a command.

    First check whether a limit in the queue's settings holds back deliveries. In that case, the usual advice to add
    consumers would not help.
    """
    settings = queue.settings
    change = f"trimaran queues set {queue.queue}"
    explain = f"trimaran message list {queue.queue}"
    if settings.paused:
        return "it is paused", "Resume it when its consumers may continue.", f"trimaran queues resume {queue.queue}"
    if 0 < settings.concurrency_max <= queue.leased:
        cause = f"its concurrency_max of {settings.concurrency_max:,} is reached"
        return cause, "Raise the limit, or process messages faster.", f"{change} concurrency_max=…"
    limits = [name for name in ("rate", "group_rate") if getattr(settings, name)]
    if queue.leased:
        limits += [name for name in ("group_concurrency_max", "single_active", "fifo") if getattr(settings, name)]
    if limits:
        cause = f"{_describe_leased(queue)}, and its settings limit deliveries ({', '.join(limits)})"
        remedy = "Run trimaran message why on the first ready message. If it names no limit, start more consumers."
        return cause, remedy, explain
    if queue.leased:
        cause = f"{_describe_leased(queue)}, and its consumers do not keep up"
        return cause, "Start more consumers, or have them receive and ack in batches.", ""
    remedy = "Start its consumers. If they are running, check their filters, and run trimaran message why on a message."
    return "no consumer is receiving", remedy, explain


def _describe_leased(queue: QueueInfo) -> str:
    return f"{queue.leased:,} {'is' if queue.leased == 1 else 'are'} leased"


def _if_intended(subject: str, setting: str = "age_warning") -> str:
    return f"If {subject} is intended, raise the queue's {setting}."


def overdue_message(queue: str, message: StuckMessage) -> Finding:
    """Report a message whose total age is too high, although no single wait or lease has lasted too long."""
    command = f"trimaran message history {queue} {message.message_id}"
    if message.failures:
        cause = f"it has failed {_times(message.failures)}, and {_describe_state(message)}"
        remedy = "Its history shows the errors; if its leases expire, the consumer crashes or needs a longer lease. "
        if message.state == "delayed":
            remedy += f"After the fix, trimaran queues retry-now {queue} ends the retry delays. "
        remedy += _if_intended("retrying for so long")
    elif message.state == "leased":
        cause = f"it had to wait, and {_describe_state(message)}"
        remedy = "Start more consumers, so that messages wait less. " + _if_intended("the wait")
        command = f"trimaran consumers live {queue}"
    else:
        cause = f"a consumer has handed it back, and it {_describe_state(message)}"
        remedy = (
            "Its history shows why. Workers hand back a task that they do not know or cannot start, so check that a "
            "worker with this task is running. "
        )
        remedy += _if_intended("the wait")
    what = f"Message {message.message_id} of {queue} is overdue: {cause}"
    return StuckFinding(
        "message-overdue", "warning", what, remedy, command, "", queue, message.since_ms, message.message_id
    )


def _describe_state(message: StuckMessage) -> str:
    if message.state == "leased":
        return f"is now held by {message.consumer or 'an unnamed consumer'}"
    if message.state == "delayed":
        return f"is delayed until {timestamp(message.due_ms)}"
    return "is ready again"


def old_lease(queue: QueueInfo, message: StuckMessage) -> Finding:
    """Report a lease that has lasted too long.

    The remedy never suggests releasing the message, for two reasons. If the consumer hangs, releasing the message does
    not unblock the consumer. If the consumer has only prefetched the message, that consumer will still process it
    later, so a released message would be processed twice.
    """
    name = queue.queue
    what = f"Message {message.message_id} of {name} is still held by {message.consumer or 'an unnamed consumer'}"
    setting = "lease_warning" if queue.settings.lease_warning_ms else "age_warning"
    remedy = (
        "If that process hangs, restart it, and its messages are delivered again. It may hang in another task, and "
        f"have only prefetched this one, as Celery does by default. {_if_intended('such long work', setting)}"
    )
    command = f"trimaran consumers live {name}"
    return StuckFinding("lease-old", "warning", what, remedy, command, "", name, message.since_ms, message.message_id)


def lost_messages(queue: QueueInfo, series: Losses) -> Finding:
    """Report messages that have expired or were dropped."""
    name = queue.queue
    acked = queue.counts.acked - series.acked
    what = f"{name} has lost {series.count:,} of its messages to expiry or overflow, and "
    if acked > 0:
        what += f"{acked:,} {'was' if acked == 1 else 'were'} acked meanwhile"
        remedy = "Start more consumers, or give the messages a longer lifetime and the queue a higher limit."
    else:
        what += "none was acked meanwhile"
        remedy = "Check that its consumers run, and that it is not paused."
    remedy += " If the loss is intended, set the queue's loss_warning=false."
    return Finding("messages-lost", "warning", what, remedy, f"trimaran queues show {name}", "", name, series.first_ms)


def blocked_group(queue: str, message: StuckMessage, attempts_max: int) -> Finding:
    """Report the message that holds up a FIFO group."""
    target = f"{queue} {message.message_id}"
    failed = f"has failed {_times(message.failures)}"
    command = f"trimaran message history {target}"
    if message.failures:
        cause = failed + (f" and is delayed until {timestamp(message.due_ms)}" if message.state == "delayed" else "")
        remedy = "Fix the cause that its history shows, or delete the message."
        if message.state == "delayed":
            remedy += f" To retry it now, run: trimaran message set {target} --delay 0."
        if not attempts_max:
            remedy += (
                " Set attempts_max on the queue, so that a failing message is dead-lettered and its group resumes."
            )
    elif message.state == "leased":
        cause = f"is still leased by {message.consumer or 'a consumer'}"
        remedy = "If that consumer hangs, restart it, and the message is delivered again."
        command = f"trimaran message why {target}"
    else:
        cause = f"is delayed until {timestamp(message.due_ms)}" if message.due_ms else "is not being received"
        remedy = "Deliver it now, or delete it: no later message of the group can overtake it."
        command = f"trimaran message set {target} --delay 0"
    what = f"FIFO group {message.group!r} of {queue} is blocked: its first message, {message.message_id}, {cause}"
    return StuckFinding(
        "group-blocked", "warning", what, remedy, command, "", queue, message.since_ms, message.message_id
    )


def failing_message(queue: str, message: StuckMessage, attempts_max: int) -> Finding:
    """Report a message that has failed many deliveries."""
    what = f"Message {message.message_id} of {queue} has failed {_times(message.failures)}"
    remedy = "Its history shows the reasons; if its leases expire, the consumer crashes or needs a longer lease. "
    if attempts_max:
        remedy += f"Fix the cause, or delete the message. It is retried until attempt {attempts_max:,}."
    else:
        remedy += (
            "Fix the cause, or limit the retries, which are unlimited now: "
            f"trimaran queues set {queue} attempts_max={SUGGESTED_ATTEMPTS_MAX}."
        )
    command = f"trimaran message history {queue} {message.message_id}"
    return StuckFinding(
        "message-failing", "warning", what, remedy, command, "", queue, message.since_ms, message.message_id
    )


def failing_schedule(failing: FailingSchedule) -> Finding:
    """Report a schedule that sends nothing."""
    name = failing.schedule
    target = failing.queue or failing.topic
    _, cause, _ = REFUSALS.get(failing.cause, (0, failing.cause, ""))
    command = f"trimaran schedules show {shlex.quote(name)}"
    if failing.cause == SKIPPING:
        what = f"Schedule {name} skips its runs, because its last message is still in {target or 'its queue'}"
        remedy = "Its consumer may hang, fail or be missing. For long runs, raise the queue's age_warning."
        return StuckFinding(
            "schedule-skipping", "warning", what, remedy, command, "", target, failing.last_sent_ms, schedule=name
        )
    if failing.cause == RAN_AHEAD:
        what = f"Schedule {name} sends nothing, because it sent the present runs before the clocks were set back"
        remedy = "Check the clocks. If they are right, wait for its next run, or delete it and create it again."
        return StuckFinding("schedule-failing", "warning", what, remedy, command, schedule=name)
    match failing.cause:
        case refusals.QUEUE_NOT_FOUND if failing.queue:
            remedy = "Create the queue, or point the schedule at another."
            command = f"trimaran queues create {target}"
        case refusals.TOPIC_NOT_FOUND if failing.topic:
            remedy = "Create the topic, or point the schedule at another."
            command = f"trimaran topics create {target}"
        case refusals.QUEUE_FULL | refusals.QUOTA_EXCEEDED:
            remedy = "Let the destination's consumers catch up, or raise the limit."
        case cause_code if cause_code == STORE_FULL:
            remedy = "Drain queues, or add disk space or raise --store-bytes-max, whichever is the limit."
        case _:
            remedy = "Change the schedule so that its destination accepts the message."
    if failing.has_ended:
        remedy += " It will not run again until it is changed."
    else:
        remedy += " Failed runs are not repeated. This warning ends with the next successful run."
    last = (
        f"it last succeeded at {timestamp(failing.last_sent_ms)}" if failing.last_sent_ms else "it has never succeeded"
    )
    what = f"Schedule {name} failed to send to {target or 'its destination'} ({last}): {cause[:1].lower()}{cause[1:]}"
    return StuckFinding("schedule-failing", "warning", what, remedy, command, schedule=name)


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count:,} times"
