"""Operations, queries and outcomes of moving dead letters."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import FILTER_BYTES_MAX, ID_END
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import Redrive, RedriveFilter
from trimaran.storage.settings import QUEUE_NAME, Rate, rate_out_of_range

EVERY_LETTER = RedriveFilter()


class StartRedrive(Command["RedriveTask"], frozen=True, tag=operation_tag):
    """Move dead letters of a queue to others. → `RedriveTask`."""

    queue: str
    to: str = ""
    """The queue to which they go; empty: each goes to where it was given up."""
    filter: RedriveFilter = EVERY_LETTER
    """Which of them are moved."""
    rate: Rate | None = None
    undo: int = 0
    """Move back what this task has moved instead. `to` and `filter` do not count then."""
    patterns: list[str] = []
    """Without `to`: only to queues whose names one of them matches (`storage.roles.matches`); of an undo: only from
    such. None: all."""
    last_id: int | None = None
    """Only messages with ids up to this one."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        wanted = self.filter
        return (
            (not self.to or QUEUE_NAME.fullmatch(self.to) is not None)
            and max(len(wanted.dead), len(wanted.attributes), len(wanted.body)) <= FILTER_BYTES_MAX
            and (self.rate is None or rate_out_of_range("rate", self.rate) is None)
            and 0 <= self.undo < ID_END
            and 0 <= (self.last_id or 0) < ID_END
        )


class CancelRedrive(Command["RedriveTask"], frozen=True, tag=operation_tag):
    """Stop a task where it is; fine if it has ended. → `RedriveTask`."""

    queue: str
    task: int

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.task < ID_END


class RetryDeadLetter(Command["Retried"], frozen=True, tag=operation_tag):
    """Move one dead letter back to its source queue, without a task."""

    queue: str
    message_id: int
    patterns: list[str] = []
    """The source queue must match one of these (`storage.roles.matches`); none: any queue."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.message_id < ID_END


class StepRedrive(Command[Done], frozen=True, tag=operation_tag):
    """Move messages of a task: the leader's own. → `Done`, and nothing if it is not the task's next `step`."""

    number: int
    """The queue's."""
    task: int
    step: int
    runs: list[tuple[int, int]]
    """Ids, each with how many messages from there on are moved."""
    upto: int
    """The task has now looked at all ids up to here."""
    target: int = 0
    """Of an undo: that was in this one of the queues that it looks through."""
    looked: int = 0
    """So many messages were looked at since the last step."""
    held: int = 0
    """So many of them were wanted but leased."""
    cause: str = ""
    """It cannot go on, and why."""


class GetRedrive(Returns["RedriveTask"], frozen=True, tag=operation_tag):
    """Show one task. → `RedriveTask`."""

    queue: str
    task: int


class ListRedrives(Returns["RedriveTasks"], frozen=True, tag=operation_tag):
    """List the latest tasks of a queue, the newest first. → `RedriveTasks`."""

    queue: str


class PreviewRedrive(Returns["RedrivePreview"], frozen=True, tag=operation_tag):
    """Count what a task would move, as far as one look goes. → `RedrivePreview`."""

    queue: str
    to: str = ""
    filter: RedriveFilter = EVERY_LETTER
    after: int = 0
    """Only ids above this one."""
    patterns: list[str] = []


class GroupDeadLetters(Returns["DeadLetterGroups"], frozen=True, tag=operation_tag):
    """Count the dead letters by reason and origin, as far as one look goes. → `DeadLetterGroups`."""

    queue: str
    after: int = 0
    """Only ids above this one."""


class RedriveTask(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """A task of a queue."""

    queue: str
    redrive: Redrive


class Retried(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The queue that a retried dead letter is in now, and its id there."""

    queue: str
    message_id: int


class RedriveTasks(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Tasks of a queue, the newest first."""

    tasks: list[RedriveTask]


class RedrivePreview(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Messages that a task would move."""

    looked: int
    """So many were looked at."""
    held: int
    """So many of them are wanted but leased."""
    destinations: dict[str, int]
    """So many would be moved, by where they would go."""
    upto: int
    """The look ended with this id."""
    complete: bool
    """That was all."""


class DeadLetterGroup(msgspec.Struct, array_like=True, frozen=True):
    """Dead letters that were given up in the same queue for the same reason."""

    reason: str
    queue: str
    count: int
    first_id: int
    last_id: int
    first_ms: int
    """When the first of them was given up."""
    last_ms: int
    """When the last of them was."""


class DeadLetterGroups(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Groups of dead letters."""

    groups: list[DeadLetterGroup]
    upto: int
    """The look ended with this id."""
    complete: bool
    """That was all."""


RedriveOperation = StartRedrive | CancelRedrive | RetryDeadLetter
RedriveQuery = GetRedrive | ListRedrives | PreviewRedrive | GroupDeadLetters
RedriveOutcome = RedriveTask | RedriveTasks | RedrivePreview | DeadLetterGroups | Retried
