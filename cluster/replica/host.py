"""The inputs of a `Replica`: callbacks into the process that runs the replica, and the operator's settings."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from trimaran.cluster.metrics import ReplicaMetrics
from trimaran.cluster.network.wire import MemberChangeResponse
from trimaran.cluster.presence import Consumer
from trimaran.cluster.raft.messages import Message
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.scrub import ScrubCounters, ScrubSettings
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED
from trimaran.storage.records.key_record import KeyPolicy, KeyRecord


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
    """Returns the cluster ID that a replica without a cluster adopts, or None to adopt no ID.

    The argument names the node whose cluster the replica joins. It is None if the replica founds a new cluster.
    """
    on_conflict: Callable[[str, str], None] | None = None
    """Called when a peer's log conflicts with this replica's log. The arguments are the peer's name and the cause.

    If this field is None, the replica raises `ConflictError` instead.
    """
    is_last_entry: Callable[[bytes], bool] | None = None
    """For a replica that copies a shard in order to split it: returns whether a log entry is the last one to copy."""
    has_node_joined: Callable[[], bool] = lambda: True
    """Returns whether this node's replica of shard 0 has had a leader under this release (`cluster.replica.levels`)."""
    key_policy: Callable[[KeyRecord], KeyPolicy] = lambda applied: applied.policy
    """Returns the storage keys that the cluster refuses. The argument is the record that this replica has applied."""
    is_subscribed: Callable[[Consumer], bool] = lambda consumer: False
    """Returns whether a consumer is subscribed through a gateway that is responding (`Presence.has`)."""
    is_announced: Callable[[Consumer], bool] = lambda consumer: False
    """Returns whether a consumer is subscribed through any gateway, even one that has stopped responding."""
    metrics: ReplicaMetrics = field(default_factory=ReplicaMetrics)
    """The metrics of the process. Like `scrub_counters`, they keep their values when the `Replica` is rebuilt."""
    scrub_counters: ScrubCounters = field(default_factory=ScrubCounters)


NO_SCRUB = ScrubSettings(interval_ms=0)


@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaSettings:
    """The settings of one replica. `cluster.replica.levels` explains the levels and `auto_finish_upgrade`."""

    tuning: Tuning
    disk_reserve_bytes: int
    scrub: ScrubSettings = NO_SCRUB
    level_served: int = LEVEL_SERVED
    level_max: int = LEVEL_MAX
    auto_finish_upgrade: bool = False
