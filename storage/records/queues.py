"""Queues, their groups and their filter indexes."""

from __future__ import annotations

from typing import Literal

import msgspec

from trimaran.storage.settings import QueueSettings


class FilterIndex(msgspec.Struct, array_like=True):
    """Which messages of a queue match one filter of consumers. The matches are in the chunks (`Chunk.matches`)."""

    number: int
    used_ms: int
    """When a consumer last asked with the filter."""
    indexed_id: int
    """Messages from before the index, which have ids below `until_id`, were matched up to here."""
    until_id: int
    timed_out_id: int = 0
    """The last message that took too long to match; 0: none did."""
    owner: str = ""
    """The access key it was made for."""

    @property
    def is_behind(self) -> bool:
        """Whether messages from before it are still to be matched."""
        return self.indexed_id < self.until_id


class ConsumerFilter(msgspec.Struct, array_like=True, frozen=True):
    """A filter that consumers of a queue ask with (JSON, see `storage.filters.filter`), and what it looks at."""

    filter: str
    filter_on: Literal["attributes", "body"]


class PartlyIndexed(msgspec.Struct, array_like=True, frozen=True):
    """A note of how far a leader has matched a chunk that takes long, for the leader after it."""

    chunk_id: int
    index: int
    """The log entry since which the chunk is to be indexed; 0: only indexes that are behind look at it."""
    filter_indexes: list[int]
    position: int
    """Messages before this position were matched for all of `filter_indexes`."""
    matches: dict[int, bytes]
    given_up: dict[int, int]
    """By filter index: the last message that took too long to match."""


class Counts(msgspec.Struct, array_like=True):
    """Counters of what has happened to a queue's messages since it was created."""

    sent: int = 0
    """Here. Those that were moved here do not count."""
    delivered: int = 0
    acked: int = 0
    nacked: int = 0
    lease_ended: int = 0
    """While a consumer had them."""
    expired: int = 0
    given_up: int = 0
    """Moved to the dead-letter queue, for whatever reason, or dead here."""
    cancelled: int = 0
    dropped: int = 0
    """To make room for others."""
    purged: int = 0


class Queue(msgspec.Struct, array_like=True):
    """A queue: its settings, how many messages are in which state, and what is due."""

    name: str
    number: int
    """Its name in keys. It changes when the queue is purged."""
    settings: QueueSettings
    created_ms: int
    next_id: int = 1
    """The id of the next message."""
    ready: int = 0
    leased: int = 0
    delayed: int = 0
    bytes: int = 0
    """Of all its messages: bodies and properties."""
    retention_due_ms: int = 0
    """When the retention timer is due; 0: none is set."""
    swept_id: int = 0
    """Chunks below this id have been through retention. What these still hold goes when its lease or delay ends."""
    dead: int = 0
    changed_ms: int = 0
    """When its settings last changed; 0: never."""
    grouped_ready: int = 0
    """Ready messages that are in groups."""
    marks: int = 0
    """Groups that may be served."""
    round: int = 0
    """Where groups take turns: the rank of the last turn."""
    served_us: int = 0
    """The theoretical arrival time of its rate (`storage.work.rates`)."""
    active: str = ""
    """The one consumer of a single-active queue, until `active_until_ms`."""
    active_until_ms: int = 0
    dedups: int = 0
    """Dedup ids that are remembered."""
    dedup_due_ms: int = 0
    """When the oldest of them is forgotten, for which a timer is set; 0: there are none."""
    filter_indexes: list[FilterIndex] = []
    indexing_step: int = 0
    """Steps of indexing that were taken."""
    unindexed: int = 0
    """Chunks that are to be indexed."""
    partly_indexed: list[PartlyIndexed] = []
    counts: Counts = msgspec.field(default_factory=Counts)
    histories: int = 0
    """Histories that are kept of chunks whose messages have gone."""
    history_due_ms: int = 0
    """When the oldest of them is forgotten, for which a timer is set; 0: there are none."""
    history_from_id: int = 0
    """Of messages with ids from here on everything is known that ended otherwise than by an ack; 0: of none."""
    purged_id: int = 0
    """Messages with ids below this had been sent by the last purge."""
    purged_ms: int = 0
    """When that was; 0: never."""
    ungrouped_round: int = 0
    """Where groups take turns: the rank of the next turn of messages without a group."""
    old_ranks_id: int = 0
    """Chunks with ids below this have ranks of earlier settings, and a timer is set for them; 0: none have."""
    owner: str = ""
    """The access key that created it."""
    notes_bytes: int = 0
    """Bytes of what consumers have left with its messages."""

    @property
    def messages(self) -> int:
        """How many messages it holds, in any state."""
        return self.ready + self.leased + self.delayed + self.dead

    def has_room(self, count: int, size: int) -> bool:
        """Whether it can hold `count` more messages of `size` bytes together."""
        settings = self.settings
        if settings.messages_max and self.messages + count > settings.messages_max:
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
    """The use of a queue that has `delete_unused_after_ms`. See `storage.work.activity`."""

    used_ms: int
    """Until when it counts as used. For a receive that waits, this lies ahead."""
    check_ms: int
    """When its timer is due."""
    is_in_grace: bool = False
    """Whether the timer will delete it."""


class Group(msgspec.Struct, array_like=True):
    """A group of messages."""

    in_flight: int = 0
    """Leased messages."""
    rank: int = 0
    """The rank of its mark."""
    marked: int = 0
    """The chunk that is marked; 0: none is."""
    served_us: int = 0
    """The theoretical arrival time of its rate (`storage.work.rates`)."""
    rate_due_ms: int = 0
    """When its rate lets it be served again, for which a timer is set; 0: it does."""


class Dedup(msgspec.Struct, array_like=True, frozen=True):
    """The message that had a dedup id, and until when that is remembered."""

    message_id: int
    until_ms: int


decode_queue = msgspec.msgpack.Decoder(Queue).decode
decode_consumer_filter = msgspec.msgpack.Decoder(ConsumerFilter).decode
decode_activity = msgspec.msgpack.Decoder(Activity).decode
decode_group = msgspec.msgpack.Decoder(Group).decode
decode_dedup = msgspec.msgpack.Decoder(Dedup).decode
