"""Queues, their groups and their filter indexes."""

from typing import Literal

import msgspec

from trimaran.storage.instants import Instant, Since
from trimaran.storage.settings import QueueSettings, Rate


class FilterIndex(msgspec.Struct, array_like=True):
    """The index of a queue's messages that match one consumer filter. The matches are stored in `Chunk.matches`."""

    number: int
    used_ms: int
    """When a consumer last received with the filter."""
    indexed_id: int
    """Backfill progress: messages that predate the index (ids below `until_id`) have been matched up to this id."""
    until_id: int
    timed_out_id: int = 0
    """The id of the last message whose matching timed out; 0 if none did."""
    owner: str = ""
    """The access key that the index was created for."""

    @property
    def is_behind(self) -> bool:
        """Whether messages that predate the index remain to be matched."""
        return self.indexed_id < self.until_id


class ConsumerFilter(msgspec.Struct, array_like=True, frozen=True):
    """A consumer filter (JSON, see `storage.filters.filter`), and the part of a message that it applies to."""

    filter: str
    filter_on: Literal["attributes", "body"]


class PartlyIndexed(msgspec.Struct, array_like=True, frozen=True):
    """The leader's progress in matching a slow chunk, so that the next leader can resume."""

    chunk_id: int
    index: int
    """The log index since which the chunk awaits indexing; 0 if only backfilling indexes need it."""
    filter_indexes: list[int]
    position: int
    """Messages before this position have been matched for all of `filter_indexes`."""
    matches: dict[int, bytes]
    timed_out: dict[int, int]
    """For each filter index, the id of the last message whose matching timed out."""


class Counts(msgspec.Struct, array_like=True):
    """Counters of message events since the queue was created."""

    sent: int = 0
    """Messages sent to this queue. Messages that were moved here are not counted."""
    delivered: int = 0
    acked: int = 0
    nacked: int = 0
    lease_ended: int = 0
    """Messages whose lease expired before they were settled."""
    expired: int = 0
    given_up: int = 0
    """Messages dead-lettered for any reason: moved to the dead-letter queue, or kept here as dead."""
    cancelled: int = 0
    dropped: int = 0
    """Messages dropped because the queue was full."""
    purged: int = 0


class Ledger(msgspec.Struct, array_like=True):
    """The counters that complete a queue's `Counts` to a balance. Written from level 13 on (`storage.work.ledgers`)."""

    moved_in: int = 0
    moved_out: int = 0
    expired_kept: int = 0
    """The part of `Counts.expired` that was not deleted, but moved to the dead-letter queue or kept as dead."""
    before_upgrade: int = 0
    """The net effect of the moves before level 13, which were not counted. It is negative if more messages left."""

    def entered(self, counts: Counts) -> dict[str, int]:
        """Return how many messages have entered the queue, by cause."""
        return {"sent": counts.sent, "moved_in": self.moved_in, "before_upgrade": max(0, self.before_upgrade)}

    def left(self, counts: Counts) -> dict[str, int]:
        """Return how many messages have left the queue, by cause."""
        return {
            "acked": counts.acked,
            "moved_out": self.moved_out,
            "expired": counts.expired - self.expired_kept,
            "cancelled": counts.cancelled,
            "dropped": counts.dropped,
            "purged": counts.purged,
            "before_upgrade": max(0, -self.before_upgrade),
        }


class BatchStart(msgspec.Struct, array_like=True):
    """A queue's counters when its latest batch began. Written from level 14 on (`storage.work.batch_starts`)."""

    expired: int = 0
    """Only the messages that the expiry has deleted."""
    cancelled: int = 0
    dropped: int = 0
    purged: int = 0
    given_up: int = 0
    moved_in: int = 0
    moved_out: int = 0
    old_dead_id: int = 0
    """The queue's dead messages below this id belong to earlier batches."""


class Queue(msgspec.Struct, array_like=True):
    """A queue: its settings, its message counts by state, and the due times of its timers."""

    name: str
    number: int
    """The number that identifies the queue in keys. A purge changes it."""
    settings: QueueSettings
    created_ms: int
    next_id: int = 1
    """The id of the next message."""
    ready: int = 0
    leased: int = 0
    delayed: int = 0
    bytes: int = 0
    """The total size of the bodies and properties of its messages."""
    retention_due_ms: int = 0
    """When the retention timer is due; 0 if none is set."""
    swept_id: int = 0
    """The retention sweep has passed the chunks below this id. Their other messages expire when a lease or delay
    ends.
    """
    dead: int = 0
    changed_ms: int = 0
    """When its settings last changed; 0 if never."""
    grouped_ready: int = 0
    """The number of ready messages that are in groups."""
    marks: int = 0
    """The number of groups that may be served."""
    round: int = 0
    """The rank of the last turn, if groups take turns."""
    served_us: int = 0
    """The theoretical arrival time of its rate limit (`storage.work.rates`)."""
    active: str = ""
    """The active consumer of a single-active queue, until `active_until_ms`."""
    active_until_ms: int = 0
    dedups: int = 0
    """The number of deduplication records."""
    dedup_due_ms: int = 0
    """When the timer for the oldest deduplication record is due; 0 if there are no records."""
    filter_indexes: list[FilterIndex] = []
    indexing_step: int = 0
    """The number of indexing steps applied."""
    unindexed: int = 0
    """The number of chunks that await indexing."""
    partly_indexed: list[PartlyIndexed] = []
    counts: Counts = msgspec.field(default_factory=Counts)
    histories: int = 0
    """The number of histories kept for chunks whose messages have all been removed."""
    history_due_ms: int = 0
    """When the timer for the oldest such history is due; 0 if there are none."""
    history_from_id: int = 0
    """From this id on, every message that ended without an ack still has its history; 0 if that holds for no id.
    Ids that a restore has skipped are excepted.
    """
    purged_id: int = 0
    """Messages with ids below this were sent before the last purge."""
    purged_ms: int = 0
    """The time of the last purge; 0 if there was none."""
    ungrouped_round: int = 0
    """The rank of the next turn of ungrouped messages, if groups take turns."""
    old_ranks_id: int = 0
    """Chunks below this id have ranks from earlier settings, and a timer will update them; 0 if there are none."""
    owner: str = ""
    """The access key that created it."""
    notes_bytes: int = 0
    """The total size of the consumer notes on its messages."""

    @property
    def messages(self) -> int:
        """How many messages it holds, in any state."""
        return self.ready + self.leased + self.delayed + self.dead

    @property
    def is_done(self) -> bool:
        """Whether it has no ready, leased or delayed message."""
        return not (self.ready or self.leased or self.delayed)

    def excess(self, count: int) -> int:
        """How many messages must leave for `count` new ones, because of `messages_max`. It may be negative."""
        settings = self.settings
        if not settings.messages_max:
            return 0
        held = min(self.ready, settings.messages_max) if settings.count_only_ready else self.messages
        return held + count - settings.messages_max

    def excess_bytes(self, size: int) -> int:
        """How many bytes must leave for `size` new ones, because of `bytes_max`. It may be negative."""
        return self.bytes + size - self.settings.bytes_max if self.settings.bytes_max else 0

    def has_capacity(self, count: int, size: int) -> bool:
        """Whether it can hold `count` more messages of `size` bytes together."""
        settings = self.settings
        if settings.messages_max and self.excess(count) > 0:
            return False
        return not (settings.bytes_max and self.bytes + size > settings.bytes_max)

    def without_messages(self, number: int) -> Queue:
        """Return a copy under a new number, with the fields in `RESET_BY_PURGE` at their defaults."""
        empty = Queue(self.name, number, self.settings, self.created_ms)
        return msgspec.structs.replace(self, number=number, **{name: getattr(empty, name) for name in RESET_BY_PURGE})


RESET_BY_PURGE = (
    *("ready", "leased", "delayed", "dead", "bytes", "notes_bytes", "retention_due_ms", "swept_id"),
    *("grouped_ready", "marks", "round", "ungrouped_round", "old_ranks_id"),
    *("served_us", "active", "active_until_ms", "dedups", "dedup_due_ms"),
    *("filter_indexes", "indexing_step", "unindexed", "partly_indexed", "histories", "history_due_ms"),
)
"""The fields of `Queue` that describe its messages and their delivery. Every other field survives a purge."""


class Activity(msgspec.Struct, array_like=True):
    """The last use of a queue that has `delete_unused_after_ms`. See `storage.work.activity`."""

    used_ms: int
    """Until when the queue counts as used. A waiting receive sets this to a future time."""
    check_ms: int
    """When its timer is due."""
    is_in_grace: bool = False
    """Whether the queue is in its grace period, so that the timer will delete it."""


class Losses(msgspec.Struct, array_like=True, frozen=True):
    """Counts the messages that recently expired in a queue, or were evicted from it (`storage.work.losses`).

    `count` is the number of these lost messages. `acked` is the queue's total number of acks at the time when the first
    of these messages was lost.
    """

    acked: int
    count: int
    first_ms: Since
    last_ms: Since


class UsedIds(msgspec.Struct, array_like=True):
    """How many message ids some deleted queues have used (`storage.work.used_ids`)."""

    others: int = 0
    """The count of every name that is not in `by_digest`."""
    by_digest: dict[int, int] = {}


class Group(msgspec.Struct, array_like=True):
    """A group of messages."""

    in_flight: int = 0
    """The number of leased messages."""
    rank: int = 0
    """The rank of its mark."""
    marked: int = 0
    """The id of the marked chunk; 0 if none is marked."""
    served_us: int = 0
    """The theoretical arrival time of its rate limit (`storage.work.rates`)."""
    rate_due_ms: int = 0
    """When the timer is due at which its rate limit allows deliveries again; 0 if it is not throttled."""


class RateSlot(msgspec.Struct, array_like=True):
    """`count` deliveries that took place from `first_ms` to `last_ms`."""

    first_ms: int
    last_ms: int
    count: int


class RateWindow(msgspec.Struct, array_like=True):
    """The recent deliveries under a rate limit, oldest first. Written from level 13 on (`storage.work.limiters`)."""

    rate: Rate
    slots: list[RateSlot]


class Throttle(msgspec.Struct, array_like=True, frozen=True):
    """A queue delivers nothing until `until_ms`. Written from level 14 on (`storage.work.throttles`)."""

    until_ms: Instant
    message_id: int
    """The message whose nack has set `until_ms`."""
    consumer: str
    reason: str

    @property
    def cause(self) -> str:
        """Say who has asked. This omits the reason, which only readers of the queue may see."""
        return f"{self.consumer or 'an unnamed consumer'} has asked for that with message {self.message_id}"


class Sweep(msgspec.Struct, array_like=True):
    """Changed limits have yet to be applied to the chunks from `next_id` to below `end_id`. Written from level 13 on.

    See `storage.rules.backlog`.
    """

    next_id: int
    end_id: int
    uncounted: int
    """At most this many leased messages do not count in their groups yet."""

    def holds_back(self, queue: Queue) -> bool:
        """Whether a delivery could exceed `group_concurrency_max`."""
        return bool(self.uncounted and queue.leased and queue.settings.group_concurrency_max)


class Dedup(msgspec.Struct, array_like=True, frozen=True):
    """The message that was sent with a dedup id, and the end of the deduplication window."""

    message_id: int
    until_ms: int


class MovedDedup(Dedup, frozen=True):
    """A dedup id whose message a transaction has removed and sent on. Stored from level 13 on."""

    successors: tuple[tuple[str, int], ...] = ()
    """The queue and the id of each message that the transaction sent with the same dedup id."""


decode_queue = msgspec.msgpack.Decoder(Queue).decode
decode_consumer_filter = msgspec.msgpack.Decoder(ConsumerFilter).decode
decode_activity = msgspec.msgpack.Decoder(Activity).decode
decode_ledger = msgspec.msgpack.Decoder(Ledger).decode
decode_batch_start = msgspec.msgpack.Decoder(BatchStart).decode
decode_losses = msgspec.msgpack.Decoder(Losses).decode
decode_used_ids = msgspec.msgpack.Decoder(UsedIds).decode
decode_group = msgspec.msgpack.Decoder(Group).decode
decode_rate_window = msgspec.msgpack.Decoder(RateWindow).decode
decode_throttle = msgspec.msgpack.Decoder(Throttle).decode
decode_sweep = msgspec.msgpack.Decoder(Sweep).decode
decode_dedup = msgspec.msgpack.Decoder(Dedup).decode
decode_moved_dedup = msgspec.msgpack.Decoder(MovedDedup).decode
