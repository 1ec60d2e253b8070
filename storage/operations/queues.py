"""Operations, queries and outcomes of queues."""

import msgspec

from trimaran.storage.instants import Instant, Since
from trimaran.storage.levels import (
    LEVEL_MIN,
    LONG_SQS_SETTING_LEVEL,
    OWNERS_LEVEL,
    PUSH_LEVEL,
    REFERENCES_LEVEL,
    RETROACTIVE_DELAY_LEVEL,
    THROTTLES_LEVEL,
)
from trimaran.storage.limits import TAGS_MAX
from trimaran.storage.operations.command import Command, Done, Returns, distinct
from trimaran.storage.operations.filter_indexes import FilterIndexInfo
from trimaran.storage.operations.traits import Scope, Traits, management_traits
from trimaran.storage.records import Counts
from trimaran.storage.records.authorities import Actor
from trimaran.storage.records.queues import BatchStart, Ledger, Throttle
from trimaran.storage.rights import Need, Right
from trimaran.storage.settings import QUEUE_NAME, QueueSettings, contradiction, level_required, malformed, out_of_range
from trimaran.storage.subscription_queues import is_subscription_queue

# --- operations -------------------------------------------------------------------------------------------------------


class PutQueue(Command["QueuePut"], frozen=True, tag=1):
    """Create a queue, or replace its settings."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=True)

    queue: str
    settings: QueueSettings
    only_new: bool = False
    """Refuse if the queue exists."""
    instead_of: QueueSettings | None = None
    """Compare-and-set: refuse unless the queue exists with exactly these settings. Only this form ends a pause."""
    pause: bool = False
    """Whether to refuse the creation if a queue of this name was deleted less than `QUEUE_PAUSE_MS` ago, as SQS does.
    Only a `DeleteQueue` with `pause` counts. This field is unrelated to the setting `paused`.
    """
    owner: str = ""
    """The access key whose quota a new queue uses; empty if there is none."""
    retroactive_delay: bool = False
    """Apply a changed `delay_ms` also to the messages that still wait for the former one."""
    by_program: bool = False
    """Whether a running program declares it (`storage.records.owners`)."""
    declared: list[str] = []
    """The settings that a program gives. They become its own even if they have these values already."""
    actor: Actor | None = None
    ends_throttle: bool = False
    """Also end the queue's throttle (`storage.work.throttles`)."""

    @property
    def is_valid(self) -> bool:
        settings = self.settings
        return (
            (QUEUE_NAME.fullmatch(self.queue) is not None or is_subscription_queue(self.queue))
            and out_of_range(settings) is None
            and malformed(settings) is None
            and contradiction(self.queue, settings) is None
        )

    @property
    def level_required_by_values(self) -> int:
        return max(
            level_required(self.settings),
            LEVEL_MIN if self.instead_of is None else level_required(self.instead_of),
            LONG_SQS_SETTING_LEVEL if len(self.settings.sqs) > TAGS_MAX else LEVEL_MIN,
            OWNERS_LEVEL if self.by_program or self.declared else LEVEL_MIN,
            PUSH_LEVEL if any(map(is_subscription_queue, self.resource_names)) else LEVEL_MIN,
            RETROACTIVE_DELAY_LEVEL if self.retroactive_delay else LEVEL_MIN,
            THROTTLES_LEVEL if self.ends_throttle else LEVEL_MIN,
        )

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.queue, self.settings.dead_letter_queue)

    def required_rights(self) -> list[Need]:
        """Also require the right to send to a new dead-letter queue, because the cluster will send there."""
        before = self.instead_of
        to = self.settings.dead_letter_queue
        if to is None or (before is not None and before.dead_letter_queue == to):
            return [Need(Right.MANAGE, self.queue)]
        return [Need(Right.MANAGE, self.queue), Need(Right.SEND, to)]


class DeleteQueue(Command[Done], frozen=True, tag=2):
    """Delete a queue and all its messages."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    pause: bool = False
    """Reserve the name for `QUEUE_PAUSE_MS`. The reservation affects only a `PutQueue` with `pause`."""
    last_id: int | None = None
    """Refuse unless this is the id of the last message that arrived."""


class PurgeQueue(Command["Purged"], frozen=True, tag=3):
    """Delete all messages of a queue, including leased ones."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    pause: bool = False
    """Refuse if the last purge was less than `QUEUE_PAUSE_MS` ago."""
    last_id: int | None = None
    """Refuse unless this is the id of the last message that arrived."""


# --- queries ----------------------------------------------------------------------------------------------------------


class GetQueue(Returns["QueueInfo"], frozen=True, tag=32):
    """Get a queue's settings and counts."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str


class ListQueues(Returns["QueueList"], frozen=True, tag=33):
    """List queues by name. A page has fewer than `limit` queues if their records are large."""

    traits = Traits(Right.LOOK, Scope.ALL_SHARDS)

    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    patterns: list[str] = []
    """List only queues whose names match one of these patterns (`storage.roles.admits`). If empty, list all."""
    oldest: bool = False
    """Whether to compute `QueueInfo.oldest_ms`."""
    with_background_work: bool = False
    """Whether to list only queues that have a running redrive, or a running or failed workflow."""
    linked_to: str = ""
    """With `with_background_work`, count only workflows whose queue is linked to this one (`storage.rules.links`)."""

    @property
    def level_required_by_values(self) -> int:
        return REFERENCES_LEVEL if self.linked_to else LEVEL_MIN


# --- outcomes ---------------------------------------------------------------------------------------------------------


class QueuePut(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """The queue now has the requested settings."""

    created: bool
    """Whether the queue is new."""
    changed: bool
    """Whether its settings changed, or its throttle was ended."""
    dead_letter_queue_missing: bool = False
    """Whether its dead-letter queue is configured but does not exist yet."""


class QueuePutWhilePaused(QueuePut, frozen=True, tag=125):
    """The queue now has the requested settings, except that it is still paused. From level 8."""


class Purged(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """`count` messages were deleted."""

    count: int


class QueueInfo(msgspec.Struct, array_like=True, frozen=True, tag=32):
    """The current settings and counts of a queue."""

    queue: str
    settings: QueueSettings
    created_ms: Instant
    ready: int
    leased: int
    delayed: int
    bytes: int
    """The total size of the bodies and properties of its messages."""
    dead: int = 0
    changed_ms: Instant = 0
    """When its settings last changed; 0 if never."""
    active: str = ""
    """The active consumer of a single-active queue."""
    oldest_ms: Since = 0
    """When the longest-waiting ready message became ready; 0 if there is none, or if this was not requested."""
    filter_indexes: list[FilterIndexInfo] = []
    """The consumer filters in use. Only `GetQueue` fills this in."""
    counts: Counts = msgspec.field(default_factory=Counts)
    """Counters of message events since the queue was created."""
    last_id: int = 0
    """The id before that of the next message. Ids count up from 1, or from those of a deleted queue of this name."""

    @property
    def events(self) -> dict[str, int]:
        """The counters of message events, by name."""
        return msgspec.structs.asdict(self.counts)

    @property
    def dead_letter_queues(self) -> list[str]:
        """The other queues in which its dead letters may be."""
        name = self.settings.dead_letter_queue
        return [] if name is None else [name]

    @property
    def throttle(self) -> Throttle | None:
        """The reason for which the queue delivers nothing for a time, if a consumer has asked for that."""
        return None


class QueueInfoWithLedger(QueueInfo, frozen=True, tag=290):
    """The settings, counts and ledger of a queue. From level 13."""

    ledger: Ledger = msgspec.field(default_factory=Ledger)

    @property
    def events(self) -> dict[str, int]:
        return super().events | {"moved_in": self.ledger.moved_in, "moved_out": self.ledger.moved_out}


class QueueInfoWithBatch(QueueInfoWithLedger, frozen=True, tag=292):
    """The settings, counts and ledger of a queue, and the start of its latest batch. From level 14.

    A list of queues uses this class only for those that have `dead_copy_queues` or a `throttle`.
    """

    batch_start: BatchStart = msgspec.field(default_factory=BatchStart)
    dead_copy_queues: list[str] = []
    """The dead-letter queues of its subscriptions that have got copies which it could not take."""
    throttle: Throttle | None = None

    @property
    def dead_letter_queues(self) -> list[str]:
        return list(dict.fromkeys(super().dead_letter_queues + self.dead_copy_queues))


class QueueList(msgspec.Struct, array_like=True, frozen=True, tag=33):
    """Queues in order of name."""

    queues: list[QueueInfo | QueueInfoWithLedger | QueueInfoWithBatch]


QueueOperation = PutQueue | DeleteQueue | PurgeQueue
QueueQuery = GetQueue | ListQueues
QueueOutcome = (
    QueuePut | QueuePutWhilePaused | Purged | QueueInfo | QueueInfoWithLedger | QueueInfoWithBatch | QueueList
)
