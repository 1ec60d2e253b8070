"""How a shard process chooses between a short tick, a full tick, and reading its sockets first."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from tests.api.test_serve import shard as shard_config
from tests.cluster.disk_cluster import DiskCluster
from trimaran.cluster.network.wire import GatewayHeartbeat, LocalReadRequest, LocalReadResponse
from trimaran.cluster.raft.tuning import TICK_S
from trimaran.cluster.replica_process import PAUSE_S, STALL_S, ReplicaProcess
from trimaran.node.config_loading import load
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.block import encode_block
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.settings import QueueSettings

BLOCK = encode_block([(b"x", b"")])


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DiskCluster]:
    cluster = DiskCluster(tmp_path)
    with patch("time.monotonic", lambda: cluster.now_s):
        cluster.start()
        cluster.run_until(lambda: any(replica.report().serving for replica in cluster.replicas.values()))
        cluster.do(PutQueue("jobs", QueueSettings()))
        yield cluster
        cluster.close()


@pytest.fixture
def shard(cluster: DiskCluster, tmp_path: Path) -> Iterator[ReplicaProcess]:
    """The leader's shard process, after a full tick. The test acts as its event loop."""
    with (
        patch("trimaran.cluster.replica_process.Lifecycle", return_value=cluster.lifecycles[cluster.leader]),
        patch("trimaran.cluster.replica_process.asyncio"),
        patch.object(ReplicaProcess, "_check_members"),
        patch.object(ReplicaProcess, "_follow_members"),
    ):
        (tmp_path / "node" / "shard-0").mkdir(parents=True)
        shard = ReplicaProcess(shard_config(load({"data": str(tmp_path / "node")})))
        shard._tick()
        assert shard._wakeup_s > cluster.now_s
        yield shard


def test_leader_reads_responses_after_a_slow_fsync_before_timing_out_followers(
    cluster: DiskCluster, shard: ReplicaProcess
) -> None:
    leader = cluster.replicas[cluster.leader]
    commit = leader._store.commit

    def slowly(index: int) -> None:
        commit(index)
        cluster._deliver()
        for name in cluster.replicas.keys() - {leader.name}:
            cluster._tick(name)  # their responses stay in the sockets
        cluster.now_s += cluster.tuning.election_min_s + TICK_S

    seq = cluster.ask(Send("jobs", 1), BLOCK)
    with patch.object(leader._store, "commit", slowly):
        shard._tick()
    cluster._deliver()
    shard._tick()
    assert leader.engine.is_leader
    assert isinstance(cluster.answer(seq), Sent)


@pytest.mark.parametrize("is_full_tick_due", [False, True])
def test_request_that_arrives_while_the_leader_responds_joins_the_next_entry(
    cluster: DiskCluster, shard: ReplicaProcess, is_full_tick_due: bool
) -> None:
    engine = cluster.replicas[cluster.leader].engine

    def acknowledge() -> None:
        cluster._deliver()
        for name in cluster.replicas.keys() - {engine.name}:
            cluster._tick(name)
        cluster._deliver()

    first = cluster.ask(Send("jobs", 1), BLOCK)
    shard._tick()
    lingering = cluster.ask(Send("jobs", 1), BLOCK)
    acknowledge()
    if is_full_tick_due:
        shard._tick_soon()
    shard._tick()
    assert isinstance(cluster.answer(first), Sent)
    assert shard._scheduled
    late = cluster.ask(Send("jobs", 1), BLOCK)
    shard._tick()
    acknowledge()
    shard._tick()
    assert [type(cluster.answer(seq)) for seq in (lingering, late)] == [Sent, Sent]


@pytest.mark.parametrize(("tick_s", "pause_s", "ticks"), [(TICK_S, 0, 2), (STALL_S, 0, 1), (STALL_S, PAUSE_S, 2)])
def test_event_loop_runs_without_ticks_for_a_moment_after_a_stall(
    cluster: DiskCluster, shard: ReplicaProcess, tick_s: float, pause_s: float, ticks: int
) -> None:
    def slowly() -> None:
        cluster.now_s += 1.01 * tick_s

    with patch.object(shard, "_tick", side_effect=slowly) as tick:
        shard._tick_unless_paused()
        cluster.now_s += pause_s
        shard._tick_unless_paused()
    assert tick.call_count == ticks


def test_damage_in_a_slow_short_tick_is_handled_before_further_input(
    cluster: DiskCluster, shard: ReplicaProcess
) -> None:
    leader = cluster.replicas[cluster.leader]

    def badly(index: int) -> None:
        cluster.now_s += TICK_S
        raise DamageError("a bad page")

    with patch.object(leader._store, "commit", badly):
        shard._tick()
    assert shard._lifecycle.counters.damages == 1


def test_deferred_local_reads_are_answered_in_the_next_tick(cluster: DiskCluster, shard: ReplicaProcess) -> None:
    gateway, read = Mock(), shard._lifecycle.read_local

    def slowly(question: LocalReadRequest) -> LocalReadResponse:
        cluster.now_s += 1.1 * TICK_S
        return read(question)

    for number in (1, 2):
        shard._gateways._on_control_request(gateway, LocalReadRequest(number, GetQueue("jobs")))
    shard._tick_soon()
    with (
        patch.object(shard._lifecycle, "read_local", slowly),
        patch.object(shard._lifecycle, "next_wakeup", return_value=cluster.now_s + 1),
    ):
        for answered in (1, 2):
            assert shard._scheduled
            shard._tick()
            assert gateway.send.call_count == answered


def test_gateway_without_heartbeats_is_reported_but_not_after_one_stall(
    cluster: DiskCluster, shard: ReplicaProcess
) -> None:
    def silent_after(seconds: float) -> int:
        cluster.now_s += seconds
        return shard._gateways.after_tick().silent_gateways

    for _ in range(2):
        shard._gateways._on_control_request(Mock(), GatewayHeartbeat(0))
        assert [silent_after(seconds) for seconds in (600, *[1.1] * 6)] == [0] * 6 + [1]


@pytest.mark.parametrize(("commit_us", "timeout_s"), [(0, 1.0), (100_000, 2.6), (4_000_000, 5.0)])
async def test_handover_waits_longer_for_slow_disks(shard: ReplicaProcess, commit_us: int, timeout_s: float) -> None:
    shard._replica.engine.syncs.last_us = commit_us
    with patch("trimaran.cluster.replica_process.asyncio.timeout", side_effect=TimeoutError) as timeout:
        await shard._hand_over()
    timeout.assert_called_once_with(timeout_s)
