"""Measure how much task events, which Flower needs, slow a Celery worker.

    python -m benchmarks.tasks.events

One worker drains a backlog of empty tasks from three nodes, with and without events. A queue collects the events.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

from celery import Celery

import trimaran.kombu  # noqa: F401
from benchmarks.tasks.__main__ import CELERY, CONTENDERS, HERE, Figures, start_broker
from benchmarks.versus.report import machine
from benchmarks.versus.servers import Servers
from trimaran import Client

POOLS = {"gevent": 100, "prefork": 1}
"""The concurrency of each Celery pool. prefork gets one child, because tasks are counted in a single process."""
SLOWDOWN_MAX = 1.5


def fill(urls: str, count: int) -> None:
    """Replace the backlog with copies of one task, and empty the queue of events."""
    with Client(urls) as client, Celery(broker=urls.replace("http:", "trimaran:").replace(",", ";")) as app:
        events = client.queue("events").create()
        client.topic("celeryev").create().subscribe(events)
        events.purge()
        queue = client.queue("celery", str).create()
        queue.purge()
        task_id = app.send_task("short", ["x" * 100]).id
        (first,) = queue.peek()
        for start in range(1, count, 500):
            queue.send_batch([first["body"].replace(task_id, str(n)) for n in range(start, min(start + 500, count))])


async def drain(urls: str, count: int, flags: str) -> Figures:
    """Run a worker until it has drained a new backlog."""
    await asyncio.to_thread(fill, urls, count)
    environment = {"PYTHONPATH": str(HERE.parents[1]), "BENCH_BROKER": urls}
    environment |= {"BENCH_SECONDS": "10", "BENCH_BACKLOG": str(count)}
    with tempfile.TemporaryDirectory(prefix="events-", ignore_cleanup_errors=True) as folder:
        programs = Servers(Path(folder))
        try:
            command = f"-m celery --app {CELERY} worker --without-mingle {flags}"
            programs.launch("worker", sys.executable, *command.split(), environment=environment)
            return Figures(*map(float, (await programs.wait_for_file("work")).split()))
        finally:
            await programs.stop()


async def measure(count: int, rounds: int) -> float:
    """Print a row for each pool, and return the largest slowdown."""
    slowdowns = []
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="events-", ignore_cleanup_errors=True)))
        urls = await start_broker(CONTENDERS["Celery on Trimaran"], folder, stack)
        for pool, concurrency in POOLS.items():
            flags = f"--pool {pool} --concurrency {concurrency}"
            found = [await drain(urls, count, each) for each in (flags, f"{flags} --task-events") * rounds]
            without, with_events = (median(each.tasks / each.seconds for each in found[at::2]) for at in (0, 1))
            slowdowns.append(without / with_events)
            cpu = [f"({median(1e6 * each.cpu_s / each.tasks for each in found[at::2]):,.0f} µs)" for at in (0, 1)]
            print(f"| {pool} | {without:,.0f} {cpu[0]} | {with_events:,.0f} {cpu[1]} | {slowdowns[-1]:.2f} |")
    return max(slowdowns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=10_000, help="size of the backlog")
    options = parser.parse_args()
    print(f"Tasks per second, and CPU time per task of the process that runs them, on {machine()}.\n")
    print("| Pool | without events | with events | slowdown |\n|---|--:|--:|--:|")
    if asyncio.run(measure(options.tasks, options.rounds)) > SLOWDOWN_MAX:
        raise SystemExit(f"events slow a worker more than {SLOWDOWN_MAX} times")


if __name__ == "__main__":
    main()
