"""Trimaran beside RabbitMQ, NATS JetStream and Redis Streams, on three servers each: the same work on each, in turns.

    make bench-versus
    make bench-versus VERSUS="--scale 0.1 --rounds 1 --only trimaran,redis"
    make bench-versus VERSUS="--page docs/internals/performance.md"

The peers' programs are taken from their packages into a folder of this environment; a peer that cannot be had is left
out. Everything shares this machine's cores: compare only what was measured in one run, while nothing else was running.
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

from benchmarks.versus.loads import LOADS, Figures, Runner
from benchmarks.versus.nats import Nats
from benchmarks.versus.rabbitmq import RabbitMQ
from benchmarks.versus.redis import Redis
from benchmarks.versus.report import Found, around, drawing, machine, tables, write_into
from benchmarks.versus.servers import Missing
from benchmarks.versus.system import System
from benchmarks.versus.trimaran import Trimaran

SYSTEMS: dict[str, type[System]] = {"trimaran": Trimaran, "rabbitmq": RabbitMQ, "nats": Nats, "redis": Redis}
CALM_CORES = 0.2
"""More than that used by other programs, and the figures are not for publishing."""


def say(text: str) -> None:
    """Tell how it goes on."""
    print(text, file=sys.stderr, flush=True)


async def measure(name: str, scale: float, home: Path | None) -> tuple[str, dict[str, Figures]]:
    """Start a system, put all loads on it, and end it. Returns its name, and the figures by load."""
    found = {}
    with tempfile.TemporaryDirectory(prefix="versus-", dir=home, ignore_cleanup_errors=True) as folder:
        began_s = time.monotonic()
        system = SYSTEMS[name](Path(folder))
        try:
            title = await system.start()
            say(f"==> {title}, started in {time.monotonic() - began_s:.0f} s")
            runner = Runner(system, scale)
            await runner.warm_up()
            for load in LOADS:
                figures = found[load.name] = await runner.run(load)
                say(
                    f"{load.name:40} {figures.per_s:10,.0f}/s  p50 {figures.p50_ms:7.2f}  p99 {figures.p99_ms:7.2f} ms"
                    f"  cores: client {figures.client_cores:.2f}, others {figures.other_cores:.2f}"
                )
        finally:
            await system.stop()
    return title, found


async def run(names: list[str], rounds: int, minutes: float, scale: float, home: Path | None) -> Found:
    """Measure the systems in turns. No round is begun that would not end in time if it took as long as the first."""
    this = asyncio.current_task()
    assert this is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, this.cancel)  # so that nothing is left behind
    found: Found = {}
    began_s, round_s = time.monotonic(), 0.0
    for number in range(rounds):
        if time.monotonic() - began_s + round_s > minutes * 60:
            break
        for name in list(names):
            try:
                title, figures = await measure(name, scale, home)
            except Missing as error:
                say(f"==> going on without {name}: {error}")
                names.remove(name)
                continue
            except OSError as error:  # refused, cut off, or too slow
                say(f"==> no figures of {name} in this round: {error!r}")
                continue
            for load, value in figures.items():
                found.setdefault(title, {}).setdefault(load, []).append(value)
        round_s = round_s or time.monotonic() - began_s
        say(f"==> round {number + 1} of {rounds} is done after {(time.monotonic() - began_s) / 60:.1f} minutes")
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.versus", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--minutes", type=float, default=12.0, help="fewer rounds, if they took longer in all")
    parser.add_argument("--scale", type=float, default=1.0, help="time and number of messages of each load")
    parser.add_argument("--only", default=",".join(SYSTEMS), help="which systems, separated by commas")
    parser.add_argument("--page", type=Path, help="write the tables into this page, and the drawing beside it")
    parser.add_argument("--json", type=Path, help="write all figures here")
    parser.add_argument("--data", type=Path, help="a folder on the disk to measure; 10 GiB should be free")
    options = parser.parse_args()
    names = options.only.split(",")
    if not set(names) <= set(SYSTEMS):
        parser.error(f"there are: {', '.join(SYSTEMS)}")
    if options.page:
        around(options.page)  # better known now than when all is measured
    try:
        found = uvloop.run(run(names, options.rounds, options.minutes, options.scale, options.data))
    except (KeyboardInterrupt, asyncio.CancelledError):
        raise SystemExit("ended before its time: no figures") from None
    if not found:
        raise SystemExit("nothing could be measured")
    if options.json:
        options.json.write_bytes(msgspec.json.format(msgspec.json.encode(found)))
    rounds = max(len(figures) for loads in found.values() for figures in loads.values())
    text = (
        f"Measured {datetime.now(UTC):%Y-%m-%d} on {machine()}, which the three servers of each system shared with the "
        f"client. Python {platform.python_version()}. Alternating rounds: {rounds}.\n\n{tables(found, LOADS)}"
    )
    print(text)
    if options.page:
        write_into(options.page, text, drawing(found, LOADS))
    others = [each.other_cores for loads in found.values() for figures in loads.values() for each in figures]
    if max(others) > CALM_CORES:
        say(f"Other programs used up to {max(others):.1f} cores: do not publish these figures.")


if __name__ == "__main__":
    main()
