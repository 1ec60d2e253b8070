"""Operations, queries and outcomes for editing, cancelling, browsing and inspecting individual messages."""

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.levels import LISTED_LIFETIMES_LEVEL, MANY_COMPLETIONS_LEVEL
from trimaran.storage.limits import (
    HOLD_MS_MAX,
    ID_END,
    PRIORITY_MAX,
    PROPERTIES_BYTES_MAX,
    TIME_END_MS,
)
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.receive import MessageMetadata
from trimaran.storage.operations.traits import Scope, Traits, management_traits
from trimaran.storage.records import Event
from trimaran.storage.rights import Right

# --- operations -------------------------------------------------------------------------------------------------------


class ChangeMessage(Command[Done], frozen=True, tag=12):
    """Edit a message that is not leased. -1 and None leave a field unchanged."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    message_id: int
    delay_ms: int = -1
    """The new delivery delay, counted from now."""
    at_ms: int = -1
    """The new delivery time, in cluster time."""
    ttl_ms: int = -1
    """The new time to live, counted from now or from a later due time; 0 for the queue's retention."""
    priority: int = -1
    properties: bytes | None = None
    instead_of_priority: int = -1
    """Refuse the change unless the message has this priority."""
    instead_of_due_ms: int = -1
    """Refuse the change unless the message is delayed until this calendar time; 0 if it must not be delayed."""

    @property
    def is_valid(self) -> bool:
        return (
            0 <= self.message_id < ID_END
            and -1 <= self.delay_ms <= HOLD_MS_MAX
            and -1 <= self.ttl_ms <= HOLD_MS_MAX
            and -1 <= self.at_ms <= TIME_END_MS
            and -1 <= self.priority <= PRIORITY_MAX
            and len(self.properties or b"") <= PROPERTIES_BYTES_MAX
        )


class CancelMessage(Command[Done], frozen=True, tag=13):
    """Delete one message, in any state. If it is leased, its receipt becomes stale."""

    traits = management_traits(Right.MANAGE, Scope.QUEUE, adds_data=False)

    queue: str
    message_id: int

    @property
    def is_valid(self) -> bool:
        return 0 <= self.message_id < ID_END


# --- queries ----------------------------------------------------------------------------------------------------------


class Browse(Returns["MessageList"], frozen=True, tag=34):
    """List messages in any state, without leasing them, by id."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    after: int
    """Only ids above this one."""
    limit: int


class GetMessage(Returns["MessageList"], frozen=True, tag=35):
    """Get one message, in any state, as a list of one."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    message_id: int


class FindMessages(Returns["MessageList"], frozen=True, tag=36):
    """List the messages with the producer-assigned `key`, by id."""

    traits = Traits(Right.READ, Scope.QUEUE)

    queue: str
    key: str
    after: int
    """Only ids above this one."""
    limit: int


class GetHistory(Returns["MessageHistory"], frozen=True, tag=37):
    """Get the recorded history of a message."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    message_id: int


class ExplainMessage(Returns["Reasons"], frozen=True, tag=38):
    """Explain why a message is not being delivered."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    message_id: int


class GetSender(Returns["MessageSender"], frozen=True, tag=263):
    """Get the access key that sent a message, which may have moved to another queue."""

    traits = Traits(Right.LOOK, Scope.QUEUE)

    queue: str
    message_id: int
    successor: str = ""
    """A key that counts as the sender if it has succeeded the sender."""


class GetLifetimes(Returns["Lifetimes"], frozen=True, tag=293):
    """Get the lengths of messages' own times to live, whether running or suspended."""

    traits = Traits(Right.READ, Scope.QUEUE, level=LISTED_LIFETIMES_LEVEL)

    queue: str
    message_ids: list[int]


class AwaitCompletion(Returns["MessageStatus"], frozen=True, tag=56):
    """Wait up to `wait_ms` until a message is removed or dead-lettered, then return its status."""

    traits = Traits(Right.LOOK, Scope.QUEUE, waits=True)

    queue: str
    message_id: int
    """If 0, the last message that was sent with `key`."""
    key: str = ""
    wait_ms: int = 0
    sender: str = ""

    def awaited_id(self, outcome: MessageStatus) -> int | None:
        return None if outcome.is_end else outcome.message_id


class AwaitCompletions(Returns["MessageStatuses"], frozen=True, tag=360):
    """Wait as `AwaitCompletion` does for the first of several messages, then return their statuses."""

    traits = Traits(Right.LOOK, Scope.QUEUE, waits=True, level=MANY_COMPLETIONS_LEVEL)

    queue: str
    messages: list[int | str]
    """The id or the key of each."""
    wait_ms: int = 0
    sender: str = ""

    def awaited_id(self, outcome: MessageStatuses) -> int | None:
        first = outcome.statuses[0]
        return None if first is None or first.is_end else first.message_id


# --- outcomes ---------------------------------------------------------------------------------------------------------


class MessageInfo(msgspec.Struct, array_like=True, frozen=True):
    """The current state of a message."""

    message_id: int
    state: str
    """One of "ready", "leased", "delayed" and "dead"."""
    attempts: int
    sent_ms: Instant
    due_ms: Instant
    """When its lease or delay ends; 0 if it has neither."""
    last_ms: Instant = 0
    """When it was last delivered."""
    consumer: str = ""
    """The consumer of the last delivery."""
    about: MessageMetadata | None = None


class FinalState(msgspec.Struct, array_like=True, frozen=True):
    """How a message left its queue, as far as that is recorded."""

    what: str
    """One of "acked", "moved", "cancelled", "expired" and "dropped", or:

    - "purged": the queue was purged, unless the message had already been removed by then.
    - "forgotten": it was acked, or the record of another ending has expired.
    - "unborn": no message has had this id since the queue was created.
    """
    at_ms: Instant = 0
    """When it left the queue; 0 if unknown."""
    why: str = ""
    queue: str = ""
    """If it was moved, the last queue that it reached."""
    message_id: int = 0
    """Its id there."""
    state: str = ""
    """Its state there (as in `MessageInfo`), its final state there, or "deleted" if that queue was deleted."""


class MessageList(msgspec.Struct, array_like=True, frozen=True, tag=34):
    """Messages in order of id. Their bodies are in the accompanying block."""

    messages: list[MessageInfo]


class MessageWithTraceback(MessageList, frozen=True, tag=198):
    """The outcome of `GetMessage` for a message that has a traceback."""

    traceback: str


class MessageHistory(msgspec.Struct, array_like=True, frozen=True, tag=35):
    """Events of one message, the oldest first."""

    sent_ms: Instant
    here: bool
    """Whether the message is still in its queue."""
    events: list[Event]
    forgotten: int
    """The number of older events of its chunk that were dropped."""
    final_state: FinalState | None = None
    """The message's final state, if it has left the queue."""


class HistoryWithTraceback(MessageHistory, frozen=True, tag=199):
    """The history of a message that has a traceback.

    A gateway shows the traceback only to access keys that may read the message's body.
    """

    traceback: str = ""


class MessageStatus(msgspec.Struct, array_like=True, frozen=True, tag=56):
    """The current or final state of a message, and its consumer's note."""

    message_id: int
    state: str
    """As in `MessageInfo`; empty if the message has left the queue."""
    reason: str = ""
    """Why it was dead-lettered, if it is dead."""
    note: str | None = None
    final_state: FinalState | None = None
    """The message's final state, if it has left the queue."""

    @property
    def workflow(self) -> str:
        """The workflow as which it has continued, while that is stored."""
        return ""

    @property
    def is_end(self) -> bool:
        """Whether the message has left the queue or is dead, so that waiting can end."""
        return self.final_state is not None or self.state == "dead"


class ContinuedStatus(MessageStatus, frozen=True, tag=314):
    """The status of a message that has continued as a workflow."""

    workflow: str = ""


class MessageStatuses(msgspec.Struct, array_like=True, frozen=True, tag=360):
    """The statuses of one or more of the first messages of a query. None stands for a refusal."""

    statuses: list[MessageStatus | ContinuedStatus | None]


class MessageSender(msgspec.Struct, array_like=True, frozen=True, tag=263):
    """The id of the access key that sent a message; empty if it is not recorded, or the message is gone."""

    sender: str


class Reason(msgspec.Struct, array_like=True, frozen=True):
    """A reason why a message is not delivered."""

    code: str
    until_ms: Instant = 0
    """Until when the reason applies; 0 if unknown."""
    detail: str = ""
    """The consumer, group or limit that blocks the message."""


class Reasons(msgspec.Struct, array_like=True, frozen=True, tag=36):
    """Everything that currently blocks a message's delivery. If there are no reasons, it only waits for its turn."""

    state: str
    """As in `MessageInfo`."""
    reasons: list[Reason]


class Lifetimes(msgspec.Struct, array_like=True, frozen=True, tag=293):
    """The times to live by message id. A message without one is omitted. The result is undefined for a removed one."""

    ttls_ms: dict[int, int]


MessageOperation = ChangeMessage | CancelMessage
MessageQuery = (
    Browse
    | GetMessage
    | FindMessages
    | GetHistory
    | ExplainMessage
    | AwaitCompletion
    | AwaitCompletions
    | GetSender
    | GetLifetimes
)
MessageOutcome = (
    MessageList
    | MessageWithTraceback
    | MessageHistory
    | HistoryWithTraceback
    | Reasons
    | MessageStatus
    | ContinuedStatus
    | MessageStatuses
    | MessageSender
    | Lifetimes
)
