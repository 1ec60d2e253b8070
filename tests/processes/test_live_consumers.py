"""The list of live consumers covers other nodes, and names those that cannot report."""

import pytest

from tests.processes.nodes import Cluster
from tests.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.extended]


async def test_live_consumers_of_a_lost_node_are_listed_as_incomplete(tmp_path):
    async def lists(holdings, incomplete):
        found = await cluster.ok("n1", "GET", "/v1/live-consumers")
        held = {each["host"]: len(each["messages"]) for each in found["consumers"]}
        return (held, found["incomplete"]) == (holdings, incomplete)

    async with Cluster(tmp_path) as cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {"lease_ms": 600_000})
        for name in cluster.nodes:
            await cluster.ok(name, "POST", "/v1/queues/jobs/messages", {"body": "x"})
            await cluster.ok(name, "POST", "/v1/queues/jobs/receive", {}, **{"Trimaran-Process": f"1@at-{name}"})
        await eventually(lambda: lists({"at-n1": 1, "at-n2": 1, "at-n3": 1}, []))
        cluster.nodes["n2"].kill()
        await eventually(lambda: lists({"at-n1": 1, "": 1, "at-n3": 1}, ["n2"]))
