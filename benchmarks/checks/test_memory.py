"""Resident memory stays bounded, measured against the same process earlier in the run."""

import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from benchmarks.checks.served import served
from tests.api.test_memory_budget import ADMIN, BUDGET, OTHER, SECRET, fill_queue, flood_with_keys, flood_without_keys
from tests.cluster.network.certs import Authority
from tests.processes.nodes import Cluster
from tests.processes.test_disks_and_overload import send_garbage
from tests.processes.test_tls import TlsCluster, attack_wave, attacks, undisturbed_load
from tests.storage.database.disk_helpers import opened
from tests.storage.harness import tick
from trimaran.cluster.network.wire import FRAME_BYTES_MAX
from trimaran.storage.database import lmdb_state

MIB = 1024 * 1024


def memory(pid: int | str, *fields: str) -> int:
    """Return the sum of these fields of a process's status, in bytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    return 1024 * sum(map(int, re.findall(rf"^(?:{'|'.join(fields)}):\s+(\d+) kB", status, re.MULTILINE)))


async def test_gateway_under_unfinished_uploads() -> None:
    with served({}, in_flight_bytes_max=BUDGET) as node:
        idle = memory(node.pid, "VmRSS")
        async with AsyncExitStack() as stack:
            await flood_without_keys(node.port, stack)
            assert memory(node.pid, "VmHWM") < idle + 2 * BUDGET


async def test_gateway_under_unauthenticated_uploads_and_unread_responses() -> None:
    with served({ADMIN: (SECRET, "admin"), OTHER: (SECRET, "consumer")}, in_flight_bytes_max=BUDGET) as node:
        async with AsyncExitStack() as stack:
            admin = await fill_queue(node.port, stack)
            idle = memory(node.pid, "VmRSS")
            await flood_with_keys(node.port, stack, admin)
            assert memory(node.pid, "VmHWM") < idle + 2 * BUDGET


async def test_shard_under_garbage_at_the_raft_port(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        shard = cluster.nodes["n1"].children()[0]
        before = memory(shard, "VmRSS")
        await send_garbage(cluster)
        assert memory(shard, "VmRSS") < before + FRAME_BYTES_MAX // 4


async def test_leader_under_tls_attacks_with_default_timeouts(tmp_path: Path) -> None:
    async with TlsCluster(tmp_path) as cluster:
        kinds = attacks(cluster, Authority(tmp_path / "other"))
        async with undisturbed_load(cluster) as leader:
            shard = cluster.nodes[leader].children()[0]
            for _ in range(2):  # memory that the allocator keeps after the first waves is no leak
                await attack_wave(cluster, leader, kinds)
            before = memory(shard, "RssAnon")
            for _ in range(4):
                await attack_wave(cluster, leader, kinds)
            assert memory(shard, "RssAnon") < before + 8 * MIB


def test_store_does_not_keep_read_pages_resident(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb_state, "RESIDENT_BYTES_MAX", MIB)
    store = opened(tmp_path)
    with tick(store):
        for number in range(48):
            store.put(b"%d" % number, bytes(MIB))
    store.close()
    store = opened(tmp_path)
    before = memory("self", "RssFile", "RssShmem")
    highest = 0
    for number in range(48):
        with tick(store):
            assert store.get(b"%d" % number) == bytes(MIB)
            store.request_checkpoint()
        highest = max(highest, memory("self", "RssFile", "RssShmem") - before)
    store.close()
    assert highest < 16 * MIB
