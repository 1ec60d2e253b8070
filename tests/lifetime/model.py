"""The expected contents of a queue. One client uses each queue, one request at a time, so the model is exact.

Times are real (`Clocks.now_s`), except for those of the calendar. Each deadline is the earliest that the cluster may
use, because it is counted from before the request.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.lifetime.contents import Content
from tests.lifetime.violation import Violation

CLOCK_TOLERANCE_S = 2.0
"""How far cluster time may be from the wall clocks. It takes its start from clock readings that were in transit."""
OCCURRENCE_INTERVAL_S = 1
MISSED_S = 60
"""How late an occurrence may be before it is left out."""


@dataclass
class Message:
    content: Content
    sent_s: float
    due_s: float
    expires_s: float
    group: str = ""
    at_s: float = 0.0
    """The time of the calendar before which it must not be delivered."""
    leased_until_s: float = 0.0
    receipt: str = ""
    deliveries: int = 0
    is_uncertain: bool = False
    """Whether a request with an unknown outcome has stored or removed it."""

    def may_be_missing(self, now_s: float) -> bool:
        return self.is_uncertain or now_s > self.expires_s - CLOCK_TOLERANCE_S

    def is_surely_leased(self, now_s: float) -> bool:
        return now_s < self.leased_until_s - CLOCK_TOLERANCE_S


class Observed(NamedTuple):
    """A message in a response."""

    id: int
    content: Content
    receipt: str = ""


@dataclass
class WorkflowModel:
    """A chain of groups, which are called stages here."""

    path: str
    later_stages: list[list[Content]]
    results: dict[int, dict | None] = field(default_factory=dict)
    """The results of the current stage, by message id."""
    input: list[dict] = field(default_factory=list)


@dataclass
class TargetModel:
    """A push target. `seal_key` is the number of the key that has sealed it."""

    seal_key: int
    secret: str
    is_paused: bool
    old_secret: str = ""
    rotated_s: float = 0.0
    overlap_until_s: float = 0.0


@dataclass
class ScheduleModel:
    """A schedule with an interval that does not catch up. Its queue was last empty at the real time `emptied_s`."""

    emptied_s: float
    steps_back: int
    last_s: float = 0.0
    may_fail_until_s: float = 0.0
    """The time of the calendar until which the disks were full."""
    sent_s: set[float] = field(default_factory=set)

    def occurred(self, time_s: float, calendar_max_s: float, steps_back: int) -> None:
        """Check the next message. `steps_back` is the number of times that the wall clocks have stepped back."""
        previous_s = time_s - OCCURRENCE_INTERVAL_S
        if time_s > calendar_max_s + CLOCK_TOLERANCE_S:
            raise Violation(f"schedule: early: an occurrence came {time_s - calendar_max_s:.0f} s before its time")
        if time_s < self.last_s and steps_back > self.steps_back and time_s not in self.sent_s:
            self.steps_back, self.may_fail_until_s = steps_back, 0.0
        elif time_s <= self.last_s or time_s in self.sent_s:
            raise Violation(f"schedule: doubled: the occurrence {time_s:.0f} came after {self.last_s:.0f}")
        elif self.last_s:
            excused_until_s = max(calendar_max_s - MISSED_S, self.may_fail_until_s) + CLOCK_TOLERANCE_S
            if previous_s not in self.sent_s and previous_s > max(self.last_s, excused_until_s):
                raise Violation(f"schedule: lost: the occurrence {time_s:.0f} came next after {self.last_s:.0f}")
        self.last_s = time_s
        self.sent_s.add(time_s)


@dataclass
class QueueModel:
    name: str
    retention_s: float
    is_fifo: bool = False
    messages: dict[int, Message] = field(default_factory=dict)
    last_id: int = 0
    arriving: list[Message] = field(default_factory=list)
    """Messages whose ids are not known yet, because they come from a topic, from another queue or through SQS."""
    workflow: WorkflowModel | None = None
    target: TargetModel | None = None
    schedule: ScheduleModel | None = None

    def _violation(self, text: str) -> Violation:
        return Violation(f"queue {self.name}: {text}")

    def sent(self, message_id: int, message: Message) -> None:
        if message_id <= self.last_id:
            raise self._violation(f"id reused: a send returned {message_id} after {self.last_id}")
        self.messages[message_id], self.last_id = message, message_id

    def identify(self, listed: list[Observed]) -> None:
        """Give ids to the arriving messages that a listing shows."""
        for each in listed:
            if each.id > self.last_id:
                matches = [message for message in self.arriving if message.content == each.content]
                if not matches:
                    raise self._violation(
                        f"doubled: message {each.id}, {each.content}, was not sent or is stored twice"
                    )
                self.arriving.remove(matches[0])
                matches[0].is_uncertain = False
                self.sent(each.id, matches[0])

    def _known(self, observed: Observed) -> Message:
        message = self.messages.get(observed.id)
        if message is None:
            raise self._violation(f"doubled: message {observed.id}, {observed.content}, was removed or never sent")
        if message.content != observed.content:
            raise self._violation(f"altered: message {observed.id} was {message.content}, and is {observed.content}")
        return message

    def delivered(self, observed: Observed, leased_until_s: float, now_s: float) -> None:
        message = self._known(observed)
        if now_s < message.due_s - CLOCK_TOLERANCE_S:
            raise self._violation(f"early: message {observed.id} came {message.due_s - now_s:.0f} s before it was due")
        if message.is_surely_leased(now_s):
            remaining_s = message.leased_until_s - now_s
            raise self._violation(f"early: message {observed.id} came again {remaining_s:.0f} s before its lease ended")
        for earlier_id, earlier in self.messages.items():
            is_before = self.is_fifo and earlier_id < observed.id and earlier.group == message.group
            if is_before and not earlier.deliveries and not earlier.may_be_missing(now_s):
                raise self._violation(f"out of order: message {observed.id} came before {earlier_id} of its group")
        message.deliveries += 1
        message.leased_until_s, message.receipt = leased_until_s, observed.receipt

    def pushed(self, posts: list[tuple[Observed, bool]], now_s: float) -> None:
        """Check the requests that have emptied a FIFO queue, each with whether the endpoint accepted it."""
        newest: dict[str, int] = {}
        for observed, _ in posts:
            group = self._known(observed).group
            if observed.id < newest.get(group, 0):
                raise self._violation(f"out of order: message {observed.id} came after {newest[group]} of its group")
            newest[group] = observed.id
        for message_id in sorted(self.messages.keys() - {each.id for each, is_accepted in posts if is_accepted}):
            self.missing(message_id, now_s)
        self.messages.clear()

    def stale(self, message_id: int, now_s: float) -> None:
        """Note that a receipt was refused."""
        message = self.messages[message_id]
        if message.is_surely_leased(now_s):
            raise self._violation(f"early: the lease of message {message_id} ended before its time")
        message.leased_until_s, message.receipt = 0.0, ""

    def missing(self, message_id: int, now_s: float) -> None:
        """Note that the cluster does not have a message."""
        message = self.messages.pop(message_id)
        if not message.may_be_missing(now_s):
            age_s, left_s = now_s - message.sent_s, message.expires_s - now_s
            raise self._violation(
                f"lost: message {message_id}, {message.content}, is gone after {age_s:.0f} s, {left_s:.0f} s too soon"
            )

    def audit(self, listed: list[Observed], now_s: float) -> None:
        """Compare with a complete listing of the queue."""
        self.identify(listed)
        for each in listed:
            self._known(each)
        for message_id in sorted(self.messages.keys() - {each.id for each in listed}):
            self.missing(message_id, now_s)
        for message in self.arriving:
            if not message.may_be_missing(now_s):
                raise self._violation(f"lost: {message.content} was accepted, and never arrived")
