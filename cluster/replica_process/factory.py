"""Opens a replica's store and builds the replica, with the real disk, clocks and network."""

import random
import time
from collections.abc import Callable
from pathlib import Path

import structlog

from trimaran.cluster.metrics import ReplicaMetrics
from trimaran.cluster.presence import Presence
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.raft.messages import Message
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica.handshake import Handshake
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.identity import store_name
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.scrub import ScrubCounters, ScrubSettings
from trimaran.cluster.replica.shards.assignment import Assignment
from trimaran.cluster.replica_config import ReplicaConfig
from trimaran.cluster.replica_process.gateways import send_change, send_outcomes
from trimaran.cluster.runtime import machine_clock
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.held_files import HeldFiles

_log = structlog.get_logger()


class ReplicaFactory:
    """Creates the store and the replica: at startup, and again after each snapshot or repair."""

    def __init__(
        self,
        config: ReplicaConfig,
        assignment: Assignment,
        *,
        tuning: Tuning,
        keys: list[StorageKey],
        held_files: HeldFiles,
        metrics: ReplicaMetrics,
        handshake: Handshake,
        presence: Presence,
        post: Callable[[str, Message], None],
    ) -> None:
        """`post(node, message)` sends a message to another replica."""
        self._config = config
        self._assignment = assignment
        self._tuning = tuning
        self._keys = keys
        self._held_files = held_files
        self._metrics = metrics
        self._handshake = handshake
        self._presence = presence
        self._post = post

    def open_store(self) -> DiskStore:
        """Open the store, and let the `Assignment` prepare it for the shard that this replica belongs to."""
        return self._assignment.open_store(self._open_directory)

    def _open_directory(self) -> DiskStore:
        config = self._config
        return DiskStore(
            Path(config.directory),
            bytes_max=config.store_bytes_max,
            reserve_bytes=config.disk_reserve_bytes,
            identity=store_name(config.shard, self._assignment.name, config.cluster),
            keys=self._keys,
            on_migration=_log_migration,
            on_migration_progress=_log_migration_progress,
            on_checkpoint=self._metrics.saves.observe,
            held=self._held_files,
        )

    def create_replica(
        self, membership: Membership, store: DiskStore, counters: ScrubCounters, damage: str | None
    ) -> Replica:
        """Build a replica on an open store. `damage` describes known damage to the store, or is None."""
        config = self._config
        host = ReplicaHost(
            post=self._post,
            answer=send_outcomes,
            monotonic=time.monotonic,
            wall_ms=lambda: time.time_ns() // 1_000_000,
            rng=random.Random(),
            choose_cluster=self._handshake.join_cluster,
            on_conflict=self._handshake.on_conflict,
            answer_change=send_change,
            scrub_counters=counters,
            metrics=self._metrics,
            is_last_entry=self._assignment.is_last_entry,
            has_node_joined=self._assignment.has_node_joined,
            key_policy=self._assignment.key_policy,
            is_subscribed=self._presence.has,
            is_announced=self._presence.is_announced,
        )
        settings = ReplicaSettings(
            tuning=self._tuning,
            disk_reserve_bytes=config.disk_reserve_bytes,
            scrub=ScrubSettings(config.scrub_interval_ms, config.scrub_bytes_per_s),
            auto_finish_upgrade=config.auto_finish_upgrade,
        )
        return Replica(
            self._assignment.name,
            membership.members,
            store,
            host,
            settings,
            cluster=membership.cluster,
            damage=damage,
            clock=_new_clock(),
        )


def _new_clock() -> ClusterClock:
    boot_id = machine_clock.boot_id()
    return ClusterClock(machine_clock.uptime_s, boot_id=boot_id, is_synchronized=machine_clock.is_synchronized)


def _log_migration(from_format: int, to_format: int) -> None:
    _log.info("migrating the store", from_format=from_format, to_format=to_format)


def _log_migration_progress(copied_bytes: int, of_bytes: int) -> None:
    _log.info("store migration progress", copied_bytes=copied_bytes, of_bytes=of_bytes)
