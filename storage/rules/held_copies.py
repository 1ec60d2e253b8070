"""Held copies: the messages that a stopped subscription has matched. From level 14 on.

They wait in the subscription's *holding queue*, which no client can name or list (`storage.subscription_queues`). That
queue has the limits, the lifetime and the quotas of the subscribed queue. It counts towards no limit on queues.

No stop is stored, so every operation that can end one starts a review of the holding queues that it may concern. The
review moves the copies of running subscriptions to their queues, oldest first. New copies line up behind them until
none is left.
"""

from itertools import islice

from msgspec.structs import replace

from trimaran.storage import keys
from trimaran.storage.authorities import interruption_of, of_subscription
from trimaran.storage.limits import HELD_RETRY_MS, TIMER_TURN_STEPS
from trimaran.storage.operations.authorities import Adopt
from trimaran.storage.operations.entry import Change
from trimaran.storage.operations.queues import DeleteQueue, PutQueue
from trimaran.storage.operations.topics import PutSubscription
from trimaran.storage.records import Queue, Subscription, Topic
from trimaran.storage.records.references import decode_reference
from trimaran.storage.references import is_index_complete
from trimaran.storage.rules.capacity import fit_or_evict
from trimaran.storage.rules.dead_copies import orphan_info
from trimaran.storage.rules.links import reachable_queue
from trimaran.storage.rules.moves import fitting_count, move
from trimaran.storage.rules.topics import find_subscription, is_compatible
from trimaran.storage.subscription_queues import HELD_MARK, MARK, holding_queue
from trimaran.storage.work import holding_queues
from trimaran.storage.work.segments import isolate, message_sizes
from trimaran.storage.work.unit_of_work import UnitOfWork


def start_review(work: UnitOfWork, operation: Change) -> None:
    """Review the holding queues that an operation may concern. Call this before the operation is applied."""
    if work.state.first(keys.HOLDING) is None:
        return
    if (resources := _concerned(work, operation)) is None or len(resources) > TIMER_TURN_STEPS:
        work.set_timer(work.now_ms, keys.TIMER_HELD_REVIEW, b"")
        return
    for kind, *names in (each.split(":") for each in resources):
        if kind == "subscription" and work.state.get(keys.holding_key(name := holding_queue(*names))) is not None:
            work.set_timer(work.now_ms, keys.TIMER_HELD, name.encode())


def _concerned(work: UnitOfWork, operation: Change) -> list[str] | None:
    """Return the resources that an operation may concern, or None if it may be any. A long list is cut short."""
    match operation:
        case PutSubscription():
            return [f"subscription:{operation.topic}:{operation.name}"]
        case Adopt(resource=resource) if MARK not in resource:
            return [resource]
        case PutQueue(queue=name) | DeleteQueue(queue=name) if MARK not in name and is_index_complete(work.state):
            found = islice(work.state.scan(keys.reference_key(f"queue:{name}", "subscription:")), TIMER_TURN_STEPS + 1)
            return [decode_reference(record).dependent.resource for _, record in found]
    return None


def review_due(work: UnitOfWork, start: bytes) -> None:
    """Set the timer of the next holding queue of a review."""
    if (found := work.state.first(keys.HOLDING, start)) is not None:
        name = found[0].removeprefix(keys.HOLDING)
        work.set_timer(work.now_ms, keys.TIMER_HELD, name)
        work.set_timer(work.now_ms, keys.TIMER_HELD_REVIEW, name + b"\0")


def deliver(work: UnitOfWork, name: str, steps_max: int) -> int:
    """Move copies from a holding queue if its subscription runs, and delete it once it is empty. Returns the steps."""
    held = work.queue(name)
    if held is None:
        return 0
    topic, subscription, target = _route(work, held)
    if target is not None:
        holding_queues.follow(work, held, target)
    if interruption_of(work.state, of_subscription(subscription)) is not None:
        return 0
    steps = 0
    while held.messages:
        if target is None:
            return steps
        if steps >= steps_max or not _move_oldest(work, topic, subscription, held, target):
            # All waiting timers of this queue meet at the next full period, so they do not multiply.
            later_ms = (work.now_ms // HELD_RETRY_MS + 1) * HELD_RETRY_MS
            work.set_timer(work.now_ms if steps >= steps_max else later_ms, keys.TIMER_HELD, name.encode())
            return steps
        steps += 1
    holding_queues.delete(work, name)
    return steps


def follow_lifetime(work: UnitOfWork, queue: Queue) -> None:
    """Update a holding queue before its copies expire. After a restore, their timer can come before the review."""
    if HELD_MARK in queue.name and (target := _route(work, queue)[2]) is not None:
        holding_queues.follow(work, queue, target)


def _route(work: UnitOfWork, held: Queue) -> tuple[Topic, Subscription, Queue | None]:
    """Return the topic and subscription of a holding queue, and the queue that would get a new copy."""
    topic_name, _, name = held.name.partition(HELD_MARK)
    topic = work.topic(topic_name)
    assert topic is not None, "a holding queue is deleted with its topic"
    subscription = find_subscription(work, topic, name)
    assert subscription is not None, "a holding queue is deleted with its subscription"
    queues = (reachable_queue(work, held, each) for each in (subscription.queue, subscription.dead_letter_queue))
    return topic, subscription, next((each for each in queues if each and is_compatible(topic, each)), None)


def _move_oldest(work: UnitOfWork, topic: Topic, subscription: Subscription, held: Queue, target: Queue) -> bool:
    """Move the oldest run of copies, or the part that fits. Returns False if `target` is full."""
    found = work.state.first(keys.chunk_prefix(held.number))
    assert found is not None, "the count implies that a chunk exists"
    with work.chunk(held, keys.read_u64(found[0][5:])) as chunk:
        segment = chunk.segments[0]
        sizes = message_sizes(chunk.record, segment.first, segment.count)
        count = segment.count
        if fit_or_evict(work, target, count, sum(sizes)) is not None:
            count = fitting_count(target, sizes)
            # An empty queue takes even a copy above its `bytes_max`, which would otherwise block all later ones.
            if not count and fit_or_evict(work, target, 1, sizes[0]) is not None and target.messages:
                return False
            isolate(chunk.segments, segment.first, segment.first + max(1, count))
        extras = chunk.record.extras
        assert extras is not None, "a copy names its topic"
        dead = None if target.name == subscription.queue else orphan_info(chunk, subscription.queue)
        if topic.fifo and not target.settings.fifo and dead is None:
            chunk.record.extras = replace(extras, group="")
        move(chunk, segment, target, dead)
        chunk.record.extras = extras
    return True
