"""Operations, queries and outcomes of schedules."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import ID_END
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.publish import Target
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.options import SCHEDULE_NAME, Plan
from trimaran.storage.records import Schedule


class PutSchedule(Command["SchedulePut"], frozen=True, tag=operation_tag):
    """Create a schedule, or replace its plan. → `SchedulePut`."""

    schedule: str
    plan: Plan
    owner: str = ""
    """The access key that creates it, if there is one: the schedule counts for it."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return SCHEDULE_NAME.fullmatch(self.schedule) is not None and self.plan.is_valid


class DeleteSchedule(Command[Done], frozen=True, tag=operation_tag):
    """Forget a schedule. What it has sent stays. → `Done`."""

    schedule: str


class PauseSchedule(Command["SchedulePut"], frozen=True, tag=operation_tag):
    """Pause a schedule, or let it go on. → `SchedulePut`."""

    schedule: str
    paused: bool


class FireSchedule(Command["ScheduleFired"], frozen=True, tag=operation_tag):
    """Send a schedule's message, the item's block: the leader's own, when its time has come. → `ScheduleFired`.

    Nothing happens unless the schedule still is in the state that `version` and `due_ms` name: so it happens once,
    whoever leads.
    """

    schedule: str
    version: int
    due_ms: int
    next_ms: int
    """When its time comes again."""
    occurrence_ms: int = 0
    """The time that is sent for; 0: none. Then the leader only says when the next one is, or leaves out what was
    missed."""
    missed: bool = False
    """It comes late, after an outage or a pause."""
    trouble: str = ""
    """Why it cannot be sent; empty: it can."""
    targets: list[Target] | None = None
    """If the schedule publishes: as of `Publish`."""
    topic_version: int = -1
    """The same."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.due_ms < ID_END and -1 <= self.next_ms < ID_END


class GetSchedule(Returns["ScheduleInfo"], frozen=True, tag=operation_tag):
    """Show one schedule. → `ScheduleInfo`."""

    schedule: str


class ListSchedules(Returns["ScheduleList"], frozen=True, tag=operation_tag):
    """List schedules by name; fewer than `limit` when their messages are large. → `ScheduleList`."""

    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    patterns: list[str] = []
    """Only names that one of them matches (`storage.roles.matches`); none: all."""


# --- outcomes ---------------------------------------------------------------------------------------------------------


class SchedulePut(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The schedule now has this plan."""

    created: bool
    """It did not exist before."""
    changed: bool
    """Its plan differs from the one before."""
    next_ms: int
    """As in `storage.records.Schedule`."""
    after_ms: int
    """The same."""


class ScheduleFired(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """A schedule's time has come."""

    what: str
    """Its message was "sent", "skipped" or "refused"; "passed": nothing was to be sent; "stale": the schedule was not
    in the state that was meant."""


class ScheduleInfo(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """A schedule as it is."""

    schedule: Schedule


class ScheduleList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Schedules in order of name."""

    schedules: list[Schedule]


ScheduleOperation = PutSchedule | DeleteSchedule | PauseSchedule
ScheduleQuery = GetSchedule | ListSchedules
ScheduleOutcome = SchedulePut | ScheduleFired | ScheduleInfo | ScheduleList
