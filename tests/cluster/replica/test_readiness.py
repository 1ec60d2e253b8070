"""A replica says that it is fit only when the others may do without one of themselves."""

from __future__ import annotations

import pytest

from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from trimaran.cluster.raft.engine import SnapshotInstalledError
from trimaran.cluster.raft.snapshot_receiver import SnapshotReceiver
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.block import encode_block
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.settings import QueueSettings


def with_one_wiped() -> tuple[MemoryCluster, str]:
    """Start three replicas, and a follower once more with an empty store; return them and its name."""
    trio = MemoryCluster()
    trio.start()
    trio.run(1.0)
    wiped = next(name for name in trio.names if name != trio.leader)
    trio.crash(wiped)
    trio.stores[wiped] = MemoryStore()
    trio.start(wiped)
    return trio, wiped


def test_a_wiped_replica_is_not_fit_before_its_word_counts() -> None:
    trio, wiped = with_one_wiped()
    replica, seen = trio.replicas[wiped], set()
    for _ in range(300):
        trio.run(STEP_S)
        seen.add((replica.report().trouble is None, replica.engine.is_trusted))
    assert (True, True) in seen, "it becomes fit"
    assert (False, False) in seen, "it was not at first"
    assert (True, False) not in seen, "it said it was fit while its word did not count"


def test_a_wiped_replica_says_why_it_cannot_get_what_it_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    trio, wiped = with_one_wiped()
    replica = trio.replicas[wiped]
    monkeypatch.setattr(SnapshotReceiver, "trouble", "there is no room")
    for _ in range(300):
        if replica.engine.leader is not None:
            break
        trio.run(STEP_S)
    assert not replica.engine.is_trusted
    assert replica.report().trouble == "there is no room"


@pytest.mark.parametrize(
    "tuning", [Tuning(apply_entries=2), Tuning(log_retention_s=0.1, cache_bytes=0)], ids=["log", "snapshot"]
)
def test_readiness_fails_until_a_restarted_replica_has_caught_up(tuning: Tuning) -> None:
    trio = MemoryCluster()
    trio.tuning = tuning
    trio.start()
    trio.run(1.0)
    trio.do(PutQueue("q", QueueSettings()))
    behind = next(name for name in trio.names if name != trio.leader)
    trio.crash(behind)
    for _ in range(150):
        trio.do(Send("q", 1), encode_block([(b"x", b"")]))
    needed_index, reasons = trio.replicas[trio.leader].engine.commit_index, set()
    trio.start(behind)
    for _ in range(300):
        trio.now_s += STEP_S
        for name in trio.names:
            try:
                trio.replicas[name].tick()
            except SnapshotInstalledError:
                trio.crash(name)
                trio.start(name)
        trio._deliver()
        report = trio.replicas[behind].report()
        reasons.add(report.trouble)
        assert report.trouble is not None or report.applied_index >= needed_index
    assert report.trouble is None
    assert f"this replica is catching up{'' if tuning.cache_bytes else ' from a snapshot'}" in reasons
