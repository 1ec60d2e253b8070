"""Queries about push targets, and their outcomes. Only a gateway with the seal key can read the endpoints in them."""

from __future__ import annotations

import msgspec

from trimaran.storage.levels import PUSH_LEVEL
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.traits import Scope, Traits
from trimaran.storage.records.push import PushTarget
from trimaran.storage.rights import Right
from trimaran.storage.settings import Backoff


class GetPushTarget(Returns["PushTargetInfo"], frozen=True, tag=176):
    """Get a queue's target."""

    traits = Traits(PUSH_LEVEL, Right.LOOK, Scope.QUEUE)

    queue: str


class ListPushTargets(Returns["PushTargetList"], frozen=True, tag=177):
    """List targets by the name of their queue. A page has fewer than `limit` if their records are large."""

    traits = Traits(PUSH_LEVEL, Right.LOOK, Scope.ALL_SHARDS)

    after: str = ""
    limit: int = 250
    patterns: list[str] = []
    """Only names that match one of these (`storage.roles.matches`); if empty, all names."""


class ListHttpSubscriptions(Returns["PushTargetList"], frozen=True, tag=178):
    """List the targets of a topic's subscriptions, like `ListPushTargets`."""

    traits = Traits(PUSH_LEVEL, Right.LOOK, Scope.TOPIC)

    topic: str
    after: str = ""
    """Only queue names after this one."""
    limit: int = 250


class GetPushVersion(Returns["PushVersion"], frozen=True, tag=179):
    """Get a number that changes whenever a target of the shard is deleted or gets a new version."""

    traits = Traits(PUSH_LEVEL, Right.ADMINISTER, Scope.ONE_SHARD)


class PushTargetInfo(msgspec.Struct, array_like=True, frozen=True, tag=176):
    """A target, with the settings of its queue that a pusher needs."""

    target: PushTarget
    backoff: Backoff | None
    attempts_max: int
    keeps_history: bool


class PushTargetList(msgspec.Struct, array_like=True, frozen=True, tag=177):
    """Targets in the order of their queues' names."""

    targets: list[PushTargetInfo]


class PushVersion(msgspec.Struct, array_like=True, frozen=True, tag=179):
    """The outcome of `GetPushVersion`; 0 if the shard has never had a target."""

    version: int


PushQuery = GetPushTarget | ListPushTargets | ListHttpSubscriptions | GetPushVersion
PushQueryOutcome = PushTargetInfo | PushTargetList | PushVersion
