"""Copies: adds the messages of a publish to the queue of one subscription, or else to its dead-letter queue."""

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter

import msgspec

from trimaran.storage.levels import DEAD_COPIES_LEVEL, TOPIC_DEDUP_LEVEL
from trimaran.storage.limits import TOPIC_DEDUP_MS
from trimaran.storage.operations.publish import Target
from trimaran.storage.operations.refusals import QUEUE_NOT_FOUND, Refused
from trimaran.storage.options import Options
from trimaran.storage.records import Placed, Queue, Routed, Topic
from trimaran.storage.rules import dead_copies, dedup
from trimaran.storage.rules.batches import Batch, ParsedBlock, Source
from trimaran.storage.rules.dead_letters import Load
from trimaran.storage.rules.send import PlacedRun, place, place_unchecked
from trimaran.storage.subscription_queues import HELD_MARK
from trimaran.storage.work.unit_of_work import UnitOfWork


class Delivery(msgspec.Struct, frozen=True):
    """The messages of a publish for one queue, as the bitmap `wanted`. If it refuses them, they go to `fallback`.

    If `queue` is the subscription's dead-letter queue, `cause` is the code of the subscribed queue's refusal.
    """

    target: Target
    queue: str
    wanted: int
    fallback: str = ""
    cause: str = ""


class Forms(msgspec.Struct, frozen=True):
    """The block of a publish. The enveloped form of each message, if any, is `envelope_offset` positions later."""

    block: ParsedBlock
    envelope_offset: int
    batches: list[Batch]
    known: dict[tuple[int, int], int] = {}
    """A cache for `too_large`, by limit and shift, because many queues have the same limit."""
    known_runs: dict[int, list[Batch]] = {}
    """A cache for `runs`, because many queues get the same messages."""

    def runs(self, wanted: int) -> list[Batch]:
        """Return the runs of messages in the bitmap `wanted`, split at the boundaries of batches."""
        if wanted not in self.known_runs:
            self.known_runs[wanted] = list(_runs(self.batches, wanted))
        return self.known_runs[wanted]

    def shift(self, target: Target) -> int:
        """Return the position in the block at which the form that a subscription receives starts."""
        return self.envelope_offset if target.enveloped else 0

    def too_large(self, target: Target, queue: Queue) -> int:
        """Return the bitmap of the messages that are too large for a queue."""
        limit = queue.settings.body_bytes_max
        shift = self.shift(target)
        if self.block.largest <= limit:
            return 0
        if (limit, shift) not in self.known:
            sizes = enumerate(self.block.body_bytes[shift:])
            self.known[limit, shift] = sum(1 << position for position, size in sizes if size > limit)
        return self.known[limit, shift]


def _runs(batches: list[Batch], wanted: int) -> Iterator[Batch]:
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


def add_copies(work: UnitOfWork, topic: Topic, delivery: Delivery, forms: Forms) -> list[Routed] | Refused:
    """Add the messages of a delivery to its queue."""
    target = delivery.target
    queue = work.queue(delivery.queue)
    assert queue is not None, "the queue was found earlier in this publish"
    shift = forms.shift(target)
    source = Source(topic.name, topic.next_id - shift)
    runs = forms.runs(delivery.wanted)
    are_dead = bool(delivery.cause) and work.level >= DEAD_COPIES_LEVEL and queue.name != target.queue
    if are_dead and delivery.cause != QUEUE_NOT_FOUND:
        return _add_dead(work, topic, delivery, forms)
    batches = [Batch(run.first + shift, run.count, _options(topic, queue, run.options)) for run in runs]
    placement = place(work, queue, batches, forms.block, source, _window_ms(work, topic, queue))
    if isinstance(placement, Refused):
        position = placement.position - shift if placement.position else 0
        return msgspec.structs.replace(placement, queue=queue.name, position=position)
    if are_dead:
        dead_copies.mark_orphans(work, queue, placement.message_id, target.queue)
    return [Routed(target.subscription, queue.name, _placed(placement.runs, shift))]


def _add_dead(work: UnitOfWork, topic: Topic, delivery: Delivery, forms: Forms) -> list[Routed] | Refused:
    """Add copies as dead letters of the subscribed queue. Duplicates are reported with their ids in that queue."""
    target = delivery.target
    subscribed = work.queue(target.queue)
    queue = work.queue(delivery.queue)
    assert subscribed is not None, "the queue has just refused the copies"
    assert queue is not None, "the queue was found earlier in this publish"
    shift = forms.shift(target)
    batches = [Batch(run.first + shift, run.count, run.options) for run in forms.runs(delivery.wanted)]
    sizes = [*forms.block.sizes[batch.first : batch.first + batch.count] for batch in batches]
    if (refused := dead_copies.check_capacity(work, subscribed, queue, Load.of(sizes))) is not None:
        return msgspec.structs.replace(refused, queue=queue.name)
    source = Source(topic.name, topic.next_id - shift)
    placement = place_unchecked(work, subscribed, batches, forms.block, source, _window_ms(work, topic, subscribed))
    offset = queue.next_id - placement.message_id
    dead_copies.move_on(work, subscribed, placement.message_id, queue, delivery.cause)
    new = [
        msgspec.structs.replace(run, message_id=run.message_id + offset) for run in placement.runs if not run.duplicate
    ]
    duplicates = [run for run in placement.runs if run.duplicate]
    by_queue = (queue.name, new), (subscribed.name, duplicates)
    return [Routed(target.subscription, name, _placed(runs, shift)) for name, runs in by_queue if runs]


def _options(topic: Topic, queue: Queue, options: Options) -> Options:
    """Adapt message options to a destination queue.

    A queue that delivers by group ignores priorities. A plain queue does not get the groups of a fifo topic.
    """
    if options.priority and queue.settings.groups:
        options = msgspec.structs.replace(options, priority=0)
    if topic.fifo and not queue.settings.fifo and HELD_MARK not in queue.name:
        options = msgspec.structs.replace(options, group="")
    return options


def _window_ms(work: UnitOfWork, topic: Topic, queue: Queue) -> int:
    """Return the deduplication window of a queue that sets none."""
    # A fifo topic has compared the ids within its own scope. A queue compares them again only if it asks to.
    if not topic.fifo or queue.settings.dedup_by != "id":
        return dedup.default_window_ms(work)
    return TOPIC_DEDUP_MS if work.level < TOPIC_DEDUP_LEVEL and not queue.settings.fifo else 0


def _placed(runs: list[PlacedRun], shift: int) -> list[Placed]:
    placed: list[Placed] = []
    for run in runs:
        current = Placed(run.first - shift, run.count, run.message_id, run.duplicate)
        if placed and _is_continuation(placed[-1], current):
            placed[-1] = msgspec.structs.replace(placed[-1], count=placed[-1].count + current.count)
        else:
            placed.append(current)
    return placed


def _is_continuation(last: Placed, current: Placed) -> bool:
    follows = (last.first + last.count, last.message_id + last.count) == (current.first, current.message_id)
    return follows and last.duplicate == current.duplicate
