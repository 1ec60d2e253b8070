"""`python -m benchmarks.versus.processes`: divide Trimaran's CPU time per single message among its processes."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import median

import msgspec
import uvloop

from benchmarks.scale.measurements import cpu_s
from benchmarks.versus.loads import LOADS, SECONDS, WARM_SHARE, Load, Runner
from benchmarks.versus.trimaran import Trimaran
from trimaran.cli.loadgen.connection import Connection

ROUNDS = 3
ROLES = ("Leader", "Both followers", "All gateways")
BACKLOG = Load("backlog", "send", 8, 256, has_new_queue=True)


async def _leader(system: Trimaran) -> str:
    http = await Connection.open(system.urls[0])
    leader = msgspec.json.decode((await http.request("GET", "/v1/cluster")).content)["shards"][0]["leader"]
    http.close()
    return str(leader)


def _pids_by_role(system: Trimaran, leader: str) -> dict[str, list[int]]:
    pids = defaultdict(list)
    for number, node in enumerate(system.sessions, 1):
        for child in Path(f"/proc/{node}/task/{node}/children").read_text().split():
            command = Path(f"/proc/{child}/cmdline").read_text().split("\0")
            if "trimaran.cluster.shard" in command:
                pids["Leader" if leader == f"n{number}" else "Both followers"].append(int(child))
            elif "trimaran.node.gateway" in command:
                pids["All gateways"].append(int(child))
    return dict(pids)


async def _measure(system: Trimaran, runner: Runner, load: Load) -> list[float]:
    """Return the µs per message of each role and of the client, and then the number of busy cores."""
    if load.filled_with:
        await runner.run(BACKLOG)
    pids = _pids_by_role(system, await _leader(system))
    running = asyncio.create_task(runner.run(load._replace(filled_with=0, has_new_queue=not load.filled_with)))
    await asyncio.sleep(WARM_SHARE * SECONDS)
    before_s = {role: cpu_s(pids[role]) for role in ROLES}
    await asyncio.sleep(SECONDS)
    used_s = [cpu_s(pids[role]) - before_s[role] for role in ROLES]
    figures = await running
    costs_us = [figures.cpu_us * each / sum(used_s) for each in used_s] + [1e6 * figures.client_cores / figures.per_s]
    return [*costs_us, sum(costs_us) * figures.per_s / 1e6]


async def main() -> None:
    """Print a Markdown table with the medians of each load."""
    sys.stdout.write(f"| µs per message | {' | '.join(ROLES)} | Client | Busy cores |\n|---|{'--:|' * 5}\n")
    for load in (each for each in LOADS if each.batch == 1 and (each.work == "send" or each.via == "stream")):
        with tempfile.TemporaryDirectory() as folder:
            system = Trimaran(Path(folder))
            try:
                await system.start()
                runner = Runner(system, 1)
                await runner.warm_up()
                rounds = [await _measure(system, runner, load) for _ in range(ROUNDS)]
            finally:
                await system.stop()
        *costs_us, cores = map(median, zip(*rounds, strict=True))
        sys.stdout.write(f"| {load.name} | {' | '.join(f'{each:,.0f}' for each in costs_us)} | {cores:.1f} |\n")


if __name__ == "__main__":
    uvloop.run(main())
