"""Publishing messages to a topic, and the outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.levels import LEVEL_MIN, NEEDED_QUEUES_LEVEL
from trimaran.storage.limits import DEDUP_BYTES_MAX, fits
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.traits import QueueLayout, Scope, send_traits
from trimaran.storage.options import Run
from trimaran.storage.records import Original, Routed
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
    return max(1, len(publish.runs)) * max(1, sum(len(target.wanted) for target in publish.targets or ()))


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

    @property
    def level_required_by_values(self) -> int:
        return max(super().level_required_by_values, NEEDED_QUEUES_LEVEL if self.skips_missing_queues else LEVEL_MIN)

    def without_optional_values(self) -> Publish:
        plain = super().without_optional_values()
        return msgspec.structs.replace(plain, skips_missing_queues=False) if self.skips_missing_queues else plain

    @property
    def is_valid(self) -> bool:
        return all(run.is_valid for run in self.runs) and all(fits(each, DEDUP_BYTES_MAX) for each in self.external_ids)


class Published(msgspec.Struct, array_like=True, frozen=True, tag=11):
    """The messages were published."""

    message_id: int
    """The id of the first message in the topic. The others have consecutive ids."""
    count: int
    at_ms: Instant
    """When they were published, by cluster time."""
    routed: list[Routed]
    """The destinations, in order of subscription. A message that is not listed reached no queue."""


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
