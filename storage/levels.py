"""Levels: the versions of the replicated rules and of the stored bytes.

The level is a record in the replicated state, so every replica switches rules at the same log entry. A release
implements every level from `LEVEL_MIN` to its own `LEVEL_MAX`. At a given level, all releases turn the same log into
the same state and the same outcomes, byte for byte. `CONTRIBUTING.md` explains how to change a rule or a record.

Each change has a constant below. Code compares a level with the constant of its change, never with a number.
"""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.base.protocols import State

LEVEL_MIN = 7
"""The oldest level, whose state has no level record. Its number is that of the wire protocol of release 0.1.0."""

LEVEL_SERVED = 12
"""The lowest level at which this release serves requests: that of the last release. A shard below it raises itself."""

LAST_RELEASE = "0.6"
"""The release whose highest level is `LEVEL_SERVED`. Nodes of older releases are not admitted."""

LEVEL_MAX = 13
"""The highest level that this release implements."""

RELEASED_LEVEL = 12
"""The highest level that has been released. Levels up to this one never change; a higher one may until its release."""

# --- level 8: release 0.2.0 -------------------------------------------------------------------------------------------

UPGRADES_LEVEL = 8
"""The level record, the time of the upgrade, and agreement on one state after a migration from store format 2.

The deduplication and idempotency records of that format are recognised.
"""
RESYNC_LEVEL = 8
"""A replica accepts a request to replace its state with another replica's."""
NODE_REPORTS_LEVEL = 8
"""A replica publishes its node's self-checks, and answers requests for its resources and for the use of keys."""
BACKUP_LEVEL = 8
"""Records of backups, and the pause after a restore (`storage.rules.backup`). A replica serves backups."""
SHARDS_LEVEL = 8
"""Links between names, and shards (`storage.rules.links`, `storage.rules.splits`)."""
STORED_REFUSALS_LEVEL = 8
"""A session stores refusals too (`storage.machine`)."""
SETTLE_SPANS_LEVEL = 8
"""Gateways divide a large settlement by spans of ids (`cluster.client.settle_retries`)."""
TIMER_TURNS_LEVEL = 8
"""Timers take turns by queue (`storage.rules.timers`)."""
LIFETIMES_LEVEL = 8
"""Retention restarts at a due time, and a time to live is never forgotten (`storage.work.lifetimes`)."""
KEEP_DEAD_LEVEL = 8
"""A message that cannot move to its dead-letter queue stays as a dead letter, even if it has expired."""
LATE_ACK_LEVEL = 8
"""A late ack follows its message into the dead-letter queue (`storage.work.forwards`)."""
RETRY_DEAD_LETTER_LEVEL = 8
"""One dead letter can be retried by its id (`storage.rules.redrive`)."""
REASON_TYPE_LEVEL = 8
"""`reason_type` in redrive filters."""
TOPIC_DEDUP_LEVEL = 8
"""FIFO topics deduplicate for themselves (`storage.rules.topic_dedup`)."""
QUEUE_PAUSE_LEVEL = 8
"""The queue setting `paused`."""
UNUSED_QUEUES_LEVEL = 8
"""The queue setting `delete_unused_after_ms` (`storage.work.activity`)."""
LONG_SQS_SETTING_LEVEL = 8
"""The queue setting `sqs` may have more than 50 members."""
SNS_LEVEL = 8
"""The key that signs notifications, the ids of published messages, and conditional changes of a topic's labels."""
READ_ONLY_ROLES_LEVEL = 8
"""The access-key roles `monitor` and `viewer`."""
MESSAGE_OVERHEAD_LEVEL = 8
"""A `stored_bytes` quota counts a fixed overhead for each message (`storage.work.usage`)."""
STUCK_QUERIES_LEVEL = 8
"""The queries for stuck messages and failing schedules."""
BROWSE_BY_STATE_LEVEL = 8
"""The query for messages by state."""
LIST_WAITING_LEVEL = 8
"""The query for waiting consumers."""
BLOCKED_GROUPS_AGE_LEVEL = 8
"""The age of a queue's oldest message includes the messages of blocked groups."""

# --- level 9: release 0.3.0 -------------------------------------------------------------------------------------------

SKIPPED_IDS_LEVEL = 9
"""A restore records the ids that it skips, and keeps the acks of the others known (`storage.rules.backup`)."""
RECEIVE_LIMITS_LEVEL = 9
"""`bytes_max` and `one_per_group` in a receive."""
PRESENCE_LEVEL = 9
"""The work of a disconnected consumer can be passed on. Gateways respond to pings, and send `PresenceUpdate`."""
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
DOTTED_KEYS_LEVEL = 9
"""In body filters and in bodies, a key with dots is a path (`storage.filters.filter`)."""
SEQUENCE_NUMBERS_LEVEL = 9
"""The time of the raise is stored, and selects the format of sequence numbers (`api.gateway.message_ids`)."""
RETROACTIVE_DELAY_LEVEL = 9
"""A queue's changed delay can apply to its waiting messages (`storage.rules.reordering`)."""

# --- level 10: release 0.4.0 ------------------------------------------------------------------------------------------

CALENDAR_LEVEL = 10
"""The calendar can differ from cluster time, and follows steps of the wall clocks (`storage.dates`)."""
END_LEASES_LEVEL = 10
"""The leases of a lost consumer end only if they have not changed since they were found (`EndLeases`)."""
ORIGINS_LEVEL = 10
"""A message that is moved keeps its origin (`storage.work.origins`)."""
SNS_ENDPOINTS_LEVEL = 10
"""An HTTP subscription has a token for its `UnsubscribeURL`, and may spell `backoffFunction` in capitals."""
RETRY_NOW_LEVEL = 10
"""The delay of messages that wait for a retry can be ended (`storage.rules.retries`)."""
KEY_RECORD_LEVEL = 10
"""Storage keys and seal keys are recorded, and secrets can be resealed (`storage.rules.key_record`)."""
OWNERS_LEVEL = 10
"""The definitions file or the program that owns a resource is recorded (`storage.records.owners`)."""
SQS_DEDUP_LEVEL = 10
"""An SQS send deduplicates in a queue that has no window of its own (`Send.dedup_window_ms`)."""
COUNT_ONLY_READY_LEVEL = 10
"""The queue setting `count_only_ready`."""
SEND_KEYS_LEVEL = 10
"""One send can carry the idempotency keys of several requests (`Send.keys`)."""
GRANTS_LEVEL = 10
"""An access key may have several grants, trusts, and the role `subscriber`, whose changes carry `patterns`."""

# --- level 11: release 0.5.0 ------------------------------------------------------------------------------------------

ALL_OWNERS_LEVEL = 11
"""From this level on, the state can record who manages a quota, a schedule or a push target (`storage.records.owners`).
A quota can be managed by a definitions file, which an operator applies with `trimaran apply`. A schedule or a push
target can be managed by the application that declares it in its code.
"""
PATTERN_KINDS_LEVEL = 11
"""From this level on, a name pattern in an operation may begin with a kind of resource, as in `queues/orders`.

Also from this level on, a PUT or PATCH that would change nothing needs only the right to read the resource
(`api.access.declarations`).
"""
PAST_RUNS_LEVEL = 11
"""From this level on, a schedule records the time ranges for which it has already sent its messages. If the wall clock
is set back into such a range, the schedule does not send those messages again.
"""
KEY_EDITS_LEVEL = 11
"""This level brings three changes to access keys:

- An access key can be edited.
- The id of a temporary key can say under which trust (a rule that accepts identity tokens) the key was issued.
- When the last access key is revoked, the replicated state records that fact.
"""
TRACEBACKS_LEVEL = 11
"""From this level on, a nack can store the traceback of the consumer's failure (`storage.work.tracebacks`)."""
LIVE_CONSUMERS_LEVEL = 11
"""From this level on, the query `ListLeases` exists, and each gateway can tell the other gateways which consumers are
connected to it (`cluster.replica_process.consumers`).
"""
TASK_VIEWS_LEVEL = 11
"""From this level on, dead letters can be grouped and filtered by task name, and a workflow's steps can be listed."""
CLUSTER_COOKIE_LEVEL = 11
"""From this level on, signing in to the web console sets a second session cookie, whose name includes the cluster's id.
The console also checks after a sign-in that the browser sends the session cookie back.
"""
WORK_WARNINGS_LEVEL = 11
"""From this level on, the check for stuck work reports three more problems: leases that have lasted too long, schedules
that keep skipping their runs, and messages that expired or were evicted. Queues gain the settings `lease_warning_ms`
and `loss_warning`.
"""
APPENDED_IDS_LEVEL = 11
"""From this level on, idempotency keys and dedup ids are stored in order of arrival (`storage.work.identifiers`)."""
NARROW_KEYS_LEVEL = 11
"""From this level on, two kinds of restriction are available for access keys. A key can accept an identity token only
if several of the token's claims match (`storage.records.Trust`). A name pattern in a key's permissions can be limited
to one kind of resource, as in `queues/orders`.
"""

# --- level 12: release 0.6.0 ------------------------------------------------------------------------------------------

MESSAGE_AGE_LEVEL = 12
"""From this level on, queues have the setting `age_warning_ms`. To measure a message's age, the state records when the
message first became available for delivery (`storage.work.lifetimes`).
"""
CONTINUING_LOSSES_LEVEL = 12
"""From this level on, an ack does not reset a queue's count of expired and evicted messages (`storage.work.losses`)."""
WORKFLOW_STRUCTURE_LEVEL = 12
"""From this level on, `ListSteps` can also list the chains and groups that contain a workflow's steps."""
TASK_LISTS_LEVEL = 12
"""From this level on, a list of messages shows each message's task name, and whether the message waits for a retry. The
list can be filtered by either property. At level 11, only dead letters can be filtered by task name.
"""


# --- the level record -------------------------------------------------------------------------------------------------


def decode_level(record: bytes | None) -> int:
    """Decode the level record. A state without one is at `LEVEL_MIN`."""
    return LEVEL_MIN if record is None else int.from_bytes(record)


def read_level(state: State) -> int:
    """Read the level of a state."""
    return decode_level(state.get(keys.LEVEL_KEY))
