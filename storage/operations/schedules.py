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
    """Create a schedule, or replace its plan."""

    schedule: str
    plan: Plan
    owner: str = ""
    """The access key whose quota a new schedule uses; empty if there is none."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return SCHEDULE_NAME.fullmatch(self.schedule) is not None and self.plan.is_valid


class DeleteSchedule(Command[Done], frozen=True, tag=operation_tag):
    """Delete a schedule. Messages that it has sent are not affected."""

    schedule: str


class PauseSchedule(Command["SchedulePut"], frozen=True, tag=operation_tag):
    """Pause or resume a schedule."""

    schedule: str
    paused: bool


class FireSchedule(Command["ScheduleFired"], frozen=True, tag=operation_tag):
    """Send a schedule's message, which is in the item's block. Proposed by the leader when a run is due.

    The operation is ignored unless `version` and `due_ms` still match the schedule. Each run therefore happens once,
    even across leader changes.
    """

    schedule: str
    version: int
    due_ms: int
    next_ms: int
    """The time of the following run."""
    occurrence_ms: int = 0
    """The scheduled time to send for. If 0, the leader only sets the next run, or skips missed runs."""
    missed: bool = False
    """Whether the run is late because of an outage or a pause."""
    error: str = ""
    """Why the message cannot be sent; empty if it can."""
    targets: list[Target] | None = None
    """As `Publish.targets`, if the schedule publishes to a topic."""
    topic_version: int = -1
    """As `Publish.version`, if the schedule publishes to a topic."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.due_ms < ID_END and -1 <= self.next_ms < ID_END


class GetSchedule(Returns["ScheduleInfo"], frozen=True, tag=operation_tag):
    """Get one schedule."""

    schedule: str


class ListSchedules(Returns["ScheduleList"], frozen=True, tag=operation_tag):
    """List schedules by name; fewer than `limit` when their messages are large."""

    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    patterns: list[str] = []
    """Only names that match one of these (`storage.roles.matches`); if empty, all names."""


# --- outcomes ---------------------------------------------------------------------------------------------------------


class SchedulePut(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The schedule now has the requested plan."""

    created: bool
    """Whether the schedule is new."""
    changed: bool
    """Whether its plan changed."""
    next_ms: int
    """As in `storage.records.Schedule`."""
    after_ms: int
    """As in `storage.records.Schedule`."""


class ScheduleFired(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The result of a schedule's run."""

    what: str
    """"sent", "skipped" or "refused" for its message, "passed" if there was nothing to send, or "stale" if the schedule
    had changed since the leader read it.
    """


class ScheduleInfo(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The current state of a schedule."""

    schedule: Schedule


class ScheduleList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Schedules in order of name."""

    schedules: list[Schedule]


ScheduleOperation = PutSchedule | DeleteSchedule | PauseSchedule
ScheduleQuery = GetSchedule | ListSchedules
ScheduleOutcome = SchedulePut | ScheduleFired | ScheduleInfo | ScheduleList
