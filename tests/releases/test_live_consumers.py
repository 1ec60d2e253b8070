"""The list of live consumers covers other nodes, and names those that cannot report."""

import pytest

from tests.processes.nodes import Cluster
from tests.releases.checkout import checkout
from tests.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.extended]


async def test_live_consumers_with_an_old_node_and_a_lost_one(tmp_path):
    async def lists(holdings, incomplete):
        found = await cluster.ok("n1", "GET", "/v1/live-consumers")
        held = {each["host"]: len(each["messages"]) for each in found["consumers"]}
        return (held, found["incomplete"]) == (holdings, incomplete)

    cluster = Cluster(tmp_path)
    checkout("65c6116b").install(cluster.nodes["n3"])
    async with cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {"lease_ms": 600_000})
        for name in cluster.nodes:
            await cluster.ok(name, "POST", "/v1/queues/jobs/messages", {"body": "x"})
            await cluster.ok(name, "POST", "/v1/queues/jobs/receive", {}, **{"Trimaran-Process": f"1@at-{name}"})
        await eventually(lambda: lists({"at-n1": 1, "at-n2": 1, "": 1}, ["n3"]))
        lease = {"last_delivered": (await cluster.ok("n1", "GET", "/v1/queues/jobs/messages/1"))["last_delivered"]}
        status, problem = await cluster.call("n1", "POST", "/v1/queues/jobs/messages/1/release", lease)
        assert (status, "upgrade" in problem["type"]) == (409, True)
        cluster.nodes["n2"].kill()
        await eventually(lambda: lists({"at-n1": 1, "": 2}, ["n2", "n3"]))
