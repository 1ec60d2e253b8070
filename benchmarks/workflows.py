"""Measure the steps of workflows against plain jobs, and whether a group's cost grows no faster than its size.

    python -m benchmarks.workflows --steps 10000 --members 10000 100000

Every task returns 100 bytes. First one worker runs `--steps` tasks as plain jobs, as one group and as short chains, in
alternating rounds on one cluster of three nodes. The time for enqueuing them is not counted.

Then each size of `--members` gets a new cluster, a producer and a worker, and the group's callback checks all results.
Memory is the growth of a process's peak. The exit code is 1 if a figure for each member rises by more than half from
the first size to the last.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import median
from typing import Any, TypeVar

from benchmarks.backup import peak_mib
from benchmarks.sizes import nodes
from trimaran.tasks import PREVIOUS, App, Worker

T = TypeVar("T")
PLAIN, GROUP = "plain jobs", "one group"
CHAIN_STEPS = 4
LOADS = (PLAIN, GROUP, f"chains of {CHAIN_STEPS} steps")
GROWTH_MAX = 1.5
MEMORY_MIB_MIN = 5.0
"""Less growth than this fits into memory that the process had freed, so it is no basis for a ratio."""


async def in_new_process(function: Callable[..., T], *arguments: Any) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as processes:
        return await asyncio.wrap_future(processes.submit(function, *arguments))


# --- speed ---


async def run_load(url: str, load: str, count: int, concurrency: int) -> float:
    """Enqueue about `count` tasks, and return how many of them a worker then runs and settles in a second."""
    app = App(url)
    left = count = count - count % CHAIN_STEPS

    @app.task(name="step")
    async def step(text: str) -> str:
        nonlocal left
        left -= 1
        if not left:
            worker.stop()
        return text

    first = step.bind("x" * 100)
    if load == PLAIN:
        for done in range(0, count, 1000):
            await app.aenqueue_batch([first] * min(1000, count - done))
    elif load == GROUP:
        await app.group([first] * count).aenqueue()
    else:
        chain = app.chain(first, *[step.bind(PREVIOUS)] * (CHAIN_STEPS - 1))
        for done in range(0, chains := count // CHAIN_STEPS, 100):
            await asyncio.gather(*(chain.aenqueue() for _ in range(min(100, chains - done))))
    await app.close()
    worker = Worker(app, concurrency=concurrency)
    began_s = time.monotonic()
    await worker.run()
    return count / (time.monotonic() - began_s)


def rate_of(url: str, load: str, count: int, concurrency: int) -> float:
    return asyncio.run(run_load(url, load, count, concurrency))


async def compare_speeds(count: int, concurrency: int, rounds: int) -> None:
    async with nodes.started() as cluster:
        url = await nodes.leader_url(cluster)
        runs = [
            {load: await in_new_process(rate_of, url, load, count, concurrency) for load in LOADS}
            for _ in range(rounds)
        ]
    print(f"{'':28} {'a second':>10}  relative to plain jobs")
    for load in LOADS:
        ratio = median(run[load] / run[PLAIN] for run in runs)
        print(f"{load:28} {median(run[load] for run in runs):10,.0f}  {ratio:.2f}")


# --- growth ---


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
        workflow_id, figures = await in_new_process(produce, url, size)
        figures |= await in_new_process(work, url, size, workflow_id)
        return figures | {"largest node process, MiB": max(peak_mib(pid) - mib for pid, mib in before.items())}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10_000)
    parser.add_argument("--concurrency", type=int, default=100, help="of the worker that runs --steps")
    parser.add_argument("--rounds", type=int, default=3, help="0 skips the comparison with plain jobs")
    parser.add_argument("--members", type=int, nargs="*", default=[10_000, 100_000], help="none skips the growth")
    options = parser.parse_args()
    if options.rounds:
        asyncio.run(compare_speeds(options.steps, options.concurrency, options.rounds))
    if not (sizes := options.members):
        return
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
