"""Publishing messages to a topic, and the outcome."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.limits import DEDUP_BYTES_MAX, fits
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.send import KEYS_PER_COST, SendKey, are_valid_keys
from trimaran.storage.operations.traits import QueueLayout, Scope, send_traits
from trimaran.storage.options import Run, append_runs
from trimaran.storage.records import Original, Placed, Routed
from trimaran.storage.rights import Right


class Target(msgspec.Struct, array_like=True, frozen=True):
    """A subscription that matches messages of a publish. Undocumented fields are copied from the subscription."""

    subscription: str
    version: int
    """The subscription's version when the leader matched it. Another version may match other messages."""
    wanted: list[tuple[int, int]]
    """The matching runs of messages, as (first position, count)."""
    queue: str = ""
    enveloped: bool = False
    dead_letter_queue: str = ""


def _cost_of_publish(publish: Publish, layout: QueueLayout) -> int:
    of_copies = max(1, len(publish.runs)) * max(1, sum(len(target.wanted) for target in publish.targets or ()))
    return of_copies + len(publish.keys) // KEYS_PER_COST


class Publish(Command["Published"], frozen=True, tag=19):
    """Send messages atomically to the queues of all matching subscriptions. The messages are in the item's block."""

    traits = send_traits(
        Right.SEND,
        Scope.TOPIC,
        cost=_cost_of_publish,
        message_count=lambda publish: publish.count * (1 + publish.enveloped),
    )

    topic: str
    count: int
    routing_keys: list[str] = []
    """One for each message, or an empty list if no message has a routing key."""
    runs: list[Run] = []
    """As in `Send`."""
    enveloped: bool = False
    """Whether the block has each message twice, raw and then enveloped. Enveloped subscriptions get the second form."""
    targets: list[Target] | None = None
    """Filled in by the leader. It alone matches patterns and filters, just as it alone stamps the time, so replicas
    need not agree on how to parse JSON.
    """
    version: int = -1
    """The topic's version when the leader computed `targets`."""
    external_ids: list[str] = []
    """The id that the gateway gave each message, such as the `MessageId` of SNS; empty if they have none. A fifo topic
    returns it for duplicates.
    """
    sender: str = ""
    skips_missing_queues: bool = False
    """Whether to succeed even if a subscription needs a queue that is missing, as SNS does."""
    keys: list[SendKey] = []
    """As in `Send`."""
    is_combined: bool = False
    """Whether it carries several requests. A queue that refuses their messages might accept those of some requests, so
    the publish is then refused, even if the subscription has a dead-letter queue or may miss messages.
    """
    assumed_labels: dict[str, str] = {}
    """The topic's labels on which the gateway has relied, with "" for an absent one. It is refused if one differs."""

    @property
    def shared_values(self) -> tuple[object, ...]:
        """The values that must be equal in publishes that are combined."""
        form = self.enveloped, not self.external_ids, self.skips_missing_queues
        return self.topic, self.sender, form, *self.assumed_labels.items()

    @property
    def is_valid(self) -> bool:
        if self.keys and not are_valid_keys(self.keys, self.count):
            return False
        return all(run.is_valid for run in self.runs) and all(fits(each, DEDUP_BYTES_MAX) for each in self.external_ids)


def combine(publishes: Sequence[Publish], keys: list[SendKey]) -> Publish:
    """Return one publish with the messages of several that have the same `shared_values`, in order."""
    routing_keys: list[str] = []
    runs: list[Run] = []
    external_ids: list[str] = []
    count = 0
    for each in publishes:
        routing_keys += each.routing_keys or [""] * each.count
        append_runs(runs, count, each.runs, each.count)
        external_ids += each.external_ids
        count += each.count
    return msgspec.structs.replace(
        publishes[0],
        count=count,
        routing_keys=routing_keys if any(routing_keys) else [],
        runs=runs,
        external_ids=external_ids,
        keys=keys,
        is_combined=True,
    )


class Published(msgspec.Struct, array_like=True, frozen=True, tag=11):
    """The messages were published."""

    message_id: int
    """The id of the first message in the topic. The others have consecutive ids."""
    count: int
    at_ms: Instant
    """When they were published, by cluster time."""
    routed: list[Routed]
    """The destinations, in order of subscription. A message that is not listed reached no queue."""

    def parts(self, places: Iterable[tuple[int, int]]) -> list[Published]:
        """Return the outcome of each request in a combined publish, given its first position and its message count."""
        bounds = [(first, first + count) for first, count in places]
        originals = originals_of(self)
        outcomes: list[Published] = []
        for (first, end), routed in zip(bounds, _split_routes(self.routed, bounds), strict=True):
            if originals and (
                own := [Repeat(at - first, originals[at]) for at in range(first, end) if at in originals]
            ):
                outcomes.append(PublishedWithRepeats(self.message_id + first, end - first, self.at_ms, routed, own))
            else:
                outcomes.append(Published(self.message_id + first, end - first, self.at_ms, routed))
        return outcomes


def _split_routes(routed: list[Routed], bounds: list[tuple[int, int]]) -> list[list[Routed]]:
    """Return the routes of each range of positions, counted from its start. The ranges ascend."""
    ends = [end for _, end in bounds]
    shares: list[list[Routed]] = [[] for _ in bounds]
    for route in routed:
        latest = -1
        for placed in route.placed:
            begin = placed.first
            stop = begin + placed.count
            for at in range(bisect_right(ends, begin), len(bounds)):
                first, end = bounds[at]
                if first >= stop:
                    break
                low = first if first > begin else begin  # cheaper than `max` and `min`
                high = end if end < stop else stop
                own = Placed(low - first, high - low, placed.message_id + low - begin, placed.duplicate)
                if at == latest:
                    shares[at][-1].placed.append(own)
                else:
                    shares[at].append(Routed(route.subscription, route.queue, [own]))
                    latest = at
    return shares


class Repeat(msgspec.Struct, array_like=True, frozen=True):
    """The message at `position` of a publish has the dedup id of an earlier one."""

    position: int
    original: Original


class PublishedWithRepeats(Published, frozen=True, tag=100):
    """The outcome of a publish in which a fifo topic recognised duplicates. Returned from level 8 on.

    The ids of the duplicates stay unused, and `routed` lists the copies of their originals as duplicates.
    """

    repeats: list[Repeat]


def originals_of(outcome: Published) -> dict[int, Original]:
    """Return the original of each duplicate in a publish, by position."""
    repeats = outcome.repeats if isinstance(outcome, PublishedWithRepeats) else []
    return {repeat.position: repeat.original for repeat in repeats}
