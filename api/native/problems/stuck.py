"""Decides which stuck messages and schedules are reported as problems. `descriptions` describes them.

A message is reported when it is older than its queue allows (`QueueSettings.allowed_age_ms`). The code of the report
says how the message has spent that time. A message that has failed many times, lost messages and a failing schedule are
reported at any age. `progress` decides whether a backlog or a loss is only a note.

A queue is inspected only if its counters show that it could have a stuck message. Even then, only a bounded sample of
its messages is read (`storage.queries.stuck`). All reads go to this node's own replica.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from functools import partial

import msgspec
from aiohttp import web

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.submit import continue_local_read
from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.flow import HISTORY
from trimaran.api.native.overview.flow_history import Work
from trimaran.api.native.overview.queue_table import TABLES, Cached
from trimaran.api.native.problems import descriptions
from trimaran.api.native.problems.progress import (
    has_old_backlog,
    holds_replies,
    is_abandoned,
    is_draining,
    is_explained_by_throttle,
    is_loss_incident,
    is_temporary,
    window_start_s,
)
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.diagnosis.problems import Finding, finding
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.operations.refusals import RIGHT_ENDED, Refused
from trimaran.storage.operations.stuck import (
    FailingSchedule,
    FindFailingSchedules,
    FindStuckMessages,
    QueueProgress,
    StuckMessage,
    StuckMessagesWithAges,
    StuckQueue,
)
from trimaran.storage.rights import Right
from trimaran.storage.roles import QUEUES, SCHEDULES, TOPICS
from trimaran.storage.work import losses

FAILURES_MIN = 10
"""The number of failed deliveries from which a message is reported, in a queue without `attempts_max`."""
FAILURES_WITH_LIMIT_MIN = 100
"""The same for a queue with `attempts_max`. Its owner expects retries, and is alerted when they run out."""
QUEUES_PER_QUERY = 50
WAIT_S = 2.0
"""How long a request waits for a check of all queues. A scrape that timed out would make the node look down."""
READ_S_MAX = 5.0
"""The longest read that counts towards the pause between two reads. See `Cached`."""


class StuckWork(msgspec.Struct):
    """The stuck messages, by queue name, and the failing schedules."""

    blocking: dict[str, StuckMessage] = {}
    """The first message of the FIFO group that has been blocked longest."""
    failing: dict[str, StuckMessage] = {}
    """The message with the most failed deliveries."""
    lease_ages_ms: dict[str, int] = {}
    """The age of each queue's oldest lease."""
    hung: dict[str, Finding] = {}
    """For each queue in which every lease has lasted too long, the finding about the oldest lease. If the queue also
    has a backlog, this finding is given as the cause.
    """
    expected: set[str] = set()
    """The queues whose backlog has a note instead of a warning."""
    consumed: set[str] = set()
    """The queues with recent acks."""
    of_queues: dict[str, list[Finding]] = {}
    schedules: list[FailingSchedule] = []
    is_outdated: bool = False
    """Whether a newer check is overdue and still running."""

    def visible(self, sees: Callable[[str, str], bool]) -> StuckWork:
        """Return a copy with only the queues and schedules for which `sees(name, kind)` is true."""
        return StuckWork(
            {name: message for name, message in self.blocking.items() if sees(name, QUEUES)},
            {name: message for name, message in self.failing.items() if sees(name, QUEUES)},
            # These need no filtering, because callers look up only visible queues in them.
            self.lease_ages_ms,
            self.hung,
            self.expected,
            self.consumed,
            {name: found for name, found in self.of_queues.items() if sees(name, QUEUES)},
            [
                each
                if sees(each.queue or each.topic, QUEUES if each.queue else TOPICS)
                else msgspec.structs.replace(each, queue="", topic="")
                for each in self.schedules
                if sees(each.schedule, SCHEDULES)
            ],
        )

    def add(
        self,
        queue: QueueInfo,
        found: StuckQueue,
        progress: QueueProgress,
        oldest: Sequence[StuckMessage],
        work: Work | None,
        now_ms: int,
    ) -> None:
        """Add the findings for one inspected queue.

        If a message is reported for blocking its FIFO group, the same message gets no further finding for its failures
        or for the age of its lease.
        """
        name = queue.queue
        settings = queue.settings
        findings = list[Finding]()
        blocking_id = found.blocking.message_id if found.blocking else 0
        if found.blocking:
            self.blocking[name] = found.blocking
            findings.append(descriptions.blocked_group(name, found.blocking, settings.attempts_max))
        if found.failing and found.failing.failures >= _failures_min(queue):
            self.failing[name] = found.failing
            if found.failing.message_id != blocking_id:
                findings.append(descriptions.failing_message(name, found.failing, settings.attempts_max))
        if lease := progress.oldest_lease:
            self.lease_ages_ms[name] = max(0, now_ms - lease.since_ms)
            is_old = self.lease_ages_ms[name] > settings.old_lease_ms and not holds_replies(queue)
            if is_old and lease.message_id != blocking_id:
                findings.append(descriptions.old_lease(queue, lease))
                if now_ms - progress.newest_lease_ms > settings.old_lease_ms:
                    self.hung[name] = findings[-1]
        if work and work.acked:
            self.consumed.add(name)
        is_gone = is_abandoned(queue, work, now_ms)
        is_expected = is_gone or is_draining(queue, work, now_ms)
        if is_explained_by_throttle(queue, _oldest_ms(queue, oldest, now_ms), now_ms):
            self.expected.add(name)
        elif has_old_backlog(queue, now_ms):
            if is_expected:
                self.expected.add(name)
                findings.append(descriptions.expected_backlog(queue, is_abandoned=is_gone))
        # Report an overdue message only if nothing else explains why messages are late.
        elif not (findings or is_expected) and (message := _most_overdue(queue, oldest, now_ms)):
            findings.append(descriptions.overdue_message(name, message))
        if (
            (series := progress.losses)
            and not holds_replies(queue)
            and not losses.is_over(series, queue.counts.acked, now_ms)
        ):
            is_incident = not is_gone and is_loss_incident(queue, series, work, now_ms)
            findings.append(descriptions.lost_messages(queue, series, is_incident=is_incident))
        if queue.throttle is not None:
            findings.append(descriptions.throttled(name, queue.throttle))
        if findings:
            self.of_queues[name] = findings

    def findings(self, dead_letter_queues: Container[str], failing_targets: Container[str] = ()) -> Iterator[Finding]:
        """Yield the findings about all queues and schedules, except those that are expected or redundant.

        In `dead_letter_queues`, messages are expected to grow old, and losses are notes. The queues in
        `failing_targets` already have a finding about their push target, which explains why their messages are overdue.
        """
        for name, found in self.of_queues.items():
            is_explained = name in dead_letter_queues or name in failing_targets
            for each in found:
                if each.code == "messages-lost" and name in dead_letter_queues:
                    yield finding("losses-expected", each.what, queue=name, since_ms=each.since_ms)
                elif not (is_explained and each.code in ("message-overdue", "backlog-expected")):
                    yield each
        yield from map(descriptions.failing_schedule, self.schedules)
        if self.is_outdated:
            what = "The check for stuck messages and failing schedules is still running"
            yield finding("queues-unknown", what, is_checking=True)


STUCK = web.AppKey("stuck_work", Cached[StuckWork])


def stuck_cache() -> Cached[StuckWork]:
    """Create the cache that all requests to a gateway share."""
    return Cached(StuckWork(), READ_S_MAX)


# --- judging ----------------------------------------------------------------------------------------------------------


def _most_overdue(queue: QueueInfo, oldest: Sequence[StuckMessage], now_ms: int) -> StuckMessage | None:
    """Return the oldest message in `oldest` that exceeds the age that its queue allows, or None."""
    settings = queue.settings
    if holds_replies(queue):
        return None
    for message in sorted(oldest, key=lambda each: each.since_ms):
        if message.is_running_normally and settings.lease_warning_ms:
            # If the queue sets `lease_warning_ms`, the total age of a message that is being processed is ignored. Only
            # the age of its lease matters, and the finding `lease-old` reports that.
            continue
        allowed_ms = settings.old_lease_ms if message.is_running_normally else settings.allowed_age_ms
        if now_ms - message.since_ms > allowed_ms:
            return message
    return None


def _oldest_ms(queue: QueueInfo, oldest: Sequence[StuckMessage], now_ms: int) -> int:
    return min([queue.oldest_ms or now_ms, *(each.since_ms for each in oldest)])


def _failures_min(queue: QueueInfo) -> int:
    return FAILURES_WITH_LIMIT_MIN if queue.settings.attempts_max else FAILURES_MIN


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
        # A stopped schedule has the problem `resource-stopped`, which has another remedy.
        stuck.schedules += [each for each in page.schedules if each.cause != RIGHT_ENDED]
        after = page.after
    return stuck


async def find_stuck_messages(request: web.Request, queues: Sequence[QueueInfo], now_ms: int) -> StuckWork:
    """Inspect those of `queues` that may have a stuck message. Raises `ClusterError`."""
    by_allowed_age = defaultdict[int, list[QueueInfo]](list)
    async for batch in in_batches(queues):
        for queue in (each for each in batch if _may_be_stuck(each, now_ms)):
            by_allowed_age[queue.settings.allowed_age_ms].append(queue)
    stuck = StuckWork()
    for allowed_ms, suspects in by_allowed_age.items():
        await _inspect(request, suspects, allowed_ms, now_ms, stuck)
    return stuck


async def _inspect(
    request: web.Request, queues: list[QueueInfo], allowed_ms: int, now_ms: int, stuck: StuckWork
) -> None:
    """Inspect `queues`, and add the findings to `stuck`. Each queue's `allowed_age_ms` must equal `allowed_ms`."""
    done = 0
    while batch := queues[done : done + QUEUES_PER_QUERY]:
        query = FindStuckMessages([each.queue for each in batch], now_ms - allowed_ms)
        page = (await continue_local_read(request, query)).outcome
        if isinstance(page, Refused):
            return
        progress = page.progress if isinstance(page, StuckMessagesWithAges) else {}
        oldest = page.oldest if isinstance(page, StuckMessagesWithAges) else {}
        starts_s = []
        for queue in batch:
            oldest_ms = _oldest_ms(queue, oldest.get(queue.queue, ()), now_ms)
            starts_s.append((queue, window_start_s(queue, oldest_ms, now_ms)))
        work: dict[str, Work] = {}
        with suppress(ClusterError):  # without the history, no backlog is known to shrink
            work = await request.config_dict[HISTORY].work(now_ms // 1000, starts_s)
        for queue, found in zip(batch, page.queues, strict=False):
            name = queue.queue
            stuck.add(queue, found, progress.get(name, QueueProgress()), oldest.get(name, ()), work.get(name), now_ms)
        done += len(page.queues)


def _may_be_stuck(queue: QueueInfo, now_ms: int) -> bool:
    """Whether a queue's counters suggest a problem that only its messages and its recent work can confirm.

    The counters alone reveal a backlog that no consumer has ever worked on.
    """
    counts = queue.counts
    if queue.leased or counts.expired or counts.dropped or queue.throttle:
        return True
    if (counts.acked or is_temporary(queue)) and has_old_backlog(queue, now_ms):
        return True
    if queue.delayed and (queue.counts.delivered or (queue.settings.fifo and queue.ready)):
        return True  # a delayed message may be a task library's retry, or may block a FIFO group
    has_had_returns = queue.counts.delivered > queue.counts.acked
    return has_had_returns and queue.ready > 0
