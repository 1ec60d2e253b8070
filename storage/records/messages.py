"""Messages: chunks, what state their messages are in, and what happened to them."""

from __future__ import annotations

import msgspec

RANK_DEFAULT = 9
"""The rank of priority 0."""

DEAD = -1
"""The `due_ms` of a segment whose messages were given up and had nowhere to go."""


class DeadLetterInfo(msgspec.Struct, array_like=True, frozen=True):
    """The reason why messages were given up, and what they had come to by then."""

    queue: str
    """Where that was."""
    message_id: int
    """The message at position `p` of the chunk had the id `message_id + p` there."""
    reason: str
    attempts: int
    """Deliveries: between `first_ms` and `last_ms` (0: never), the last time to `consumer`."""
    consumer: str
    sent_ms: int
    first_ms: int
    last_ms: int
    at_ms: int
    """When they were given up."""
    expired: int = 0
    """Moves in a row because their time was over, received by nobody."""

    def behind(self, position: int) -> DeadLetterInfo:
        """The same for the messages from `position` of the chunk on, in a chunk of their own."""
        return msgspec.structs.replace(self, message_id=self.message_id + position)


class Segment(msgspec.Struct, array_like=True):
    """`count` messages from position `first` on that are in the same state.

    leased: token > 0, until due_ms · else ready: due_ms 0 · delayed: until due_ms · dead: due_ms `DEAD`
    """

    first: int
    count: int
    attempts: int = 0
    """Deliveries: the first at `first_ms`, the last at `last_ms`, to `consumer`."""
    token: int = 0
    """Below 0: of the last lease, which has ended. Its receipt is good until the messages are delivered again."""
    due_ms: int = 0
    first_ms: int = 0
    last_ms: int = 0
    consumer: str = ""
    dead: DeadLetterInfo | None = None
    """Why they were given up: here, or before they came here."""
    redriven: int = 0
    """The task that gave them another chance since; 0: none did."""
    ready_ms: int = 0
    """Since when they are ready; 0: since they were sent."""


class Extras(msgspec.Struct, array_like=True, frozen=True):
    """All that messages of a chunk have beyond body, properties and place, if it is not default."""

    group: str = ""
    grouped: bool = False
    """Whether their group decides when they are delivered. Set when they come: settings may change later."""
    priority: int = 0
    key: str = ""
    dedup_id: str = ""
    expires_ms: int = 0
    """When their own time to live ends; 0: the queue's retention applies. See `storage.work.lifetimes`."""
    properties: bytes | None = None
    """Of a single message that was changed: they take the place of those in the log."""
    topic: str = ""
    """The topic that they came by. The message at position `p` of the chunk has the id `publish_id + p` there."""
    publish_id: int = 0
    schedule: str = ""
    """The schedule that sent them, for its time `occurrence_ms`."""
    occurrence_ms: int = 0
    producer: str = ""


NO_EXTRAS = Extras()


class BlockSlice(msgspec.Struct, array_like=True, frozen=True):
    """Messages `first` … `first + count - 1` of the block of `total` messages at `offset` of the log entry."""

    offset: int
    total: int
    first: int
    count: int
    place: int
    """Where in the entry the first of them begins, so that the sizes of others need not be read."""
    size: int
    """Bytes of all of them."""


class Chunk(msgspec.Struct, array_like=True):
    """Messages of one queue from one log entry."""

    index: int
    """The log entry."""
    sent_ms: int
    blocks: list[BlockSlice]
    """Where their bodies lie in it."""
    sizes: bytes
    """Bytes of each (little-endian u32), so that settling a message reads nothing of the log."""
    segments: list[Segment]
    """The states they are in, by position. A position in no segment is gone."""
    rank: int = RANK_DEFAULT
    """The rank of the chunk's ready mark."""
    extras: Extras | None = None
    matches: dict[int, bytes] | None = None
    """Positions that match (bits, little-endian), by filter index; only indexes with any."""
    place: int = 0
    """If not 0: the chunk's marks sort as if this was its id (`storage.work.splits`)."""

    @property
    def count(self) -> int:
        """How many messages the chunk had when it was sent."""
        return len(self.sizes) // 4


class RetentionStart(msgspec.Struct, array_like=True, frozen=True):
    """The retention of the messages at positions `first` to `end - 1` of a chunk counts from `at_ms`."""

    first: int
    end: int
    at_ms: int


class Lifetime(msgspec.Struct, array_like=True):
    """The facts about the expiry of a chunk's messages that the chunk does not hold. From level 8 on."""

    ttl_ms: int = 0
    """The length of their own time to live; 0: they have none. It is suspended while `Extras.expires_ms` is 0."""
    starts: list[RetentionStart] = []
    """By position. The retention of all other messages counts from `Chunk.sent_ms`."""
    check_ms: int = 0
    """When the chunk's lifetime timer is due; 0: none is set."""


class Forward(msgspec.Struct, array_like=True, frozen=True):
    """`count` messages moved to the queue `number`, with ids from `message_id` on. See `storage.work.forwards`."""

    count: int
    number: int
    message_id: int
    until_ms: int


class Event(msgspec.Struct, array_like=True, frozen=True):
    """Something that happened to `count` messages of a chunk from position `first` on. See `storage.work.history`."""

    first: int
    count: int
    at_ms: int
    what: str
    who: str = ""
    why: str = ""
    message_id: int = 0
    """Of moved ones: the id that the first of them has, or had, in the queue `who`."""

    def of(self, position: int) -> Event:
        """The same for the message at `position` alone."""
        there = self.message_id + position - self.first if self.message_id else 0
        return msgspec.structs.replace(self, first=position, count=1, message_id=there)


class History(msgspec.Struct, array_like=True):
    """The events of a chunk's messages."""

    count: int
    """Messages that the chunk had when it was sent."""
    sent_ms: int
    events: list[Event]
    forgotten: int = 0
    """Older events that were dropped."""
    key: str = ""
    """The producer's own key of the only message."""


class Note(msgspec.Struct, array_like=True, frozen=True):
    """The last thing that a consumer has left with a message: how far it is, or what came of it."""

    text: str
    acked_ms: int = 0
    """When the message was acked with it; 0: it was left while the message was held."""


decode_chunk = msgspec.msgpack.Decoder(Chunk).decode
decode_lifetime = msgspec.msgpack.Decoder(Lifetime).decode
decode_forward = msgspec.msgpack.Decoder(Forward).decode
decode_history = msgspec.msgpack.Decoder(History).decode
decode_note = msgspec.msgpack.Decoder(Note).decode
