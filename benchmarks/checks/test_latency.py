"""Real nodes react within the documented times."""

import asyncio
import time
from pathlib import Path

from tests.clients.conftest import Key
from tests.processes.nodes import Cluster
from tests.processes.test_narrow_links import narrow_cluster, send_12_mib
from tests.waiting import eventually


async def test_lost_majority_is_reported_within_a_second(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        for name in ("n2", "n3"):
            cluster.nodes[name].kill()
        began_s = time.monotonic()
        assert (await cluster.call("n1", "POST", "/v1/queues/q/messages", {"body": "a"}))[0] == 503
        assert time.monotonic() - began_s < 1.5  # a second, and half a second for scheduling


async def test_revoked_key_is_refused_by_all_nodes_within_a_second(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        admin = Key(cluster, await cluster.ok("n1", "POST", "/v1/keys", {"roles": ["admin"]}))
        for maker in cluster.nodes:
            key = await admin.make(maker, "manager")

            async def all_respond(status: int, key: Key = key) -> bool:
                responses = await asyncio.gather(*(key.call(node, "GET", "/v1/queues") for node in cluster.nodes))
                return {found for found, _ in responses} == {status}

            assert await all_respond(200)
            assert (await admin.call(maker, "DELETE", f"/v1/keys/{key.id}"))[0] == 204
            revoked_s = time.monotonic()
            await eventually(lambda: all_respond(401), "every node refuses the key")
            assert time.monotonic() - revoked_s < 1.0


async def test_large_request_on_narrow_links_lets_small_ones_pass_with_default_timeouts(tmp_path: Path) -> None:
    async with narrow_cluster(tmp_path) as cluster:
        assert await send_12_mib(cluster) > 10
