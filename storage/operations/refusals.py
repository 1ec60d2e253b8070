"""The two outcomes that every operation can have, done or refused, and the codes of all refusals."""

from __future__ import annotations

import msgspec

from trimaran.storage.operations.messages import Fate


class Done(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The operation has happened, and there is nothing more to say."""


class Refused(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A rule said no and nothing changed."""

    code: str
    """One of the constants below."""
    limit: int = 0
    """The limit that was crossed; 0: there is none."""
    position: int = 0
    """The offending message of a batch."""
    step: int = 0
    """The offending step of a transaction."""
    detail: str = ""
    """Details that the code alone cannot give."""
    stale: list[int] = []
    """Messages that were not held under their claim's token any more."""
    queue: str = ""
    """The offending queue of several."""
    fate: Fate | None = None
    """The fate of the message that was asked for."""
    used: int = 0
    """How much there is of what a quota limits."""


QUEUE_NOT_FOUND = "queue_not_found"
QUEUE_EXISTS = "queue_exists"
QUEUE_DELETED_LATELY = "queue_deleted_lately"
"""Its name is kept for another `limit` milliseconds."""
QUEUE_PURGED_LATELY = "queue_purged_lately"
QUEUE_LIMIT = "queue_limit"
QUEUE_FULL = "queue_full"
"""`limit` is the queue's `messages_max` or `bytes_max`, `detail` says which."""
SETTINGS_CHANGED = "settings_changed"
"""They are not, or not any more, those that were to be replaced."""
QUEUE_CHANGED = "queue_changed"
"""Messages have come in since the one that was to be the last."""
SETTING_FIXED = "setting_fixed"
"""`detail` names a setting that an existing queue keeps."""
DEAD_LETTER_KIND = "dead_letter_kind"
"""The dead-letter queue is fifo and the queue is not, or the other way round."""
DEAD_LETTER_DENIED = "dead_letter_denied"
"""The dead-letter queue names those whose messages it takes, and the queue is not among them."""
BODY_TOO_LARGE = "body_too_large"
DEDUP_ID_REQUIRED = "dedup_id_required"
GROUP_REQUIRED = "group_required"
PRIORITY_NOT_ALLOWED = "priority_not_allowed"
"""A queue whose groups decide the order has no priorities."""
CONSUMER_REQUIRED = "consumer_required"
MESSAGE_NOT_FOUND = "message_not_found"
MESSAGE_LEASED = "message_leased"
STALE_RECEIPT = "stale_receipt"
SCHEDULE_NOT_FOUND = "schedule_not_found"
SCHEDULE_LIMIT = "schedule_limit"
REDRIVE_NOT_FOUND = "redrive_not_found"
REDRIVE_RUNNING = "redrive_running"
"""`detail` is the task that runs: a queue has one at a time."""
REDRIVE_IS_UNDO = "redrive_is_undo"
REDRIVE_TO_NOT_FOUND = "redrive_to_not_found"
"""`detail` is the queue that is missing."""
REDRIVE_TO_KIND = "redrive_to_kind"
"""`detail` is the queue that is fifo where the other is not, or the other way round."""
REDRIVE_TO_FULL = "redrive_to_full"
REDRIVE_TARGETS = "redrive_targets"
REDRIVE_PURGED = "redrive_purged"
REDRIVE_FILTER = "redrive_filter"
TOPIC_NOT_FOUND = "topic_not_found"
TOPIC_LIMIT = "topic_limit"
TOPIC_FIXED = "topic_fixed"
"""An existing topic stays fifo, or not."""
TOPIC_KIND = "topic_kind"
"""The topic is fifo and the queue is not, or the other way round."""
SUBSCRIPTION_NOT_FOUND = "subscription_not_found"
SUBSCRIPTION_LIMIT = "subscription_limit"
SUBSCRIPTION_CHANGED = "subscription_changed"
"""The subscription is not the one that was to be replaced."""
LABELS_LIMIT = "labels_limit"
"""The topic's labels would be too large."""
COPIES_LIMIT = "copies_limit"
"""One publish would go to so many queues that it is too much work at once."""
MATCHING_TOO_LONG = "matching_too_long"
"""Refusal by the leader: finding out where a publish goes takes too long."""
TARGETS_CHANGED = "targets_changed"
"""A subscription that was to have something was changed since the leader looked. It looks again: nobody is told."""
ROUTES_NOT_FOUND = "routes_not_found"
"""No such message of the topic, or it was published too long ago."""
FILTER_NOT_ALLOWED = "filter_not_allowed"
"""A queue whose groups decide the order cannot be received from through a filter."""
FILTER_LIMIT = "filter_limit"
"""Consumers ask with as many filters at a time as a queue may have."""
PARTY_NOT_FOUND = "party_not_found"
PARTY_LIMIT = "party_limit"
MALFORMED = "malformed"
DAMAGED = "damaged"
"""Refusal by the leader: a message is not what its checksum says."""
STALE_OPERATION = "stale_operation"
IDEMPOTENCY_MISMATCH = "idempotency_mismatch"
IDEMPOTENCY_WINDOW_FULL = "idempotency_window_full"
QUOTA_EXCEEDED = "quota_exceeded"
"""`detail` says of what there may be no more, `queue` whose quota that is, `used` how much there is."""
SHARE_EXCEEDED = "share_exceeded"
"""An access key has as many as are left for all others. Told as of a quota."""
QUOTA_NOT_FOUND = "quota_not_found"
QUOTA_LIMIT = "quota_limit"
ACCESS_KEY_NOT_FOUND = "access_key_not_found"
ACCESS_KEY_EXISTS = "access_key_exists"
ACCESS_KEY_LIMIT = "access_key_limit"
FIRST_ADMIN = "first_admin"
"""As long as there is no admin's key, no other can be made."""
LAST_ADMIN = "last_admin"
"""The last admin's key is revoked after all others, or not at all."""

CODES = frozenset(value for name, value in globals().items() if name.isupper())
