"""A cluster under load whose nodes change their release one at a time, through the real commands."""

import asyncio
import os
import re
import signal
from typing import NamedTuple

from tests.releases.checkout import WORKING_TREE
from tests.releases.data.session import Session
from tests.releases.data.upgrade import stop
from tests.shards.cluster import ShardedCluster
from tests.waiting import WAIT_TIMEOUT_S, eventually
from trimaran.api.http.request import APPLIED_INDEX
from trimaran.cluster.raft.tuning import Tuning

MIB = 1 << 20
BALLAST = Tuning().cache_bytes // MIB + 2
"""The number of messages of 1 MiB after which a leader no longer keeps the log for an absent member."""
SETTINGS = ("--election-min-ms", "2000", "--election-max-ms", "3000")
"""Planned stops hand over, so no step needs an election timeout. Long ones tolerate a busy machine."""


class Result(NamedTuple):
    code: int
    output: str


class RollingCluster(ShardedCluster):
    """Records every request for a queue that a running node does not answer with success."""

    def __init__(self, directory, release, count=3, extra=()):
        super().__init__(directory, count, (*SETTINGS, *extra))
        release.install(*self.nodes.values())
        self.running = list(self.nodes)
        """The nodes that a load balancer would use: ready, and not told to stop."""
        self.failures = []
        self.workstation = WORKING_TREE
        """The release whose command asks whether a node may stop."""

    async def call(self, name, method, path, document=None, **headers):
        status, response = await super().call(name, method, path, document, **headers)
        if path.startswith("/v1/queues/") and name in self.running and not 200 <= status < 300:
            self.failures.append((name, path, status, response))
        return status, response

    async def command(self, asked, *arguments, release=WORKING_TREE):
        """Run a release's `trimaran` command against the node `asked`."""
        process = await asyncio.create_subprocess_exec(
            *(*release.command, *arguments, "--url", self.nodes[asked].url),
            env=os.environ | release.environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        return Result(process.returncode, output.decode())

    async def take_out(self, name):
        """Ask the node itself whether it may stop. Then stop it."""
        result = await self.command(name, "cluster", "may-stop", name, "--wait", "30s", release=self.workstation)
        assert result.code == 0, result.output
        self.running.remove(name)
        await stop(self, signal.SIGTERM, name)

    def start(self, name, release, patch=""):
        release.install(self.nodes[name], patch=patch)
        self.nodes[name].start()

    async def take_in(self, name):
        """Give a node requests again as soon as it says that it is ready."""
        await self.ready(name)
        self.running.append(name)

    async def switch(self, name, release):
        await self.take_out(name)
        self.start(name, release)
        await self.take_in(name)

    async def status(self, name, condition=lambda status: True):
        """Wait until a node's `GET /v1/cluster` meets a condition, and return it."""

        async def is_met():
            code, status = await self.call(name, "GET", "/v1/cluster")
            return status if code == 200 and condition(status) else None

        return await eventually(is_met, f"the expected status on {name}")

    async def all_connected(self, name):
        return await self.status(name, lambda status: all(node["reachable"] for node in status["nodes"]))

    async def logged(self, name, text):
        """Wait until a node's log contains the text."""

        async def is_there():
            return text in self.nodes[name].log.read_text()

        await eventually(is_there, f"{name} logs {text!r}")


async def force_snapshot(cluster, asked, queue):
    """Send `BALLAST` messages to a new queue, and wait until a node that is down now will need a snapshot."""
    api = Session(cluster, asked)
    await api(f"PUT /v1/queues/{queue}", {})
    await api("PUT /v1/queues/empty", {})
    # A node's status can be half a second old, and so name an entry that the absent node has.
    leader = cluster.nodes[await cluster.leader(asked)]
    async with cluster.http.get(f"{leader.url}/v1/queues/empty?consistency=local") as response:
        missed_index = int(response.headers[APPLIED_INDEX])
    for _ in range(BALLAST):
        await api.send(queue, "x" * MIB)

    async def is_compacted():
        await api("POST /v1/queues/empty/receive", {"wait_ms": 300})  # a pause, because metrics are costly to poll
        leader = cluster.nodes[await cluster.leader(asked)]
        async with cluster.http.get(f"{leader.url}/metrics") as response:
            first_index = re.search(r"^trimaran_first_index\S* (\S+)$", await response.text(), re.MULTILINE)
        return first_index is not None and float(first_index[1]) > missed_index

    await eventually(is_compacted, "the leader has dropped the log", 2 * WAIT_TIMEOUT_S)
