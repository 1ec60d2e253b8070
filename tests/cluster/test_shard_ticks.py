"""When a shard's process has a short tick, when a whole one, and when it turns to its sockets first."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from tests.api.test_serve import shard as shard_config
from tests.cluster.disk_cluster import DiskCluster
from trimaran.cluster.network.wire import LocalReadRequest, LocalReadResponse
from trimaran.cluster.raft.tuning import TICK_S
from trimaran.cluster.shard import Shard
from trimaran.node.config import load
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.block import encode_block
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.settings import QueueSettings

BLOCK = encode_block([(b"x", b"")])


@pytest.fixture
def ward(tmp_path: Path) -> Iterator[DiskCluster]:
    ward = DiskCluster(tmp_path)
    with patch("time.monotonic", lambda: ward.now_s):
        ward.start()
        ward.run_until(lambda: any(replica.report().serving for replica in ward.replicas.values()))
        ward.do(PutQueue("jobs", QueueSettings()))
        yield ward
        ward.close()


@pytest.fixture
def shard(ward: DiskCluster, tmp_path: Path) -> Iterator[Shard]:
    """The process around the leader, after a whole tick. The test is its loop."""
    with (
        patch("trimaran.cluster.shard.Lifecycle", return_value=ward.lifecycles[ward.leader]),
        patch("trimaran.cluster.shard.asyncio"),
        patch.object(Shard, "_check_members"),
        patch.object(Shard, "_follow_members"),
    ):
        (tmp_path / "node" / "shard-0").mkdir(parents=True)
        shard = Shard(shard_config(load({"data": str(tmp_path / "node")})))
        shard._tick()
        assert shard._wakeup_s > ward.now_s
        yield shard


def test_after_a_slow_sync_a_leader_hears_its_followers_before_it_misses_them(ward: DiskCluster, shard: Shard) -> None:
    leader = ward.replicas[ward.leader]
    commit = leader._store.commit

    def slowly(index: int) -> None:
        commit(index)
        ward._deliver()
        for name in ward.replicas.keys() - {leader.name}:
            ward._tick(name)  # their answers wait in the sockets
        ward.now_s += ward.tuning.election_min_s + TICK_S

    seq = ward.ask(Send("jobs", 1), BLOCK)
    with patch.object(leader._store, "commit", slowly):
        shard._tick()
    ward._deliver()
    shard._tick()
    assert leader.engine.is_leader
    assert isinstance(ward.answer(seq), Sent)


def test_damage_in_a_slow_short_tick_is_dealt_with_before_anything_arrives(ward: DiskCluster, shard: Shard) -> None:
    leader = ward.replicas[ward.leader]

    def badly(index: int) -> None:
        ward.now_s += TICK_S
        raise DamageError("a bad page")

    with patch.object(leader._store, "commit", badly):
        shard._tick()
    assert shard._lifecycle.counters.damages == 1


def test_local_reads_that_a_tick_has_left_are_answered_in_the_next(ward: DiskCluster, shard: Shard) -> None:
    gateway, read = Mock(), shard._lifecycle.read_local

    def slowly(question: LocalReadRequest) -> LocalReadResponse:
        ward.now_s += 1.1 * TICK_S
        return read(question)

    for number in (1, 2):
        shard._gateways._on_control_request(gateway, LocalReadRequest(number, GetQueue("jobs")))
    shard._tick_soon()
    with (
        patch.object(shard._lifecycle, "read_local", slowly),
        patch.object(shard._lifecycle, "next_wakeup", return_value=ward.now_s + 1),
    ):
        for answered in (1, 2):
            assert shard._scheduled
            shard._tick()
            assert gateway.send.call_count == answered
