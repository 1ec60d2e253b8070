"""Queries for stuck messages and failing schedules, and their results."""

from __future__ import annotations

import msgspec

from trimaran.storage.instants import Instant, Since
from trimaran.storage.levels import (
    STUCK_QUERIES_LEVEL,
)
from trimaran.storage.operations.command import Returns, distinct
from trimaran.storage.operations.traits import Scope, Traits
from trimaran.storage.records.queues import Losses
from trimaran.storage.rights import Right


class FindStuckMessages(Returns["StuckMessages"], frozen=True, tag=115):
    """Look for stuck messages in each of `queues`. Only a bounded sample of each queue is inspected."""

    traits = Traits(STUCK_QUERIES_LEVEL, Right.ADMINISTER, Scope.ALL_SHARDS)

    queues: list[str]
    blocked_before_ms: int
    """Report only FIFO groups that have been blocked since before this time."""

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(*self.queues)


class FindFailingSchedules(Returns["FailingSchedules"], frozen=True, tag=116):
    """Find the schedules whose last run failed, in one page of schedules."""

    traits = Traits(STUCK_QUERIES_LEVEL, Right.ADMINISTER, Scope.ALL_SHARDS)

    after: str = ""
    """Only schedules whose names sort after this one."""


class StuckMessage(msgspec.Struct, array_like=True, frozen=True):
    """A message that keeps failing, or that holds up its FIFO group."""

    message_id: int
    state: str
    """The message's state, as in `MessageInfo.state`."""
    failures: int
    """The number of deliveries that ended without an ack."""
    since_ms: Since
    """When the problem began. For a failing message, this is its first delivery. For a message that blocks its group,
    it is the time since which the group's later messages have waited.
    """
    due_ms: Instant
    """When the message's lease or delay ends; 0 if the message is ready."""
    group: str
    consumer: str

    @property
    def is_running_normally(self) -> bool:
        """Whether the message is leased and has failed at most once. A worker's restart can cause one failure."""
        return self.state == "leased" and self.failures < 2


class StuckQueue(msgspec.Struct, array_like=True, frozen=True):
    """The worst cases among the inspected messages of a queue. The caller decides whether they are worth reporting."""

    queue: str
    failing: StuckMessage | None
    """The message with the most failed deliveries."""
    blocking: StuckMessage | None
    """The first message of the FIFO group that has been blocked longest."""


class StuckMessages(msgspec.Struct, array_like=True, frozen=True, tag=115):
    """The results for the first of the requested queues, in the requested order.

    A query may stop early, but it always inspects at least one queue.
    """

    queues: list[StuckQueue]


class QueueProgress(msgspec.Struct, array_like=True, frozen=True):
    """A queue's leases and losses, from which the gateway judges whether its consumers finish their work.

    `oldest_lease.since_ms` and `newest_lease_ms` are the times at which the oldest and the newest lease began.
    """

    oldest_lease: StuckMessage | None = None
    newest_lease_ms: Since = 0
    losses: Losses | None = None


class StuckMessagesWithProgress(StuckMessages, frozen=True, tag=223):
    """The form of `StuckMessages` from level 11 on. `progress` is indexed by queue name."""

    progress: dict[str, QueueProgress]


class StuckMessagesWithAges(StuckMessagesWithProgress, frozen=True, tag=240):
    """The form of `StuckMessages` from level 12 on, which adds the oldest delivered messages of each queue."""

    oldest: dict[str, list[StuckMessage]]
    """Up to two messages for each queue: the oldest that `is_running_normally`, and the oldest of the other messages
    that have been delivered.

    The `since_ms` of these messages is the time at which they first became due.
    """


SKIPPING = "skipping"
"""A `FailingSchedule.cause`: the schedule skips its runs, because its previous message has been unfinished too long."""
RAN_AHEAD = "ran_ahead"
"""A `FailingSchedule.cause`: the calendar was set back, and the schedule has already sent the runs for these dates."""


class FailingSchedule(msgspec.Struct, array_like=True, frozen=True):
    """A schedule whose last run sent nothing."""

    schedule: str
    queue: str
    """The queue to which the schedule sends; empty if it publishes to `topic`."""
    topic: str
    cause: str
    """Why nothing was sent: a refusal code, `RAN_AHEAD`, `SKIPPING`, or a sentence from the leader."""
    last_sent_ms: Instant
    """The time of the schedule's last successful run; 0 if there was none."""
    has_ended: bool
    """Whether the schedule will never run again."""


class FailingSchedules(msgspec.Struct, array_like=True, frozen=True, tag=116):
    """Failing schedules in order of name."""

    schedules: list[FailingSchedule]
    after: str | None
    """Where the next page starts; None after the last page."""


StuckQuery = FindStuckMessages | FindFailingSchedules
StuckOutcome = StuckMessages | StuckMessagesWithProgress | StuckMessagesWithAges | FailingSchedules
