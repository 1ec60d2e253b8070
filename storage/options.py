"""Options of messages, and plans of schedules. Operations carry them, and records keep them."""

from __future__ import annotations

import re
from typing import Literal

import msgspec

from trimaran.storage.limits import (
    CONSUMER_BYTES_MAX,
    CRON_CHARACTERS_MAX,
    DEDUP_BYTES_MAX,
    GROUP_BYTES_MAX,
    HOLD_MS_MAX,
    KEY_BYTES_MAX,
    PRIORITY_MAX,
    ROUTING_CHARACTERS_MAX,
    SCHEDULE_EVERY_MS_MAX,
    SCHEDULE_EVERY_MS_MIN,
    SCHEDULE_MESSAGE_BYTES_MAX,
    TIME_END_MS,
    TIME_ZONE_CHARACTERS_MAX,
    fits,
)
from trimaran.storage.settings import QUEUE_NAME, TOPIC_NAME

SCHEDULE_NAME = re.compile(r"[A-Za-z0-9_-]{1,80}", re.ASCII)
"""Names of schedules: as those of queues, for the same reasons."""


class Options(msgspec.Struct, array_like=True, frozen=True):
    """Options of messages beyond body and properties."""

    priority: int = 0
    group: str = ""
    key: str = ""
    delay_ms: int = -1
    """How long they are held back; -1: as long as the queue says."""
    at_ms: int = 0
    """When they are delivered, by cluster time, instead of a delay; 0: there is none."""
    ttl_ms: int = 0
    """How long they are kept; 0: as long as the queue says."""
    dedup_id: str = ""
    schedule: str = ""
    """The schedule that sends them."""
    occurrence_ms: int = 0
    """The time of the schedule for which they are sent."""
    producer: str = ""
    """Who sends them."""
    unique: bool = False
    """While a message with the same key waits or is worked on, there is no other."""

    @property
    def is_valid(self) -> bool:
        """Whether the rules can work with its numbers and names."""
        return (
            0 <= self.priority <= PRIORITY_MAX
            and -1 <= self.delay_ms <= HOLD_MS_MAX
            and 0 <= self.at_ms <= TIME_END_MS
            and 0 <= self.ttl_ms <= HOLD_MS_MAX
            and fits(self.group, GROUP_BYTES_MAX)
            and fits(self.key, KEY_BYTES_MAX)
            and fits(self.dedup_id, DEDUP_BYTES_MAX)
            and fits(self.producer, CONSUMER_BYTES_MAX)
            and (bool(self.key) or not self.unique)
        )


class Plan(msgspec.Struct, array_like=True, frozen=True):
    """The times of a schedule, its message, and where that goes."""

    queue: str
    """Where the message goes; empty: it is published to the topic, with the routing key."""
    body: bytes
    properties: bytes = b""
    options: Options = Options()
    cron: str = ""
    """When it is sent, see `cluster.leader.cron`; empty: every `every_ms`."""
    every_ms: int = 0
    """0 where there is a `cron`."""
    time_zone: str = "UTC"
    overlap: Literal["allow", "skip"] = "allow"
    """Whether to send while the message of the time before is still in the queue."""
    catch_up: Literal["none", "one", "all"] = "one"
    """The rule for times that were missed: none are sent, or the last one, or all."""
    paused: bool = False
    """Nothing is sent."""
    topic: str = ""
    routing_key: str = ""

    @property
    def timing(self) -> tuple[str, int, str]:
        """Everything that its times follow from."""
        return self.cron, self.every_ms, self.time_zone

    @property
    def is_valid(self) -> bool:
        """Whether the rules can work with its numbers and names."""
        return (
            (QUEUE_NAME.fullmatch(self.queue) if self.queue else TOPIC_NAME.fullmatch(self.topic)) is not None
            and not (self.queue and (self.topic or self.routing_key))
            and not (self.topic and self.overlap == "skip")
            and len(self.routing_key) <= ROUTING_CHARACTERS_MAX
            and len(self.body) + len(self.properties) <= SCHEDULE_MESSAGE_BYTES_MAX
            and self.options.is_valid
            and not self.options.at_ms
            and (not self.every_ms if self.cron else SCHEDULE_EVERY_MS_MIN <= self.every_ms <= SCHEDULE_EVERY_MS_MAX)
            and fits(self.cron, CRON_CHARACTERS_MAX)
            and fits(self.time_zone, TIME_ZONE_CHARACTERS_MAX)
        )


class Run(msgspec.Struct, array_like=True, frozen=True):
    """Options of the next `count` messages of a send."""

    count: int
    options: Options

    @property
    def is_valid(self) -> bool:
        """Whether the rules can work with it."""
        return self.count > 0 and self.options.is_valid
