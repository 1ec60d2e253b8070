"""Compare the Python client and its workers with Celery, dramatiq, taskiq, arq and DBOS, using the same empty tasks.

    make bench NAME=tasks
    make bench NAME=tasks ARGS="--only celery --rounds 1"
    make bench NAME=tasks ARGS="--ratios --rounds 3"
    make bench NAME=tasks ARGS="--pipeline --rounds 5 --page docs/internals/performance.md"

One process sends tasks, first sequentially and then concurrently. One worker process then drains the backlog. Trimaran
runs as three nodes that sync every write, and its own tasks store their results. Redis runs as one server that writes
nothing to disk and stores no results.

The pipeline splits a document into 1,000 pages, reads each in a task of its own, and merges the results. One worker
process reads at most 100 pages at once. Another process times it from the enqueue to the result, after a smaller
document. Here Redis stores results too, and DBOS has one PostgreSQL server that syncs every commit.

Compare only results from the same run on an otherwise idle machine.
"""

import argparse
import asyncio
import os
import platform
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.local import free_ports
from benchmarks.tasks.pipeline import CONCURRENCY, PAGES
from benchmarks.tasks.postgres import Postgres
from benchmarks.versus import packages
from benchmarks.versus.redis import Redis
from benchmarks.versus.report import around, machine, write_into
from benchmarks.versus.servers import Missing, Servers
from benchmarks.versus.trimaran import Trimaran

HERE = Path(__file__).parent
BEGIN = "<!-- measured by make bench NAME=tasks: begin -->\n"
LOADS = {"alone": "sends, one by one", "together": "sends, many at once", "work": "one worker"}


class Contender(NamedTuple):
    """A framework on a broker. `producer` and `worker` are arguments of `python -m`."""

    producer: str
    worker: str
    broker: str = "Trimaran"
    libraries: str = "redis.txt"


OURS, CELERY, DRAMATIQ, TASKIQ, ARQ = (
    f"benchmarks.tasks.with_{name}" for name in ("trimaran", "celery", "dramatiq", "taskiq", "arq")
)
WORK = f"trimaran.cli.main work {OURS}:app --log-level warning"  # No worker logs a line for each task.
ON_BOTH = {
    "Celery": (CELERY, f"celery --app {CELERY} worker --pool solo --without-mingle --without-gossip"),
    "dramatiq": (DRAMATIQ, f"dramatiq {DRAMATIQ} --processes 1"),
    "taskiq": (TASKIQ, f"taskiq worker {TASKIQ}:broker --workers 1 --log-level WARNING"),
}
CONTENDERS = {
    "Trimaran's queues": Contender(f"{OURS} send", f"{OURS} receive"),
    "Trimaran's tasks, `async def`": Contender(f"{OURS} aenqueue", WORK),
    "Trimaran's tasks, `def`": Contender(f"{OURS} enqueue", WORK),
    **{
        f"{name} on {broker}": Contender(*commands, broker=broker)
        for name, commands in ON_BOTH.items()
        for broker in ("Trimaran", "Redis")
    },
    "arq on Redis": Contender(f"{ARQ} send", f"{ARQ} work", "Redis", libraries="arq.txt"),
}
BASELINE = "Celery on Redis"
RATIOS_MIN = {"Trimaran's tasks, `async def`": 10, "Trimaran's tasks, `def`": 4}
"""How many times as fast as the baseline's worker these workers must be."""

OUR_PIPELINE, CHORD, DBOS = (f"benchmarks.tasks.pipeline.with_{name}" for name in ("trimaran", "celery", "dbos"))
WORK_ON_PAGES = f"trimaran.cli.main work {OUR_PIPELINE}:app --log-level warning --concurrency {CONCURRENCY}"
WORK_ON_CHORD = f"celery --app {CHORD} worker --without-mingle --without-gossip --without-heartbeat --pool"
PIPELINES = {
    "Trimaran, `async def`": Contender(f"{OUR_PIPELINE} async", WORK_ON_PAGES),
    "Trimaran, `def`": Contender(f"{OUR_PIPELINE} def", WORK_ON_PAGES),
    "Celery on Redis, threads": Contender(CHORD, f"{WORK_ON_CHORD} threads --concurrency {CONCURRENCY}", "Redis"),
    "Celery on Redis, solo pool": Contender(CHORD, f"{WORK_ON_CHORD} solo", "Redis"),
    "DBOS on PostgreSQL, a queue": Contender(f"{DBOS} queue", f"{DBOS} work", "PostgreSQL", "dbos.txt"),
    "DBOS on PostgreSQL, concurrent steps": Contender(f"{DBOS} steps", f"{DBOS} work", "PostgreSQL", "dbos.txt"),
}


class Figures(NamedTuple):
    """The result of one load. `cpu_s` covers the producer or the worker, and not the broker."""

    tasks: float
    seconds: float
    cpu_s: float


async def start_broker(contender: Contender, folder: Path, stack: AsyncExitStack) -> str:
    """Start an empty broker that stops when the stack closes, and return its URL."""
    if contender.broker == "PostgreSQL":
        postgres = Postgres(folder)
        stack.push_async_callback(postgres.stop)
        return await postgres.start()
    if contender.broker == "Redis":
        redis = Redis(folder)
        (port,) = free_ports(1)
        stack.push_async_callback(redis.stop)
        await redis.start_server(port, "--appendonly", "no")
        return f"redis://127.0.0.1:{port}"
    nodes = Trimaran(folder)
    stack.push_async_callback(nodes.stop)
    await nodes.start()
    return ",".join(nodes.urls)


@asynccontextmanager
async def prepared(contender: Contender, seconds: float) -> AsyncIterator[tuple[Servers, dict[str, str]]]:
    """Start the broker, and yield a place for the contender's programs, with their environment."""
    paths = (HERE.parents[1], packages.python(HERE / contender.libraries), packages.python())
    environment = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "BENCH_SECONDS": str(seconds)}
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tasks-", ignore_cleanup_errors=True)))
        environment["BENCH_BROKER"] = await start_broker(contender, folder, stack)
        (folder / "programs").mkdir()
        programs = Servers(folder / "programs")
        stack.push_async_callback(programs.stop)
        yield programs, environment


async def measure(contender: Contender, seconds: float) -> dict[str, Figures]:
    """Run the producer, then the worker."""
    found: dict[str, Figures] = {}
    async with prepared(contender, seconds) as (programs, environment):
        for command, loads in ((contender.producer, ("alone", "together")), (contender.worker, ("work",))):
            environment["BENCH_BACKLOG"] = str(round(sum(each.tasks for each in found.values())))
            programs.launch("program", sys.executable, "-m", *command.split(), environment=environment)
            for load in loads:
                found[load] = Figures(*map(float, (await programs.wait_for_file(load)).split()))
            await programs.stop()
    return found


async def time_pipeline(contender: Contender) -> float:
    """Run the worker and the producer together, and return the seconds that the document took."""
    async with prepared(contender, 0) as (programs, environment):
        for name, command in (("worker", contender.worker), ("producer", contender.producer)):
            programs.launch(name, sys.executable, "-m", *command.split(), environment=environment)
        try:
            return Figures(*map(float, (await programs.wait_for_file("pipeline")).split())).seconds
        except TimeoutError:
            raise Missing(f"the pipeline has not finished:\n{programs.log_tail()}") from None


def alternate[T](
    names: list[str], rounds: int, run: Callable[[str], Awaitable[T]], show: Callable[[str, list[T]], str]
) -> dict[str, list[T]]:
    """Run the contenders in turns, and return the results of each."""
    found: dict[str, list[T]] = defaultdict(list)
    for name in names * rounds:
        try:
            found[name].append(asyncio.run(run(name)))
        except Missing as error:
            raise SystemExit(f"{name}: {error}") from None
        print("==>", show(name, found[name][-1:]), file=sys.stderr)
    return found


def pipeline_row(name: str, seconds: list[float]) -> str:
    """Format a table row from the times of the rounds."""
    return (
        f"| {name} | {median(seconds):.2f} ({min(seconds):.2f}–{max(seconds):.2f}) | {PAGES / median(seconds):,.0f} |"
    )


def pipeline_table(found: dict[str, list[float]], rounds: int) -> str:
    """Format the pipeline's results, with their conditions."""
    return "\n".join(
        [
            f"Measured {datetime.now(UTC):%Y-%m-%d} on {machine()}. Python {platform.python_version()}. "
            f"Alternating rounds: {rounds}.\n",
            f"| Pipeline of {PAGES:,} pages | Seconds: median (range) | Pages per second |\n|---|--:|--:|",
            *(pipeline_row(name, seconds) for name, seconds in found.items()),
            "",
        ]
    )


def row(name: str, rounds: list[dict[str, Figures]]) -> str:
    """Format a table row from the medians of the rounds."""
    cells = [
        f"{median(each[load].tasks / each[load].seconds for each in rounds):,.0f}"
        f" ({median(1e6 * each[load].cpu_s / each[load].tasks for each in rounds):,.0f} µs)"
        for load in LOADS
    ]
    return f"| {name} | {' | '.join(cells)} |"


def print_ratios(found: dict[str, list[dict[str, Figures]]]) -> bool:
    """Print each worker's speed relative to the baseline, and return whether all reach their minimum."""
    rates = {name: median(each["work"].tasks / each["work"].seconds for each in found[name]) for name in found}
    ratios = {name: rates[name] / rates[BASELINE] for name in RATIOS_MIN if {name, BASELINE} <= rates.keys()}
    for name, ratio in ratios.items():
        print(f"\n{name}: {ratio:.1f} times {BASELINE} (minimum {RATIOS_MIN[name]})")
    return all(ratio >= RATIOS_MIN[name] for name, ratio in ratios.items())


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.tasks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=1.5, help="duration of each send load; doubled for workers")
    parser.add_argument("--only", default="", help="run only contenders whose name contains this text")
    part = parser.add_mutually_exclusive_group()
    part.add_argument(
        "--ratios", action="store_true", help=f"compare only the task workers with {BASELINE}, and fail if too slow"
    )
    part.add_argument("--pipeline", action="store_true", help="run only the pipeline")
    parser.add_argument("--page", type=Path, help="write the pipeline's table into this page")
    options = parser.parse_args()
    offered = (
        [] if options.pipeline else [*RATIOS_MIN, BASELINE] if options.ratios else [*CONTENDERS],
        [] if options.ratios else [*PIPELINES],
    )
    names, pipelines = ([name for name in each if options.only.lower() in name.lower()] for each in offered)
    if not names and not pipelines:
        parser.error(f"--only matches none of: {'; '.join(offered[0] + offered[1])}")
    if options.page:
        if pipelines != [*PIPELINES]:
            parser.error("--page needs all pipelines, so it cannot be combined with --only or --ratios")
        around(options.page, BEGIN)  # fail on a page without markers before measuring
    if names:
        found = alternate(names, options.rounds, lambda name: measure(CONTENDERS[name], options.seconds), row)
        print(f"Tasks per second, and the producer's or worker's CPU time per task, on {machine()}.\n")
        print(f"| | {' | '.join(LOADS.values())} |\n|---|{'--:|' * len(LOADS)}")
        print("\n".join(row(name, rounds) for name, rounds in found.items()))
        if not print_ratios(found) and options.ratios:
            raise SystemExit("a worker is below its minimum")
    if pipelines:
        times = alternate(pipelines, options.rounds, lambda name: time_pipeline(PIPELINES[name]), pipeline_row)
        table = pipeline_table(times, options.rounds)
        print(f"\n{table}")
        if options.page:
            write_into(options.page, BEGIN, table, None)


if __name__ == "__main__":
    main()
