"""Operations, queries and outcomes for redriving dead letters."""

import re

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.levels import LEVEL_MIN, TYPE_GROUPS_LEVEL
from trimaran.storage.limits import FILTER_BYTES_MAX, ID_END
from trimaran.storage.operations.command import Command, Done, Returns, distinct
from trimaran.storage.operations.traits import Scope, Traits, fixed_cost, leader_traits, management_traits
from trimaran.storage.records import Redrive, RedriveFilter
from trimaran.storage.records.authorities import Actor
from trimaran.storage.records.tasks import Selection, SelectiveRedrive
from trimaran.storage.rights import Need, Right
from trimaran.storage.settings import QUEUE_NAME, Rate, rate_out_of_range

EVERY_LETTER = RedriveFilter()
TASK_KEY = re.compile(r'"task"\s*:')


class StartRedrive(Command["RedriveTask"], frozen=True, tag=23):
    """Start a task that moves dead letters of a queue to other queues."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=True)

    queue: str
    to: str = ""
    """The destination queue. If empty, each message returns to the queue in which it was dead-lettered."""
    filter: RedriveFilter = EVERY_LETTER
    """Selects the dead letters to move."""
    rate: Rate | None = None
    undo: int = 0
    """If not 0, undo the moves of this task instead. `to` and `filter` are then ignored."""
    patterns: list[str] = []
    """The redrive may touch only queues that match one of these patterns (`storage.roles.admits`).

    An empty list allows every queue. When messages return to their original queues (`to` is empty), the patterns apply
    to those original queues. When a redrive is undone, the patterns apply to the queues from which messages are taken
    back.
    """
    last_id: int | None = None
    """Only messages with ids up to this one."""
    selection: Selection = "all"
    as_of_ms: int | None = None
    """As in `SelectiveRedrive`. By default, it is the start of the task."""
    actor: Actor | None = None

    @property
    def is_valid(self) -> bool:
        wanted = self.filter
        return (
            (not self.to or QUEUE_NAME.fullmatch(self.to) is not None)
            and max(len(wanted.dead), len(wanted.attributes), len(wanted.body)) <= FILTER_BYTES_MAX
            and (self.rate is None or rate_out_of_range("rate", self.rate) is None)
            and 0 <= self.undo < ID_END
            and 0 <= (self.last_id or 0) < ID_END
        )

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.queue, self.to)

    def required_rights(self) -> list[Need]:
        """Also require the right to send to `to`. Without one, `patterns` restricts the destinations."""
        return [Need(Right.MANAGE, self.queue), *(Need(Right.SEND, name) for name in distinct(self.to))]

    @property
    def patterns_right(self) -> Right:
        """See `Returns`. An undo takes messages out of the queues, after which the key can read them."""
        return Right.RECEIVE if self.undo else Right.SEND


class CancelRedrive(Command["RedriveTask"], frozen=True, tag=24):
    """Stop a task, leaving moved messages where they are. Succeeds if the task has already ended."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    task: int

    @property
    def is_valid(self) -> bool:
        return 0 <= self.task < ID_END


class RetryDeadLetter(Command["Retried"], frozen=True, tag=117):
    """Move one dead letter back to its source queue, without a task."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=True)

    queue: str
    message_id: int
    patterns: list[str] = []
    """The source queue must match one of these patterns (`storage.roles.admits`). If empty, any queue is allowed."""

    @property
    def is_valid(self) -> bool:
        return 0 <= self.message_id < ID_END

    @property
    def patterns_right(self) -> Right:
        return Right.SEND


class StepRedrive(Command[Done], frozen=True, tag=25):
    """Move a batch of a task's messages. Proposed by the leader, and ignored unless `step` is the task's next step."""

    traits = leader_traits(Right.ADMINISTER, Scope.ONE_SHARD, cost=fixed_cost)

    number: int
    """The queue's number."""
    task: int
    step: int
    runs: list[tuple[int, int]]
    """The messages to move, as (first id, count)."""
    upto: int
    """The task has now scanned all ids up to this one."""
    target: int = 0
    """For an undo, the index in `Redrive.targets` of the queue that `upto` refers to."""
    looked: int = 0
    """The number of messages scanned since the last step."""
    held: int = 0
    """How many of the scanned messages matched but were leased."""
    cause: str = ""
    """If set, the task cannot continue, and this is the refusal code."""
    skipped: int = 0
    """As in `SelectiveRedrive`; 0 for any other task."""


class GetRedrive(Returns["RedriveTask"], frozen=True, tag=47):
    """Get one task."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    task: int


class ListRedrives(Returns["RedriveTasks"], frozen=True, tag=48):
    """List the latest tasks of a queue, the newest first."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str


class PreviewRedrive(Returns["RedrivePreview"], frozen=True, tag=49):
    """Count the messages that a task would move, in one bounded scan."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    to: str = ""
    filter: RedriveFilter = EVERY_LETTER
    after: int = 0
    """Only ids above this one."""
    patterns: list[str] = []
    selection: Selection = "all"
    as_of_ms: int | None = None
    """As in `SelectiveRedrive`."""

    @property
    def patterns_right(self) -> Right:
        return Right.SEND

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.queue, self.to)


class GroupDeadLetters(Returns["DeadLetterGroups"], frozen=True, tag=50):
    """Count dead letters by reason and source queue, in one bounded scan."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    after: int = 0
    """Only ids above this one."""
    by_type: bool = False
    """Whether reasons of one type share a group, which has the newest of them."""

    @property
    def level_required_by_values(self) -> int:
        return TYPE_GROUPS_LEVEL if self.by_type else LEVEL_MIN


class GroupByTask(Returns["DeadLetterGroups"], frozen=True, tag=168):
    """Group dead letters as `GroupDeadLetters` does, and also by the task name in each message's body.

    The outcome is a `TaskGroups`. From `TYPE_GROUPS_LEVEL` on, reasons of one type share a group.
    """

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    after: int = 0


class RedriveTask(msgspec.Struct, array_like=True, frozen=True, tag=16):
    """A redrive task, and the queue that it belongs to."""

    queue: str
    redrive: Redrive


class SelectiveRedriveTask(RedriveTask, frozen=True, tag=52):
    """A `RedriveTask` whose `selection` is not `all`."""

    redrive: SelectiveRedrive


def task_of(queue: str, redrive: Redrive) -> RedriveTask:
    """Return the outcome that reports a task."""
    if isinstance(redrive, SelectiveRedrive):
        return SelectiveRedriveTask(queue, redrive)
    return RedriveTask(queue, redrive)


class Retried(msgspec.Struct, array_like=True, frozen=True, tag=117):
    """The queue that a retried dead letter is in now, and its id there."""

    queue: str
    message_id: int


class RedriveTasks(msgspec.Struct, array_like=True, frozen=True, tag=48):
    """Tasks of a queue, the newest first."""

    tasks: list[RedriveTask | SelectiveRedriveTask]


class RedrivePreview(msgspec.Struct, array_like=True, frozen=True, tag=49):
    """Messages that a task would move."""

    looked: int
    """The number of messages scanned."""
    held: int
    """How many of them match but are leased."""
    destinations: dict[str, int]
    """The number of messages that would be moved, by destination."""
    upto: int
    """The last id that was scanned."""
    complete: bool
    """Whether the scan reached the end of the queue."""


class SelectiveRedrivePreview(RedrivePreview, frozen=True, tag=53):
    """The outcome of a `PreviewRedrive` whose `selection` is not `all`."""

    skipped: int
    """As in `SelectiveRedrive`."""


class DeadLetterGroup(msgspec.Struct, array_like=True, frozen=True):
    """Dead letters with the same source queue and the same reason."""

    reason: str
    queue: str
    count: int
    first_id: int
    last_id: int
    first_ms: Instant
    """When the first of them was dead-lettered."""
    last_ms: Instant
    """When the last of them was dead-lettered."""


class DeadLetterGroups(msgspec.Struct, array_like=True, frozen=True, tag=50):
    """Groups of dead letters. One group may come in several parts."""

    groups: list[DeadLetterGroup]
    upto: int
    """The last id that was scanned."""
    complete: bool
    """Whether the scan reached the end of the queue."""


class TaskGroups(DeadLetterGroups, frozen=True, tag=168):
    """The outcome of `GroupByTask`. `tasks[i]` is the task name of the dead letters in `groups[i]`."""

    tasks: list[str]


RedriveOperation = StartRedrive | CancelRedrive | RetryDeadLetter
RedriveQuery = GetRedrive | ListRedrives | PreviewRedrive | GroupDeadLetters | GroupByTask
RedriveOutcome = (
    RedriveTask
    | SelectiveRedriveTask
    | RedriveTasks
    | RedrivePreview
    | SelectiveRedrivePreview
    | DeadLetterGroups
    | TaskGroups
    | Retried
)
