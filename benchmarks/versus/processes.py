"""`python -m benchmarks.versus.processes`: divide Trimaran's CPU time per single message among its processes."""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from statistics import median

import uvloop

from benchmarks.scale.measurements import cpu_s
from benchmarks.versus.loads import LOADS, SECONDS, Load, Runner, select
from benchmarks.versus.trimaran import Trimaran

ROUNDS = 3
ROLES = ("Leader", "Both followers", "All gateways")
BACKLOG = Load("backlog", "send", 8, 256, has_new_queue=True)


async def leader_of(system: Trimaran) -> str:
    with closing(await system.connect_as_admin()) as connection:
        return str((await connection.request("GET", "/v1/cluster"))["shards"][0]["leader"])


def pids_by_role(system: Trimaran, leader: str) -> dict[str, list[int]]:
    pids = defaultdict(list)
    for number, node in enumerate(system.sessions, 1):
        for child in Path(f"/proc/{node}/task/{node}/children").read_text().split():
            command = Path(f"/proc/{child}/cmdline").read_text().split("\0")
            if "trimaran.cluster.replica_process.main" in command:
                pids["Leader" if leader == f"n{number}" else "Both followers"].append(int(child))
            elif "trimaran.node.gateway" in command:
                pids["All gateways"].append(int(child))
    return dict(pids)


async def _measure(system: Trimaran, runner: Runner, load: Load) -> list[float]:
    """Return the µs per message of each role and of the client, and then the number of busy cores."""
    if load.filled_with:
        await runner.run(BACKLOG)
    pids = pids_by_role(system, await leader_of(system))
    running = asyncio.create_task(runner.run(load._replace(filled_with=0, has_new_queue=not load.filled_with)))
    measuring = asyncio.create_task(runner.is_measuring.wait())  # hundreds of TLS handshakes take seconds
    await asyncio.wait([running, measuring], return_when=asyncio.FIRST_COMPLETED)
    before_s = {role: cpu_s(pids[role]) for role in ROLES}
    await asyncio.sleep(SECONDS)
    used_s = [cpu_s(pids[role]) - before_s[role] for role in ROLES]
    figures = await running
    costs_us = [figures.cpu_us * each / sum(used_s) for each in used_s] + [1e6 * figures.client_cores / figures.per_s]
    return [*costs_us, sum(costs_us) * figures.per_s / 1e6]


async def print_table(loads: list[Load], *, is_deployed: bool) -> None:
    """Print a Markdown table with the medians of each load."""
    sys.stdout.write(f"| µs per message | {' | '.join(ROLES)} | Client | Busy cores |\n|---|{'--:|' * 5}\n")
    for load in loads:
        with tempfile.TemporaryDirectory() as folder:
            system = Trimaran(Path(folder), is_deployed=is_deployed)
            try:
                await system.start()
                runner = Runner(system, 1)
                await runner.warm_up()
                rounds = [await _measure(system, runner, load) for _ in range(ROUNDS)]
            finally:
                await system.stop()
        *costs_us, cores = map(median, zip(*rounds, strict=True))
        sys.stdout.write(f"| {load.name} | {' | '.join(f'{each:,.0f}' for each in costs_us)} | {cores:.1f} |\n")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versus.processes", description=__doc__)
    parser.add_argument("--bare", action="store_true", help="use no HTTPS, access key, encryption or idempotency keys")
    parser.add_argument("--rows", nargs="+", metavar="TEXT", help="run only the rows whose names contain such a text")
    options = parser.parse_args()
    usual = [load for load in LOADS if load.work == "send" or load.via in ("stream", "sqs")]
    try:
        loads = [load for load in (select(options.rows) if options.rows else usual) if load.batch == 1]
    except ValueError as error:
        parser.error(str(error))
    if not loads:
        parser.error("--rows selects only batches, but this benchmark measures single messages")
    uvloop.run(print_table(loads, is_deployed=not options.bare))


if __name__ == "__main__":
    main()
