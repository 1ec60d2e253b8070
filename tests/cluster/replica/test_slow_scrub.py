"""A pass ends even if the next one starts before its log has been read."""

from tests.cluster.memory_cluster import MemoryCluster
from trimaran.cluster.replica.scrub import ScrubSettings
from trimaran.storage.database.memory_store import MemoryStore


def test_passes_finish_when_the_log_check_outlasts_the_interval(monkeypatch):
    cluster, start_check = MemoryCluster("abc", ScrubSettings(interval_ms=1_000)), MemoryStore.start_check

    class SlowCheck:
        def __init__(self, read):
            self._read, self._end_s = read, cluster.now_s + 1.5

        def __getattr__(self, name):
            return False if name == "ready" and cluster.now_s < self._end_s else getattr(self._read, name)

    monkeypatch.setattr(MemoryStore, "start_check", lambda *arguments: SlowCheck(start_check(*arguments)))
    cluster.start()
    cluster.run(10)
    assert min(replica.parts.scrub.counters.passes for replica in cluster.replicas.values()) >= 4
