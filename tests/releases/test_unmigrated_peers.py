"""A store of format 2 is migrated only once no peer runs the release that wrote it."""

import asyncio
import signal

import pytest

from tests.processes.nodes import Cluster
from tests.releases.checkout import WORKING_TREE, checkout
from tests.releases.data import upgrade
from tests.releases.data.session import Session, bodies
from tests.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.processes, pytest.mark.needs("git")]


async def test_migration_waits_for_the_peers_and_the_node_can_go_back(tmp_path):
    old, cluster = checkout("4dba0a8"), Cluster(tmp_path)
    old.install(*cluster.nodes.values())
    async with cluster:
        api, node = Session(cluster, "n1"), cluster.nodes["n1"]
        await api("PUT /v1/queues/q", {})
        await api.send("q", "before")
        await upgrade.stop(cluster, signal.SIGKILL, "n1")
        WORKING_TREE.install(node)
        node.start()
        assert await asyncio.to_thread(node.process.wait, WAIT_TIMEOUT_S) != 0
        assert "runs on n2, n3: stop all nodes" in node.log.read_text()

        old.install(node)
        node.start()
        await cluster.connected()
        await api.send("q", "after")
        await cluster.same_digest()

        await upgrade.stop(cluster, signal.SIGKILL, *cluster.nodes)
        WORKING_TREE.install(*cluster.nodes.values())
        for each in cluster.nodes.values():
            each.start()
        await cluster.connected()
        assert bodies(await api.receive("q")) == ["before", "after"]
