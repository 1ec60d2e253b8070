"""Functions that build and parse record keys. The key map in `storage.records` explains each key."""

import struct
from hashlib import blake2b

_U32 = struct.Struct(">I")
_U64 = struct.Struct(">Q")
_NUMBER_FILTER = struct.Struct(">II")
_NUMBER_CHUNK = struct.Struct(">IQ")
_NUMBER_RANK_CHUNK = struct.Struct(">IQQ")
_RANK_CHUNK = struct.Struct(">QQ")
_ENTRY_CHUNK = struct.Struct(">QIQ")
_NUMBER_CHUNK_DELAY = struct.Struct(">IQQ")
_TURN = struct.Struct(">QQQ")
_DESTINATION_BYTES = 16

PRESENT = b"\x01"
SHARD_KEY = b"m"
MEMBERSHIP_KEY = b"M"
LEVEL_KEY = b"V"
MIGRATION_KEY = b"W"
UPGRADE_TIME_KEY = b"Vt"
SEQUENCE_TIME_KEY = b"Vs"
LAST_BACKUP_KEY = b"Vb"
RESTORE_KEY = b"Vr"
CALENDAR_KEY = b"Vc"
KEY_RECORD = b"Vk"
DIGEST_SECRETS = b"Vy"
PLACEMENT_KEY = b"Vp"
SHARD_MAP_KEY = b"Vm"
QUOTAS_VERSION_KEY = b"Vq"
PUSH_VERSION_KEY = b"Vg"
PUSH_TARGETS = b"Vh"
LOSSES = b"Vl"
LEDGERS = b"Vn"
BATCH_STARTS = b"VB"
DEAD_COPY_QUEUES = b"VD"
THROTTLES = b"VT"
TOPIC_COUNTS = b"Vu"
USED_IDS = b"Vi"
EARLIER_TOPIC_IDS = b"Ve"
ORIGINS = b"Vo"
OWNERS = b"Vw"
REFERENCES = b"Vd"
REFERENCES_BUILD_KEY = b"Vf"
SIGN_OUTS = b"Vx"
KEY_RIGHTS = b"VA"
AUTHORITIES = b"VAr"
CREATORS = b"VAc"
SUCCESSORS = b"VAs"
KEY_COPIES = b"VAk"
KEY_COPIES_VERSION = b"VAv"
HOLDING = b"VAh"
SIGNING_KEY = b"S"
SEALED_SIGNING_KEYS = b"Ss"
LINKS = b"J"
SUBSCRIPTIONS = b"b"
QUEUE_NAMES = b"q"
RESERVED_NAMES = b"Q"
CHUNKS = b"c"
LIFETIMES = b"B"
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
TIMER_WORKFLOW = b"A"
TIMER_WORKFLOW_CATALOG = b"V"
TIMER_BLOCKED_STEPS = b"I"
TIMER_DELAYS = b"Z"
TIMER_THROTTLE = b"t"
TIMER_HELD = b"h"
TIMER_HELD_REVIEW = b"i"
TIMER_DATES = b"a"
TIMER_SCHEDULES = b"j"
TIMER_REFERENCES = b"r"
TIMER_SWEEP = b"s"

NUMBERED_TIMERS = frozenset(
    (
        TIMER_CHUNK,
        TIMER_DEDUP,
        TIMER_DELAYS,
        TIMER_EXPIRY,
        TIMER_FILTER,
        TIMER_FORWARD,
        TIMER_GROUPS,
        TIMER_HISTORIES,
        TIMER_LIFETIME,
        TIMER_QUEUE,
        TIMER_RANKS,
        TIMER_RATE,
        TIMER_SWEEP,
        TIMER_TOPIC,
        TIMER_TOPIC_DEDUP,
        TIMER_WORKFLOW,
        TIMER_WORKFLOW_CATALOG,
    )
)
"""Timer kinds whose subject begins with a queue or topic number. They have one lane for each number."""

OLD_LANE = bytes(5)
"""The lane of the timers that were set at level 7."""

QUEUE_PREFIXES = b"rghiuvyYINwxfF"
"""The key prefixes that are followed by a queue number, except those of the queue record, chunks and redrive tasks."""

SKIPPED_IDS = b"E"
"""Another prefix that is followed by a queue number. It has records from level 9 on."""

TOPIC_PREFIXES = b"bl"
"""The key prefixes that are followed by a topic number."""


def u32(value: int) -> bytes:
    """Encode a number as four bytes that sort in numeric order."""
    return _U32.pack(value)


def u64(value: int) -> bytes:
    """Encode a number as eight bytes that sort in numeric order."""
    return _U64.pack(value)


def read_u32(data: bytes) -> int:
    """Decode a number that `u32` encoded."""
    return int(_U32.unpack(data)[0])


def read_u64(data: bytes) -> int:
    """Decode a number that `u64` encoded."""
    return int(_U64.unpack(data)[0])


def name_key(name: str) -> bytes:
    """Key of a queue's name."""
    return QUEUE_NAMES + name.encode()


def reserved_name_key(name: str) -> bytes:
    """Key that reserves the name of a recently deleted queue."""
    return RESERVED_NAMES + name.encode()


def activity_key(name: str) -> bytes:
    """Key of the activity record of a queue that is deleted when unused."""
    return b"X" + name.encode()


def push_target_key(name: str) -> bytes:
    """Key of a queue's push target."""
    return PUSH_TARGETS + name.encode()


def resource_owner_key(resource: str) -> bytes:
    """Key of the record of a resource's owner."""
    return OWNERS + resource.encode()


def reference_key(destination: str, resource: str) -> bytes:
    """Key of a resource's reference. Without `resource`, this is the prefix of all references to `destination`."""
    # Both identifiers together can be too long for a key.
    return REFERENCES + blake2b(destination.encode(), digest_size=_DESTINATION_BYTES).digest() + resource.encode()


def split_reference_key(key: bytes) -> tuple[bytes, bytes]:
    """Split a `reference_key` into the prefix of its destination, and the rest."""
    end = len(REFERENCES) + _DESTINATION_BYTES
    return key[:end], key[end:]


def authority_key(resource: str) -> bytes:
    """Key of the record of the access keys on whose rights a resource runs."""
    return AUTHORITIES + resource.encode()


def creator_key(queue: str) -> bytes:
    """Key of the record of the access key that has created a queue."""
    return CREATORS + queue.encode()


def successor_key(key_id: str) -> bytes:
    """Key of the id of an access key's successor."""
    return SUCCESSORS + key_id.encode()


def key_copy_key(key_id: str) -> bytes:
    """Key of a data shard's copy of an access key's grants."""
    return KEY_COPIES + key_id.encode()


def holding_key(name: str) -> bytes:
    """Key of the name of the queue whose quotas a holding queue uses."""
    return HOLDING + name.encode()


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
    return LIFETIMES + _NUMBER_CHUNK.pack(number, chunk_id)


def origin_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's origin records."""
    return ORIGINS + _U32.pack(number)


def origin_key(number: int, chunk_id: int) -> bytes:
    """Key of a chunk's origin record."""
    return ORIGINS + _NUMBER_CHUNK.pack(number, chunk_id)


def ready_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's ready chunks."""
    return b"r" + _U32.pack(number)


def ready_key(number: int, rank: int, chunk_id: int, place: int = 0) -> bytes:
    """Key of a chunk's ready mark. Marks sort by rank, then by chunk id, or by `place` instead if that is not 0."""
    if place:
        return b"r" + _NUMBER_RANK_CHUNK.pack(number, rank, place) + _U64.pack(chunk_id)
    return b"r" + _NUMBER_RANK_CHUNK.pack(number, rank, chunk_id)


def read_ready(key: bytes) -> tuple[int, int]:
    """Parse a ready mark into its rank and chunk id."""
    return int(_U64.unpack_from(key, 5)[0]), int(_U64.unpack_from(key, len(key) - 8)[0])


def _short(text: str) -> bytes:
    """Encode text with a length prefix, so that no encoded text is a prefix of another."""
    encoded = text.encode()
    return bytes((len(encoded),)) + encoded


def group_subject(number: int, group: str) -> bytes:
    """Encode a group for use in keys and timers."""
    return _U32.pack(number) + _short(group)


def read_group_subject(subject: bytes) -> tuple[int, str]:
    """Parse a group subject into queue number and group. The group is empty if the subject names only a queue."""
    return int(_U32.unpack_from(subject)[0]), subject[5:].decode()


def group_key(number: int, group: str) -> bytes:
    """Key of a group."""
    return b"h" + group_subject(number, group)


def group_chunk_prefix(number: int, group: str) -> bytes:
    """Prefix of the keys of a group's chunks."""
    return b"g" + group_subject(number, group)


def group_chunk_key(number: int, group: str, chunk_id: int) -> bytes:
    """Key that lists a chunk in its group's delivery order."""
    return b"g" + group_subject(number, group) + _U64.pack(chunk_id)


def sweep_key(number: int) -> bytes:
    """Key of the sweep that applies changed limits to a queue's messages."""
    return b"g" + _U32.pack(number) + b"\xfe"  # no group's name has this length


def rate_window_key(number: int, group: str) -> bytes:
    """Key of the recent deliveries of a group, or of the whole queue if `group` is empty."""
    return b"g" + _U32.pack(number) + b"\xff" + group.encode()  # nor this length


def key_prefix(number: int, key: str) -> bytes:
    """Prefix of the index entries for messages with the producer-assigned `key`."""
    return KEYED + _U32.pack(number) + _short(key)


def gone_key_prefix(number: int, key: str) -> bytes:
    """Prefix of the index entries for removed messages that had the producer-assigned `key` and have a history."""
    return b"I" + _U32.pack(number) + _short(key)


def note_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's consumer notes."""
    return b"N" + _U32.pack(number)


def note_key(number: int, message_id: int) -> bytes:
    """Key of the consumer note on a message."""
    return b"N" + _NUMBER_CHUNK.pack(number, message_id)


def traceback_prefix(number: int) -> bytes:
    """Return the prefix of the database keys under which the queue `number` stores the tracebacks of failures.

    The traceback keys share `note_prefix` with the queue's consumer notes, and sort after all the notes. The returned
    prefix is also a key by itself, whose record holds the total size of the queue's tracebacks.
    """
    return note_prefix(number) + b"\xff"


def skipped_ids_prefix(number: int) -> bytes:
    """Prefix of the ranges of a queue's ids that restores have skipped. The first id of a range follows it."""
    return SKIPPED_IDS + _U32.pack(number)


def forward_subject(number: int, token: int, message_id: int) -> bytes:
    """Encode a forward for its key and timer: the queue number, the lease token and the id of the first moved
    message.
    """
    return _NUMBER_RANK_CHUNK.pack(number, token, message_id)


def forward_key(subject: bytes) -> bytes:
    """Key of a forward."""
    return b"G" + subject


def dedup_key(number: int, dedup: bytes) -> bytes:
    """Key of a deduplication record. `dedup` is the 16-byte digest of the dedup id."""
    return b"u" + _U32.pack(number) + dedup


def dedup_age_prefix(number: int) -> bytes:
    """Prefix of the index that orders a queue's deduplication records by expiry."""
    return b"v" + _U32.pack(number)


def dedup_age_key(number: int, age: tuple[int, int], dedup: bytes) -> bytes:
    """Key of a deduplication record in the index by expiry. `age` is the record's `until_ms` and `message_id`."""
    return b"v" + _NUMBER_RANK_CHUNK.pack(number, *age) + dedup


def read_dedup_age(key: bytes) -> tuple[tuple[int, int], bytes]:
    """Parse a `dedup_age_key` into the age and the digest of the dedup id."""
    _, until_ms, message_id = _NUMBER_RANK_CHUNK.unpack_from(key, 1)
    return (until_ms, message_id), key[21:]


def history_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's histories."""
    return b"y" + _U32.pack(number)


def history_key(number: int, chunk_id: int) -> bytes:
    """Key of the history of a chunk."""
    return b"y" + _NUMBER_CHUNK.pack(number, chunk_id)


def gone_prefix(number: int) -> bytes:
    """Prefix of the index of a queue's histories whose messages have all been removed."""
    return b"Y" + _U32.pack(number)


def gone_key(number: int, gone_ms: int, chunk_id: int) -> bytes:
    """Key that records that the last message of a chunk with a history was removed at `gone_ms`."""
    return b"Y" + _NUMBER_RANK_CHUNK.pack(number, gone_ms, chunk_id)


def bare_gone_prefix(number: int) -> bytes:
    """Prefix of the part of that index that lists histories without notes. No time begins with its last byte."""
    return gone_prefix(number) + b"\xff"


def bare_gone_key(number: int, gone_ms: int, chunk_id: int) -> bytes:
    """Like `gone_key`, for a history without notes."""
    return bare_gone_prefix(number) + _RANK_CHUNK.pack(gone_ms, chunk_id)


def bare_histories_key(number: int) -> bytes:
    """Key of the length of a queue's list of histories without notes."""
    return b"Y" + _U32.pack(number) + b"\xfe"


def read_gone(key: bytes) -> tuple[int, int]:
    """Parse a `gone_key` into the removal time and the chunk id."""
    gone_ms, chunk_id = _RANK_CHUNK.unpack(key[-_RANK_CHUNK.size :])
    return gone_ms, chunk_id


def filter_digest_key(number: int, digest: bytes) -> bytes:
    """Key that maps the 16-byte digest of a consumer filter to the number of its filter index."""
    return b"w" + _U32.pack(number) + digest


def filter_key(number: int, filter_number: int) -> bytes:
    """Key of a consumer filter."""
    return b"x" + _NUMBER_FILTER.pack(number, filter_number)


def filter_ready_prefix(number: int, filter_number: int) -> bytes:
    """Prefix of the ready marks of a filter index."""
    return b"f" + _NUMBER_FILTER.pack(number, filter_number)


def filter_ready_key(number: int, filter_number: int, rank: int, chunk_id: int, place: int = 0) -> bytes:
    """Key that marks a chunk as having ready messages that match a filter. It sorts like the chunk's `ready_key`."""
    prefix = b"f" + _NUMBER_FILTER.pack(number, filter_number)
    if place:
        return prefix + _RANK_CHUNK.pack(rank, place) + _U64.pack(chunk_id)
    return prefix + _RANK_CHUNK.pack(rank, chunk_id)


def unindexed_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's chunks that have not been matched against its filters yet."""
    return UNINDEXED + _U32.pack(number)


def unindexed_key(number: int, chunk_id: int) -> bytes:
    """Key that marks a chunk as not yet indexed. Chunk 0 means that an index lacks messages that predate it."""
    return UNINDEXED + _NUMBER_CHUNK.pack(number, chunk_id)


def filter_subject(number: int, filter_number: int) -> bytes:
    """Encode a consumer filter as a timer subject."""
    return _NUMBER_FILTER.pack(number, filter_number)


def read_filter_subject(subject: bytes) -> tuple[int, int]:
    """Parse the subject of a filter's timer into queue number and filter number."""
    number, filter_number = _NUMBER_FILTER.unpack(subject)
    return number, filter_number


def schedule_key(name: str) -> bytes:
    """Key of a schedule."""
    return SCHEDULES + name.encode()


def alarm_key(due_ms: int, name: str) -> bytes:
    """Key of a schedule's alarm."""
    return ALARMS + _U64.pack(due_ms) + name.encode()


def read_alarm(key: bytes) -> tuple[int, str]:
    """Parse an alarm key into the due time and the schedule's name."""
    return int(_U64.unpack_from(key, 1)[0]), key[9:].decode()


def redrive_prefix(number: int) -> bytes:
    """Prefix of the keys of a queue's redrive tasks."""
    return b"z" + _U32.pack(number)


def redrive_key(number: int, task: int) -> bytes:
    """Key of a redrive task."""
    return b"z" + _NUMBER_CHUNK.pack(number, task)


def redrive_due_key(due_ms: int, number: int, task: int) -> bytes:
    """Key that schedules the next step of a redrive task."""
    return REDRIVES_DUE + _U64.pack(due_ms) + _NUMBER_CHUNK.pack(number, task)


def read_redrive_due(key: bytes) -> tuple[int, int, int]:
    """Parse a `redrive_due_key` into the due time, the queue number and the task number."""
    number, task = _NUMBER_CHUNK.unpack_from(key, 9)
    return int(_U64.unpack_from(key, 1)[0]), number, task


def topic_key(topic: str) -> bytes:
    """Key of a topic."""
    return TOPICS + topic.encode()


def subscription_prefix(number: int) -> bytes:
    """Prefix of the keys of a topic's subscriptions."""
    return SUBSCRIPTIONS + _U32.pack(number)


def subscription_key(number: int, name: str) -> bytes:
    """Key of a subscription."""
    return SUBSCRIPTIONS + _U32.pack(number) + name.encode()


def routes_prefix(number: int) -> bytes:
    """Prefix of the keys of a topic's routing records."""
    return b"l" + _U32.pack(number)


def routes_key(number: int, first_id: int) -> bytes:
    """Key of the routing record of the publish whose first message is `first_id`."""
    return b"l" + _NUMBER_CHUNK.pack(number, first_id)


def topic_dedup_key(number: int, digest: bytes) -> bytes:
    """Key of a topic's deduplication record. `digest` is the 16-byte digest of the dedup id."""
    return b"P" + _U32.pack(number) + digest


def topic_dedup_age_prefix(number: int) -> bytes:
    """Prefix of the index that orders a topic's deduplication records by age."""
    return b"R" + _U32.pack(number)


def topic_dedup_age_key(number: int, at_ms: int, digest: bytes) -> bytes:
    """Key of a topic's deduplication record in the index by age."""
    return b"R" + _NUMBER_CHUNK.pack(number, at_ms) + digest


def read_topic_dedup_age(key: bytes) -> tuple[int, bytes]:
    """Parse a `topic_dedup_age_key` into the publish time and the digest."""
    return int(_U64.unpack_from(key, 5)[0]), key[13:]


def entry_key(index: int, number: int, chunk_id: int) -> bytes:
    """Key that lists a chunk under the log entry that holds its bodies."""
    return ENTRIES + _ENTRY_CHUNK.pack(index, number, chunk_id)


def read_entry_key(key: bytes) -> tuple[int, int, int]:
    """Parse an `entry_key` into the log index, the queue number and the chunk id."""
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
    """Prefix of the keys of a session's stored outcomes."""
    return b"o" + _U64.pack(session)


def idempotency_record_key(key: bytes) -> bytes:
    """Key of the record for an idempotency key."""
    return b"k" + key


def idempotency_batch_key(subject: bytes) -> bytes:
    """Key of the list of idempotency keys that one access key used in one log entry. `subject` is also its timer's."""
    return b"K" + subject


def idempotency_bytes_key(owner: str) -> bytes:
    """Key of the total size of an access key's idempotency records."""
    return b"O" + owner.encode()


def usage_key(holder: str) -> bytes:
    """Key of the usage counters of an access key or a quota pattern."""
    return b"U" + holder.encode()


def message_overhead_key(holder: str) -> bytes:
    """Key of the bytes that a quota counts for each message. It is absent for quotas that were set at level 7."""
    return b"U\xff" + holder.encode()  # no UTF-8 text contains 0xff, so this is never a `usage_key`


def usage_elsewhere_key(holder: str) -> bytes:
    """Key of a quota's usage in the other shards."""
    return b"U\xfe" + holder.encode()  # like 0xff, this byte never occurs in UTF-8


def link_key(name: str, other: str) -> bytes:
    """Key of a link from `name` to `other`. If `other` is empty, this is the prefix of all links of `name`."""
    return LINKS + name.encode() + b"\xff" + other.encode()


def read_link(key: bytes) -> tuple[str, str]:
    """Parse a link key into its two names."""
    name, _, other = key[1:].partition(b"\xff")
    return name.decode(), other.decode()


def access_key(key_id: str) -> bytes:
    """Key of an access key."""
    return ACCESS + key_id.encode()


def timer_key(due_ms: int, kind: bytes, subject: bytes) -> bytes:
    """Key of a timer that is set at level 7."""
    return TIMERS + _U64.pack(due_ms) + kind + subject


def lane_of(kind: bytes, subject: bytes) -> bytes:
    """Return the five-byte name of a timer's lane. See `storage.work.lanes`."""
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
    """Key of a lane's turn. `index` and `steps` order the lanes that were requeued in the same millisecond."""
    return TURNS + _TURN.pack(turn_ms, index, steps) + lane


def read_turn(key: bytes) -> tuple[int, bytes]:
    """Parse a turn key into the due time and the lane."""
    return _U64.unpack_from(key, 1)[0], key[-5:]


def chunk_subject(number: int, chunk_id: int) -> bytes:
    """Encode a chunk as a timer subject."""
    return _NUMBER_CHUNK.pack(number, chunk_id)


def delays_subject(number: int, end_id: int, former_ms: int) -> bytes:
    """Encode the state of a sweep for a changed delay as a timer subject."""
    return _NUMBER_CHUNK_DELAY.pack(number, end_id, former_ms)


def read_delays_subject(subject: bytes) -> tuple[int, int, int]:
    """Parse the subject of such a sweep into queue number, end id and former delay."""
    number, end_id, former_ms = _NUMBER_CHUNK_DELAY.unpack(subject)
    return number, end_id, former_ms


def read_timer(key: bytes) -> tuple[int, bytes, bytes]:
    """Parse a timer key of either level into the due time, the kind and the subject."""
    if key.startswith(LANE_TIMERS):
        return int(_U64.unpack_from(key, 6)[0]), key[1:2], key[14:]
    return int(_U64.unpack_from(key, 1)[0]), key[9:10], key[10:]


def read_chunk_subject(subject: bytes) -> tuple[int, int]:
    """Parse the subject of a chunk's timer into queue number and chunk id."""
    number, chunk_id = _NUMBER_CHUNK.unpack(subject)
    return number, chunk_id
