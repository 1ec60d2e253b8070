"""Keys of records: making and reading them. The map in `storage.records` says what each one means."""

from __future__ import annotations

import struct

from trimaran.storage.records import Dedup

_U32 = struct.Struct(">I")
_U64 = struct.Struct(">Q")
_NUMBER_FILTER = struct.Struct(">II")
_NUMBER_CHUNK = struct.Struct(">IQ")
_NUMBER_RANK_CHUNK = struct.Struct(">IQQ")
_RANK_CHUNK = struct.Struct(">QQ")
_ENTRY_CHUNK = struct.Struct(">QIQ")
_TURN = struct.Struct(">QQQ")

PRESENT = b"\x01"
SHARD_KEY = b"m"
MEMBERSHIP_KEY = b"M"
LEVEL_KEY = b"V"
MIGRATION_KEY = b"W"
UPGRADE_TIME_KEY = b"Vt"
SIGNING_KEY = b"S"
QUEUE_NAMES = b"q"
RESERVED_NAMES = b"Q"
CHUNKS = b"c"
KEYED = b"i"
TIMERS = b"d"
LANE_TIMERS = b"T"
LANES = b"H"
TURNS = b"D"
SCHEDULES = b"j"
ALARMS = b"a"
ENTRIES = b"e"
ACCESS = b"A"
QUOTAS = b"L"
TOPICS = b"t"
SESSIONS = b"s"
REDRIVES_DUE = b"Z"
UNINDEXED = b"F"

TIMER_CHUNK = b"C"
TIMER_DEDUP = b"D"
TIMER_LIFETIME = b"E"
TIMER_RATE = b"F"
TIMER_QUEUE = b"G"
TIMER_HISTORY = b"H"
TIMER_FORWARD = b"J"
TIMER_KEY = b"K"
TIMER_NAME = b"N"
TIMER_KEYS = b"L"
TIMER_GROUPS = b"M"
TIMER_RANKS = b"O"
TIMER_TOPIC_DEDUP = b"P"
TIMER_UNUSED = b"Q"
TIMER_RETENTION = b"R"
TIMER_SESSION = b"S"
TIMER_TOPIC = b"B"
TIMER_ROUTES = b"T"
TIMER_OUTCOMES = b"U"
TIMER_FILTER = b"W"
TIMER_EXPIRY = b"X"
TIMER_HISTORIES = b"Y"

NUMBERED_TIMERS = frozenset(
    (
        TIMER_CHUNK,
        TIMER_DEDUP,
        TIMER_EXPIRY,
        TIMER_FILTER,
        TIMER_FORWARD,
        TIMER_GROUPS,
        TIMER_HISTORIES,
        TIMER_LIFETIME,
        TIMER_QUEUE,
        TIMER_RANKS,
        TIMER_RATE,
        TIMER_TOPIC,
        TIMER_TOPIC_DEDUP,
    )
)
"""Kinds of timers whose subject begins with the number of a queue or topic, and which have a lane for each number."""

OLD_LANE = bytes(5)
"""The lane of the timers that were set at level 7."""

QUEUE_PREFIXES = b"rghiuvyYINwxfF"
"""Prefixes of all keys that a queue's number follows, but for its record, its chunks and its redrive tasks."""

TOPIC_PREFIXES = b"bl"
"""Prefixes of all keys that a topic's number follows, but for its record."""


def u32(value: int) -> bytes:
    """Write a number as four bytes that sort as it does."""
    return _U32.pack(value)


def u64(value: int) -> bytes:
    """Write a number as eight bytes that sort as it does."""
    return _U64.pack(value)


def read_u32(data: bytes) -> int:
    """Read a number that `u32` has written."""
    return int(_U32.unpack(data)[0])


def read_u64(data: bytes) -> int:
    """Read a number that `u64` has written."""
    return int(_U64.unpack(data)[0])


def name_key(name: str) -> bytes:
    """Key of a queue's name."""
    return QUEUE_NAMES + name.encode()


def reserved_name_key(name: str) -> bytes:
    """Key of the name of a deleted queue, as long as it is kept from others."""
    return RESERVED_NAMES + name.encode()


def activity_key(name: str) -> bytes:
    """Key of the activity of a queue that is deleted when it is unused."""
    return b"X" + name.encode()


def queue_key(number: int) -> bytes:
    """Key of a queue's record."""
    return b"n" + _U32.pack(number)


def chunk_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's chunks."""
    return CHUNKS + _U32.pack(number)


def chunk_key(number: int, chunk_id: int) -> bytes:
    """Key of a chunk."""
    return CHUNKS + _NUMBER_CHUNK.pack(number, chunk_id)


def lifetime_key(number: int, chunk_id: int) -> bytes:
    """Key of a chunk's lifetime record."""
    return b"B" + _NUMBER_CHUNK.pack(number, chunk_id)


def ready_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's ready chunks."""
    return b"r" + _U32.pack(number)


def ready_key(number: int, rank: int, chunk_id: int, place: int = 0) -> bytes:
    """Key that says that a chunk may be received from: where it comes by its name, or by another place."""
    if place:
        return b"r" + _NUMBER_RANK_CHUNK.pack(number, rank, place) + _U64.pack(chunk_id)
    return b"r" + _NUMBER_RANK_CHUNK.pack(number, rank, chunk_id)


def read_ready(key: bytes) -> tuple[int, int]:
    """Rank and chunk of a ready mark."""
    return int(_U64.unpack_from(key, 5)[0]), int(_U64.unpack_from(key, len(key) - 8)[0])


def _short(text: str) -> bytes:
    """A text in a key, so that no other text's key begins with it."""
    encoded = text.encode()
    return bytes((len(encoded),)) + encoded


def group_subject(number: int, group: str) -> bytes:
    """Make the name of a group in keys and timers."""
    return _U32.pack(number) + _short(group)


def read_group_subject(subject: bytes) -> tuple[int, str]:
    """Queue number and group; the group is empty when the subject is a queue alone."""
    return int(_U32.unpack_from(subject)[0]), subject[5:].decode()


def group_key(number: int, group: str) -> bytes:
    """Key of a group."""
    return b"h" + group_subject(number, group)


def group_chunk_prefix(number: int, group: str) -> bytes:
    """Prefix of the keys of a group's chunks."""
    return b"g" + group_subject(number, group)


def group_chunk_key(number: int, group: str, chunk_id: int) -> bytes:
    """Key that says that a chunk belongs to a group's order."""
    return b"g" + group_subject(number, group) + _U64.pack(chunk_id)


def key_prefix(number: int, key: str) -> bytes:
    """Prefix of the keys of messages with the producer's own `key`."""
    return KEYED + _U32.pack(number) + _short(key)


def gone_key_prefix(number: int, key: str) -> bytes:
    """Prefix of the keys of messages that had the producer's own `key`, have gone, and have a history."""
    return b"I" + _U32.pack(number) + _short(key)


def note_prefix(number: int) -> bytes:
    """Prefix of the keys of what consumers have left with a queue's messages."""
    return b"N" + _U32.pack(number)


def note_key(number: int, message_id: int) -> bytes:
    """Key of what a consumer has left with a message."""
    return b"N" + _NUMBER_CHUNK.pack(number, message_id)


def forward_subject(number: int, token: int, message_id: int) -> bytes:
    """Name of a forward in its key and its timer: the queue, the lease's token, and the first message that moved."""
    return _NUMBER_RANK_CHUNK.pack(number, token, message_id)


def forward_key(subject: bytes) -> bytes:
    """Key of a forward."""
    return b"G" + subject


def dedup_key(number: int, dedup: bytes) -> bytes:
    """Key of a remembered dedup id (a digest of 16 bytes)."""
    return b"u" + _U32.pack(number) + dedup


def dedup_age_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's dedup ids in order of age."""
    return b"v" + _U32.pack(number)


def dedup_age_key(number: int, known: Dedup, dedup: bytes) -> bytes:
    """Key of a remembered dedup id in order of age."""
    return b"v" + _NUMBER_RANK_CHUNK.pack(number, known.until_ms, known.message_id) + dedup


def read_dedup_age(key: bytes) -> tuple[Dedup, bytes]:
    """Read the remembered message and the dedup id from a key in order of age."""
    _, until_ms, message_id = _NUMBER_RANK_CHUNK.unpack_from(key, 1)
    return Dedup(message_id, until_ms), key[21:]


def history_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's histories."""
    return b"y" + _U32.pack(number)


def history_key(number: int, chunk_id: int) -> bytes:
    """Key of the history of a chunk."""
    return b"y" + _NUMBER_CHUNK.pack(number, chunk_id)


def gone_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's histories of messages that have gone."""
    return b"Y" + _U32.pack(number)


def gone_key(number: int, gone_ms: int, chunk_id: int) -> bytes:
    """Key that says that the last message of a chunk with a history went at `gone_ms`."""
    return b"Y" + _NUMBER_RANK_CHUNK.pack(number, gone_ms, chunk_id)


def read_gone(key: bytes) -> tuple[int, int]:
    """When the last message of a chunk went, and which chunk it was."""
    _, gone_ms, chunk_id = _NUMBER_RANK_CHUNK.unpack_from(key, 1)
    return gone_ms, chunk_id


def filter_digest_key(number: int, digest: bytes) -> bytes:
    """Key of the filter of a queue's consumers that has this digest (16 bytes)."""
    return b"w" + _U32.pack(number) + digest


def filter_key(number: int, filter_number: int) -> bytes:
    """Key of a filter of a queue's consumers."""
    return b"x" + _NUMBER_FILTER.pack(number, filter_number)


def filter_ready_prefix(number: int, filter_number: int) -> bytes:
    """Prefix of the keys of ready chunks that have messages for a filter."""
    return b"f" + _NUMBER_FILTER.pack(number, filter_number)


def filter_ready_key(number: int, filter_number: int, rank: int, chunk_id: int, place: int = 0) -> bytes:
    """Key that says that a chunk has ready messages for a filter. It sorts as the chunk's `ready_key` does."""
    prefix = b"f" + _NUMBER_FILTER.pack(number, filter_number)
    if place:
        return prefix + _RANK_CHUNK.pack(rank, place) + _U64.pack(chunk_id)
    return prefix + _RANK_CHUNK.pack(rank, chunk_id)


def unindexed_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's chunks that no filter index has yet."""
    return UNINDEXED + _U32.pack(number)


def unindexed_key(number: int, chunk_id: int) -> bytes:
    """Key that says that a chunk is to be indexed; chunk 0: an index still lacks messages that were there before it."""
    return UNINDEXED + _NUMBER_CHUNK.pack(number, chunk_id)


def filter_subject(number: int, filter_number: int) -> bytes:
    """Name of a filter of a queue's consumers in keys of timers."""
    return _NUMBER_FILTER.pack(number, filter_number)


def read_filter_subject(subject: bytes) -> tuple[int, int]:
    """Queue number and filter number in the subject of a filter's timer."""
    number, filter_number = _NUMBER_FILTER.unpack(subject)
    return number, filter_number


def schedule_key(name: str) -> bytes:
    """Key of a schedule."""
    return SCHEDULES + name.encode()


def alarm_key(due_ms: int, name: str) -> bytes:
    """Key of a schedule's alarm."""
    return ALARMS + _U64.pack(due_ms) + name.encode()


def read_alarm(key: bytes) -> tuple[int, str]:
    """When an alarm is due, and the schedule's name."""
    return int(_U64.unpack_from(key, 1)[0]), key[9:].decode()


def redrive_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's redrive tasks."""
    return b"z" + _U32.pack(number)


def redrive_key(number: int, task: int) -> bytes:
    """Key of a redrive task."""
    return b"z" + _NUMBER_CHUNK.pack(number, task)


def redrive_due_key(due_ms: int, number: int, task: int) -> bytes:
    """Key that says when a redrive task may take its next step."""
    return REDRIVES_DUE + _U64.pack(due_ms) + _NUMBER_CHUNK.pack(number, task)


def read_redrive_due(key: bytes) -> tuple[int, int, int]:
    """When which queue's (by number) redrive task may take its next step."""
    number, task = _NUMBER_CHUNK.unpack_from(key, 9)
    return int(_U64.unpack_from(key, 1)[0]), number, task


def topic_key(topic: str) -> bytes:
    """Key of a topic."""
    return TOPICS + topic.encode()


def subscription_prefix(number: int) -> bytes:
    """Prefix of the keys of a topic's subscriptions."""
    return b"b" + _U32.pack(number)


def subscription_key(number: int, name: str) -> bytes:
    """Key of a subscription."""
    return b"b" + _U32.pack(number) + name.encode()


def routes_prefix(number: int) -> bytes:
    """Prefix of the keys of the publishes remembered of a topic."""
    return b"l" + _U32.pack(number)


def routes_key(number: int, first_id: int) -> bytes:
    """Key of where the messages of a publish, from `first_id` on, were routed to."""
    return b"l" + _NUMBER_CHUNK.pack(number, first_id)


def topic_dedup_key(number: int, digest: bytes) -> bytes:
    """Key of a dedup id that a topic remembers (a digest of 16 bytes)."""
    return b"P" + _U32.pack(number) + digest


def topic_dedup_age_prefix(number: int) -> bytes:
    """Prefix of the keys of a topic's dedup ids in order of age."""
    return b"R" + _U32.pack(number)


def topic_dedup_age_key(number: int, at_ms: int, digest: bytes) -> bytes:
    """Key of a topic's dedup id in order of age."""
    return b"R" + _NUMBER_CHUNK.pack(number, at_ms) + digest


def read_topic_dedup_age(key: bytes) -> tuple[int, bytes]:
    """Read the time of the publish and the digest from such a key."""
    return int(_U64.unpack_from(key, 5)[0]), key[13:]


def entry_key(index: int, number: int, chunk_id: int) -> bytes:
    """Key of a chunk under the log entry in which its bodies lie."""
    return ENTRIES + _ENTRY_CHUNK.pack(index, number, chunk_id)


def read_entry_key(key: bytes) -> tuple[int, int, int]:
    """Read the log entry, the queue's number and the chunk's id from such a key."""
    return _ENTRY_CHUNK.unpack_from(key, 1)


def registration_prefix(kind: str) -> bytes:
    """Prefix of the keys of all producers, or of all consumers."""
    return b"p" + kind[:1].encode()


def registration_key(kind: str, registration_id: str) -> bytes:
    """Key of a producer or consumer."""
    return registration_prefix(kind) + registration_id.encode()


def session_key(session: int) -> bytes:
    """Key of a session."""
    return SESSIONS + _U64.pack(session)


def outcomes_prefix(session: int) -> bytes:
    """Prefix of the keys of a session's remembered outcomes."""
    return b"o" + _U64.pack(session)


def idempotency_record_key(key: bytes) -> bytes:
    """Key of what is remembered under an idempotency key."""
    return b"k" + key


def idempotency_batch_key(subject: bytes) -> bytes:
    """Key of the idempotency keys that an access key used in a log entry: the two are a timer's subject."""
    return b"K" + subject


def idempotency_bytes_key(owner: str) -> bytes:
    """Key of how much is remembered under idempotency keys for an access key."""
    return b"O" + owner.encode()


def usage_key(holder: str) -> bytes:
    """Key of what counts for an access key, or for the pattern of a quota."""
    return b"U" + holder.encode()


def message_overhead_key(holder: str) -> bytes:
    """Key of the bytes that a quota counts for each message. It is absent for quotas that were set at level 7."""
    return b"U\xff" + holder.encode()  # no UTF-8 text contains 0xff, so this is never a `usage_key`


def access_key(key_id: str) -> bytes:
    """Key of an access key."""
    return ACCESS + key_id.encode()


def timer_key(due_ms: int, kind: bytes, subject: bytes) -> bytes:
    """Key of a timer that is set at level 7."""
    return TIMERS + _U64.pack(due_ms) + kind + subject


def lane_of(kind: bytes, subject: bytes) -> bytes:
    """Name the lane of a timer: five bytes. See `storage.work.lanes`."""
    return kind + (subject[:4] if kind in NUMBERED_TIMERS else b"\0\0\0\0")


def lane_prefix(lane: bytes) -> bytes:
    """Prefix of the keys of a lane's timers."""
    return TIMERS if lane == OLD_LANE else LANE_TIMERS + lane


def lane_timer_key(lane: bytes, due_ms: int, subject: bytes) -> bytes:
    """Key of a timer that is set from level 8 on."""
    return LANE_TIMERS + lane + _U64.pack(due_ms) + subject


def lane_key(lane: bytes) -> bytes:
    """Key of the record that holds the key of a lane's turn."""
    return LANES + lane


def turn_key(turn_ms: int, index: int, steps: int, lane: bytes) -> bytes:
    """Key of a lane's turn. `index` and `steps` order the lanes that were put back in the same millisecond."""
    return TURNS + _TURN.pack(turn_ms, index, steps) + lane


def read_turn(key: bytes) -> tuple[int, bytes]:
    """A turn's due time and lane."""
    return _U64.unpack_from(key, 1)[0], key[-5:]


def chunk_subject(number: int, chunk_id: int) -> bytes:
    """Make the name of a chunk in keys of timers."""
    return _NUMBER_CHUNK.pack(number, chunk_id)


def read_timer(key: bytes) -> tuple[int, bytes, bytes]:
    """A timer's due time, kind and subject, from a key of either form."""
    if key.startswith(LANE_TIMERS):
        return int(_U64.unpack_from(key, 6)[0]), key[1:2], key[14:]
    return int(_U64.unpack_from(key, 1)[0]), key[9:10], key[10:]


def read_chunk_subject(subject: bytes) -> tuple[int, int]:
    """The queue number and chunk id in the subject of a chunk's timer."""
    number, chunk_id = _NUMBER_CHUNK.unpack(subject)
    return number, chunk_id
