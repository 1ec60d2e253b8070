"""Publishing: one entry sends a message to the queues of all matching subscriptions of a topic.

The bodies are stored in the log once, whatever the number of queues. A queue receives a message once, even if several
of its subscriptions match. A publish is atomic: if one queue refuses, no queue receives anything. A subscription
receives nothing if its queue is missing, or is fifo when the topic is not. If the subscription has a dead-letter queue,
messages that its queue refuses or cannot receive go there instead (`storage.rules.dead_copies`). If it has none and
needs its queue (`StrictSubscription`), the publish is refused.

The copies of a stopped subscription wait (`storage.rules.held_copies`); level 13 discards them. A subscription that is
stopped, or that no manager of the topic has declared, never refuses a publish. It misses the messages that its queues
cannot take, and counts them.

The leader determines which messages each subscription matches (`storage.filters.subscriptions`). If one of those
subscriptions has changed since, the publish is refused and the leader routes it again. A fifo topic discards duplicates
(`storage.rules.topic_dedup`).
"""

from collections import Counter
from collections.abc import Iterator

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.authorities import find_authority, interruption_under, of_route
from trimaran.storage.levels import BALANCES_LEVEL, HELD_COPIES_LEVEL
from trimaran.storage.limits import (
    PUBLISH_COPIES_MAX,
    PUBLISH_RUNS_MAX,
    ROUTES_MAX,
    ROUTES_MS,
)
from trimaran.storage.operations.publish import Publish, Published, PublishedWithRepeats, Target
from trimaran.storage.operations.refusals import (
    BODY_TOO_LARGE,
    COPIES_LIMIT,
    GROUP_REQUIRED,
    MALFORMED,
    QUEUE_NOT_FOUND,
    SETTINGS_CHANGED,
    SUBSCRIBED_QUEUE_MISSING,
    TARGETS_CHANGED,
    TOPIC_NOT_FOUND,
    Refused,
)
from trimaran.storage.records import Queue, Routed, Routes, Subscription, Topic
from trimaran.storage.records.authorities import Authority
from trimaran.storage.rules import held_copies, topic_dedup
from trimaran.storage.rules.batches import PLAIN, Batch, EntryBlock, batches_of, read_block
from trimaran.storage.rules.copies import Delivery, Forms, add_copies
from trimaran.storage.rules.topics import find_subscription, is_compatible, needs_queue
from trimaran.storage.rules.transactions import all_or_nothing
from trimaran.storage.subscription_queues import holding_queue
from trimaran.storage.work import holding_queues, topic_counts
from trimaran.storage.work.authorities import count_missed
from trimaran.storage.work.unit_of_work import UnitOfWork

_UNDECLARED = Authority(may_block=True)
"""Stands for the record of a subscription that no access key has declared."""


def publish(work: UnitOfWork, operation: Publish, bodies: EntryBlock) -> Published | Refused:
    """Send messages to the queues of all matching subscriptions."""
    topic = work.topic(operation.topic)
    count = operation.count
    if topic is None:
        return Refused(TOPIC_NOT_FOUND)
    if any(topic.labels.get(name, "") != value for name, value in operation.assumed_labels.items()):
        return Refused(SETTINGS_CHANGED)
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
    optional = stopped = set[str]()
    is_holding = False
    if work.state.first(keys.KEY_RIGHTS) is not None:
        targets, optional, stopped = _by_rights(work, topic, targets)
        is_holding = bool(stopped or work.state.first(keys.holding_key(holding_queue(topic.name, ""))))
    missed = Counter[str]()
    forms = Forms(block, count if operation.enveloped else 0, batches)
    repeats, new = topic_dedup.find_repeats(work, topic, operation, batches)
    repeated = sum(1 << repeat.position for repeat in repeats)

    def deliver() -> list[Routed] | Refused:
        routed: list[Routed] = []
        deliveries, stranded = _deliveries(work, topic, targets, forms, repeated)
        for each in stranded:
            if each.target.subscription in optional:
                missed[each.target.subscription] += each.wanted.bit_count()
            elif not operation.skips_missing_queues:
                return Refused(SUBSCRIBED_QUEUE_MISSING, detail=each.target.subscription, queue=each.queue)
        if sum([delivery.wanted.bit_count() for delivery in deliveries]) > PUBLISH_COPIES_MAX:
            return Refused(COPIES_LIMIT, PUBLISH_COPIES_MAX)
        if sum([len(forms.runs(delivery.wanted)) for delivery in deliveries]) > PUBLISH_RUNS_MAX:
            return Refused(COPIES_LIMIT, PUBLISH_RUNS_MAX)
        for delivery in _with_holding(work, topic, deliveries, stopped) if is_holding else deliveries:
            placed = add_copies(work, topic, delivery, forms)
            if isinstance(placed, Refused) and operation.is_combined:
                return placed
            if isinstance(placed, Refused) and delivery.fallback:
                diverted = Delivery(delivery.target, delivery.fallback, delivery.wanted, cause=placed.code)
                placed = add_copies(work, topic, diverted, forms)
            if not isinstance(placed, Refused):
                routed += placed
            elif delivery.target.subscription in optional:
                missed[delivery.target.subscription] += delivery.wanted.bit_count()
            else:
                return placed
        return routed

    is_one = len(targets) <= 1 and not is_holding and not any(target.dead_letter_queue for target in targets)
    routed = deliver() if is_one else all_or_nothing(work, deliver)
    if isinstance(routed, Refused):
        return routed
    for name, lost in missed.items():
        count_missed(work.state, f"subscription:{topic.name}:{name}", lost)
    if work.level >= BALANCES_LEVEL:
        topic_counts.add(work.state, topic.name, count, routed, repeated)
    outcome = Published(topic.next_id, count, work.now_ms, routed)
    if repeats:
        earlier = topic_dedup.routes_of_originals(work, topic, repeats, Routes(count, work.now_ms, routed))
        outcome = PublishedWithRepeats(topic.next_id, count, work.now_ms, routed + earlier, repeats)
    topic_dedup.remember(work, topic, new)
    _remember(work, topic, outcome)
    topic.next_id += count
    work.put_topic(topic)
    return outcome


def _by_rights(work: UnitOfWork, topic: Topic, targets: list[Target]) -> tuple[list[Target], set[str], set[str]]:
    """Return the targets that get copies, the names of those that may not refuse a publish, and of the stopped ones.

    Those come last, so that they do not take a message from another subscription of the same queue.
    """
    optional = set[str]()
    stopped = set[str]()
    served: list[Target] = []
    for target in targets:
        flow = of_route(topic.name, target.subscription, target.queue, target.dead_letter_queue)
        authority = find_authority(work.state, flow.resource) or _UNDECLARED
        if interruption_under(work.state, flow, authority) is None:
            served.append(target)
            if not authority.may_block:
                optional.add(target.subscription)
        elif work.level >= HELD_COPIES_LEVEL:
            served.append(target)
            optional.add(target.subscription)
            stopped.add(target.subscription)
    if optional:
        served.sort(key=lambda target: (target.subscription in stopped, target.subscription in optional))
    return served, optional, stopped


def _with_holding(work: UnitOfWork, topic: Topic, deliveries: list[Delivery], stopped: set[str]) -> Iterator[Delivery]:
    """Redirect deliveries to the holding queues of subscriptions that are stopped, or whose earlier copies still wait.

    A publish moves more of those earlier copies than it adds, so that a busy topic catches up.
    """
    for delivery in deliveries:
        subscription = delivery.target.subscription
        name = holding_queue(topic.name, subscription)
        if subscription in stopped:
            subscribed = _eligible_queue(work, topic, delivery.target.queue) or work.queue(delivery.queue)
            assert subscribed is not None, "the queue was found earlier in this publish"
            holding_queues.ensure(work, name, subscribed)
            yield Delivery(delivery.target, name, delivery.wanted)
        else:
            held_copies.deliver(work, name, delivery.wanted.bit_count() + 1)
            is_behind = delivery.queue == delivery.target.queue and work.queue(name) is not None
            yield msgspec.structs.replace(delivery, queue=name) if is_behind else delivery


def target_of(subscription: Subscription, wanted: list[tuple[int, int]]) -> Target:
    """Build the target for a subscription that matches these runs of a publish's messages."""
    name = subscription.name
    version = subscription.version
    queue = subscription.queue
    return Target(name, version, wanted, queue, subscription.enveloped, subscription.dead_letter_queue)


def current_targets(work: UnitOfWork, operation: Publish) -> list[Target] | None:
    """Return the targets whose subscriptions still exist, or None if one has changed since the leader matched it."""
    topic = work.topic(operation.topic)
    targets = operation.targets or []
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
    """Whether the runs, routing keys, external ids and targets of a publish agree with its message count."""
    count = operation.count
    return (
        sum(run.count for run in operation.runs) in (0, count)
        and len(operation.routing_keys) in (0, count)
        and len(operation.external_ids) in (0, count)
        and _are_within(operation.targets or [], count)
    )


def _are_within(targets: list[Target], count: int) -> bool:
    """Whether the runs of each target are within the publish and do not overlap."""
    for target in targets:
        end = 0
        for first, length in target.wanted:
            if not end <= first < first + length <= count:
                return False
            end = first + length
    return True


def _deliveries(
    work: UnitOfWork, topic: Topic, targets: list[Target], forms: Forms, repeated: int
) -> tuple[list[Delivery], list[Delivery]]:
    """List the deliveries of a publish, without the messages in the bitmap `repeated`.

    If several subscriptions route a message to the same queue, only the first one delivers it. The second list has
    the deliveries that have nowhere to go, because a needed queue is missing.
    """
    deliveries: list[Delivery] = []
    stranded: list[Delivery] = []
    taken: dict[str, int] = {}
    for target in targets:
        wanted = 0
        for first, count in target.wanted:
            wanted |= ((1 << count) - 1) << first
        wanted &= ~repeated
        queue = _eligible_queue(work, topic, target.queue)
        fallback = _eligible_queue(work, topic, target.dead_letter_queue)
        if queue is None and fallback is None and wanted and needs_queue(work, topic, target.subscription):
            stranded.append(Delivery(target, target.queue, wanted))
        refused = wanted
        if queue is not None:
            wanted &= ~taken.get(queue.name, 0)
            taken[queue.name] = taken.get(queue.name, 0) | wanted
            refused = 0 if fallback is None else wanted & forms.too_large(target, queue)
            if wanted & ~refused:
                fallback_name = "" if fallback is None else fallback.name
                deliveries.append(Delivery(target, queue.name, wanted & ~refused, fallback_name))
        if fallback is not None and refused:
            cause = QUEUE_NOT_FOUND if queue is None else BODY_TOO_LARGE
            deliveries.append(Delivery(target, fallback.name, refused, cause=cause))
    return deliveries, stranded


def _eligible_queue(work: UnitOfWork, topic: Topic, name: str) -> Queue | None:
    """Return the queue with this name if it is compatible with the topic."""
    queue = work.queue(name) if name else None
    return queue if queue is not None and is_compatible(topic, queue) else None


# --- routing records --------------------------------------------------------------------------------------------------


def _remember(work: UnitOfWork, topic: Topic, published: Published) -> None:
    if topic.routes >= ROUTES_MAX:
        oldest = work.state.first(keys.routes_prefix(topic.number))
        assert oldest is not None, "the count implies that a record exists"
        work.state.delete(oldest[0])
        topic.routes -= 1
    routes = Routes(published.count, published.at_ms, published.routed)
    work.state.put(keys.routes_key(topic.number, published.message_id), records.encode(routes))
    topic.routes += 1
    if not topic.routes_due_ms:
        _forget_at(work, topic, work.now_ms + ROUTES_MS)


def routes_due(work: UnitOfWork, name: str, steps_max: int) -> int:
    """Delete a topic's expired routing records. Returns the steps done."""
    topic = work.topic(name)
    assert topic is not None, "the timer is cancelled when its topic is deleted"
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
