"""Operations, queries and outcomes of single messages: change, cancel, browse and explain them."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import (
    HOLD_MS_MAX,
    ID_END,
    PRIORITY_MAX,
    PROPERTIES_BYTES_MAX,
    TIME_END_MS,
)
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.receive import MessageMetadata
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import Event

# --- operations -------------------------------------------------------------------------------------------------------


class ChangeMessage(Command[Done], frozen=True, tag=operation_tag):
    """Change a message that is not leased. → `Done`. -1 and None leave a field as it is."""

    queue: str
    message_id: int
    delay_ms: int = -1
    """Deliver it so long from now."""
    at_ms: int = -1
    """Deliver it then, by cluster time."""
    ttl_ms: int = -1
    """Keep it so long, from now or from when it is due; 0: as long as the queue says."""
    priority: int = -1
    properties: bytes | None = None

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return (
            0 <= self.message_id < ID_END
            and -1 <= self.delay_ms <= HOLD_MS_MAX
            and -1 <= self.ttl_ms <= HOLD_MS_MAX
            and -1 <= self.at_ms <= TIME_END_MS
            and -1 <= self.priority <= PRIORITY_MAX
            and len(self.properties or b"") <= PROPERTIES_BYTES_MAX
        )


class CancelMessage(Command[Done], frozen=True, tag=operation_tag):
    """Forget one message, in whatever state. Who holds it finds its receipt stale. → `Done`."""

    queue: str
    message_id: int

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return 0 <= self.message_id < ID_END


# --- queries ----------------------------------------------------------------------------------------------------------


class Browse(Returns["MessageList"], frozen=True, tag=operation_tag):
    """List messages in any state, without leasing them, by id. → `MessageList`."""

    queue: str
    after: int
    """Only ids above this one."""
    limit: int


class GetMessage(Returns["MessageList"], frozen=True, tag=operation_tag):
    """Show one message, whatever its state. → `MessageList` of one, or `Refused`."""

    queue: str
    message_id: int


class FindMessages(Returns["MessageList"], frozen=True, tag=operation_tag):
    """List messages that have the producer's own `key`, by id. → `MessageList`."""

    queue: str
    key: str
    after: int
    """Only ids above this one."""
    limit: int


class GetHistory(Returns["MessageHistory"], frozen=True, tag=operation_tag):
    """Tell what happened to a message, as far as it is kept. → `MessageHistory`."""

    queue: str
    message_id: int


class ExplainMessage(Returns["Reasons"], frozen=True, tag=operation_tag):
    """Explain why a message is not delivered now. → `Reasons`."""

    queue: str
    message_id: int


class AwaitCompletion(Returns["MessageStatus"], frozen=True, tag=operation_tag):
    """Tell how a message is once it is done, gone or given up; else as it is after `wait_ms`. → `MessageStatus`"""

    queue: str
    message_id: int
    """0: the last one that was sent with `key`."""
    key: str = ""
    wait_ms: int = 0


# --- outcomes ---------------------------------------------------------------------------------------------------------


class MessageInfo(msgspec.Struct, array_like=True, frozen=True):
    """A message as it is."""

    message_id: int
    state: str
    """One of "ready", "leased", "delayed" and "dead"."""
    attempts: int
    sent_ms: int
    due_ms: int
    """When its lease or delay ends, else 0."""
    last_ms: int = 0
    """When it was last delivered."""
    consumer: str = ""
    """Who got it then."""
    about: MessageMetadata | None = None


class FinalState(msgspec.Struct, array_like=True, frozen=True):
    """The end of a message that is not in its queue any more, as far as it is known."""

    what: str
    """It was "acked", "moved", "cancelled", "expired" or "dropped"; or "purged" with all that were there, if it had not
    gone before; "forgotten": it was acked, or ended otherwise longer ago than is kept; "unborn": no message has had its
    id since the queue was created."""
    at_ms: int = 0
    """When that was; 0: it is not known."""
    why: str = ""
    queue: str = ""
    """If it was moved: the queue in which it is now, or was."""
    message_id: int = 0
    """Its id there."""
    state: str = ""
    """Its state there, as in `MessageInfo`, or how it ended there; "deleted": the queue is no more."""


class MessageList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Messages in order of id. Their bodies are the block beside."""

    messages: list[MessageInfo]


class MessageHistory(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Events of one message, the oldest first."""

    sent_ms: int
    here: bool
    """Whether it still is in its queue."""
    events: list[Event]
    forgotten: int
    """So many older events of it and its neighbours are not kept any more."""
    fate: FinalState | None = None
    """The message's fate, if it is not there."""


class MessageStatus(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """How a message is, or what became of it, and what its consumer has left with it."""

    message_id: int
    state: str
    """As in `MessageInfo`; empty: it is not there any more."""
    reason: str = ""
    """Why it is dead."""
    note: str | None = None
    fate: FinalState | None = None
    """The message's fate, if it is not there."""

    @property
    def is_end(self) -> bool:
        """Whether there is nothing to wait for."""
        return self.fate is not None or self.state == "dead"


class Reason(msgspec.Struct, array_like=True, frozen=True):
    """A reason why a message is not delivered."""

    code: str
    until_ms: int = 0
    """Until when it holds; 0: unknown."""
    detail: str = ""
    """Who or what holds the message back."""


class Reasons(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """All that keeps a message from being delivered now; nothing: it is next in its turn."""

    state: str
    """As in `MessageInfo`."""
    reasons: list[Reason]


MessageOperation = ChangeMessage | CancelMessage
MessageQuery = Browse | GetMessage | FindMessages | GetHistory | ExplainMessage | AwaitCompletion
MessageOutcome = MessageList | MessageHistory | Reasons | MessageStatus
