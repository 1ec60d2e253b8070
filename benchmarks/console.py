"""Measure the console's response times with many queues and messages, and its effect on send latency.

    python -m benchmarks.console --queues 10000 --messages 1000000

Half of the messages are in one queue, and the rest are spread over all queues. The leader gets a synthetic flow
history: three days for the charted queues, and the last minute for all. A producer sends to the leader 200 times per
second. In every other round, a client also loads two console pages per second. The three nodes and the clients share
this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import uvloop
from aiohttp import ClientSession

from benchmarks.local import started
from trimaran.api.console.display.formatting import milliseconds
from trimaran.api.console.pages import FILES
from trimaran.api.console.queues import PAGE
from trimaran.api.console.templates import DIRECTORY
from trimaran.api.native.overview.flow_history import ALL_QUEUES, RECENT_S, STEP_S, TIERS, FlowHistory, series_of
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.output import print_table
from trimaran.node.gateway import FLOW_FILE
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.settings import QueueSettings

PAGES = (
    "",
    "/queues",
    "/queues?sort=in&down=1",
    "/queues/q0",
    "/queues/q0/flow?span=3d",
    "/queues/q0/consumers",
    "/queues/q0/messages/7",
    "/dead-letters",
    "/search?text=order-7",
    "/cluster",
)
SEND_EVERY_S = 0.005
PAGE_EVERY_S = 0.5
BATCH = 1000
CONNECTIONS = 32
MESSAGE = {"body": "x" * 100}


async def call(http: ClientSession, method: str, path: str, document: Any = None) -> Any:
    async with http.request(method, f"/v1/queues{path}", json=document) as response:
        return await response.json()


async def fill(http: ClientSession, queues: int, messages: int) -> None:
    """Create the queues and send the messages."""
    numbers = iter(range(queues))
    each = messages // 2 // queues

    async def work() -> None:
        for number in numbers:
            await call(http, "PUT", f"/q{number}", {})
            for left in range(each if number else messages - each * (queues - 1), 0, -BATCH):
                await call(http, "POST", f"/q{number}/messages", {"messages": [MESSAGE] * min(left, BATCH)})

    await asyncio.gather(*(work() for _ in range(CONNECTIONS)))
    await call(http, "POST", "/q0/receive", {"max": BATCH, "consumer": "worker", "lease_ms": 3_600_000})


async def write_synthetic_history(http: ClientSession, path: Path) -> None:
    """Replace a node's flow history with a synthetic one in which all queues are busy."""
    series = [ALL_QUEUES]
    after = ""
    while page := (await call(http, "GET", f"?after={after}"))["queues"]:
        for queue in page:
            after = queue["queue"]
            series.append(series_of(QueueInfo(after, QueueSettings(), milliseconds(queue["created"]), 0, 0, 0, 0)))
    history = FlowHistory(path.with_suffix(".new"))
    now_s = int(time.time())
    for at_s in sorted({at_s for step_s, kept_s in TIERS.items() for at_s in range(now_s - kept_s, now_s, step_s)}):
        busy = series if at_s >= now_s - RECENT_S else series[: 1 + PAGE]
        await history.add(at_s, 1000 * STEP_S, dict.fromkeys(busy, (1000, 1000, 1000, 1000)))
    await history.close()
    path.with_suffix(".new").replace(path)


async def measure(http: ClientSession, rounds: int) -> None:
    """Time sends and page loads, and print the results. A round lasts one history step, so it includes one
    recording.
    """
    took_ms: dict[str, list[float]] = defaultdict(list)
    sizes: dict[str, str] = {}
    pages = itertools.cycle(PAGES)
    files_bytes = sum((DIRECTORY / name).stat().st_size for name in FILES)

    async def send(name: str) -> None:
        began_s = time.perf_counter()
        await call(http, "POST", "/q0/messages", MESSAGE)
        took_ms[name].append(1000 * (time.perf_counter() - began_s))

    async def browse() -> None:
        path = f"/console{next(pages)}"
        began_s = time.perf_counter()
        async with http.get(path) as response:
            sizes[path] = f"{(len(await response.read()) + files_bytes) / 1000:.0f}"
        for name in (path, "all pages"):
            took_ms[name].append(1000 * (time.perf_counter() - began_s))

    for is_browsed in (False, True) * rounds:
        async with asyncio.TaskGroup() as group:  # open loop, so a stall counts for every request it delays
            began_s = time.perf_counter()
            for number in range(round(STEP_S / SEND_EVERY_S)):
                await asyncio.sleep(began_s + number * SEND_EVERY_S - time.perf_counter())
                group.create_task(send("send, console in use" if is_browsed else "send, console closed"))
                if is_browsed and number % round(PAGE_EVERY_S / SEND_EVERY_S) == 0:
                    group.create_task(browse())
    rows = [(name, len(each), *percentiles(each), sizes.get(name, "")) for name, each in sorted(took_ms.items())]
    columns = ("count", "p50 ms", "p95 ms", "p99 ms", "KB")
    print_table(("request", *columns), rows, numbers=columns)


def percentiles(values: list[float]) -> list[str]:
    return [f"{sorted(values)[len(values) * percent // 100]:.1f}" for percent in (50, 95, 99)]


async def run(url: str, history: Path, options: argparse.Namespace) -> None:
    async with ClientSession(url, raise_for_status=True) as http:
        await fill(http, options.queues, options.messages)
        await write_synthetic_history(http, history)
        await measure(http, options.rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument(
        "--rounds", type=int, default=5, help=f"each is {STEP_S} s without and {STEP_S} s with the console"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="trimaran-") as directory, started(directory) as nodes:
        leader = Client(nodes[0].url).request("GET", "/v1/cluster")["shards"][0]["leader"]
        history = Path(directory) / leader / FLOW_FILE
        uvloop.run(run(next(node.url for node in nodes if node.name == leader), history, options))


if __name__ == "__main__":
    main()
