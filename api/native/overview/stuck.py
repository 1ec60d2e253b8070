"""Detect stuck work: blocked FIFO groups, messages that keep failing, and failing schedules.

Only queues whose counters allow for a stuck message are inspected, and of each only a bounded sample
(`storage.queries.stuck`). All reads go to this node's own replica. Below level 8 the replica refuses these queries,
and nothing is reported.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Iterator, Sequence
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
    FailingSchedule,
    FindFailingSchedules,
    FindStuckMessages,
    StuckMessage,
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
    attempts_max: dict[str, int] = {}
    """The setting of each queue in `blocking` or `failing`, which decides the advice."""
    schedules: list[FailingSchedule] = []
    is_outdated: bool = False
    """Whether a newer check is overdue and still running."""

    def visible(self, sees: Callable[[str, str], bool]) -> StuckWork:
        """Return only the queues and schedules whose names and kinds `sees` accepts."""
        return StuckWork(
            {name: message for name, message in self.blocking.items() if sees(name, QUEUES)},
            {name: message for name, message in self.failing.items() if sees(name, QUEUES)},
            self.attempts_max,
            [
                each
                if sees(each.queue or each.topic, QUEUES if each.queue else TOPICS)
                else msgspec.structs.replace(each, queue="", topic="")
                for each in self.schedules
                if sees(each.schedule, SCHEDULES)
            ],
        )

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each case. A failing message that blocks its group is reported once."""
        for name, message in self.blocking.items():
            yield _blocked_group(name, message, self.attempts_max[name])
        for name, message in self.failing.items():
            if name not in self.blocking or self.blocking[name].message_id != message.message_id:
                yield _failing_message(name, message, self.attempts_max[name])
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
        for queue, found in zip(batch, page.queues, strict=False):
            stuck.attempts_max[queue.queue] = queue.settings.attempts_max
            if found.blocking is not None:
                stuck.blocking[queue.queue] = found.blocking
            if found.failing is not None and found.failing.failures >= _failures_min(queue):
                stuck.failing[queue.queue] = found.failing
        done += len(page.queues)
    return stuck


def _failures_min(queue: QueueInfo) -> int:
    return FAILURES_WITH_LIMIT_MIN if queue.settings.attempts_max else FAILURES_MIN


def _may_be_stuck(queue: QueueInfo) -> bool:
    """Whether the queue's counters and settings allow for a blocked group or a failing message."""
    failures = queue.counts.nacked + queue.counts.lease_ended
    is_waiting = bool(queue.leased or queue.delayed)
    if queue.settings.fifo and queue.ready and (is_waiting or failures):
        return True
    if 0 < queue.settings.attempts_max < FAILURES_WITH_LIMIT_MIN:
        return False
    return failures >= _failures_min(queue) and (is_waiting or queue.ready > 0)


# --- advice -----------------------------------------------------------------------------------------------------------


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
        remedy = "Check whether that consumer hangs. If it is restarted, the message returns when its lease expires."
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
