"""Operations, queries and outcomes of queues."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.filter_indexes import FilterIndexInfo
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import Counts
from trimaran.storage.settings import QUEUE_NAME, QueueSettings, contradiction, malformed, out_of_range

# --- operations -------------------------------------------------------------------------------------------------------


class PutQueue(Command["QueuePut"], frozen=True, tag=operation_tag):
    """Create a queue, or replace its settings. → `QueuePut`."""

    queue: str
    settings: QueueSettings
    only_new: bool = False
    """Refuse if there is one."""
    instead_of: QueueSettings | None = None
    """Refuse unless there is one, with these settings."""
    pause: bool = False
    """Refuse a new one of a name that `DeleteQueue` keeps from it."""
    owner: str = ""
    """The access key that creates it, if there is one: the queue counts for it."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        settings = self.settings
        return (
            QUEUE_NAME.fullmatch(self.queue) is not None
            and out_of_range(settings) is None
            and malformed(settings) is None
            and contradiction(self.queue, settings) is None
        )


class DeleteQueue(Command[Done], frozen=True, tag=operation_tag):
    """Forget a queue and every message in it. → `Done`."""

    queue: str
    pause: bool = False
    """For `QUEUE_PAUSE_MS`, keep its name from those who create queues with a pause, too."""
    last_id: int | None = None
    """Refuse unless this is the id of the last message that came in."""


class PurgeQueue(Command["Purged"], frozen=True, tag=operation_tag):
    """Forget every message in a queue, leased ones too. → `Purged`."""

    queue: str
    pause: bool = False
    """Refuse if it was done less than `QUEUE_PAUSE_MS` ago."""
    last_id: int | None = None
    """Refuse unless this is the id of the last message that came in."""


# --- queries ----------------------------------------------------------------------------------------------------------


class GetQueue(Returns["QueueInfo"], frozen=True, tag=operation_tag):
    """Show one queue's settings and counts. → `QueueInfo`."""

    queue: str


class ListQueues(Returns["QueueList"], frozen=True, tag=operation_tag):
    """List queues by name; fewer than `limit` when much is to be read for them. → `QueueList`."""

    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    patterns: list[str] = []
    """Only names that one of them matches (`storage.roles.matches`); none: all."""
    oldest: bool = False
    """With `oldest_ms`."""


# --- outcomes ---------------------------------------------------------------------------------------------------------


class QueuePut(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The queue now has these settings."""

    created: bool
    """It did not exist before."""
    changed: bool
    """Its settings differ from those before."""
    dead_letter_queue_missing: bool = False
    """There is no queue yet of the name that its dead-letter queue has."""


class Purged(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The messages were forgotten."""

    count: int


class QueueInfo(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """A queue as it is."""

    queue: str
    settings: QueueSettings
    created_ms: int
    ready: int
    leased: int
    delayed: int
    bytes: int
    """Bodies and properties of its messages, as sent."""
    dead: int = 0
    changed_ms: int = 0
    """When its settings last changed; 0: never."""
    active: str = ""
    """The consumer that alone receives (single-active queues)."""
    oldest_ms: int = 0
    """If it was asked for: since when the one has been ready that has waited longest, 0 for none."""
    filter_indexes: list[FilterIndexInfo] = []
    """Filters that consumers ask with, if the queue was asked for by name."""
    counts: Counts = msgspec.field(default_factory=Counts)
    """How many messages something has happened to so far."""
    last_id: int = 0
    """The id of the last message that came in, sent or moved here. Ids count up from 1."""


class QueueList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Queues in order of name."""

    queues: list[QueueInfo]


QueueOperation = PutQueue | DeleteQueue | PurgeQueue
QueueQuery = GetQueue | ListQueues
QueueOutcome = QueuePut | Purged | QueueInfo | QueueList
