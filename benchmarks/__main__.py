"""Runs a benchmark by its name, as in `make bench NAME=versus ARGS="--sync-ms 2"`. Without a name, lists them."""

import os
import subprocess
import sys
from dataclasses import dataclass


@dataclass(frozen=True)
class Benchmark:
    command: str
    """The arguments of `python -m`."""
    summary: str
    programs: tuple[str, ...] = ()
    """The external programs that it needs, as `tests.installer` names them."""


BENCHMARKS = {
    "backup": Benchmark("benchmarks.backup", "A backup and a restore of a large backlog"),
    "checks": Benchmark("pytest --timeout 0 -o faulthandler_timeout=0 benchmarks/checks", "Limits on time and memory"),
    "deployed": Benchmark("benchmarks.deployed", "Requests with HTTPS, keys and encryption, against bare ones"),
    "holds": Benchmark("benchmarks.holds", "How long costly requests block a node's event loops"),
    "instructions": Benchmark("benchmarks.instructions", "CPU instructions per request; repeatable on a busy machine"),
    "local": Benchmark("benchmarks.local", "Throughput and latency of three nodes; the default of `make bench`"),
    "overload": Benchmark("benchmarks.overload", "A crowd of new clients, three times the capacity, and a pause"),
    "push": Benchmark("benchmarks.push", "HTTP push, and the pusher's memory with 1,000 targets"),
    "scale": Benchmark("benchmarks.scale", "A cluster that grows from 3 to 9 nodes"),
    "sizes": Benchmark("benchmarks.sizes", "Real nodes at large sizes"),
    "sustained": Benchmark("benchmarks.versus.sustained", "Trimaran and NATS, for longer than idempotency keys last"),
    "tasks": Benchmark("benchmarks.tasks", "Tasks and a pipeline, against Celery, dramatiq, taskiq, arq and DBOS"),
    "uses": Benchmark("benchmarks.uses", "Ordinary uses, each against a plain case", programs=("typescript",)),
    "versus": Benchmark("benchmarks.versus", "Trimaran against RabbitMQ, NATS JetStream and Redis Streams"),
}


def listing() -> str:
    rows = [f"  {name:14}{benchmark.summary}" for name, benchmark in BENCHMARKS.items()]
    return "\n".join(['Usage: make bench NAME=name ARGS="options"', *rows])


def main(name: str = "", *arguments: str) -> None:
    if not name:
        print(listing())
        return
    if name not in BENCHMARKS:
        sys.exit(f"There is no benchmark named {name!r}.\n{listing()}")
    benchmark = BENCHMARKS[name]
    if benchmark.programs:
        subprocess.run([sys.executable, "-m", "tests.installer", *benchmark.programs], check=True)
    os.execv(sys.executable, [sys.executable, "-m", *benchmark.command.split(), *arguments])


if __name__ == "__main__":
    main(*sys.argv[1:])
