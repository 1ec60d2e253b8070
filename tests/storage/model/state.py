"""The data of the naive model: messages, queues and sessions, and the delivery order within a queue."""

import itertools
from collections import Counter
from dataclasses import dataclass, field
from fractions import Fraction

from tests.storage.model.activity import Activity
from tests.storage.model.filter_indexes import FilterIndex
from tests.storage.model.limits import Limit
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.options import Options
from trimaran.storage.records import DEAD, Counts, DeadLetterInfo, Origin
from trimaran.storage.settings import QueueSettings, Rate

Body = tuple[bytes, bytes]


PLAIN = Options()


@dataclass
class Message:
    message_id: int
    content: Body
    sent_ms: int
    options: Options = PLAIN
    grouped: bool = False
    rank: int = 9
    expires_ms: int = 0
    ttl_ms: int = 0
    """Its own time to live, from level 8 on. It is suspended while `expires_ms` is 0."""
    start_ms: int = 0
    """The start of its retention, if that is later than its send."""
    first_due_ms: int = 0
    """From level 12: the start of its age, if that is later than its send."""
    attempts: int = 0
    token: int = 0
    """The token of its current lease; 0 if it is not leased."""
    receipt: int = 0
    """The token of its last lease."""
    due_ms: int = 0
    date: tuple[int, int] = (0, 0)
    """From level 10: the `at` that it was last delayed until, and the `due_ms` that stands for it."""
    first_ms: int = 0
    last_ms: int = 0
    consumer: str = ""
    dead: DeadLetterInfo | None = None
    origin: Origin | None = None
    """From level 10: its identity before its first move."""
    redriven: int = 0
    ready_ms: int = 0
    """When it became ready, if that is later than its send."""
    topic: str = ""
    publish_id: int = 0
    requeued: bool = False
    """Whether it was released more than once."""
    unindexed: bool = False
    version: int = 0
    since: int = 0
    """The index of the log entry in which it arrived or was last edited."""
    seen: set[int] = field(default_factory=set)
    """The filter indexes that it has been matched against."""
    traceback: str = ""
    sender: str = ""

    def origin_in(self, queue: str) -> Origin:
        if self.origin is None and self.dead is not None and not self.redriven:
            return Origin(self.dead.queue, self.dead.message_id, self.dead.sent_ms)
        return self.origin or Origin(queue, self.message_id, self.sent_ms)

    def waits_for_retry(self, now_ms: int) -> bool:
        return self.state == "delayed" and self.due_ms > now_ms and self.ready_ms > 0

    @property
    def bytes(self) -> int:
        return len(self.content[0]) + len(self.content[1])

    @property
    def group(self) -> str:
        return self.options.group if self.grouped else ""

    @property
    def state(self) -> str:
        if self.token:
            return "leased"
        if self.due_ms == DEAD:
            return "dead"
        return "delayed" if self.due_ms else "ready"


@dataclass
class Bucket:
    """The state of a redrive's rate limit: the exact time up to which it is used up."""

    used_up_ms: Fraction = Fraction(0)

    def allows(self, rate: Rate | None, now_ms: int) -> bool:
        if rate is None:
            return True
        step_ms = Fraction(rate.per_ms, rate.messages)
        return self.used_up_ms <= now_ms + ((rate.burst or rate.messages) - 1) * step_ms

    def use(self, rate: Rate | None, now_ms: int) -> None:
        if rate is not None:
            self.used_up_ms = max(self.used_up_ms, Fraction(now_ms)) + Fraction(rate.per_ms, rate.messages)


@dataclass
class Queue:
    settings: QueueSettings
    created_ms: int
    next_id: int = 1
    messages: list[Message] = field(default_factory=list)
    changed_ms: int = 0
    owner: str = ""
    marks: dict[str, int] = field(default_factory=dict)
    """Groups that may be served, and their rank."""
    round: int = 0
    ungrouped_round: int = 0
    """The rank of the next turn of ungrouped messages."""
    limit: Limit = field(default_factory=Limit)
    group_limits: dict[str, Limit] = field(default_factory=dict)
    active: str = ""
    active_until_ms: int = 0
    dedups: dict[tuple[str, str], tuple[int, int]] = field(default_factory=dict)
    """(scope, dedup id or content digest) → (message id, expiry), oldest first."""
    successors: dict[int, list[tuple[str, int]]] = field(default_factory=dict)
    """By message id, the messages with the same dedup id that the transaction which removed it has sent."""
    filter_indexes: list[FilterIndex] = field(default_factory=list)
    indexing_step: int = 0
    throttle: tuple[int, int, str, str] | None = None
    """Until when nothing is delivered, and the message, the consumer and the reason of the nack that asked for it."""
    counts: Counts = field(default_factory=Counts)
    arrivals: Counter[str] = field(default_factory=Counter)
    departures: Counter[str] = field(default_factory=Counter)
    """The messages that have entered and left, by the causes of the queue's balance."""
    before_batch: Counter[str] = field(default_factory=Counter)
    """Its losses, dead letters and moves before its latest batch."""
    old_dead_id: int = 0
    ended: dict[int, tuple[str, int, str]] = field(default_factory=dict)
    """The final state of each removed message, with its time and reason."""
    skipped: list[range] = field(default_factory=list)
    """The ids that restores have skipped. Their final state is unknown."""
    acks_known_from_id: int = 0
    """Up to level 8, a restore forgets the acks of all messages before this one, even their later acks."""
    notes: dict[int, tuple[str, str]] = field(default_factory=dict)
    """Consumer notes and the senders of their messages, by message id, including those of removed messages."""
    had_key: dict[int, str] = field(default_factory=dict)
    """The producer-assigned keys of removed messages."""
    number: int = field(default_factory=itertools.count(1).__next__)
    """A unique number that distinguishes queues with the same name."""
    purged_ms: int = 0
    activity: Activity = field(default_factory=Activity)
    losses: list[tuple[int, int]] = field(default_factory=list)
    """For each message of the last series of losses, the count of acks and the time."""
    forwards: dict[int, tuple[int, Message, int]] = field(default_factory=dict)
    """Messages that were dead-lettered while a receipt was valid, by id: its token, the dead letter, until when."""
    former_delays: list[tuple[int, int]] = field(default_factory=list)
    """Retroactive changes of the delay that timers have yet to apply: the next id then, and the former delay."""
    lent_window_ms: int = 0
    """The deduplication window that the latest send has brought along."""

    @property
    def dedup_window_ms(self) -> int:
        return self.settings.dedup_window_ms or self.lent_window_ms

    def open_balance(self) -> None:
        """At the raise to level 13, only the net effect of the earlier moves is known, and every expiry seems final."""
        gain = self.arrivals.pop("moved_in", 0) - self.departures.pop("moved_out", 0)
        gain += self.counts.expired - self.departures["expired"]
        self.departures["expired"] = self.counts.expired
        (self.arrivals if gain > 0 else self.departures)["before_upgrade"] = abs(gain)

    @property
    def is_done(self) -> bool:
        return all(message.state == "dead" for message in self.messages)

    def begin_batch(self) -> None:
        counts = self.counts
        if not (counts.given_up or counts.expired or counts.cancelled or counts.dropped or counts.purged):
            return
        self.before_batch = self.departures + Counter(given_up=self.counts.given_up, moved_in=self.arrivals["moved_in"])
        del self.before_batch["acked"], self.before_batch["before_upgrade"]
        self.old_dead_id = self.next_id if self.count("dead") else 0

    def count(self, state: str) -> int:
        return sum(message.state == state for message in self.messages)

    @property
    def bytes(self) -> int:
        return sum(message.bytes for message in self.messages)

    @property
    def oldest_ms(self) -> int:
        return min((each.ready_ms or each.sent_ms for each in self.messages if each.state == "ready"), default=0)

    def excess(self, count: int) -> int:
        limit = self.settings.messages_max
        if not self.settings.count_only_ready:
            return len(self.messages) + count - limit if limit else 0
        ready = sum(message.state == "ready" for message in self.messages)
        return min(count, ready + count - limit) if limit else 0

    def has_capacity(self, count: int, size: int) -> bool:
        settings = self.settings
        too_many = self.excess(count) > 0
        return not too_many and not (settings.bytes_max and self.bytes + size > settings.bytes_max)

    @property
    def next_round(self) -> int:
        """The rank behind all waiting groups."""
        return max(self.round, 9) + 1

    # --- groups ---

    def of_group(self, group: str) -> list[Message]:
        return [message for message in self.messages if message.grouped and message.group == group]

    def servable(self, group: str, now_ms: int) -> list[Message]:
        """The messages of a group that may be delivered in one turn now, in order."""
        settings, mine = self.settings, self.of_group(group)
        leased = sum(message.state == "leased" for message in mine)
        found: list[Message] = []
        for message in mine:
            if message.state == "ready":
                found.append(message)
            elif settings.fifo and message.state != "dead":
                break
        if settings.group_concurrency_max:
            found = found[: max(0, settings.group_concurrency_max - leased)]
        return found[: min(len(found), self.group_limits.get(group, Limit()).allowed(settings.group_rate, now_ms))]

    def touch(self, group: str, now_ms: int) -> None:
        """Update a group's mark after a change."""
        if not self.servable(group, now_ms):
            self.marks.pop(group, None)
        elif group not in self.marks:
            self.marks[group] = self.next_round if self.settings.takes_turns else 9

    def next(self, now_ms: int, delivered: list[int]) -> list[Message]:
        """Return the next delivery: an ungrouped message or a turn. `delivered` has the ids that the rules chose."""
        ready = [message for message in self.messages if message.state == "ready" and not message.grouped]
        alone = [(0, 0, message) for message in in_delivery_order(ready, delivered)]
        turns = [(rank, turn) for group, rank in self.marks.items() if (turn := self.servable(group, now_ms))]
        in_groups = [(rank, turn[0].message_id, turn) for rank, turn in turns]
        if self.settings.fair and in_groups and alone:
            return (
                min(in_groups)[2] if self.ungrouped_round > min(in_groups)[0] else [message for _, _, message in alone]
            )
        if alone and (not in_groups or (alone[0][2].requeued and alone[0][2].message_id in delivered[:1])):
            return [alone[0][2]]
        return min(
            [(m.rank, m.message_id, [m]) for _, _, m in alone if not m.requeued] + in_groups, default=(0, 0, [])
        )[2]


def in_delivery_order(ready: list[Message], delivered: list[int]) -> list[Message]:
    """Sort ready messages for delivery. Requeued ones may appear anywhere, so they follow `delivered`."""
    requeued = {message.message_id: message for message in ready if message.requeued}
    others = sorted((message.rank, message.message_id, message) for message in ready if not message.requeued)
    found: list[Message] = []
    for message_id in delivered:
        if message_id in requeued:
            found.append(requeued.pop(message_id))
        elif others and others[0][1] == message_id:
            found.append(others.pop(0)[2])
        else:
            break
    return found + [message for _, _, message in others] + list(requeued.values())


@dataclass
class Session:
    last_seen_ms: int
    grace_until_ms: int | None = None
    below: int = 0
    outcomes: dict[int, Outcome] = field(default_factory=dict)


def rank(settings: QueueSettings, priority: int, sent_ms: int) -> int:
    """Return the rank: by strict priority, or the time at which an ageing message reaches top priority."""
    return sent_ms + (9 - priority) * settings.ageing_ms if settings.ageing_ms else 9 - priority
