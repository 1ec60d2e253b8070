"""The health checks and Prometheus metrics of `trimaran work --http`, summed over its processes."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from itertools import accumulate
from typing import NamedTuple

from trimaran.client.errors import TrimaranError

BUCKETS_S = (0.005, 0.025, 0.1, 0.5, 1, 5, 15, 60, 300, 1800)
RESTART_REASONS = ("crash", "blocked", "max_tasks", "max_memory", "stuck_threads", "signal", "reload")
ALERTED_OUTCOMES = ("done", "retry", "failed")
"""These are exported from 0 for every task, so that a rule sees a first failure, or a task that never succeeds."""


class Stats:
    """Counts of attempts, by task name."""

    def __init__(self, tasks: Iterable[str] = ()) -> None:
        self.attempts = Counter({(task, outcome): 0 for task in tasks for outcome in ALERTED_OUTCOMES})
        self.buckets: Counter[tuple[str, int]] = Counter()
        self.seconds: dict[str, float] = {}

    def add(self, task: str, outcome: str, duration_s: float) -> None:
        """Count one attempt."""
        self.attempts[task, outcome] += 1
        self.buckets[task, bisect_left(BUCKETS_S, duration_s)] += 1
        self.seconds[task] = self.seconds.get(task, 0.0) + duration_s

    def merge(self, other: Stats) -> None:
        """Add the counts of `other`."""
        self.attempts.update(other.attempts)
        self.buckets.update(other.buckets)
        for task, seconds in other.seconds.items():
            self.seconds[task] = self.seconds.get(task, 0.0) + seconds


class Status(NamedTuple):
    """The supervisor's view of its worker processes."""

    is_healthy: bool
    ready_processes: int
    running_tasks: int
    restarts: Counter[str]
    stats: Stats


class Report(NamedTuple):
    """The responses of the three routes. A check passes if its reason is empty."""

    unhealthy: str
    unready: str
    metrics: str


def render(status: Status) -> str:
    """Return the metrics in Prometheus's text format."""
    stats = status.stats
    families: list[tuple[str, str, str, Iterable[tuple[str, float]]]] = [
        (
            "attempts_total",
            "counter",
            "Attempts that have ended, by task and outcome.",
            [(_labels(task=task, outcome=outcome), count) for (task, outcome), count in sorted(stats.attempts.items())],
        ),
        ("attempt_seconds", "histogram", "Duration of attempts, by task.", _histogram(stats)),
        ("running_tasks", "gauge", "Tasks that occupy a slot.", [("", status.running_tasks)]),
        ("processes", "gauge", "Worker processes that are taking tasks.", [("", status.ready_processes)]),
        (
            "restarts_total",
            "counter",
            "Worker processes that were replaced, by reason.",
            [(_labels(reason=reason), status.restarts[reason]) for reason in RESTART_REASONS],
        ),
    ]
    lines = []
    for name, kind, description, samples in families:
        lines += [f"# HELP trimaran_worker_{name} {description}", f"# TYPE trimaran_worker_{name} {kind}"]
        lines += [f"trimaran_worker_{name}{suffix} {value}" for suffix, value in samples]
    return "\n".join([*lines, ""])


def _histogram(stats: Stats) -> Iterator[tuple[str, float]]:
    for task, seconds in sorted(stats.seconds.items()):
        counts = list(accumulate(stats.buckets[task, index] for index in range(len(BUCKETS_S) + 1)))
        for bound, count in zip([*map(str, map(float, BUCKETS_S)), "+Inf"], counts, strict=True):
            yield "_bucket" + _labels(task=task, le=bound), count
        yield "_sum" + _labels(task=task), seconds
        yield "_count" + _labels(task=task), counts[-1]


def _labels(**labels: str) -> str:
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n"})
    return "{" + ",".join(f'{name}="{value.translate(escapes)}"' for name, value in labels.items()) + "}"


@asynccontextmanager
async def serve(address: tuple[str, int], report: Callable[[], Report]) -> AsyncIterator[None]:
    """Serve `/healthz`, `/readyz` and `/metrics`. Raises `TrimaranError` if the address cannot be used."""
    from aiohttp import web

    def check(problem: str) -> web.Response:
        return web.Response(status=503, text=f"{problem}\n") if problem else web.Response(text="ok\n")

    async def health(_: web.Request) -> web.Response:
        return check(report().unhealthy)

    async def readiness(_: web.Request) -> web.Response:
        return check(report().unready)

    async def metrics(_: web.Request) -> web.Response:
        content_type = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}
        return web.Response(body=report().metrics.encode(errors="replace"), headers=content_type)

    app = web.Application()
    app.add_routes([web.get("/healthz", health), web.get("/readyz", readiness), web.get("/metrics", metrics)])
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, *address).start()
        except OSError as error:
            where = f"{address[0]}:{address[1]}"
            raise TrimaranError(f"cannot listen on {where}: {error.strerror}. Give --http another address") from error
        yield
    finally:
        await runner.cleanup()
