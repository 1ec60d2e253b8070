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
    """Create a queue, or replace its settings."""

    queue: str
    settings: QueueSettings
    only_new: bool = False
    """Refuse if the queue exists."""
    instead_of: QueueSettings | None = None
    """Compare-and-set: refuse unless the queue exists with exactly these settings. Only this form ends a pause."""
    pause: bool = False
    """Refuse to create the queue while its name is reserved by a `DeleteQueue` with `pause`."""
    owner: str = ""
    """The access key whose quota a new queue uses; empty if there is none."""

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
    """Delete a queue and all its messages."""

    queue: str
    pause: bool = False
    """Reserve the name for `QUEUE_PAUSE_MS`. The reservation affects only a `PutQueue` with `pause`."""
    last_id: int | None = None
    """Refuse unless this is the id of the last message that arrived."""


class PurgeQueue(Command["Purged"], frozen=True, tag=operation_tag):
    """Delete all messages of a queue, including leased ones."""

    queue: str
    pause: bool = False
    """Refuse if the last purge was less than `QUEUE_PAUSE_MS` ago."""
    last_id: int | None = None
    """Refuse unless this is the id of the last message that arrived."""


# --- queries ----------------------------------------------------------------------------------------------------------


class GetQueue(Returns["QueueInfo"], frozen=True, tag=operation_tag):
    """Get a queue's settings and counts."""

    queue: str


class ListQueues(Returns["QueueList"], frozen=True, tag=operation_tag):
    """List queues by name. A page has fewer than `limit` queues if their records are large."""

    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    patterns: list[str] = []
    """Only names that match one of these (`storage.roles.matches`); if empty, all names."""
    oldest: bool = False
    """Whether to compute `QueueInfo.oldest_ms`."""


# --- outcomes ---------------------------------------------------------------------------------------------------------


class QueuePut(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The queue now has the requested settings."""

    created: bool
    """Whether the queue is new."""
    changed: bool
    """Whether its settings changed."""
    dead_letter_queue_missing: bool = False
    """Whether its dead-letter queue is configured but does not exist yet."""


class QueuePutWhilePaused(QueuePut, frozen=True, tag=outcome_tag):
    """The queue now has the requested settings, except that it is still paused. From level 8."""


class Purged(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """`count` messages were deleted."""

    count: int


class QueueInfo(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The current settings and counts of a queue."""

    queue: str
    settings: QueueSettings
    created_ms: int
    ready: int
    leased: int
    delayed: int
    bytes: int
    """The total size of the bodies and properties of its messages."""
    dead: int = 0
    changed_ms: int = 0
    """When its settings last changed; 0 if never."""
    active: str = ""
    """The active consumer of a single-active queue."""
    oldest_ms: int = 0
    """When the longest-waiting ready message became ready; 0 if there is none, or if this was not requested."""
    filter_indexes: list[FilterIndexInfo] = []
    """The consumer filters in use. Only `GetQueue` fills this in."""
    counts: Counts = msgspec.field(default_factory=Counts)
    """Counters of message events since the queue was created."""
    last_id: int = 0
    """The id of the last message that was sent or moved here. Ids count up from 1."""


class QueueList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Queues in order of name."""

    queues: list[QueueInfo]


QueueOperation = PutQueue | DeleteQueue | PurgeQueue
QueueQuery = GetQueue | ListQueues
QueueOutcome = QueuePut | QueuePutWhilePaused | Purged | QueueInfo | QueueList
