"""Queue settings: the single definition of their names, units, defaults and limits."""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Literal

import msgspec

from trimaran.storage.limits import LABELS_BYTES_MAX, SOURCES_MAX, SQS_MEMBERS_MAX, TAGS_MAX, WAIT_MS_MAX

SECOND_MS = 1000
MINUTE_MS = 60 * SECOND_MS
DAY_MS = 24 * 60 * MINUTE_MS

WARNING_AGE_MS = 15 * MINUTE_MS
"""The default age at which an unfinished message is reported as a problem. `age_warning_ms` overrides it."""

QUEUE_NAME = re.compile(r"[A-Za-z0-9_-]{1,80}(\.fifo)?", re.ASCII)
"""Valid queue names. The set is narrow so that a name is safe in a URL path, a log line, a metric label and a file
name.
"""
TOPIC_NAME = re.compile(r"(?=.{1,256}\Z)[A-Za-z0-9_-]+(\.fifo)?", re.ASCII)
"""Valid topic names. As in SNS, they may be longer than queue names."""

NAME_REMEDY = "Use 1 to 80 characters from A-Z, a-z, 0-9, _ and -, optionally followed by .fifo."

LIMITS: dict[str, tuple[int, int]] = {
    # A shorter lease could expire while the response is in transit. Twelve hours is the SQS maximum; an extend may hold
    # a message longer. A queue's setting may also be 0: see `SPECIAL`.
    "lease_ms": (SECOND_MS, 12 * 60 * MINUTE_MS),
    # 0 is unlimited. More than a thousand attempts would be unlimited in practice.
    "attempts_max": (0, 1000),
    # One body must leave space for others in a log entry: see `limits.ENTRY_BYTES_MAX`.
    "body_bytes_max": (1, 1024 * 1024),
    # A minute to a year. A queue is not an archive, and every retained message pins its log entry.
    "retention_ms": (MINUTE_MS, 366 * DAY_MS),
    # The default for all messages of a queue. An individual message may be delayed for years.
    "delay_ms": (0, 366 * DAY_MS),
    # 0 is unlimited. JSON parsers lose precision above 2^53.
    "messages_max": (0, 2**53),
    "bytes_max": (0, 2**53),
    # 0 is off. Two weeks is the longest retention in SQS. Every id in the window costs a record on disk.
    "dedup_window_ms": (0, 14 * DAY_MS),
    "dedup_max": (1, 10_000_000),
    # 0 is off. Steps below a second are finer than the corrections of the cluster clock.
    "ageing_ms": (0, 366 * DAY_MS),
    # 0 is unlimited.
    "concurrency_max": (0, 1_000_000),
    "group_concurrency_max": (0, 1_000_000),
    # The same limit as for the `wait_ms` of a receive.
    "wait_ms": (0, WAIT_MS_MAX),
    # 0 keeps only the events that explain failures.
    "history_ms": (0, 366 * DAY_MS),
    # A shorter time could elapse between two polls. It may also be 0: see `SPECIAL`.
    "delete_unused_after_ms": (SECOND_MS, 366 * DAY_MS),
    "lease_warning_ms": (0, 366 * DAY_MS),
    "age_warning_ms": (0, 366 * DAY_MS),
}

RATE_LIMITS = {"messages": (1, 1_000_000), "per_ms": (1, DAY_MS), "burst": (0, 1_000_000)}
BACKOFF_LIMITS = {"base_ms": (0, DAY_MS), "max_ms": (0, 366 * DAY_MS), "jitter_percent": (0, 100)}

LABELS_MAX = {"tags": TAGS_MAX, "sqs": SQS_MEMBERS_MAX}
"""Maximum members of the settings that are string maps."""

SPECIAL = {"lease_ms": 0, "delete_unused_after_ms": 0}
"""Values outside the limits that have a special meaning.

With lease_ms 0, a received message is ready again immediately unless the receive sets a lease, as SQS allows. With
delete_unused_after_ms 0, the queue is never deleted.
"""


class _Default(IntEnum):
    """Defaults that must not be the same object as an equal number that was decoded.

    A field is omitted from a record if it *is* its default. Python interns small integers: up to 256, and from 3.15 on
    up to 1,024. With a plain default between those bounds, replicas on different Python versions would store different
    bytes.
    """

    SECOND = SECOND_MS


# The docstrings of these types appear in /openapi.json, so they describe every field.


class Backoff(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The retry delay after a nack that does not specify one.

    With `kind` "fixed", the delay is always `base_ms`. With "exponential", it is `base_ms` after the first attempt and
    doubles after each further one, up to `max_ms`. Each delay is shortened by a random amount of up to
    `jitter_percent` percent.
    """

    kind: Literal["fixed", "exponential"] = "exponential"
    base_ms: int = _Default.SECOND
    max_ms: int = 15 * MINUTE_MS
    jitter_percent: int = 20


class Rate(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A rate limit: on average at most `messages` deliveries per `per_ms`, in bursts of up to `burst`.

    A `burst` of 0 means the same as `messages`.
    """

    messages: int
    per_ms: int = _Default.SECOND
    burst: int = 0


class QueueSettings(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The settings of a queue. Times are in milliseconds, and a maximum of 0 means unlimited.

    fifo: deliver the messages of each group in strict order. Later messages of a group wait while the group's first
    message is leased or delayed. One receive can lease several messages of a group. If the first of those messages is
    delivered again, the others may still be leased. Set `group_concurrency_max` to 1 to prevent that overlap. The
    setting `fifo` cannot be changed after the queue is created.
    lease_ms: the default time for which a received message is leased to its consumer.
    attempts_max: the number of deliveries after which a failed message is dead-lettered. If there is no dead-letter
    queue, the message stays in this queue as a dead message.
    dead_letter_queue: the queue that receives dead-lettered messages. Both queues must be FIFO, or neither.
    backoff: the delay before a retry, if the nack does not specify a delay. If unset, retries are immediate.
    body_bytes_max: the maximum size of a message body.
    retention_ms: how long a message is kept after it becomes available for delivery. A message's own `ttl_ms` overrides
    this setting.
    on_expiry: whether an expired message is dropped or moved to the dead-letter queue.
    delay_ms: the default delivery delay of a message.
    messages_max: the number of messages at which the queue is full.
    bytes_max: the total size of the messages at which the queue is full.
    overflow: what happens to a send when the queue is full. The choices are to reject the new message, to drop the
    oldest ready messages, or to move the oldest ready messages to the dead-letter queue.
    dedup_window_ms: how long dedup ids are remembered, even after their messages are removed. With 0, deduplication is
    off.
    dedup_max: the maximum number of dedup ids that are remembered.
    dedup_by: whether a message without a dedup id is always accepted, deduplicated by its content, or rejected.
    dedup_scope: whether dedup ids are compared within the whole queue or within the message's group.
    fair: serve groups in turn, so that a group with a large backlog does not delay the others.
    ageing_ms: a waiting message gains one priority level each time this interval passes. With 0, priorities never
    change.
    concurrency_max: the maximum number of leased messages in the whole queue.
    group_concurrency_max: the maximum number of leased messages in each group.
    rate: the maximum delivery rate of the whole queue.
    group_rate: the maximum delivery rate of each group.
    single_active: deliver to only one consumer, the active consumer. Another consumer can take over when the active
    consumer has stopped polling or subscribing, and has received no message for the length of a lease.
    wait_ms: the default time for which a receive waits for messages (long polling).
    dead_letters_from: the queues that may use this one as their dead-letter queue. If unset, any queue may.
    tags: free-form labels for the queue.
    sqs: SQS attributes that are stored with the queue but do not affect delivery.
    history_ms: how long the full history of a message is kept after the message is removed. With 0, only the events
    that explain failures are recorded. If a message is removed without an ack, those events are kept for one more day.
    delete_unused_after_ms: delete the queue and its messages when the queue has been unused for this long. Sends and
    receives count as use. The queue is also in use while it has a subscription, a push target, or a leased or delayed
    message. With 0, the queue is never deleted.
    paused: deliver no messages. Sends, acks and retention are not affected. Replacing all settings with PUT does not
    end a pause.
    count_only_ready: count only ready messages towards `messages_max`, and ignore leased, delayed and dead messages.
    When ignored messages become ready, the queue can exceed `messages_max`. A send to such an overfull queue evicts
    only as many messages as the send adds.
    age_warning_ms: the age at which an unfinished message is reported as a problem. The age counts from when the
    message first became available for delivery. With 0, the limit is 15 minutes. For a leased message, that default
    limit rises to `lease_ms` if `lease_ms` is longer. The default limit does not apply to a temporary queue, whose
    `delete_unused_after_ms` is set to one day or less.
    lease_warning_ms: if set, a leased message is reported as a problem when its current delivery has lasted this long,
    regardless of the message's age. Task workers use this setting if their tasks have long timeouts.
    loss_warning: report a problem if messages keep expiring or being dropped.
    """

    fifo: bool = False
    lease_ms: int = 30 * SECOND_MS
    attempts_max: int = 0
    dead_letter_queue: str | None = None
    backoff: Backoff | None = None
    body_bytes_max: int = 1024 * 1024
    retention_ms: int = 14 * DAY_MS
    on_expiry: Literal["drop", "dead_letter"] = "drop"
    delay_ms: int = 0
    messages_max: int = 0
    bytes_max: int = 0
    overflow: Literal["reject", "drop_oldest", "dead_letter"] = "reject"
    dedup_window_ms: int = 0
    dedup_max: int = 100_000
    dedup_by: Literal["id", "content", "required_id"] = "id"
    dedup_scope: Literal["queue", "group"] = "queue"
    fair: bool = False
    ageing_ms: int = 0
    concurrency_max: int = 0
    group_concurrency_max: int = 0
    rate: Rate | None = None
    group_rate: Rate | None = None
    single_active: bool = False
    history_ms: int = 0
    wait_ms: int = 0
    dead_letters_from: list[str] | None = None
    tags: dict[str, str] = {}
    sqs: dict[str, str] = {}
    delete_unused_after_ms: int = 0
    paused: bool = False
    count_only_ready: bool = False
    lease_warning_ms: int = 0
    loss_warning: bool = True
    age_warning_ms: int = 0

    @property
    def allowed_age_ms(self) -> int:
        """How old an unfinished message may be before it is reported as a problem."""
        return self.age_warning_ms or WARNING_AGE_MS

    @property
    def old_lease_ms(self) -> int:
        """How long one delivery may last before its lease is reported as a problem."""
        return self.lease_warning_ms or self.age_warning_ms or max(WARNING_AGE_MS, self.lease_ms)

    @property
    def groups(self) -> bool:
        """Whether a message's group affects when it is delivered."""
        return self.fifo or self.fair or self.group_concurrency_max > 0 or self.group_rate is not None

    @property
    def takes_turns(self) -> bool:
        """Whether a group that was served moves behind all other waiting groups."""
        return self.fifo or self.fair

    @property
    def accepts_plain_messages(self) -> bool:
        """Whether messages without options can be added without checks for a group, a dedup id or duplicates."""
        return not (self.fifo or self.dedup_window_ms or self.dedup_by == "required_id")

    @property
    def delivers_immediately(self) -> bool:
        """Whether a message without options can go to any waiting consumer as soon as it is sent."""
        return not (self.delay_ms or self.groups or self.limits_leases or self.rate is not None or self.paused)

    @property
    def limits_leases(self) -> bool:
        """Whether the end of a lease can allow another message to be delivered."""
        return self.concurrency_max > 0 or self.single_active


def rate_out_of_range(name: str, rate: Rate) -> tuple[str, int, int] | None:
    """Find the first member of the rate called `name` outside its limits, as (name, lowest, highest)."""
    for part, (lowest, highest) in RATE_LIMITS.items():
        if not lowest <= getattr(rate, part) <= highest:
            return f"{name}.{part}", lowest, highest
    return None


def out_of_range(settings: QueueSettings) -> tuple[str, int, int] | None:
    """Find the first setting outside its limits, as (name, lowest, highest)."""
    for name, (lowest, highest) in LIMITS.items():
        value = getattr(settings, name)
        if not lowest <= value <= highest and value != SPECIAL.get(name):
            return name, lowest, highest
    for name in ("rate", "group_rate"):
        rate = getattr(settings, name)
        if rate is not None and (wrong := rate_out_of_range(name, rate)) is not None:
            return wrong
    backoff = settings.backoff
    if backoff is not None:
        for part, (lowest, highest) in BACKOFF_LIMITS.items():
            if not lowest <= getattr(backoff, part) <= highest:
                return f"backoff.{part}", lowest, highest
    return None


def malformed(settings: QueueSettings) -> tuple[str, str, int, str] | None:
    """Find the first non-numeric setting that violates a limit, as (name, reason, limit, remedy)."""
    for name, members_max in LABELS_MAX.items():
        labels = getattr(settings, name)
        if len(labels) > members_max:
            why = f"it has {len(labels)} members, at most {members_max} are allowed"
            return name, why, members_max, "Remove some members."
        if "" in labels:
            return name, "a name is empty", 1, "Give every member a name."
        size = sum(len(text.encode()) for pair in labels.items() for text in pair)
        if size > LABELS_BYTES_MAX:
            why = f"it has {size} bytes, at most {LABELS_BYTES_MAX} are allowed"
            return name, why, LABELS_BYTES_MAX, "Remove some members, or shorten their values."
    sources = settings.dead_letters_from or []
    if len(sources) > SOURCES_MAX:
        why = f"at most {SOURCES_MAX} queues are allowed"
        return "dead_letters_from", why, SOURCES_MAX, "Omit it to let any queue use this dead-letter queue."
    if not all(map(QUEUE_NAME.fullmatch, sources)):
        return "dead_letters_from", "it contains an invalid queue name", 80, NAME_REMEDY
    return None


def contradiction(queue: str, settings: QueueSettings) -> tuple[str, str, str] | None:
    """Find the first setting of `queue` that conflicts with another, as (name, reason, remedy)."""
    name = settings.dead_letter_queue
    if name is not None and QUEUE_NAME.fullmatch(name) is None:
        return "dead_letter_queue", "it is not a valid queue name", NAME_REMEDY
    if name == queue:
        remedy = "Name another queue, or omit it to keep dead messages in this queue."
        return "dead_letter_queue", "a queue cannot be its own dead-letter queue", remedy
    if name is None and settings.overflow == "dead_letter":
        remedy = "Set dead_letter_queue as well, or set overflow to reject or drop_oldest."
        return "overflow", "there is no dead_letter_queue to move the overflow to", remedy
    if name is None and settings.on_expiry == "dead_letter":
        remedy = "Set dead_letter_queue as well, or set on_expiry to drop."
        return "on_expiry", "there is no dead_letter_queue to move expired messages to", remedy
    if settings.overflow != "reject" and not (settings.messages_max or settings.bytes_max):
        return "overflow", "it has no effect without messages_max or bytes_max", "Set one of them as well."
    if settings.overflow != "reject" and settings.fifo:
        return "overflow", "dropping the oldest would break the order of a group", "Use reject for a fifo queue."
    if settings.ageing_ms and settings.groups:
        remedy = "Omit ageing_ms, or do not use fifo, fair, group_concurrency_max and group_rate."
        return "ageing_ms", "a queue that delivers by group has no priorities to age", remedy
    if settings.dedup_by != "id" and not settings.dedup_window_ms:
        remedy = "Set dedup_window_ms as well: 300000 is five minutes."
        return "dedup_by", "deduplication is off because dedup_window_ms is 0", remedy
    return None
