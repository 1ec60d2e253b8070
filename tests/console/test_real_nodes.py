"""A console page stays open in a real browser while real nodes are killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.console.browser import Browser
from tests.processes.nodes import Cluster, eventually

pytestmark = pytest.mark.processes


@pytest.mark.extended
async def test_live_page_follows_a_failover_and_the_loss_of_the_majority(chromium: Browser, tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, chromium.tab() as tab:

        async def shows(text: str) -> None:
            await eventually(lambda: tab.run(f"document.body.innerText.includes({text!r})"), f"it says {text}", 60)

        async def do(method: str, path: str, document: object) -> None:
            async def is_done() -> bool:
                return (await cluster.call(own, method, f"/v1/queues/{path}", document))[0] in (200, 201)

            await eventually(is_done, f"{method} {path}")

        leader = await cluster.leader()
        own, other = (name for name in cluster.nodes if name != leader)
        await do("PUT", "jobs", {})
        await tab.go(f"{cluster.nodes[own].url}/console/queues/jobs")
        cluster.nodes[leader].kill()
        await do("POST", "jobs/messages", {"body": "after the failover"})
        await shows("after the failover")
        await shows("2 of 3 nodes")
        await shows("in per second")  # the node samples its queues in the background
        cluster.nodes[other].kill()
        await shows("The cluster has no leader")
        await shows("after the failover")
        # The browser logs every error response, and some are expected while nodes are being killed.
        tab.errors[:] = [each for each in tab.errors if "Failed to load resource" not in each]
