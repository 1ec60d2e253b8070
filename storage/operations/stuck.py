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
    """Inspect a bounded number of messages in each of `queues`."""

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
    """Only names after this one."""


class StuckMessage(msgspec.Struct, array_like=True, frozen=True):
    """A message that keeps failing, or that holds up its FIFO group."""

    message_id: int
    state: str
    """As in `MessageInfo`."""
    failures: int
    """The number of deliveries that ended without an ack."""
    since_ms: Since
    """For a failing message, its first delivery. For a blocked group, the time since which later messages wait."""
    due_ms: Instant
    """The end of its lease or delay; 0 if it is ready."""
    group: str
    consumer: str

    @property
    def is_running_normally(self) -> bool:
        """Whether it is leased, and has failed at most once, as happens when a worker is replaced."""
        return self.state == "leased" and self.failures < 2


class StuckQueue(msgspec.Struct, array_like=True, frozen=True):
    """The worst cases among the inspected messages of a queue. The caller decides whether they are worth reporting."""

    queue: str
    failing: StuckMessage | None
    """The message with the most failed deliveries."""
    blocking: StuckMessage | None
    """The first message of the FIFO group that has been blocked longest."""


class StuckMessages(msgspec.Struct, array_like=True, frozen=True, tag=115):
    """Results for a prefix of the requested queues, in the same order. It has at least one unless none was asked."""

    queues: list[StuckQueue]


class QueueProgress(msgspec.Struct, array_like=True, frozen=True):
    """The evidence of whether a queue's work finishes. `oldest_lease.since_ms` is the start of that lease."""

    oldest_lease: StuckMessage | None = None
    newest_lease_ms: Since = 0
    losses: Losses | None = None


class StuckMessagesWithProgress(StuckMessages, frozen=True, tag=223):
    """The results from level 11 on."""

    progress: dict[str, QueueProgress]


class StuckMessagesWithAges(StuckMessagesWithProgress, frozen=True, tag=240):
    """The results from level 12 on."""

    oldest: dict[str, list[StuckMessage]]
    """For each queue, the oldest message that is running normally, and the oldest other one that was delivered.

    Their `since_ms` is when they first became due.
    """


SKIPPING = "skipping"
"""The cause for a schedule that skips its runs, because its previous message has not finished for too long."""
RAN_AHEAD = "ran_ahead"
"""The cause for a schedule that pauses, because it sent the present runs before the calendar was set back."""


class FailingSchedule(msgspec.Struct, array_like=True, frozen=True):
    """A schedule whose last run sent nothing."""

    schedule: str
    queue: str
    """Its destination; empty if it publishes to `topic`."""
    topic: str
    cause: str
    """A refusal code, `RAN_AHEAD`, `SKIPPING`, or a sentence from the leader."""
    last_sent_ms: Instant
    """The time of its last successful run; 0 if there was none."""
    has_ended: bool
    """Whether it will never run again."""


class FailingSchedules(msgspec.Struct, array_like=True, frozen=True, tag=116):
    """Failing schedules in order of name."""

    schedules: list[FailingSchedule]
    after: str | None
    """Where the next page starts; None after the last page."""


StuckQuery = FindStuckMessages | FindFailingSchedules
StuckOutcome = StuckMessages | StuckMessagesWithProgress | StuckMessagesWithAges | FailingSchedules
