"""Kills another process of this node if its event loop no longer wakes up, as after SIGSTOP or in a deadlock.

Every loop has timers, so its thread runs at least every few seconds. A process that waits for a CPU, a disk or a
debugger is not frozen. Checks are counted instead of seconds, so a pause of the whole node counts as one.
"""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import structlog

from trimaran.cluster.runtime.aligned_timers import sleep_until_aligned

CHECK_S = 1.0
FROZEN_CHECKS = 30


async def kill_when_frozen(pid: int, name: str) -> None:
    """Watch a process until cancelled."""
    first = last = None
    checks = 0
    while True:
        with suppress(OSError):  # the process or one of its threads has just exited
            switches = _context_switches(pid)
            first = first or switches
            if switches != last:
                last = switches
                checks = 0
            # Some sandboxes report constant numbers, or show the /proc of another PID namespace.
            elif _states(pid) <= set("T" if last == first else "ST") and os.readlink("/proc/self") == str(os.getpid()):
                checks += 1
                # Log one check earlier: a process that only waits for the log's reader then resumes in time.
                if checks == FROZEN_CHECKS:
                    structlog.get_logger().critical("a process is frozen: killing it", frozen=name, pid=pid)
                elif checks > FROZEN_CHECKS:
                    os.kill(pid, signal.SIGKILL)
        await sleep_until_aligned(CHECK_S)


def _context_switches(pid: int) -> list[bytes]:
    return re.findall(rb"ctxt_switches:\s*(\d+)", Path(f"/proc/{pid}/status").read_bytes())


def _states(pid: int) -> set[str]:
    """Return the states of a process's threads, as in proc(5): S is sleeping, and T is stopped."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return {chr((each / "stat").read_bytes().rpartition(b") ")[2][0]) for each in threads}
