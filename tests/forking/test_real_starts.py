"""Each program also starts as a new interpreter. A fork would hide a fault in the order of its imports."""

import asyncio
import subprocess
import sys

import pytest

from tests.forking.requests import COMMAND
from tests.processes.nodes import Cluster
from tests.waiting import eventually
from trimaran.api.http.decoder import PLAIN_BYTES
from trimaran.cli.main import COMMANDS

pytestmark = [pytest.mark.processes, pytest.mark.no_fork]

COMMAND_MODULES = {f"cli.{where.partition(':')[0]}" for group in COMMANDS.values() for where, _ in group.values()}


async def test_real_start_of_a_node_with_its_pusher_its_decoder_and_a_command(tmp_path):
    async with Cluster(tmp_path, 1, ("--push-allow", "127.0.0.1")) as cluster:
        node = cluster.nodes["n1"]
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {})
        count = PLAIN_BYTES // 100_000 + 1
        await cluster.ok("n1", "POST", "/v1/queues/jobs/messages", {"messages": [{"body": "x" * 100_000}] * count})
        await asyncio.to_thread(subprocess.run, [COMMAND, "send", "jobs", "one more", "--url", node.url], check=True)
        assert (await cluster.counts("n1", "jobs"))["ready"] == count + 1
        await eventually(lambda: "pusher started" in node.log.read_text())


@pytest.mark.extended
@pytest.mark.parametrize("module", sorted({*COMMAND_MODULES, "node.conversion"}))
def test_real_start_imports_each_command_by_itself(module):
    done = subprocess.run([sys.executable, "-P", "-c", f"import trimaran.{module}"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
