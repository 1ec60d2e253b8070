"""Compare two checkouts: the CPU time to start commands, a script and a local cluster, and that cluster's memory.

    python -m benchmarks.start --against ../trimaran-0.6.0

The two checkouts take turns, and each ratio is the median of those pairs.
"""

from __future__ import annotations

import argparse
import os
import resource
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parent.parent
COMMAND = "from trimaran.cli.start import main; main()"
PROGRAMS = {
    "trimaran send": (COMMAND, "send", "q", "x"),
    "trimaran ready": (COMMAND, "ready"),
    "trimaran --version": (COMMAND, "--version"),
    "A script with one send": ("import trimaran\nwith trimaran.Client() as client: client.queue('q').send('x')",),
}
COLLECT_ON_SIGNAL = "import gc, signal; signal.signal(signal.SIGUSR2, lambda *_: (gc.unfreeze(), gc.collect()))"
"""Code that makes a process run a full garbage collection on SIGUSR2, as a gateway does periodically.

The collection writes to pages that forked processes share, and so raises the cluster's memory.
"""
SETTLE_S = 2.0
"""Work that a cluster does this soon after it is ready counts as part of its start."""


def program_ms(arguments: tuple[str, ...], environment: dict[str, str]) -> float:
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([sys.executable, "-P", "-c", *arguments], env=environment, stdout=subprocess.DEVNULL, check=True)
    return 1000 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s)


def descendants(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(each for child in children for each in descendants(int(child)))]


def cpu_ms(pid: int) -> float:
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    return 1000 * sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def pss_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) / 1024


@contextmanager
def local(port: int, environment: dict[str, str]) -> Iterator[list[int]]:
    """Run a new local cluster, and yield its processes."""
    with TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").write_text(COLLECT_ON_SIGNAL)
        environment = environment | {"PYTHONPATH": f"{environment['PYTHONPATH']}:{folder}"}
        argv = [sys.executable, "-P", "-c", COMMAND, "local", "--data", f"{folder}/data", "--http-port", str(port)]
        with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE) as process:
            try:
                if not any(b"is ready" in line for line in process.stdout):
                    raise SystemExit("the cluster did not start")
                time.sleep(SETTLE_S)
                yield descendants(process.pid)
            finally:
                process.terminate()


def measure_local(pids: list[int]) -> Iterator[tuple[str, float]]:
    yield "trimaran local, CPU ms", sum(map(cpu_ms, pids))
    yield "trimaran local, PSS MiB", sum(map(pss_mib, pids))
    for pid in pids:
        if b"trimaran.node.gateway" in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, signal.SIGUSR2)
    time.sleep(SETTLE_S)
    yield "... after the gateways' collection", sum(map(pss_mib, pids))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=Path, required=True, help="the root of the other checkout")
    parser.add_argument("--rounds", type=int, default=9, help="pairs of runs of each short program")
    parser.add_argument("--local-rounds", type=int, default=3, help="pairs of starts of a cluster")
    parser.add_argument("--http-port", type=int, default=7700)
    options = parser.parse_args()
    if not (options.against / "trimaran/__init__.py").exists():
        parser.error(f"{options.against} is not a checkout of Trimaran")
    common = {name: value for name, value in os.environ.items() if not name.startswith(("TRIMARAN_", "PYTHON"))}
    common |= {"TRIMARAN_URL": f"http://127.0.0.1:{options.http_port}", "XDG_CONFIG_HOME": "/nonexistent"}
    sides = [common | {"PYTHONPATH": str(root.resolve())} for root in (options.against, ROOT)]
    figures: dict[str, list[float]] = defaultdict(list)
    # These first runs are not measured, because they compile the sources to bytecode.
    program_ms(
        ("import trimaran.cluster.replica_process.process, trimaran.node.gateway, trimaran.node.pusher",), sides[0]
    )
    with local(options.http_port, sides[1]):
        program_ms((COMMAND, "queues", "create", "q"), sides[1])
        for name, arguments in PROGRAMS.items():
            figures[f"{name}, CPU ms"] = [program_ms(arguments, side) for side in sides * (options.rounds + 1)][2:]
    for side in sides * options.local_rounds:
        with local(options.http_port, side) as pids:
            for name, value in measure_local(pids):
                figures[name].append(value)
    print(f"{'':36}{'other':>8}{'this':>8}{'ratio':>8}")
    for name, values in figures.items():
        other, this = values[::2], values[1::2]
        ratio = median(new / old for old, new in zip(other, this, strict=True))
        print(f"{name:36}{median(other):8.0f}{median(this):8.0f}{ratio:8.2f}")


if __name__ == "__main__":
    main()
