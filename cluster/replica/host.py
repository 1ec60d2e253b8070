"""What a `Replica` is given: the functions of the program that runs it, and the operator's settings."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from trimaran.cluster.metrics import ReplicaMetrics
from trimaran.cluster.network.wire import MemberChangeResponse
from trimaran.cluster.presence import Consumer
from trimaran.cluster.raft.messages import Message
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.scrub import ScrubCounters, ScrubSettings
from trimaran.storage.levels import LEVEL_MAX


@dataclass(kw_only=True, slots=True)
class ReplicaHost:
    """The program that runs a replica. It provides all input and output, so that a replica does no I/O itself."""

    post: Callable[[str, Message], None]
    """Sends a message to another replica. Only `cluster.replica.transaction` calls it."""
    answer: Callable[[object, list[bytes]], None]
    """Sends the parts of a frame of outcomes to a gateway."""
    monotonic: Callable[[], float]
    wall_ms: Callable[[], int]
    rng: random.Random
    answer_change: Callable[[object, MemberChangeResponse], None] = lambda gateway, response: None
    choose_cluster: Callable[[str | None], str | None] = lambda node: None
    """Returns the cluster ID that this blank replica adopts when it follows a node, or None."""
    on_conflict: Callable[[str, str], None] | None = None
    """Called with the name of a peer whose log conflicts with this replica's, and with the cause. If it is None, the
    `ConflictError` is raised instead.
    """
    is_last_entry: Callable[[bytes], bool] | None = None
    """For a replica that copies a shard for a split: returns whether an entry is the fence, at which the copy stops."""
    is_subscribed: Callable[[Consumer], bool] = lambda consumer: False
    """Returns whether a consumer counts as connected (`Presence.has`)."""
    is_announced: Callable[[Consumer], bool] = lambda consumer: False
    """Returns whether a gateway has reported a consumer as connected (`Presence.is_announced`)."""
    metrics: ReplicaMetrics = field(default_factory=ReplicaMetrics)
    """The process's metrics. They continue when the replica is replaced, and so do `scrub_counters`."""
    scrub_counters: ScrubCounters = field(default_factory=ScrubCounters)


NO_SCRUB = ScrubSettings(interval_ms=0)


@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaSettings:
    """The settings of one replica. `cluster.replica.levels` explains `level_max` and `auto_finish_upgrade`."""

    tuning: Tuning
    disk_reserve_bytes: int
    scrub: ScrubSettings = NO_SCRUB
    level_max: int = LEVEL_MAX
    auto_finish_upgrade: bool = False
