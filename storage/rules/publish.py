"""Publishing: a message goes to the queues of all subscriptions of a topic that want it, in one entry.

The bodies lie in the log once, whatever the number of queues. A queue gets a message once, even if several of its
subscriptions want it. Either all queues get theirs, or, when one refuses, none does. A subscription whose queue is
missing, or is fifo when the topic is not, takes nothing. What a subscription's queue refuses or misses goes to its
dead-letter queue, if it has one. Which messages a subscription wants was found out by the leader
(`storage.filters.subscriptions`). Should one of them have been changed since, the publish is refused, and the leader
looks again. A fifo topic holds back repeats (`storage.rules.topic_dedup`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.limits import (
    PUBLISH_COPIES_MAX,
    PUBLISH_RUNS_MAX,
    ROUTES_MAX,
    ROUTES_MS,
    TOPIC_DEDUP_MS,
)
from trimaran.storage.operations.publish import Publish, Published, PublishedWithRepeats, Target
from trimaran.storage.operations.refusals import (
    COPIES_LIMIT,
    GROUP_REQUIRED,
    MALFORMED,
    TARGETS_CHANGED,
    TOPIC_NOT_FOUND,
    Refused,
)
from trimaran.storage.options import Options
from trimaran.storage.records import Placed, Queue, Routed, Routes, Subscription, Topic
from trimaran.storage.rules import topic_dedup
from trimaran.storage.rules.batches import PLAIN, Batch, EntryBlock, ParsedBlock, Source, batches_of, read_block
from trimaran.storage.rules.send import place
from trimaran.storage.rules.topics import find_subscription, is_compatible
from trimaran.storage.rules.transactions import all_or_nothing
from trimaran.storage.work.unit_of_work import UnitOfWork


@dataclass(frozen=True, slots=True)
class _Delivery:
    """Messages of the publish, a bit for each in `wanted`, for a queue. What it refuses goes to `fallback`, if any."""

    target: Target
    queue: str
    wanted: int
    fallback: str = ""


def publish(work: UnitOfWork, operation: Publish, bodies: EntryBlock) -> Published | Refused:
    """Send messages to every queue that is to have them."""
    topic, count = work.topic(operation.topic), operation.count
    if topic is None:
        return Refused(TOPIC_NOT_FOUND)
    block = read_block(bodies, count * (1 + operation.enveloped))
    if block is None or operation.targets is None or not _is_consistent(operation):
        return Refused(MALFORMED)
    batches = batches_of(operation.runs) if operation.runs else [Batch(0, count, PLAIN)]
    if topic.fifo:
        for batch in batches:
            if not batch.options.group:
                return Refused(GROUP_REQUIRED, 0, batch.first)
    targets = current_targets(work, operation)
    if targets is None:
        return Refused(TARGETS_CHANGED)
    forms = _Forms(block, count if operation.enveloped else 0, {})
    repeats, new = topic_dedup.find_repeats(work, topic, operation, batches)
    repeated = sum(1 << repeat.position for repeat in repeats)

    def deliver() -> list[Routed] | Refused:
        routed: list[Routed] = []
        deliveries = _deliveries(work, topic, targets, forms, repeated)
        if sum(delivery.wanted.bit_count() for delivery in deliveries) > PUBLISH_COPIES_MAX:
            return Refused(COPIES_LIMIT, PUBLISH_COPIES_MAX)
        if sum(len(list(_runs(batches, delivery.wanted))) for delivery in deliveries) > PUBLISH_RUNS_MAX:
            return Refused(COPIES_LIMIT, PUBLISH_RUNS_MAX)
        for delivery in deliveries:
            queue, placed = delivery.queue, _place(work, topic, delivery, delivery.queue, batches, forms)
            if isinstance(placed, Refused) and delivery.fallback:
                queue, placed = delivery.fallback, _place(work, topic, delivery, delivery.fallback, batches, forms)
            if isinstance(placed, Refused):
                return placed
            routed.append(Routed(delivery.target.subscription, queue, placed))
        return routed

    is_one = len(targets) <= 1 and not any(target.dead_letter_queue for target in targets)
    routed = deliver() if is_one else all_or_nothing(work, deliver)
    if isinstance(routed, Refused):
        return routed
    outcome = Published(topic.next_id, count, work.now_ms, routed)
    if repeats:
        earlier = topic_dedup.routes_of_originals(work, topic, repeats, Routes(count, work.now_ms, routed))
        outcome = PublishedWithRepeats(topic.next_id, count, work.now_ms, routed + earlier, repeats)
    topic_dedup.remember(work, topic, new)
    _remember(work, topic, outcome)
    topic.next_id += count
    work.put_topic(topic)
    return outcome


def target_of(subscription: Subscription, wanted: list[tuple[int, int]]) -> Target:
    """Make a target of a subscription that wants these runs of a publish's messages."""
    name, version, queue = subscription.name, subscription.version, subscription.queue
    return Target(name, version, wanted, queue, subscription.enveloped, subscription.dead_letter_queue)


def current_targets(work: UnitOfWork, operation: Publish) -> list[Target] | None:
    """The targets of a publish whose subscriptions are still there. None: one has changed since the leader looked."""
    topic, targets = work.topic(operation.topic), operation.targets or []
    if topic is None or topic.version == operation.version:
        return targets
    remaining: list[Target] = []
    for target in targets:
        found = find_subscription(work, topic, target.subscription)
        if found is not None:
            if found.version != target.version:
                return None
            remaining.append(target_of(found, target.wanted))
    return remaining


def _is_consistent(operation: Publish) -> bool:
    """Whether runs, routing keys and targets of a publish are for as many messages as it has."""
    count = operation.count
    return (
        sum(run.count for run in operation.runs) in (0, count)
        and len(operation.routing_keys) in (0, count)
        and len(operation.external_ids) in (0, count)
        and all(_is_within(target, count) for target in operation.targets or [])
    )


def _is_within(target: Target, count: int) -> bool:
    """Whether a target wants messages there are, each once."""
    bounds = [(first, first + length) for first, length in target.wanted]
    return (
        all(0 <= first < end <= count for first, end in bounds)
        and all(end <= later for (_, end), (later, _) in pairwise(bounds))
    )  # fmt: skip


class _Forms(NamedTuple):
    """The block of a publish. The second forms of its messages, if it has them, lie `envelope_offset` the first."""

    block: ParsedBlock
    envelope_offset: int
    known: dict[tuple[int, int], int]
    """Messages that are too large, by limit and shift: many queues have the same."""

    def shift(self, target: Target) -> int:
        """The distance from the first forms to those that a subscription gets."""
        return self.envelope_offset if target.enveloped else 0

    def too_large(self, target: Target, queue: Queue) -> int:
        """The messages that are too large for a queue, a bit for each."""
        limit, shift = queue.settings.body_bytes_max, self.shift(target)
        if self.block.largest <= limit:
            return 0
        if (limit, shift) not in self.known:
            sizes = enumerate(self.block.body_bytes[shift:])
            self.known[limit, shift] = sum(1 << position for position, size in sizes if size > limit)
        return self.known[limit, shift]


def _deliveries(work: UnitOfWork, topic: Topic, targets: list[Target], forms: _Forms, repeated: int) -> list[_Delivery]:
    """List what goes where, without the `repeated` messages (a bit for each). A queue that several subscriptions lead
    to gets each message once, by the first."""
    deliveries: list[_Delivery] = []
    taken: dict[str, int] = {}
    for target in targets:
        wanted = sum(((1 << count) - 1) << first for first, count in target.wanted) & ~repeated
        queue, fallback = (_eligible_queue(work, topic, name) for name in (target.queue, target.dead_letter_queue))
        refused = wanted
        if queue is not None:
            wanted &= ~taken.get(queue.name, 0)
            taken[queue.name] = taken.get(queue.name, 0) | wanted
            refused = 0 if fallback is None else wanted & forms.too_large(target, queue)
            if wanted & ~refused:
                fallback_name = "" if fallback is None else fallback.name
                deliveries.append(_Delivery(target, queue.name, wanted & ~refused, fallback_name))
        if fallback is not None and refused:
            deliveries.append(_Delivery(target, fallback.name, refused))
    return deliveries


def _eligible_queue(work: UnitOfWork, topic: Topic, name: str) -> Queue | None:
    """The queue of this name, if it may take the topic's messages."""
    queue = work.queue(name) if name else None
    return queue if queue is not None and is_compatible(topic, queue) else None


def _runs(batches: list[Batch], wanted: int) -> Iterator[Batch]:
    """The runs of wanted messages, lot by lot."""
    position = 0
    while wanted:
        skipped = (wanted & -wanted).bit_length() - 1
        wanted >>= skipped
        position += skipped
        batch = batches[bisect_right(batches, position, key=attrgetter("first")) - 1]
        count = min((~wanted & wanted + 1).bit_length() - 1, batch.first + batch.count - position)
        yield Batch(position, count, batch.options)
        wanted >>= count
        position += count


def _options(topic: Topic, queue: Queue, options: Options) -> Options:
    """The options of messages in a queue. Where groups decide the order, priorities do not count; a queue that is not
    fifo gets no groups of a topic that is."""
    if options.priority and queue.settings.groups:
        options = msgspec.structs.replace(options, priority=0)
    if topic.fifo and not queue.settings.fifo:
        options = msgspec.structs.replace(options, group="")
    return options


def _place(
    work: UnitOfWork, topic: Topic, delivery: _Delivery, name: str, batches: list[Batch], forms: _Forms
) -> list[Placed] | Refused:
    """Put a delivery into the queue of this name."""
    queue, shift = work.queue(name), forms.shift(delivery.target)
    assert queue is not None, "it was there a moment ago"
    runs = _runs(batches, delivery.wanted)
    shifted = [Batch(run.first + shift, run.count, _options(topic, queue, run.options)) for run in runs]
    window_ms = TOPIC_DEDUP_MS if work.level < 8 and topic.fifo and not queue.settings.fifo else 0
    placement = place(work, queue, shifted, forms.block, Source(topic.name, topic.next_id - shift, window_ms))
    if isinstance(placement, Refused):
        position = placement.position - shift if placement.position else 0
        return msgspec.structs.replace(placement, queue=name, position=position)
    placed: list[Placed] = []
    for run in placement.runs:
        current = Placed(run.first - shift, run.count, run.message_id, run.duplicate)
        if placed and _is_continuation(placed[-1], current):
            placed[-1] = msgspec.structs.replace(placed[-1], count=placed[-1].count + current.count)
        else:
            placed.append(current)
    return placed


def _is_continuation(last: Placed, current: Placed) -> bool:
    follows = (last.first + last.count, last.message_id + last.count) == (current.first, current.message_id)
    return follows and last.duplicate == current.duplicate


# --- where messages went ----------------------------------------------------------------------------------------------


def _remember(work: UnitOfWork, topic: Topic, published: Published) -> None:
    if topic.routes >= ROUTES_MAX:
        oldest = work.state.first(keys.routes_prefix(topic.number))
        assert oldest is not None, "what is counted is there"
        work.state.delete(oldest[0])
        topic.routes -= 1
    routes = Routes(published.count, published.at_ms, published.routed)
    work.state.put(keys.routes_key(topic.number, published.message_id), records.encode(routes))
    topic.routes += 1
    if not topic.routes_due_ms:
        _forget_at(work, topic, work.now_ms + ROUTES_MS)


def routes_due(work: UnitOfWork, name: str, steps_max: int) -> int:
    """Forget where messages went that were published long ago. Returns the steps done."""
    topic = work.topic(name)
    assert topic is not None, "the timer goes with the topic"
    topic.routes_due_ms = 0
    steps = 0
    while (oldest := work.state.first(keys.routes_prefix(topic.number))) is not None:
        due_ms = records.decode_routes(oldest[1]).at_ms + ROUTES_MS
        if due_ms > work.now_ms or steps == steps_max:
            _forget_at(work, topic, due_ms)
            break
        work.state.delete(oldest[0])
        topic.routes -= 1
        steps += 1
    work.put_topic(topic)
    return steps


def _forget_at(work: UnitOfWork, topic: Topic, due_ms: int) -> None:
    topic.routes_due_ms = due_ms
    work.set_timer(due_ms, keys.TIMER_ROUTES, topic.name.encode())
