"""Levels: the versions of the replicated rules and of the stored bytes.

The level is a record in the replicated state, so every replica switches rules at the same log entry. At a given level,
all releases turn the same log into the same state and the same outcomes, byte for byte.

A release *replays* every level from `LEVEL_MIN` on, because stored logs and backups hold entries of any level. It
*serves* requests only from `LEVEL_SERVED` on. So only the rules and the migrations know about lower levels, and their
old branches stay for good. `docs/internals/changing.md` explains how to change a rule or a record.

Each change of a rule has a constant below, and so has each other change of the open level.
Code compares a level with the constant of its change, never with a number.
"""

from trimaran.storage import keys
from trimaran.storage.base.protocols import State

LEVEL_MIN = 7
"""The oldest level, whose state has no level record. Its number is that of the wire protocol of release 0.1.0."""

LEVEL_SERVED = 13
"""The lowest level at which this release serves requests: that of the last release. A shard below it raises itself."""

LAST_RELEASE = "0.7"
"""The release whose highest level is `LEVEL_SERVED`. Nodes of older releases are not admitted."""

LEVEL_MAX = 14
"""The highest level that this release implements."""

RELEASED_LEVEL = 13
"""The highest level that has been released. Levels up to this one never change; a higher one may until its release."""

# --- level 8: release 0.2.0 -------------------------------------------------------------------------------------------

UPGRADES_LEVEL = 8
"""The level record, the time of the upgrade, and agreement on one state after a migration from store format 2.

The deduplication and idempotency records of that format are recognised.
"""
BACKUP_LEVEL = 8
"""Records of backups, and the pause after a restore (`storage.rules.backup`)."""
SHARDS_LEVEL = 8
"""Links between names, and shards (`storage.rules.links`, `storage.rules.splits`)."""
STORED_REFUSALS_LEVEL = 8
"""A session stores refusals too (`storage.machine`)."""
TIMER_TURNS_LEVEL = 8
"""Timers take turns by queue (`storage.rules.timers`)."""
LIFETIMES_LEVEL = 8
"""Retention restarts at a due time, and a time to live is never forgotten (`storage.work.lifetimes`)."""
KEEP_DEAD_LEVEL = 8
"""A message that cannot move to its dead-letter queue stays as a dead letter, even if it has expired."""
LATE_ACK_LEVEL = 8
"""A late ack follows its message into the dead-letter queue (`storage.work.forwards`)."""
TOPIC_DEDUP_LEVEL = 8
"""FIFO topics deduplicate for themselves (`storage.rules.topic_dedup`)."""
QUEUE_PAUSE_LEVEL = 8
"""The queue setting `paused`."""
UNUSED_QUEUES_LEVEL = 8
"""The queue setting `delete_unused_after_ms` (`storage.work.activity`)."""
LONG_SQS_SETTING_LEVEL = 8
"""The queue setting `sqs` may have more than 50 members."""
READ_ONLY_ROLES_LEVEL = 8
"""The access-key roles `monitor` and `viewer`."""
MESSAGE_OVERHEAD_LEVEL = 8
"""A `stored_bytes` quota counts a fixed overhead for each message (`storage.work.usage`)."""

# --- level 9: release 0.3.0 -------------------------------------------------------------------------------------------

SKIPPED_IDS_LEVEL = 9
"""A restore records the ids that it skips, and keeps the acks of the others known (`storage.rules.backup`)."""
SESSION_GRACE_LEVEL = 9
"""An expired session has a grace period, so that it outlasts a jump of cluster time (`storage.rules.sessions`)."""
WORKFLOWS_LEVEL = 9
"""Workflows have a record, and the cluster enqueues their steps (`storage.rules.workflows`)."""
ENCRYPTION_LEVEL = 9
"""An existing store may be encrypted, because every member can install its snapshots."""
SEALED_SIGNING_LEVEL = 9
"""New keys that sign notifications are sealed, and can be rotated (`storage.rules.topics`)."""
PUSH_LEVEL = 9
"""Push targets, the receives of pushers, and subscription queues (`storage.rules.push`)."""
SEQUENCE_NUMBERS_LEVEL = 9
"""The time of the raise is stored, and selects the format of sequence numbers (`api.gateway.message_ids`)."""
RETROACTIVE_DELAY_LEVEL = 9
"""A queue's changed delay can apply to its waiting messages (`storage.rules.reordering`)."""

# --- level 10: release 0.4.0 ------------------------------------------------------------------------------------------

CALENDAR_LEVEL = 10
"""The calendar can differ from cluster time, and follows steps of the wall clocks (`storage.dates`)."""
ORIGINS_LEVEL = 10
"""A message that is moved keeps its origin (`storage.work.origins`)."""
KEY_RECORD_LEVEL = 10
"""Storage keys and seal keys are recorded, and secrets can be resealed (`storage.rules.key_record`)."""
OWNERS_LEVEL = 10
"""The definitions file or the program that owns a resource is recorded (`storage.records.owners`)."""
COUNT_ONLY_READY_LEVEL = 10
"""The queue setting `count_only_ready`."""
GRANTS_LEVEL = 10
"""An access key may have several grants, trusts, and the role `subscriber`, whose changes carry `patterns`."""

# --- level 11: release 0.5.0 ------------------------------------------------------------------------------------------

ALL_OWNERS_LEVEL = 11
"""The owner of a quota, a schedule or a push target is recorded too (`storage.records.owners`)."""
PAST_RUNS_LEVEL = 11
"""A schedule records the time ranges of its past runs, and does not repeat them if the wall clocks are set back."""
KEY_EDITS_LEVEL = 11
"""An access key can be edited. The state records that the last access key was revoked."""
WORK_WARNINGS_LEVEL = 11
"""A queue counts its expired and evicted messages, and has the settings `lease_warning_ms` and `loss_warning`."""
APPENDED_IDS_LEVEL = 11
"""Idempotency keys and dedup ids are stored in order of arrival (`storage.work.identifiers`)."""
NARROW_KEYS_LEVEL = 11
"""A key's trust can require several claims of a token, and a pattern can name a kind, as in `queues/orders`."""

# --- level 12: release 0.6.0 ------------------------------------------------------------------------------------------

MESSAGE_AGE_LEVEL = 12
"""The queue setting `age_warning_ms`, and a record of when a message became available (`storage.work.lifetimes`)."""
CONTINUING_LOSSES_LEVEL = 12
"""An ack does not reset a queue's count of expired and evicted messages (`storage.work.losses`)."""

# --- level 13: release 0.7.0 ------------------------------------------------------------------------------------------

SENDERS_LEVEL = 13
"""A message and its note record the access key that sent the message (`storage.records.messages.ChunkWithSender`)."""
TRUST_SALTS_LEVEL = 13
"""A trust that is added to a key admits no earlier temporary key (`storage.records.clients.SaltedAccessKey`)."""
AUTHORITIES_LEVEL = 13
"""A resource records the access keys on whose rights it runs, and stops without them (`storage.authorities`)."""
UNLIMITED_RETENTION_LEVEL = 13
"""A `retention_ms` of 0 keeps messages until they are acked. It is the default (`storage.settings`)."""
USED_IDS_LEVEL = 13
"""A queue or topic continues after the message ids of a deleted one of its name (`storage.work.used_ids`)."""
SCHEDULE_RETRIES_LEVEL = 13
"""A schedule's run that is refused stays due, and is tried again (`storage.rules.schedules`)."""
SCHEDULE_DEDUP_LEVEL = 13
"""Each run of a schedule has its own dedup id, and a duplicate counts as skipped (`storage.rules.schedules`)."""
DEFAULT_DEDUP_LEVEL = 13
"""A queue without a window remembers dedup ids for five minutes, and no queue forgets one sooner to make room."""
REPLACEMENTS_LEVEL = 13
"""A message that a transaction sends is no duplicate of one that it has removed (`storage.rules.dedup`)."""
RATE_WINDOWS_LEVEL = 13
"""A rate limit holds in every period, survives its change, and refunds released messages (`storage.work.limiters`)."""
BACKLOG_LIMITS_LEVEL = 13
"""Changed limits on groups and attempts apply to the messages that a queue holds (`storage.rules.backlog`)."""
BALANCES_LEVEL = 13
"""A queue counts its moves (`storage.work.ledgers`), and a topic its unrouted messages and duplicates."""

# --- level 14: release 0.8.0 ------------------------------------------------------------------------------------------

REFERENCES_LEVEL = 14
"""A deletion removes or pauses what refers to the queue or topic, and fails no publish (`storage.references`)."""
STOP_PREVIEWS_LEVEL = 14
"""A query finds the resources that a change of an access key would stop (`storage.queries.authorities`)."""
HELD_COPIES_LEVEL = 14
"""The copies of a stopped subscription wait until it runs again (`storage.rules.held_copies`)."""
DEAD_LETTER_RIGHTS_LEVEL = 14
"""A queue's dead-letter setting runs on the rights of the keys that have declared it (`storage.authorities`)."""
SUCCESSOR_QUOTAS_LEVEL = 14
"""An access key's successor takes over its quota and its usage (`storage.rules.quotas`)."""
GROUP_LISTINGS_LEVEL = 14
"""A list of messages can select a group (`storage.queries.browse`)."""
STATUS_REASONS_LEVEL = 14
"""The type of a dead letter's reason keeps an HTTP status (`storage.queries.reason_types`)."""
DEFAULT_BACKOFF_LEVEL = 14
"""A failed attempt waits even in a queue without a backoff, and a release never does (`storage.rules.releases`)."""
DEAD_COPIES_LEVEL = 14
"""A copy that a subscribed queue cannot take becomes a dead letter of that queue (`storage.rules.dead_copies`)."""
DEAD_LETTER_OVERFLOW_LEVEL = 14
"""A full dead-letter queue obeys its own `overflow` (`storage.rules.dead_letters`)."""
MOVED_OPTIONS_LEVEL = 14
"""A moved message keeps its priority, and its delay if it has not been delivered (`storage.rules.moves`)."""
FUTILE_REDRIVES_LEVEL = 14
"""A redrive stops with a cause if it has found messages, but could move none (`storage.rules.redrive`)."""
HISTORY_SPACE_LEVEL = 14
"""Histories count towards the space for notes, instead of being limited in number (`storage.work.history`)."""
THROTTLES_LEVEL = 14
"""A nack can stop the deliveries of its whole queue for a time (`storage.work.throttles`)."""
DIGEST_SECRETS_LEVEL = 14
"""An encrypted shard keys the digests of dedup ids and idempotency keys (`storage.work.identifiers`)."""
BATCH_STARTS_LEVEL = 14
"""A queue marks where its latest batch began (`storage.work.batch_starts`)."""
PIPELINES_LEVEL = 14
"""Workflows have continuations, signals, a sender and counts by name (`storage.rules.workflows`)."""
LISTED_LIFETIMES_LEVEL = 14
"""A query returns the lengths of messages' own times to live, and a send may have a routing key."""
TYPE_GROUPS_LEVEL = 14
"""A scan groups dead letters by the type of their reason (`storage.queries.redrive`)."""
MANY_COMPLETIONS_LEVEL = 14
"""One query returns the states of several messages (`storage.queries.final_states`)."""

# --- the level record -------------------------------------------------------------------------------------------------


def decode_level(record: bytes | None) -> int:
    """Decode the level record. A state without one is at `LEVEL_MIN`."""
    return LEVEL_MIN if record is None else int.from_bytes(record)


def read_level(state: State) -> int:
    """Read the level of a state."""
    return decode_level(state.get(keys.LEVEL_KEY))
