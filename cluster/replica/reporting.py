"""Describes a replica's engine and store for operators: its metrics, and its view of the members."""

from __future__ import annotations

from collections.abc import Container

from trimaran.cluster.metrics import PeerMetrics, ProcessMetrics, ReplicaMetrics, ShardMetrics
from trimaran.cluster.network.wire import MemberReport
from trimaran.cluster.raft.engine import Engine
from trimaran.storage.base.protocols import Store
from trimaran.storage.dates import read_calendar
from trimaran.storage.queries.summary import clock_ms, dead_lettered_count, queue_count


def shard_metrics(
    engine: Engine, store: Store, process: ProcessMetrics, counters: ReplicaMetrics, connected: Container[str]
) -> ShardMetrics:
    """Collect the current metrics. `connected` has the names of the connected replicas. Raises `DamageError`."""
    peers = {
        name: PeerMetrics(name in connected, engine.match_index(name), engine.snapshot_percent(name))
        for name in engine.membership.members
        if name != engine.name
    }
    return ShardMetrics(
        process,
        counters,
        peers,
        _role(engine),
        engine.first_index,
        engine.last_index,
        room_bytes=store.available_bytes(),
        queues=queue_count(store),
        given_up=dead_lettered_count(store),
        clock_ms=read_calendar(store).date_by_age(clock_ms(store)),
        taking_trouble=engine.snapshot_error is not None,
    )


def _role(engine: Engine) -> str:
    if engine.name in engine.membership.voters:
        return "leader" if engine.is_leader else "follower"
    return "learner" if engine.name in engine.membership.members else "none"


def member_reports(engine: Engine) -> list[MemberReport]:
    """Return the current members, with their replication progress if this replica is the leader."""
    voters = engine.membership.voters
    return [
        MemberReport(name, address, name in voters, engine.match_index(name), engine.snapshot_percent(name))
        for name, address in engine.membership.members.items()
    ]
