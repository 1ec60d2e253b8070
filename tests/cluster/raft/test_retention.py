"""A replica that is catching up needs one snapshot, whatever happens while it is busy. The replicas have real files."""

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.raft.test_snapshot_catch_up import SHORT, check_it_serves, is_back, send
from tests.storage.harness import quick_directory
from trimaran.cluster.raft.retention import SizeLimit
from trimaran.cluster.replica.lifecycle import TickResult
from trimaran.storage.database.snapshot_install import DiskSnapshotInstaller
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

LIMIT_BYTES = 400_000
"""About twenty sends."""


class Cluster(DiskCluster):
    """Has a replica, `late`, that stops just after it has installed a snapshot, as if it were too busy to respond."""

    def __init__(self, directory):
        super().__init__(directory)
        self.tuning = replace(SHORT, catch_up_log_bytes=LIMIT_BYTES, snapshot_linger_s=0.5)
        self.sent = self.snapshots = 0
        self.start()
        self.run_until(lambda: any(replica.report().serving for replica in self.replicas.values()))
        self.do(PutQueue("q", QueueSettings()))
        self.late, self.other = (name for name in self.names if name != self.leader)

    def _build(self, name):
        replica = super()._build(name)
        lifecycle = self.lifecycles[name]
        tick = lifecycle.tick

        def counting_tick():
            result = tick()
            self.snapshots += result is TickResult.INSTALLED
            return result

        lifecycle.tick = counting_tick
        return replica

    def send_and_wait(self, sends=3):
        """Send messages, and wait for longer than the log is kept for a replica that is up to date."""
        for _ in range(sends):
            send(self, self.sent)
            self.sent += 3
        self.run(0.2)
        for lifecycle in self.lifecycles.values():
            lifecycle.store.request_checkpoint()  # the store's checkpoint timer uses real time
        self.run(2 * self.tuning.log_retention_s)

    def interrupt_catching_up(self):
        self.stop(self.late)
        self.send_and_wait()
        self.start(self.late)
        with patch.object(DiskSnapshotInstaller, "checked", False):
            self.run(1.0)
        self.block(self.late)
        self.run_until(lambda: self.snapshots)
        self.stop(self.late)
        self.heal()

    def finish_catching_up(self):
        """Return the reasons that the late replica gave for not being ready."""
        reasons = set()
        self.start(self.late)

        def has_caught_up():
            reasons.add(self.replicas[self.late].report().not_ready_reason)
            return None in reasons and is_back(self, self.late)

        self.run_until(has_caught_up)
        return " ".join(reasons - {None})

    def retained(self):
        """Return the largest number of entries that a running replica retains."""
        return max(
            each.engine.journal.last_index + 1 - each.engine.journal.first_index for each in self.replicas.values()
        )


@pytest.fixture
def cluster():
    with quick_directory() as directory:
        cluster = Cluster(Path(directory))
        yield cluster
        cluster.close()


def test_retention_outlasts_a_disconnection_after_the_snapshot(cluster):
    cluster.interrupt_catching_up()
    for _ in range(3):
        cluster.send_and_wait()
    cluster.finish_catching_up()
    assert cluster.snapshots == 1
    cluster.send_and_wait()
    assert cluster.retained() <= 2
    check_it_serves(cluster, cluster.late, cluster.sent)


def test_retention_covers_a_replica_that_has_all_entries_but_has_not_applied_them(cluster):
    with patch("trimaran.cluster.raft.log.BACKLOG_ENTRIES", -1):
        cluster.run(0.3)
        send(cluster, 0)
        cluster.sent = 3
        cluster.stop(cluster.late)
    cluster.send_and_wait()
    cluster.finish_catching_up()
    assert cluster.snapshots == 0
    check_it_serves(cluster, cluster.late, cluster.sent)


def test_retention_outlasts_a_restart_of_the_leader(cluster):
    cluster.interrupt_catching_up()
    cluster.send_and_wait()
    first_leader = cluster.leader
    cluster.replicas[first_leader].engine.leader_role.transfer(cluster.other)
    cluster.run_until(lambda: cluster.replicas[cluster.other].report().serving)
    cluster.stop(first_leader)
    cluster.start(first_leader)
    cluster.send_and_wait()
    cluster.finish_catching_up()
    assert (cluster.leader, cluster.snapshots) == (cluster.other, 1)


def test_retention_ends_at_the_size_limit_and_the_replica_says_so(cluster):
    cluster.interrupt_catching_up()
    with capture_logs() as logs:
        cluster.send_and_wait(sends=25)
    assert cluster.retained() <= 2
    assert [each["peer"] for each in logs if each["event"].startswith("releasing the log")] == [cluster.late]
    assert "must start again from a snapshot: it fell behind by more than" in cluster.finish_catching_up()
    assert cluster.snapshots == 2
    cluster.run(1.0)
    cluster.stop(cluster.late)
    cluster.send_and_wait()
    assert "must start again" not in cluster.finish_catching_up()


def test_retention_for_a_disconnected_replica_ends_when_disks_are_nearly_full(cluster):
    cluster.interrupt_catching_up()
    cluster.send_and_wait()
    cluster.fill(cluster.other)
    cluster.run(0.2)
    assert (
        cluster.replicas[cluster.other].engine.journal.first_index
        > cluster.replicas[cluster.leader].engine.journal.first_index
    )
    cluster.fill(cluster.leader)
    cluster.run(0.2)
    assert cluster.retained() == 0
    cluster.free_space(*cluster.replicas)
    assert "the leader's disk was nearly full" in cluster.finish_catching_up()


def test_retention_for_a_connected_replica_that_hangs_ends_at_the_size_limit(cluster):
    cluster.block(cluster.late)
    cluster.send_and_wait(sends=15)
    assert cluster.retained() >= 15
    cluster.send_and_wait(sends=30)
    assert cluster.retained() <= LIMIT_BYTES // 15_000


def test_retention_ends_when_the_replica_returns_empty(cluster):
    cluster.interrupt_catching_up()
    cluster.send_and_wait()
    shutil.rmtree(cluster.path(cluster.late))
    assert "must start again" not in cluster.finish_catching_up()
    cluster.send_and_wait()
    assert cluster.retained() <= 2


def test_size_limit_counts_payloads_and_the_overhead_of_entries():
    limit = SizeLimit(limit_bytes=1600, entry_overhead_bytes=60)
    oldest = [limit.oldest_index(last_index, 40 * last_index) for last_index in range(10, 30)]
    assert oldest == [0] * 17 + [12, 13, 14]
