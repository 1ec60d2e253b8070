"""Compare Trimaran with RabbitMQ, NATS JetStream and Redis Streams, on three servers each, in alternating rounds.

    make bench-versus
    make bench-versus VERSUS="--scale 0.1 --rounds 1 --only trimaran,redis"
    make bench-versus VERSUS="--targets --rounds 2"
    make bench-versus VERSUS="--page docs/internals/performance.md"

The other systems are unpacked from their packages into this virtual environment, and skipped if they are unavailable.
RabbitMQ 4 comes from conda-forge if `micromamba` is installed; otherwise Debian's older release is used.
All processes share this machine's cores. Compare only results from the same run on an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import asyncio
import platform
import signal
import sys
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import uvloop

from benchmarks.versus.idle import measure_idle
from benchmarks.versus.loads import LOADS, Figures, Load, Runner
from benchmarks.versus.nats import Nats
from benchmarks.versus.rabbitmq import RabbitMQ
from benchmarks.versus.redis import Redis
from benchmarks.versus.report import Found, around, drawing, machine, tables, write_into
from benchmarks.versus.servers import Missing
from benchmarks.versus.system import System
from benchmarks.versus.targets import verdicts
from benchmarks.versus.trimaran import Trimaran

SYSTEMS: dict[str, type[System]] = {"trimaran": Trimaran, "rabbitmq": RabbitMQ, "nats": Nats, "redis": Redis}
IDLE_CORES_MAX = 0.2
"""If other programs use more cores than this, the results should not be published."""
ATTEMPTS = 3
"""Number of attempts that a system gets for each round."""


def print_progress(text: str) -> None:
    """Print a progress message."""
    print(text, file=sys.stderr, flush=True)


async def measure(name: str, loads: list[Load], scale: float, home: Path | None) -> tuple[str, dict[str, Figures]]:
    """Start a system, run the loads on it, and stop it. Return its name and the results by load."""
    found = {}
    measured = dict[Load, Figures]()
    with tempfile.TemporaryDirectory(prefix="versus-", dir=home, ignore_cleanup_errors=True) as folder:
        began_s = time.monotonic()
        system = SYSTEMS[name](Path(folder))
        try:
            title = await system.start()
            print_progress(f"==> {title}, started in {time.monotonic() - began_s:.0f} s")
            runner = Runner(system, scale)
            await runner.warm_up()
            for load in loads:
                same = load if name == "trimaran" else load.for_peers
                figures = found[load.name] = measured[same] = measured.get(same) or await runner.run(load)
                print_progress(
                    f"{load.name:48} {figures.per_s:10,.0f}/s  p50 {figures.p50_ms:7.2f}  p99 {figures.p99_ms:7.2f} ms"
                    f"  CPU {figures.cpu_us:6.0f} µs"
                    f"  cores: client {figures.client_cores:.2f}, others {figures.other_cores:.2f}"
                )
        finally:
            await system.stop()
    return title, found


async def measure_with_retries(
    name: str, loads: list[Load], scale: float, home: Path | None
) -> tuple[str, dict[str, Figures]]:
    """Like `measure`, but start again if the system fails under load. Raises `Missing`."""
    for _ in range(ATTEMPTS):
        try:
            return await measure(name, loads, scale, home)
        except OSError as error:  # connection refused, reset, or timed out
            print_progress(f"==> {name} failed: {error!r}")
    raise Missing(f"it failed {ATTEMPTS} times in a row")


async def run(
    names: list[str], loads: list[Load], rounds: int, minutes: float, scale: float, home: Path | None
) -> Found:
    """Measure the systems in alternating rounds. Stop when a round as long as the first would exceed the time limit."""
    this = asyncio.current_task()
    assert this is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, this.cancel)  # so that nothing is left behind
    found: Found = {}
    began_s = time.monotonic()
    round_s = 0.0
    for number in range(rounds):
        if time.monotonic() - began_s + round_s > minutes * 60:
            break
        for name in list(names):
            try:
                title, figures = await measure_with_retries(name, loads, scale, home)
            except Missing as error:  # results are paired by position, so those of later rounds would not match
                print_progress(f"==> skipping {name}: {error}")
                names.remove(name)
                continue
            for load, value in figures.items():
                found.setdefault(title, {}).setdefault(load, []).append(value)
        round_s = round_s or time.monotonic() - began_s
        print_progress(
            f"==> round {number + 1} of {rounds} is done after {(time.monotonic() - began_s) / 60:.1f} minutes"
        )
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.versus", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument(
        "--minutes", type=float, default=12.0, help="time limit; rounds that would exceed it are skipped"
    )
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the duration and size of each load")
    parser.add_argument("--only", default=",".join(SYSTEMS), help="comma-separated systems to measure")
    parser.add_argument(
        "--targets", action="store_true", help="run only the loads of single messages that have targets"
    )
    parser.add_argument("--no-idle", action="store_true", help="skip the idle subscriptions, which take 90 seconds")
    parser.add_argument("--page", type=Path, help="write the tables into this page, and the chart next to it")
    parser.add_argument("--json", type=Path, help="write all results to this file")
    parser.add_argument("--data", type=Path, help="a folder on the disk to measure; 10 GiB should be free")
    options = parser.parse_args()
    names = options.only.split(",")
    if not set(names) <= set(SYSTEMS):
        parser.error(f"--only accepts: {', '.join(SYSTEMS)}")
    if options.page:
        around(options.page)  # fail on a page without markers before measuring
    loads = [load for load in LOADS if load.is_target or not options.targets]
    idle = ""
    try:
        found = uvloop.run(run(names, loads, options.rounds, options.minutes, options.scale, options.data))
        if "trimaran" in names and not options.no_idle:
            try:
                idle = "\n" + uvloop.run(measure_idle(options.scale, options.data))
            except (Missing, OSError) as error:
                print_progress(f"==> no results for idle subscriptions: {error!r}")
    except (KeyboardInterrupt, asyncio.CancelledError):
        raise SystemExit("interrupted; no results") from None
    if not found:
        raise SystemExit("nothing could be measured")
    if options.json:
        options.json.write_bytes(msgspec.json.format(msgspec.json.encode(found)))
    rounds = max(len(figures) for results in found.values() for figures in results.values())
    text = (
        f"Measured {datetime.now(UTC):%Y-%m-%d} on {machine()}, which the three servers of each system shared with the "
        f"client. Python {platform.python_version()}. Alternating rounds: {rounds}.\n\n{tables(found, loads)}{idle}"
    )
    print(text)
    for line in verdicts(found, loads):
        print_progress(line)
    if options.page:
        write_into(options.page, text, drawing(found, loads))
    others = [each.other_cores for results in found.values() for figures in results.values() for each in figures]
    if max(others) > IDLE_CORES_MAX:
        print_progress(f"Other programs used up to {max(others):.1f} cores: do not publish these figures.")


if __name__ == "__main__":
    main()
