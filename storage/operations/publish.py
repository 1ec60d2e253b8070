"""Publishing messages to a topic, and the outcome."""

from __future__ import annotations

import msgspec

from trimaran.storage.limits import DEDUP_BYTES_MAX, fits
from trimaran.storage.operations.command import Command
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.options import Run
from trimaran.storage.records import Original, Routed


class Target(msgspec.Struct, array_like=True, frozen=True):
    """A subscription that wants messages of a publish. Fields without a comment are the subscription's."""

    subscription: str
    version: int
    """The state in which it was looked at. In another it may want something else."""
    wanted: list[tuple[int, int]]
    """Runs of the publish's messages: the first one's position, and how many."""
    queue: str = ""
    enveloped: bool = False
    dead_letter_queue: str = ""


class Publish(Command["Published"], frozen=True, tag=operation_tag):
    """Send messages to every queue that is to have them, all or none. → `Published`. They are the item's block."""

    topic: str
    count: int
    routing_keys: list[str] = []
    """One for each message; none: all are empty."""
    runs: list[Run] = []
    """As of `Send`."""
    enveloped: bool = False
    """The block has the messages twice: subscriptions that are enveloped get the second form."""
    targets: list[Target] | None = None
    """For the leader to fill in. It matches patterns and filters, as it stamps the time, so that replicas need not
    agree on how to read JSON."""
    version: int = -1
    """The topic's, when the leader looked."""
    external_ids: list[str] = []
    """The id that the gateway gave each message, such as the `MessageId` of SNS; none: they have none. A fifo topic
    returns it for repeats. Needs level 8."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return all(run.is_valid for run in self.runs) and all(fits(each, DEDUP_BYTES_MAX) for each in self.external_ids)


class Published(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The messages were published."""

    message_id: int
    """The first one's id in the topic. Those that follow have the next ones."""
    count: int
    at_ms: int
    """When they were published, by cluster time."""
    routed: list[Routed]
    """Where they went, in order of subscription. One that is nowhere among it went nowhere."""


class Repeat(msgspec.Struct, array_like=True, frozen=True):
    """The message at `position` of a publish has the dedup id of an earlier one."""

    position: int
    original: Original


class PublishedWithRepeats(Published, frozen=True, tag=outcome_tag):
    """The same, where a fifo topic has recognised repeats. Their own ids stay unused, and `routed` lists the copies of
    their originals as duplicates. From level 8 on."""

    repeats: list[Repeat]


def originals_of(outcome: Published) -> dict[int, Original]:
    """The originals of the repeats in a publish, by position."""
    repeats = outcome.repeats if isinstance(outcome, PublishedWithRepeats) else []
    return {repeat.position: repeat.original for repeat in repeats}
