"""Runs a benchmark by its name, as in `make bench NAME=versus ARGS="--sync-ms 2"`. Without a name, lists them."""

from __future__ import annotations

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
    "console": Benchmark("benchmarks.console", "The console's response times with many queues"),
    "deployed": Benchmark("benchmarks.deployed", "Requests with HTTPS, keys and encryption, against bare ones"),
    "encryption": Benchmark("benchmarks.encryption", "The cost of encryption at rest"),
    "events": Benchmark("benchmarks.tasks.events", "How much task events slow a Celery worker"),
    "holds": Benchmark("benchmarks.holds", "How long costly requests block a node's event loops"),
    "https": Benchmark("benchmarks.https", "The cost of HTTPS to a gateway"),
    "identifiers": Benchmark("benchmarks.identifiers", "The cost of stored idempotency keys and dedup ids"),
    "instructions": Benchmark("benchmarks.instructions", "CPU instructions per request; repeatable on a busy machine"),
    "local": Benchmark("benchmarks.local", "Throughput and latency of three nodes; the default of `make bench`"),
    "log": Benchmark("benchmarks.log", "The cost of a sync in the log's files, against LMDB"),
    "oidc": Benchmark("benchmarks.temporary_keys", "Temporary keys, against a permanent one"),
    "outbox": Benchmark("benchmarks.outbox", "The transactional outbox on PostgreSQL", programs=("postgres",)),
    "overload": Benchmark("benchmarks.overload", "A crowd of new clients, three times the capacity, and a pause"),
    "processes": Benchmark("benchmarks.versus.processes", "Each process's share of the CPU time of a message"),
    "push": Benchmark("benchmarks.push", "HTTP push, and the pusher's memory with 1,000 targets"),
    "scale": Benchmark("benchmarks.scale", "A cluster that grows from 3 to 9 nodes"),
    "scrapes": Benchmark("benchmarks.scrapes", "The cost of scraping the metrics of 10,000 queues"),
    "sizes": Benchmark("benchmarks.sizes", "Real nodes at large sizes"),
    "start": Benchmark("benchmarks.start", "The time to start commands and a cluster, against another checkout"),
    "sustained": Benchmark("benchmarks.versus.sustained", "Trimaran and NATS, for longer than idempotency keys last"),
    "tasks": Benchmark("benchmarks.tasks", "Tasks and workers, against Celery, dramatiq, taskiq and arq"),
    "typescript": Benchmark(
        "benchmarks.typescript", "The TypeScript client, against a minimal fetch loop", programs=("javascript",)
    ),
    "versus": Benchmark("benchmarks.versus", "Trimaran against RabbitMQ, NATS JetStream and Redis Streams"),
    "workflows": Benchmark("benchmarks.workflows", "Chains and groups of tasks, against plain jobs"),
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
