"""The example with a Python and a Node.js service, started by its launcher."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cli.test_local import all_gone, first_port
from tests.clients import npm
from tests.waiting import eventually
from trimaran import AsyncClient

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
SPANS = {("Python", "checkout"), ("Node.js", "process warehouse-orders"), ("Python", "process shipments")}
GRANTS = {
    "shop": [(["producer"], ["order-events"]), (["consumer"], ["shipments"])],
    "warehouse": [(["consumer"], ["warehouse-orders"]), (["producer"], ["shipments"])],
}


def parent_of(process):
    return int(re.findall(r"PPid:\s+(\d+)", Path(f"/proc/{process}/status").read_text())[0])


@pytest.fixture
def launcher(tmp_path):
    npm.need()
    command = [sys.executable, "-m", "examples.shipping", "--http-port", str(first_port(3))]
    with (tmp_path / "output").open("wb") as log:
        process = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, start_new_session=True)
    yield process
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)  # The nodes exit with their supervisor.
    process.wait()


@pytest.mark.processes
async def test_shipping_handles_each_order_in_one_trace_when_the_services_node_is_killed(launcher, tmp_path):
    output = tmp_path / "output"
    traces, spans = defaultdict(set), defaultdict(set)

    async def shipped(count: int) -> None:
        async def have_all_spans() -> bool:
            assert launcher.poll() is None, output.read_text()
            for trace, order, *span in re.findall(r"trace (\w+)  order (\d+)  (\S+) +(.+)\n", output.read_text()):
                traces[int(order)].add(trace)
                spans[int(order)].add(tuple(span))
            return all(spans.get(order) == SPANS for order in range(1, count + 1))

        await eventually(have_all_spans, f"{count} orders are shipped; see {output}", 300)

    await shipped(2)
    urls, admin_key, node = re.findall(r"URL=(\S+) TRIMARAN_KEY=(\S+)\n.* -(\d+)\n", output.read_text())[0]
    async with AsyncClient(urls, key=admin_key) as admin:
        keys = (await admin.request("GET", "/v1/keys"))["keys"]
    used = {key["note"]: key["grants"] for key in keys if key["last_used"] and key["roles"] != ["admin"]}
    assert {name: [(each["roles"], each["queues"]) for each in used[name]] for name in used} == GRANTS

    supervisor = parent_of(node)
    os.kill(supervisor, signal.SIGSTOP)  # It would restart the node, and the services could just wait for that.
    os.killpg(int(node), signal.SIGKILL)
    count = max(spans) + 6
    await shipped(count)
    os.kill(supervisor, signal.SIGCONT)
    assert [len(traces[order]) for order in range(1, count + 1)] == [1] * count
    assert len(set.union(*traces.values())) == len(traces)

    launcher.terminate()
    assert await asyncio.to_thread(launcher.wait, 120) == 0, output.read_text()
    await all_gone([launcher.pid])
