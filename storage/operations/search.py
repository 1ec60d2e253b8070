"""Queries that find messages, and queries that list the consumers which hold leases or wait for messages."""

from typing import ClassVar, Literal

import msgspec

from trimaran.storage.instants import Instant, Since
from trimaran.storage.levels import GROUP_LISTINGS_LEVEL, LEVEL_MIN
from trimaran.storage.operations.command import Returns, distinct
from trimaran.storage.operations.messages import MessageInfo
from trimaran.storage.operations.settle import Claim
from trimaran.storage.operations.traits import Scope, Traits
from trimaran.storage.rights import Right

LAST_NUMBER = 2**32 - 1
"""The highest number that a queue can have."""


class SearchMessages(Returns["MessagesFound"], frozen=True, tag=80):
    """Find messages by id, by producer-assigned key or by leasing consumer, in a limited number of queues per call."""

    traits = Traits(Right.READ, Scope.ALL_SHARDS)

    text: str
    """A key, or the name of a consumer."""
    by: Literal["consumer", "key", "id"] = "consumer"
    message_id: int = 0
    queue: str = ""
    """The queue in which to look for the id; if empty, all queues."""
    start: int = LAST_NUMBER
    """The queue number at which to start. Queues are searched in descending order of number."""
    patterns: list[str] = []
    """Search only queues whose names match one of these patterns (`storage.roles.admits`). If empty, search all."""

    @property
    def resource_names(self) -> tuple[str, ...]:
        return distinct(self.queue)

    @property
    def spans_shards(self) -> bool:
        return not self.queue


class SearchContent(Returns["ContentFound"], frozen=True, tag=81):
    """Find messages of a queue whose body, key or attributes contain a text, in one bounded scan."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    text: str
    """The text to find. ASCII letters match case-insensitively."""
    after: int = 0
    """Only ids above this one."""


class ListHolders(Returns["HolderList"], frozen=True, tag=82):
    """List the consumers that hold leases in a queue."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str


class ListWaiting(Returns["WaitingList"], frozen=True, tag=131):
    """List the consumers whose receives are waiting for messages of a queue. Only the leader knows them."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str


class BrowseByState(Returns["Browsed"], frozen=True, tag=130):
    """List summaries of messages in one bounded scan: by id, or by due time and id if they are leased or delayed."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    state: Literal["", "ready", "leased", "delayed", "dead"] = ""
    """If empty, all states."""
    oldest_first: bool = False
    """The direction of a listing by id."""
    after_ms: int = 0
    after_id: int = 0
    """The `Browsed.resume` of the previous scan; both are 0 at the start."""
    limit: int = 50
    reason_type: str | None = None
    """Only dead letters with this type of reason (`storage.queries.reason_types`)."""
    source: str = ""
    """Only dead letters from this queue."""
    task: str | None = None
    """List only messages whose body calls the task with this name (`storage.queries.task_names`)."""
    dead_only: bool = True
    """If this is True and `task` is set, list only dead letters. Without `task`, this field has no effect."""
    is_retrying: bool | None = None
    """True selects the messages that wait for a retry, and False selects all others. None does not filter."""
    as_of_ms: int | None = None
    """Only messages that have been in their present state since this cluster time."""
    with_bodies: bool = False
    """Return the listed messages as the reply's block, and no excerpts. Lower levels return an empty block."""
    group: str = ""
    """Only messages of this group."""

    @property
    def level_required_by_values(self) -> int:
        return GROUP_LISTINGS_LEVEL if self.group else LEVEL_MIN


class SummarizeMessages(Returns["Browsed"], frozen=True, tag=230):
    """Return the summaries of the messages with these ids.

    The query may stop before it has handled all ids. In that case, `resume[1]` of the result is the number of ids that
    were handled.
    """

    traits = Traits(Right.READ, Scope.QUEUE)
    IDS_MAX: ClassVar[int] = 200
    """The maximum number of ids that one query handles."""

    queue: str
    message_ids: list[int]


class CountRetries(Returns["RetryCount"], frozen=True, tag=231):
    """Count a queue's messages that wait for a retry.

    One query scans only a limited number of delayed messages, in order of due time. A further query can continue the
    scan.
    """

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    after_ms: int = 0
    after_id: int = 0
    """The scan starts after `(after_ms, after_id)`. Pass the previous `RetryCount.resume`, or zeros to begin."""


class RetryCount(msgspec.Struct, array_like=True, frozen=True, tag=231):
    """The number of retries that one scan has found. `resume` is where the next scan starts, or None at the end."""

    count: int
    resume: tuple[int, int] | None


class MessageSummary(msgspec.Struct, array_like=True, frozen=True):
    """A message's state, and the start of its body. `excerpt` is None if the body is binary."""

    info: MessageInfo
    body_bytes: int
    excerpt: str | None
    last_error: str
    """The reason of its latest nack, or "lease expired"; empty if it is dead or has not failed."""


class TaskSummary(msgspec.Struct, array_like=True):
    """The task call in a message's body, and whether the message waits for a retry.

    If the body is not a task call, `name` and `arguments` are empty.
    """

    name: str = ""
    arguments: str = ""
    is_retrying: bool = False
    is_nacked: bool = False
    """Whether a nack has delayed the message. This can be False while `is_retrying` is True, because Celery, dramatiq
    and taskiq retry a task by sending a new message, and not by a nack.
    """
    is_dead_letter: bool = False
    sent_ms: int = 0
    last_ms: int = 0
    """`sent_ms` is when the message arrived, and `last_ms` is when the message was last delivered.

    Both are readings of the cluster's internal clock. They are not converted to wall-clock time, because the gateway
    compares them with `RetriedNow.now_ms`, which is a reading of the same internal clock.
    """


class Browsed(msgspec.Struct, array_like=True, frozen=True, tag=230):
    """Messages in the order of the listing."""

    messages: list[MessageSummary]
    total: int
    """The number of the queue's messages in the requested state."""
    resume: tuple[int, int] | None
    """The `after_ms` and `after_id` of the next scan; None at the end."""
    tasks: list[TaskSummary]
    """The task of each of `messages`."""
    last_id: int
    """The highest message id that the queue has assigned."""


class WaitingConsumer(msgspec.Struct, array_like=True):
    """A consumer's waiting receives, which ask for `messages` in total. The oldest has waited for `waited_ms`."""

    consumer: str
    receives: int = 0
    messages: int = 0
    waited_ms: int = 0
    has_filter: bool = False


class WaitingList(msgspec.Struct, array_like=True, frozen=True, tag=131):
    """Waiting consumers in order of name. `more` is the number of waiting receives that they do not include."""

    consumers: list[WaitingConsumer]
    more: int


class FoundMessage(msgspec.Struct, array_like=True, frozen=True):
    """A search result."""

    queue: str
    message_id: int
    state: str
    """As in `MessageInfo`."""
    sent_ms: Instant
    by: str
    """The field that matched: "id", "key", "consumer" or "content"."""
    excerpt: str = ""
    """The content around the matching text."""


class MessagesFound(msgspec.Struct, array_like=True, frozen=True, tag=80):
    """Search results, and where to continue."""

    messages: list[FoundMessage]
    next_start: int | None = None
    """The `start` for the next query; None if all queues have been searched."""


class ContentFound(msgspec.Struct, array_like=True, frozen=True, tag=81):
    """Messages that contain the text, and the last id that was scanned."""

    messages: list[FoundMessage]
    upto: int
    is_complete: bool


class Holder(msgspec.Struct, array_like=True):
    """A consumer with leases.

    Its oldest lease is on `message_id`, and began at `since_ms`. Its first lease to expire ends at `until_ms`.
    """

    consumer: str
    leased: int
    message_id: int
    since_ms: Since
    until_ms: Instant


class HolderList(msgspec.Struct, array_like=True, frozen=True, tag=82):
    """Consumers with leases, oldest lease first. `more` is the number of leased messages that they do not include."""

    holders: list[Holder]
    more: int


class ListLeases(Returns["LeaseList"], frozen=True, tag=215):
    """List up to `limit` of a queue's leased messages, oldest lease first.

    The query scans only a limited part of the queue, so it may miss some leased messages. If `message_id` is set, the
    result has only that message, or is empty if that message is not leased.
    """

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    limit: int
    message_id: int | None = None


class LeasedMessage(msgspec.Struct, array_like=True, frozen=True):
    """A leased message.

    `last_ms` and `since_ms` both hold the time of the message's latest delivery. Use `last_ms` to show a date, and
    `since_ms` to compute the lease's age. The two values differ only if the wall clock has jumped since the delivery.

    A gateway must not show `token` to a client, because anyone who has the token can ack the message.
    """

    queue: str
    message_id: int
    token: int
    consumer: str
    last_ms: Instant
    since_ms: Since


class LeaseList(msgspec.Struct, array_like=True, frozen=True, tag=215):
    """Leased messages, oldest lease first. `more` counts the queue's leased messages that are not listed."""

    messages: list[LeasedMessage]
    more: int


class FindAbandonedLeases(Returns["AbandonedLeases"], frozen=True, tag=150):
    """List the leases of consumers in one bounded scan. The leader leaves out those that are subscribed."""

    traits = Traits(Right.ADMINISTER, Scope.QUEUE)

    queue: str
    consumers: list[str]
    start: bytes = b""
    """The `AbandonedLeases.resume` of the previous scan."""


class AbandonedLeases(msgspec.Struct, array_like=True, frozen=True, tag=181):
    """The leases that one scan has found. The consumers in `present` have abandoned none."""

    claims: list[Claim]
    resume: bytes | None = None
    """The `start` of the next scan; None at the end."""
    present: list[str] = []
    expiries: list[int] = []
    """For each claim, when its lease ends. These are for `EndLeases`, so they stay in cluster time."""


SearchQuery = (
    SearchMessages
    | SearchContent
    | ListHolders
    | ListLeases
    | ListWaiting
    | BrowseByState
    | SummarizeMessages
    | CountRetries
    | FindAbandonedLeases
)
SearchOutcome = (
    MessagesFound | ContentFound | HolderList | LeaseList | WaitingList | Browsed | RetryCount | AbandonedLeases
)
