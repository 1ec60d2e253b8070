"""The outcome of a rejected operation, and all refusal codes."""

from enum import Enum

import msgspec

from trimaran.storage.operations.messages import FinalState


class Refused(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The operation was rejected, and nothing changed."""

    code: str
    """One of the constants below."""
    limit: int = 0
    """The limit that was exceeded; 0 if none applies."""
    position: int = 0
    """The position of the offending message in a batch."""
    step: int = 0
    """The index of the offending step in a transaction."""
    detail: str = ""
    """Further information, whose meaning depends on the code."""
    stale: list[int] = []
    """The ids of messages that were no longer leased under their claim's token."""
    queue: str = ""
    """The offending queue, if the operation involves several."""
    final_state: FinalState | None = None
    """The final state of a message that was not found."""
    used: int = 0
    """The current usage of the exceeded quota."""


class WorkflowFault(Enum):
    """The reasons for which a workflow can be refused with `WORKFLOW_INVALID`.

    The members' names and values must never change. A member's value is stored in the result of the refused operation,
    which must be identical on replicas of all releases. Clients see a member's name as the `subtype` of the HTTP error.
    """

    TOO_MANY_QUEUES = "the workflow uses too many queues"
    TOO_DEEP = "it is nested too deep"
    OUTSIDE_PARENT = "it ends after its chain or group"
    OUT_OF_ORDER = "it is not the next node"
    BYTES_MAX = "its message exceeds the bytes_max of queue"
    QUOTA = "the workflow is larger than the whole stored_bytes quota of"


QUEUE_NOT_FOUND = "queue_not_found"
QUEUE_EXISTS = "queue_exists"
QUEUE_DELETED_RECENTLY = "queue_deleted_lately"
"""The name is reserved for another `limit` milliseconds."""
QUEUE_PURGED_RECENTLY = "queue_purged_lately"
QUEUE_LIMIT = "queue_limit"
QUEUE_FULL = "queue_full"
"""`limit` is the queue's `messages_max` or `bytes_max`, and `detail` is the name of that setting."""
SETTINGS_CHANGED = "settings_changed"
"""The queue's settings differ from the expected ones."""
QUEUE_CHANGED = "queue_changed"
"""Messages have arrived after the expected last id."""
SETTING_FIXED = "setting_fixed"
"""`detail` names a setting that cannot be changed on an existing queue."""
DEAD_LETTER_KIND = "dead_letter_kind"
"""Only one of the queue and its dead-letter queue is fifo."""
DEAD_LETTER_DENIED = "dead_letter_denied"
"""The queue is not in the dead-letter queue's `dead_letters_from`."""
BODY_TOO_LARGE = "body_too_large"
DEDUP_ID_REQUIRED = "dedup_id_required"
GROUP_REQUIRED = "group_required"
PRIORITY_NOT_ALLOWED = "priority_not_allowed"
"""A queue that delivers by group has no priorities."""
CONSUMER_REQUIRED = "consumer_required"
MESSAGE_NOT_FOUND = "message_not_found"
MESSAGE_LEASED = "message_leased"
DUPLICATE_MESSAGE = "duplicate_message"
MESSAGE_CHANGED = "message_changed"
STALE_RECEIPT = "stale_receipt"
SCHEDULE_NOT_FOUND = "schedule_not_found"
SCHEDULE_LIMIT = "schedule_limit"
NOT_A_DEAD_LETTER = "not_a_dead_letter"
RETRY_FORBIDDEN = "retry_forbidden"
"""The access key does not cover the dead letter's source queue."""
REDRIVE_NOT_FOUND = "redrive_not_found"
REDRIVE_RUNNING = "redrive_running"
"""A queue runs one task at a time. `detail` is the running task."""
REDRIVE_IS_UNDO = "redrive_is_undo"
REDRIVE_TO_NOT_FOUND = "redrive_to_not_found"
"""`detail` is the missing destination queue."""
REDRIVE_TO_KIND = "redrive_to_kind"
"""Only one of the source and the destination is fifo. `detail` is the destination."""
REDRIVE_TO_FULL = "redrive_to_full"
REDRIVE_TARGETS = "redrive_targets"
REDRIVE_PURGED = "redrive_purged"
REDRIVE_NOTHING_MOVED = "redrive_nothing_moved"
REDRIVE_FILTER = "redrive_filter"
TOPIC_NOT_FOUND = "topic_not_found"
TOPIC_LIMIT = "topic_limit"
TOPIC_FIXED = "topic_fixed"
"""Whether a topic is fifo cannot be changed."""
TOPIC_KIND = "topic_kind"
"""A fifo queue cannot subscribe to a topic that is not fifo."""
SUBSCRIPTION_NOT_FOUND = "subscription_not_found"
SUBSCRIPTION_LIMIT = "subscription_limit"
SUBSCRIPTION_FORBIDDEN = "subscription_forbidden"
"""The access key manages neither the topic nor the queue of the existing subscription."""
SUBSCRIPTION_CHANGED = "subscription_changed"
"""The subscription's version differs from the expected one."""
SUBSCRIBED_QUEUE_MISSING = "subscribed_queue_missing"
"""The subscription `detail` needs its `queue`, which was deleted. Only at level 13."""
LABELS_LIMIT = "labels_limit"
"""The topic's labels would be too large."""
COPIES_LIMIT = "copies_limit"
"""The publish would write too many copies for one operation."""
MATCHING_TOO_LONG = "matching_too_long"
"""Refusal by the leader: routing the publish needs more than `limit` steps, or a message is too complex for the
subscription `detail`. With neither, the leader is overloaded (`MATCHING_OVERLOAD`).
"""
TARGETS_CHANGED = "targets_changed"
"""A target subscription changed after the leader matched it. The leader routes again, so clients never see this."""
ROUTES_NOT_FOUND = "routes_not_found"
"""The topic has no such message, or its routing record has expired."""
FILTER_NOT_ALLOWED = "filter_not_allowed"
"""A queue that delivers by group does not support consumer filters."""
FILTER_LIMIT = "filter_limit"
"""The queue already has the maximum number of consumer filters in use."""
REGISTRATION_NOT_FOUND = "party_not_found"
REGISTRATION_LIMIT = "party_limit"
WORKFLOW_NOT_FOUND = "workflow_not_found"
WORKFLOW_EXISTS = "workflow_exists"
"""A workflow with another queue or size has the id."""
WORKFLOW_INVALID = "workflow_invalid"
"""A node in the workflow's tree of steps is invalid. The refusal's `position` identifies the node. The refusal's
`detail` begins with the text of a `WorkflowFault`.
"""
WORKFLOW_CANCELLED = "workflow_cancelled"
WORKFLOW_HAS_NO_RESULT = "workflow_has_no_result"
RESULT_FORBIDDEN = "result_forbidden"
"""The note or result belongs to a message of another sender."""
PUSH_TARGET_NOT_FOUND = "push_target_not_found"
PUSH_TARGET_CHANGED = "push_target_changed"
"""The push target's version differs from the expected one."""
MANAGED_BY_SNS = "managed_by_sns"
"""The operation would separate the subscription of an HTTP endpoint from its queue or its push target."""
CLUSTER_PAUSED = "cluster_paused"
"""The cluster was restored from a backup, and has not been resumed yet."""
MOVED = "moved"
"""This shard does not serve one of the names. The gateway retries with a newer map, so clients never see this."""
DIFFERENT_SHARDS = "different_shards"
"""Refusal by a gateway: the operation has names in different shards. `detail` describes where two of them are."""
SHARD_MAP_CHANGED = "shard_map_changed"
"""The shard map was changed after it had been read."""
MALFORMED = "malformed"
DAMAGED = "damaged"
"""Refusal by the leader: a message does not match its checksum."""
STALE_OPERATION = "stale_operation"
IDEMPOTENCY_MISMATCH = "idempotency_mismatch"
IDEMPOTENCY_WINDOW_FULL = "idempotency_window_full"
QUOTA_EXCEEDED = "quota_exceeded"
"""`detail` names the resource, `queue` is the quota's pattern, and `used` is the current usage."""
SHARE_EXCEEDED = "share_exceeded"
"""An access key has reached its share of a cluster-wide limit. The fields are as for `QUOTA_EXCEEDED`."""
QUOTA_NOT_FOUND = "quota_not_found"
QUOTA_LIMIT = "quota_limit"
ACCESS_KEY_NOT_FOUND = "access_key_not_found"
ACCESS_KEY_EXISTS = "access_key_exists"
ACCESS_KEY_LIMIT = "access_key_limit"
ACCESS_KEY_CHANGED = "access_key_changed"
ACCESS_KEY_FIXED = "access_key_fixed"
"""The edit would give an access key its first trust, or remove the key's last trust. Neither is allowed. A trust is a
rule that accepts identity tokens (`storage.records.Trust`).
"""
ADMIN_NEEDED = "admin_needed"
"""The edit would remove the admin role from the last access key that has this role."""
FIRST_ADMIN = "first_admin"
"""The first access key must be an admin key."""
RIGHT_ENDED = "right_ended"
ADOPTION_FORBIDDEN = "adoption_forbidden"
LAST_ADMIN = "last_admin"
"""The last admin key cannot be revoked while other keys exist."""
UPGRADE_NOT_FINISHED = "upgrade_not_finished"
"""Refusal by the leader or a gateway: the operation needs level `limit`, and the cluster's level is lower."""
MEMBERS_NOT_READY = "members_not_ready"
"""Refusal by the leader or a gateway: the members in `detail` are disconnected, or do not support level `limit`."""

CODES = frozenset(value for name, value in globals().items() if name.isupper())

MATCHING_OVERLOAD = Refused(MATCHING_TOO_LONG)
"""The leader ran out of time to match a request. A gateway reports this as a `ClusterError`, which clients retry."""
