"""The simulated time of a `DiskCluster` does not depend on how fast the stores' threads run."""

import re
from pathlib import Path

import trimaran.storage
from tests.cluster.disk_cluster import AWAITED_THREADS


def test_disk_cluster_waits_for_every_background_task_that_a_replica_waits_for():
    sources = Path(trimaran.storage.__file__).parent.rglob("*.py")
    names = {name for path in sources for name in re.findall(r'BackgroundTask\(\s*"(.+?)"', path.read_text())}
    # A log that has no preallocated segment creates one, and a store whose marker is not synced writes a checkpoint.
    assert names - {"log-spares", "log-end-marker"} == AWAITED_THREADS
