"""Measure the cost of making a tick durable in the log's segments, compared with LMDB.

    python -m benchmarks.log
    python -m benchmarks.log --directory /a/folder/on/the/disk

Each tick writes one entry, without a cluster, so the medians cover only the disk and the code that writes to it.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from trimaran.cli.terminal.output import print_table
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.keys import u64
from trimaran.storage.log.files import Folder
from trimaran.storage.log.log import DiskLog
from trimaran.storage.log.recovery import NO_CHECKPOINT

SIZES = {"1 KiB": (1 << 10, 4_000), "1 MiB": (1 << 20, 200)}
"""The entry size in bytes and the number of ticks of each case."""


def in_segments(folder: Path) -> Callable[[int, bytes], None]:
    """Return a function that writes a tick to the log. Segments are preallocated, as on a node that has warmed up."""
    log = DiskLog(Folder(folder), spares=8)
    log.spares.fill(lambda _: None)

    def tick(index: int, payload: bytes) -> None:
        log.append(index, 1, payload)
        log.write(index - 1)
        log.sync()

    return tick


def in_lmdb(folder: Path) -> Callable[[int, bytes], None]:
    """Return a function that writes a tick's entry as an LMDB record, in one transaction."""
    state = LmdbState(folder, 4 << 30)

    def tick(index: int, payload: bytes) -> None:
        state.put(b"e" + u64(index), payload)
        state.write_checkpoint(NO_CHECKPOINT)

    return tick


def measure(tick: Callable[[int, bytes], None], size: int, ticks: int) -> tuple[float, float]:
    """Return the median wall time and the mean CPU time of a tick, in microseconds."""
    payload = os.urandom(size)
    times: list[float] = []
    cpu_s = time.process_time()
    for index in range(1, ticks + 1):
        begun_s = time.perf_counter()
        tick(index, payload)
        times.append(time.perf_counter() - begun_s)
    return statistics.median(times) * 1e6, (time.process_time() - cpu_s) / ticks * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--directory", type=Path, help="where to write; default: the system's temporary directory")
    chosen = parser.parse_args()
    rows = []
    for name, (size, ticks) in SIZES.items():
        for kind, start in (("segments", in_segments), ("LMDB", in_lmdb)):
            with tempfile.TemporaryDirectory(dir=chosen.directory) as folder:
                time_us, cpu_us = measure(start(Path(folder)), size, ticks)
                rows.append((name, kind, f"{time_us:,.0f}", f"{cpu_us:,.0f}"))
    print_table(("entry", "storage", "time µs", "CPU µs"), rows)


if __name__ == "__main__":
    main()
