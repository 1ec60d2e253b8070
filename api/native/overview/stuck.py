"""Detect stuck work: old leases, lost or failing messages, blocked FIFO groups, and schedules that send nothing.

Only queues whose counters allow for a stuck message are inspected, and of each only a bounded sample
(`storage.queries.stuck`). All reads go to this node's own replica. Below level 8 the replica refuses these queries,
and nothing is reported.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Container, Iterator, Sequence
from functools import partial

import msgspec
from aiohttp import web

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.submit import continue_local_read
from trimaran.api.http.refusal_table import REFUSALS
from trimaran.api.http.times import timestamp
from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.queue_table import TABLES, Cached
from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.storage.operations import refusals
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.search import (
    RAN_AHEAD,
    SKIPPING,
    FailingSchedule,
    FindFailingSchedules,
    FindStuckMessages,
    QueueProgress,
    StuckMessage,
    StuckMessagesWithProgress,
    StuckQueue,
)
from trimaran.storage.rights import Right
from trimaran.storage.roles import QUEUES, SCHEDULES, TOPICS
from trimaran.storage.settings import MINUTE_MS

BLOCKED_MS = 15 * MINUTE_MS
"""How long one message may hold up its FIFO group before that is reported."""
FAILURES_MIN = 10
"""The number of failed deliveries from which a message is reported, in a queue without `attempts_max`."""
FAILURES_WITH_LIMIT_MIN = 100
"""The same for a queue with `attempts_max`. Its owner expects retries, and is alerted when they run out."""
UNACKED_MS = 15 * MINUTE_MS
"""How long after a loss a queue that has had acks must go without one, so that a slow consumer is not reported."""
LOSS_REPORTED_MS = 60 * MINUTE_MS
"""How long a problem outlasts the queue's last loss."""
STRICT_ONLY = ("lease-old", "messages-lost", "schedule-skipping")
"""Warnings about work that may be intended, and that release 0.4 did not report. They fail only `doctor --strict`."""
QUEUES_PER_QUERY = 50
WAIT_S = 2.0
"""How long a request waits for a check of all queues. A scrape that timed out would make the node look down."""
READ_S_MAX = 5.0
"""The longest read that counts towards the pause between two reads. See `Cached`."""


class StuckFinding(Finding, frozen=True):
    """A finding about one message or one schedule."""

    message_id: int = 0
    schedule: str = ""


class StuckWork(msgspec.Struct):
    """The stuck messages, by queue name, and the failing schedules."""

    blocking: dict[str, StuckMessage] = {}
    """The first message of the FIFO group that has been blocked longest."""
    failing: dict[str, StuckMessage] = {}
    """The message with the most failed deliveries."""
    lease_ages_ms: dict[str, int] = {}
    """The age of the oldest lease."""
    hung: dict[str, Finding] = {}
    """The finding about the oldest lease, if all leases of the queue are old."""
    of_queues: dict[str, list[Finding]] = {}
    schedules: list[FailingSchedule] = []
    is_outdated: bool = False
    """Whether a newer check is overdue and still running."""

    def visible(self, sees: Callable[[str, str], bool]) -> StuckWork:
        """Return only the queues and schedules whose names and kinds `sees` accepts."""
        return StuckWork(
            {name: message for name, message in self.blocking.items() if sees(name, QUEUES)},
            {name: message for name, message in self.failing.items() if sees(name, QUEUES)},
            self.lease_ages_ms,  # These two are only looked up, by the names of visible queues.
            self.hung,
            {name: found for name, found in self.of_queues.items() if sees(name, QUEUES)},
            [
                each
                if sees(each.queue or each.topic, QUEUES if each.queue else TOPICS)
                else msgspec.structs.replace(each, queue="", topic="")
                for each in self.schedules
                if sees(each.schedule, SCHEDULES)
            ],
        )

    def add(self, queue: QueueInfo, found: StuckQueue, progress: QueueProgress, now_ms: int) -> None:
        """Judge an inspected queue. A message that blocks its group is reported only as such."""
        name = queue.queue
        settings = queue.settings
        findings = list[Finding]()
        blocking_id = found.blocking.message_id if found.blocking else 0
        if found.blocking:
            self.blocking[name] = found.blocking
            findings.append(_blocked_group(name, found.blocking, settings.attempts_max))
        if found.failing and found.failing.failures >= _failures_min(queue):
            self.failing[name] = found.failing
            if found.failing.message_id != blocking_id:
                findings.append(_failing_message(name, found.failing, settings.attempts_max))
        if lease := progress.oldest_lease:
            self.lease_ages_ms[name] = max(0, now_ms - lease.since_ms)
            if self.lease_ages_ms[name] > settings.old_lease_ms and lease.message_id != blocking_id:
                findings.append(_old_lease(name, lease))
                if now_ms - progress.newest_lease_ms > settings.old_lease_ms:
                    self.hung[name] = findings[-1]
        if (lost := progress.losses) and _may_report_losses(queue):
            is_unattended = not (lost.acked or queue.leased) or now_ms - lost.first_ms > UNACKED_MS
            if is_unattended and now_ms - lost.last_ms < LOSS_REPORTED_MS:
                findings.append(_lost_messages(name, lost.count, lost.first_ms))
        if findings:
            self.of_queues[name] = findings

    def findings(self, dead_letter_queues: Container[str]) -> Iterator[Finding]:
        """Yield a finding for each case. Dead letters are meant to expire in the end."""
        for name, found in self.of_queues.items():
            yield from (each for each in found if each.code != "messages-lost" or name not in dead_letter_queues)
        yield from map(_failing_schedule, self.schedules)
        if self.is_outdated:
            what = "The check for stuck messages and failing schedules is still running"
            yield Finding("queues-unknown", "note", what, "Check again in a minute.")


STUCK = web.AppKey("stuck_work", Cached[StuckWork])


def stuck_cache() -> Cached[StuckWork]:
    """Create the cache that all requests to a gateway share."""
    return Cached(StuckWork(), READ_S_MAX)


# --- reading ----------------------------------------------------------------------------------------------------------


async def visible_stuck_work(request: web.Request, now_ms: int) -> StuckWork:
    """Return the recently found stuck work that the request's key may see. Raises `ClusterError`."""
    cache = request.config_dict[STUCK]
    grant = request[GRANT]
    is_outdated = False
    try:
        async with asyncio.timeout(WAIT_S):
            stuck = await cache.get(partial(_read_all, request, now_ms))
    except TimeoutError:  # the check continues in the background
        stuck = cache.latest
        is_outdated = True
    if grant.patterns(Right.LOOK):
        stuck = stuck.visible(partial(grant.may, Right.LOOK))
    return msgspec.structs.replace(stuck, is_outdated=is_outdated)


async def _read_all(request: web.Request, now_ms: int) -> StuckWork:
    queues = await request.config_dict[TABLES].read(request, ())
    stuck = await find_stuck_messages(request, queues.all, now_ms)
    after: str | None = ""
    while after is not None:
        page = (await continue_local_read(request, FindFailingSchedules(after))).outcome
        if isinstance(page, Refused):
            break
        stuck.schedules += page.schedules
        after = page.after
    return stuck


async def find_stuck_messages(request: web.Request, queues: Sequence[QueueInfo], now_ms: int) -> StuckWork:
    """Inspect those of `queues` that may have a stuck message. Raises `ClusterError`."""
    suspects = [queue async for some in in_batches(queues) for queue in some if _may_be_stuck(queue)]
    stuck = StuckWork()
    done = 0
    while batch := suspects[done : done + QUEUES_PER_QUERY]:
        page = (
            await continue_local_read(request, FindStuckMessages([each.queue for each in batch], now_ms - BLOCKED_MS))
        ).outcome
        if isinstance(page, Refused):
            break
        progress = page.progress if isinstance(page, StuckMessagesWithProgress) else {}
        for queue, found in zip(batch, page.queues, strict=False):
            stuck.add(queue, found, progress.get(queue.queue, QueueProgress()), now_ms)
        done += len(page.queues)
    return stuck


def _failures_min(queue: QueueInfo) -> int:
    return FAILURES_WITH_LIMIT_MIN if queue.settings.attempts_max else FAILURES_MIN


def _may_report_losses(queue: QueueInfo) -> bool:
    """Queues that delete themselves are exempt: they hold events and replies for clients that may have left."""
    settings = queue.settings
    has_losses = queue.counts.expired + queue.counts.dropped > 0
    return has_losses and settings.loss_warning and not settings.delete_unused_after_ms


def _may_be_stuck(queue: QueueInfo) -> bool:
    """Whether the queue's counters and settings allow for any kind of stuck work."""
    if queue.leased or _may_report_losses(queue):
        return True
    failures = queue.counts.nacked + queue.counts.lease_ended
    if queue.settings.fifo and queue.ready and (queue.delayed or failures):
        return True
    if 0 < queue.settings.attempts_max < FAILURES_WITH_LIMIT_MIN:
        return False
    return failures >= _failures_min(queue) and queue.delayed + queue.ready > 0


# --- advice -----------------------------------------------------------------------------------------------------------


def _old_lease(queue: str, message: StuckMessage) -> Finding:
    what = f"Message {message.message_id} of {queue} is still held by {message.consumer or 'an unnamed consumer'}"
    remedy = (
        f"If its process hangs, restart it or take the message back (trimaran message release {queue} "
        f"{message.message_id}). If such long work is intended, raise the queue's lease_warning_ms."
    )
    command = f"trimaran consumers live {queue}"
    return StuckFinding("lease-old", "warning", what, remedy, command, "", queue, message.since_ms, message.message_id)


def _lost_messages(queue: str, count: int, since_ms: int) -> Finding:
    what = f"{queue} has lost {count:,} of its messages to expiry or overflow, and none was acked meanwhile"
    remedy = "Check that its consumers run, and that it is not paused. If the loss is intended, set loss_warning=false."
    return Finding("messages-lost", "warning", what, remedy, f"trimaran queues show {queue}", "", queue, since_ms)


def _blocked_group(queue: str, message: StuckMessage, attempts_max: int) -> Finding:
    target = f"{queue} {message.message_id}"
    failed = f"has failed {_times(message.failures)}"
    command = f"trimaran message history {target}"
    if message.failures:
        cause = failed + (f" and is delayed until {timestamp(message.due_ms)}" if message.state == "delayed" else "")
        remedy = "Fix the cause that its history shows, or delete the message."
        if message.state == "delayed":
            remedy += f" To retry it now, run: trimaran message change {target} --delay 0."
        if not attempts_max:
            remedy += (
                " Set attempts_max on the queue, so that a failing message is dead-lettered and its group resumes."
            )
    elif message.state == "leased":
        cause = f"is still leased by {message.consumer or 'a consumer'}"
        remedy = f"Check whether that consumer hangs. If so, restart it, or run: trimaran message release {target}."
        command = f"trimaran message why {target}"
    else:
        cause = f"is delayed until {timestamp(message.due_ms)}" if message.due_ms else "is not being received"
        remedy = "Deliver it now, or delete it: no later message of the group can overtake it."
        command = f"trimaran message change {target} --delay 0"
    what = f"FIFO group {message.group!r} of {queue} is blocked: its first message, {message.message_id}, {cause}"
    return StuckFinding(
        "group-blocked", "warning", what, remedy, command, "", queue, message.since_ms, message.message_id
    )


def _failing_message(queue: str, message: StuckMessage, attempts_max: int) -> Finding:
    what = f"Message {message.message_id} of {queue} has failed {_times(message.failures)}"
    remedy = "Its history shows the reasons; if its leases expire, the consumer crashes or needs a longer lease. "
    if attempts_max:
        remedy += f"Fix the cause, or delete the message. It is retried until attempt {attempts_max:,}."
    else:
        remedy += (
            "Fix the cause, or limit the retries, which are unlimited now: "
            f"trimaran queues set {queue} attempts_max={FAILURES_MIN}."
        )
    command = f"trimaran message history {queue} {message.message_id}"
    return StuckFinding(
        "message-failing", "warning", what, remedy, command, "", queue, message.since_ms, message.message_id
    )


def _failing_schedule(failing: FailingSchedule) -> Finding:
    name = failing.schedule
    target = failing.queue or failing.topic
    _, cause, _ = REFUSALS.get(failing.cause, (0, failing.cause, ""))
    command = f"trimaran schedules show {shlex.quote(name)}"
    if failing.cause == SKIPPING:
        what = f"Schedule {name} skips its runs, because its last message is still in {target or 'its queue'}"
        remedy = "Its consumer may hang, fail or be missing. For long runs, raise the queue's lease_warning_ms."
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
