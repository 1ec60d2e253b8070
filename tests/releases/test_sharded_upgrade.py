"""A cluster with data shards goes from the last release to the working tree one node at a time, under load."""

import pytest

from tests.chaos.fleet import forbidden_events
from tests.chaos.load import Load
from tests.golden.directory import OPTIONS
from tests.releases.checkout import LAST_RELEASE, WORKING_TREE, checkout
from tests.releases.data.upgrade import check_replicas, check_stored_levels
from tests.releases.rolling import RollingCluster
from tests.releases.test_rolling_upgrade import HABITS
from tests.waiting import eventually
from trimaran.storage.levels import LEVEL_MAX

pytestmark = [pytest.mark.processes, pytest.mark.extended, pytest.mark.alone]


async def test_rolling_upgrade_with_data_shards_fails_no_request_and_raises_them_last(tmp_path):
    """n4 has no replica of a data shard and is upgraded last, so its old gateway uses shards that are all upgraded."""
    holders, level = ["n1", "n2", "n3"], LAST_RELEASE.level
    old = checkout(LAST_RELEASE.name)
    cluster = RollingCluster(tmp_path, old, 4, (*OPTIONS, "--auto-finish-upgrade"))
    async with cluster:
        for queue in HABITS.queues:
            await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {"fifo": queue in HABITS.fifo_queues})
        await cluster.change("enable", nodes=holders)
        await cluster.healthy()
        load = Load(cluster, cluster.running, HABITS)
        load.start()

        await cluster.switch("n1", WORKING_TREE)
        await cluster.change("split", patterns=["f"], nodes=holders)  # copies between the releases
        for node in holders[1:]:
            await cluster.switch(node, WORKING_TREE)
        await cluster.healthy()
        assert (await cluster.status("n4"))["level"] == level
        await cluster.switch("n2", old)
        await cluster.healthy()
        await cluster.switch("n2", WORKING_TREE)
        await cluster.switch("n4", WORKING_TREE)

        async def are_all_raised():
            logs = [cluster.nodes[node].log.read_text() for node in holders]
            return all(log.count(f'"to_level": {LEVEL_MAX}') == 3 for log in logs)

        if level < LEVEL_MAX:
            await eventually(are_all_raised, "all three shards have finished the upgrade by themselves")
        await load.finish()
        assert cluster.failures == []
        assert {answer.split()[0] for answer in load.history.answers} == {"send", "receive", "ack"}
        await check_replicas(cluster)
        assert [defect for node in cluster.nodes.values() for defect in forbidden_events(node.log.read_text())] == []
        await check_stored_levels(cluster, LEVEL_MAX)
