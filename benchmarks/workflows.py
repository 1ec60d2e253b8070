"""Measure whether the time and the memory of a group grow no faster than its size.

    python -m benchmarks.workflows --members 10000 100000

Each size gets a new cluster of three nodes, a producer and a worker. Every member returns 100 bytes, and the callback
checks all results. Memory is the growth of a process's peak. The exit code is 1 if a figure for each member rises by
more than half from the first size to the last.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor

from benchmarks.backup import peak_mib
from benchmarks.sizes import nodes
from trimaran.tasks import App, Worker

GROWTH_MAX = 1.5
MEMORY_MIB_MIN = 5.0
"""Less growth than this fits into memory that the process had freed, so it is no basis for a ratio."""


async def member(number: int) -> str:
    return f"{number:0100}"


async def callback(results: list[str]) -> int:
    return sum(int(each) == number for number, each in enumerate(results))


def application(url: str) -> App:
    app = App(url)
    for function in (member, callback):
        app.task(name=function.__name__)(function)
    return app


def produce(url: str, size: int) -> tuple[str, dict[str, float]]:
    app = application(url)
    before_mib = peak_mib(os.getpid())
    began_s = time.monotonic()
    job = app.group(map(app.tasks["member"].bind, range(size))).then(app.tasks["callback"]).enqueue()
    return job.id, {"enqueue, s": time.monotonic() - began_s, "producer, MiB": peak_mib(os.getpid()) - before_mib}


def work(url: str, size: int, workflow_id: str) -> dict[str, float]:
    app = application(url)
    before_mib = peak_mib(os.getpid())
    began_s = time.monotonic()

    async def run() -> None:
        worker = Worker(app, concurrency=100)
        working = asyncio.create_task(worker.run())
        correct = await app.aworkflow(workflow_id).result(60 + size / 20)
        worker.stop()
        await working
        if correct != size:
            raise RuntimeError(f"the callback got {correct} correct results of {size}")

    asyncio.run(run())
    return {"run, s": time.monotonic() - began_s, "worker, MiB": peak_mib(os.getpid()) - before_mib}


async def measure(size: int) -> dict[str, float]:
    async with nodes.started() as cluster:
        url = await nodes.leader_url(cluster)
        before = {pid: peak_mib(pid) for node in cluster.nodes.values() for pid in node.children()}
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as processes:
            workflow_id, figures = await asyncio.wrap_future(processes.submit(produce, url, size))
            figures |= await asyncio.wrap_future(processes.submit(work, url, size, workflow_id))
        return figures | {"largest node process, MiB": max(peak_mib(pid) - mib for pid, mib in before.items())}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, nargs="+", default=[10_000, 100_000])
    sizes = parser.parse_args().members
    runs = [asyncio.run(measure(size)) for size in sizes]
    growths = []
    print(f"{'members':28}", *(f"{size:10,}" for size in sizes), " growth for each member")
    for name, first in runs[0].items():
        basis = max(first, MEMORY_MIB_MIN) if name.endswith("MiB") else first
        growths.append(runs[-1][name] / sizes[-1] / (basis / sizes[0]))
        print(f"{name:28}", *(f"{run[name]:10.1f}" for run in runs), f" {growths[-1]:.2f}")
    raise SystemExit(max(growths) > GROWTH_MAX)


if __name__ == "__main__":
    main()
