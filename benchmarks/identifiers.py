"""Measure the disk writes and the CPU time that random identifiers cost one replica, and the cost of their index.

Sends are applied to real stores with a simulated clock, at the rate that keeps `--live` identifiers for ten minutes.
A store at level 10, which has no index, takes turns with one at the newest level. The writes are those of the
checkpoints, one for each simulated half second. The CPU time is that of the rules and the store. The longest entry
and checkpoint, also in CPU time, show how long they stall a replica's event loop.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from multiprocessing import get_context
from pathlib import Path

from trimaran.cli.terminal.output import print_line
from trimaran.storage.block import encode_block
from trimaran.storage.database.checkpoint_policy import INTERVAL_S, CheckpointPolicy
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.levels import APPENDED_IDS_LEVEL, LEVEL_MAX
from trimaran.storage.limits import KEY_WINDOW_MS, TIMER_STEPS_MAX
from trimaran.storage.machine import apply
from trimaran.storage.operations.entry import AnyOperation, encode_entry, encode_item
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, SendKey
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.options import Options, Run
from trimaran.storage.settings import QueueSettings

KINDS = ("none", "idempotency", "dedup", "key", "group")
SENDS_PER_ENTRY = 20
TURNS = 60
BYTES_MAX = 64 << 30
MIB = 1 << 20


class _OnRequest(CheckpointPolicy):
    def record_changes(self, changes: int, now_s: float) -> None:
        """Ignore the real clock."""


def _counters(path: str) -> dict[str, int]:
    rows = [line.split() for line in Path(path).read_text().splitlines()]
    return {row[0].rstrip(":"): int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}


class Load:
    """A store that is filled with ten minutes of sends. No consumer receives the messages."""

    def __init__(self, directory: Path, level: int, kind: str, live: int) -> None:
        self.store = DiskStore(directory, bytes_max=BYTES_MAX)
        self.store._checkpoint_policy = _OnRequest()
        self.longest_ns = Counter[str]()
        self._kind = kind
        self._entry_ms = KEY_WINDOW_MS * SENDS_PER_ENTRY / live
        self._block = encode_block([(b"x", b"")] * SENDS_PER_ENTRY)
        window_ms = KEY_WINDOW_MS if kind == "dedup" else 0
        self.store.begin()
        self._apply(RaiseLevel(level))
        self._apply(PutQueue("q", QueueSettings(fifo=kind == "group", dedup_window_ms=window_ms, dedup_max=10**7)))
        self.store.commit()
        for seconds in [KEY_WINDOW_MS / 10_000] * 10 + [INTERVAL_S] * 20:
            self.run(seconds)
        self.longest_ns.clear()

    @contextmanager
    def _timed(self, step: str) -> Iterator[None]:
        began_ns = time.thread_time_ns()
        yield
        self.longest_ns[step] = max(self.longest_ns[step], time.thread_time_ns() - began_ns)

    def _apply(self, *operations: AnyOperation) -> None:
        index = self.store.last_index + 1
        items = [encode_item(0, 0, each, self._block if isinstance(each, Send) else b"") for each in operations]
        entry = encode_entry(round(index * self._entry_ms), items)
        self.store.append(index, 1, entry)
        for applied in apply(self.store, index, entry).applied:
            assert not isinstance(applied.outcome, Refused), applied.outcome
        self.store.set_applied(index, 1)

    def _send(self) -> Send:
        names = [os.urandom(16) for _ in range(SENDS_PER_ENTRY)]
        match self._kind:
            case "idempotency":
                # An access key with too many idempotency keys gets a shorter window, so four access keys share them.
                owner = str(names[0][0] % 4)
                return Send("q", len(names), keys=[SendKey(at, 1, name, name, owner) for at, name in enumerate(names)])
            case "dedup":
                options = [Options(dedup_id=name.hex()) for name in names]
            case "key":
                options = [Options(key=name.hex()) for name in names]
            case "group":
                options = [Options(group=name.hex()) for name in names]
            case _:
                options = []
        return Send("q", len(names), [Run(1, each) for each in options])

    def run(self, seconds: float) -> Counter[str]:
        """Apply the sends and timers of a period, write a checkpoint, and return the costs."""
        store = self.store
        sends = [self._send() for _ in range(max(1, round(1000 * seconds / self._entry_ms)))]
        began_ns = time.thread_time_ns()
        store.begin()
        for send in sends:
            with self._timed("entry"):
                self._apply(send, RunTimers(TIMER_STEPS_MAX))
        store.commit(store.last_index)
        before = _counters("/proc/thread-self/io")
        with self._timed("checkpoint"):
            store._checkpoint()
        costs = Counter(_counters("/proc/thread-self/io")) - Counter(before)
        return costs + Counter(sends=len(sends) * SENDS_PER_ENTRY, cpu_ns=time.thread_time_ns() - began_ns)


def _compare(loads: dict[int, Load], kind: str) -> None:
    totals = {level: Counter[str]() for level in loads}
    for level in TURNS * list(loads):
        totals[level] += loads[level].run(INTERVAL_S)
    for level, total in totals.items():
        size, writes, cpu_ns = (total[name] / total["sends"] for name in ("wchar", "syscw", "cpu_ns"))
        print_line(f"{kind}, level {level}: {size / 1024:.2f} KiB, {writes:.3f} writes, {cpu_ns / 1000:.1f} µs")
        longest = (f"{step} {ns / 1e6:.1f} ms" for step, ns in loads[level].longest_ns.items())
        print_line(f"  longest {', '.join(longest)}")


def _transfer(source: DiskStore, directory: Path) -> None:
    with closing(DiskStore(directory, bytes_max=BYTES_MAX)) as target:
        installer = target.start_install()
        while installer.is_busy or installer.bodies_upto < source.checkpoint_index:
            time.sleep(0.001)
            if not installer.is_busy and installer.bodies_upto < source.checkpoint_index:
                bodies = source.start_body_read(installer.bodies_upto, 4 * MIB)
                bodies.join()
                installer.add(bodies.result)
        began_s = time.monotonic()
        with closing(source.start_snapshot()) as snapshot:
            snapshot.join()
            size = snapshot.size
            installer.begin_state(size)
            for offset in range(0, size, MIB):
                installer.write(offset, snapshot.read(offset, MIB))
            installer.check(snapshot.applied)
        while not installer.checked:
            time.sleep(0.01)
        installer.finish()
    print_line(
        f"  snapshot of {size / MIB:.0f} MiB: created, copied and verified in {time.monotonic() - began_s:.1f} s"
    )


def _open(directory: Path, is_cached: bool) -> str:
    for path in () if is_cached else directory.rglob("data.mdb"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before_kib = _counters("/proc/self/status")["RssAnon"]
    began_s = time.monotonic()
    with closing(DiskStore(directory, bytes_max=BYTES_MAX)) as store:
        opened_s = time.monotonic()
        count = store.key_index.count
        indexing_s = time.monotonic() - opened_s
        used_mib = (_counters("/proc/self/status")["RssAnon"] - before_kib) / 1024
        source = "the page cache" if is_cached else "the disk"
        return (
            f"  opened from {source} in {opened_s - began_s:.2f} s; "
            f"{count:,} keys indexed in {indexing_s:.1f} s, with {used_mib:.0f} MiB"
        )


def main() -> None:
    """Run the measurements that the command line selects."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--live", type=int, default=600_000)
    parser.add_argument("--levels", nargs="+", type=int, default=[APPENDED_IDS_LEVEL - 1, LEVEL_MAX])
    parser.add_argument("--restart", action="store_true", help="also time a snapshot, and the opening of each store")
    options = parser.parse_args()
    for kind in options.kinds:
        with tempfile.TemporaryDirectory(prefix="trimaran-identifiers-") as directory:
            paths = {level: Path(directory) / str(level) for level in options.levels}
            loads = {level: Load(path, level, kind, options.live) for level, path in paths.items()}
            _compare(loads, kind)
            for level, load in loads.items():
                if options.restart:
                    print_line(f"level {level}:")
                    _transfer(load.store, Path(directory) / f"copy-{level}")
                load.store.close()
                for is_cached in (True, False) if options.restart else ():
                    with ProcessPoolExecutor(1, get_context("spawn")) as new_process:
                        print_line(new_process.submit(_open, paths[level], is_cached).result())


if __name__ == "__main__":
    main()
