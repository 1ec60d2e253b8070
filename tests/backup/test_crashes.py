"""Random crashes of the writer, its source and the leader, during compaction. Every listed point must restore."""

import random
import threading
from contextlib import closing, suppress
from functools import partial

import pytest

from tests.backup.harness import ALONE, BackedUpCluster
from tests.cluster.disk_cluster import STORE_BYTES
from trimaran.cluster.backup import restore, snapshot, writer
from trimaran.cluster.backup.destination import Directory
from trimaran.cluster.backup.writer import BackupPlan
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import backup_source
from trimaran.cluster.replica.parts import ReplicaParts
from trimaran.storage.database.lmdb_live_ranges import CheckpointLiveRanges
from trimaran.storage.log import housekeeping
from trimaran.storage.queries.summary import digest_of

pytestmark = pytest.mark.extended

PLAN = BackupPlan(every_ms=1500, keep_ms=3000, follows=True)
RUNS = 9


class Killed(BaseException):
    """The writer was killed, so none of its error handling runs."""


class Oracle:
    """The payload of every applied entry, and the digest of the state after it."""

    def __init__(self, monkeypatch):
        self.payloads, self.digests = {}, {}
        apply, found_shard = ReplicaParts.apply, restore._found_shard

        def recording(parts, index, term, payload):
            apply(parts, index, term, payload)
            if index not in self.payloads:
                self.payloads[index], self.digests[index] = payload, digest_of(parts.store)

        def checking(store, restoration, *more):
            self._check(store, restoration.point.shards[0].index)
            return found_shard(store, restoration, *more)

        monkeypatch.setattr(ReplicaParts, "apply", recording)
        monkeypatch.setattr(restore, "_found_shard", checking)
        self.checked = set()

    def _check(self, store, index):
        assert digest_of(store) == self.digests[max(each for each in self.digests if each <= index)]
        store.begin()
        store.request_checkpoint()
        store.commit(index)
        for entry, ranges, occupied in CheckpointLiveRanges(store._state.tables).contents(0, index + 1):
            for offset, size in ranges:  # these may span removed messages, which a backup replaces with zeros
                assert len(store.read_checked(entry, offset, size)) == size
            for offset, size in occupied:
                assert store.read_checked(entry, offset, size) == self.payloads[entry][offset : offset + size]
        self.checked.add(index)


class Faults(Directory):
    """Kills the writer before or after a change of the destination, and drives the cluster while the writer waits."""

    def __init__(self, cluster, seed):
        super().__init__(cluster.root)
        self._cluster, self._rng = cluster, random.Random(seed)
        self._kill_rng = random.Random(f"kills {seed}")  # the upload threads draw from it in any order
        self._down, self._restart_s = None, 0.0
        self._is_due = None
        self._steps_left = self.compacted_bytes = self.crashes = 0

    def run_writer(self, until=None):
        """Run a new writer, and kill it at random, or else as soon as `until()` is true."""
        self._steps_left, self._is_due = self._rng.randint(1, 120), until
        with suppress(Killed):
            self._cluster.writer(PLAN, self).run()
        for thread in threading.enumerate():
            if thread.name.startswith("backup-"):
                thread.join()

    def _risk(self):
        if self._is_due is None and self._kill_rng.random() < 0.02:
            raise Killed

    def _risky(self, change, *arguments):
        self._risk()
        result = change(*arguments)
        self._risk()
        return result

    def put(self, path, content):
        self._risky(super().put, path, content)

    def create(self, path, content):
        return self._risky(super().create, path, content)

    def delete(self, paths):
        for path in self._kill_rng.sample(paths, len(paths)):
            self._risky(super().delete, [path])

    def step(self):
        cluster, rng = self._cluster, self._rng
        self._steps_left -= 1
        if self._steps_left < 0 if self._is_due is None else self._is_due():
            raise Killed
        leader = cluster.view().leader
        if self._down is not None and cluster.now_s > self._restart_s:
            cluster.start(self._down)
            self._down = None
        elif self._down is None and leader is not None and cluster.asked and rng.random() < 0.02:
            self._down, self._restart_s = rng.choice([leader, cluster.asked[-1]]), cluster.now_s + rng.uniform(0.1, 1)
            self.crashes += 1
            cluster.stop(self._down)
        elif leader is not None and len(cluster.view().sources) > 1 and rng.random() < 0.2:
            self.traffic()

    def traffic(self):
        """Leave a few live messages between many dead ones, so that compaction has work."""
        cluster, rng = self._cluster, self._rng
        cluster.produce("q", rng.randint(1, 3), rng.randint(100, 8000))
        cluster.produce("passing", 2, 40_000)
        cluster.consume("passing")
        if rng.random() < 0.5:
            cluster.consume("q", rng.randint(1, 3))
        for lifecycle in cluster.lifecycles.values():
            lifecycle.store.request_checkpoint()
            self.compacted_bytes = max(self.compacted_bytes, lifecycle.store.compacted_bytes)


@pytest.mark.parametrize("seed", range(4))
def test_every_listed_point_restores_after_random_crashes(tmp_path, monkeypatch, seed):
    for name, value in {"COMPACTION_BYTES_MIN": 0, "BACKOFF_S": 0, "BACKOFF_FACTOR": 0, "SHARE_SEARCHING": 1}.items():
        monkeypatch.setattr(housekeeping, name, value)
    for name, value in {"LOG_POINT_S": 0.5, "LOG_POLL_S": 0.1, "FULL_INTERVAL_MS": 8000}.items():
        monkeypatch.setattr(writer, name, value)
    monkeypatch.setattr(backup_source, "RETURN_S", 1.0)  # retained log is not compacted, and snapshots read all of it
    monkeypatch.setattr(snapshot, "Tuning", partial(Tuning, snapshot_request_bytes=65536, snapshot_chunk_bytes=8192))
    oracle, restored = Oracle(monkeypatch), set()
    with closing(BackedUpCluster(tmp_path)) as cluster:
        faults, catalog = Faults(cluster.serve("q", "passing"), seed), cluster.catalog
        cluster.on_step = faults.step

        def has_pruned_compacted_and_crashed():
            return min(catalog.numbers(), default=1) > 1 and faults.compacted_bytes and faults.crashes

        for run in range(RUNS):
            # Random kills may prevent every snapshot, so one writer is spared until all of that has happened.
            faults.run_writer(until=has_pruned_compacted_and_crashed if run == RUNS // 3 else None)
            for point in map(catalog.point, catalog.numbers()):
                assert restore.find_damage(catalog, point, lambda *_: None) == []
                if point.number not in restored:
                    restoration = restore.Restoration(catalog, point, ALONE, False, point.at_ms)
                    restore.restore(restoration, tmp_path / str(point.number), "n1", STORE_BYTES, lambda *_: None)
                    assert point.shards[0].index in oracle.checked
                    restored.add(point.number)
        assert has_pruned_compacted_and_crashed()
