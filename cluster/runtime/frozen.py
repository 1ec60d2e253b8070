"""Kills another process of this node if its event loop no longer wakes up, as after SIGSTOP or in a deadlock.

Every event loop has timers, so its thread is scheduled at least every few seconds. A process counts as frozen if its
main thread has had no context switch for `FROZEN_CHECKS` checks, and all its threads were asleep or stopped. A process
that is waiting for a CPU, a disk or a debugger has threads in other states, and is never killed.

The limit is a number of checks, not of seconds. If the whole machine is paused, the pause costs only one check.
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
"""Interval between the checks of a process."""
FROZEN_CHECKS = 30
"""Number of checks that must find a process blocked before it is reported. The next such check kills it."""

_SLEEPING = "S"
_STOPPED = "T"


async def kill_when_frozen(pid: int, name: str) -> None:
    """Check the process `pid` periodically, and kill it if it is frozen. This runs until it is cancelled."""
    activity = _Activity(pid)
    blocked_checks = 0
    while True:
        with suppress(OSError):  # the process or one of its threads has just exited
            if activity.has_run_since_last_check():
                blocked_checks = 0
            elif activity.is_blocked():
                blocked_checks += 1
                # The log line comes one check before the kill. All processes of a node share stderr, so the process
                # may only be blocked because the log is not being read. Writing this line then blocks too, and once
                # the reader continues, the process has one more interval to show that it runs.
                if blocked_checks == FROZEN_CHECKS:
                    structlog.get_logger().critical("a process is frozen: killing it", frozen=name, pid=pid)
                elif blocked_checks > FROZEN_CHECKS:
                    os.kill(pid, signal.SIGKILL)
        await sleep_until_aligned(CHECK_S)


class _Activity:
    """Reads from /proc whether a process runs. Its methods raise `OSError` if the process has exited."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._first_switches: list[bytes] | None = None
        self._last_switches: list[bytes] | None = None

    def has_run_since_last_check(self) -> bool:
        """Whether the main thread's counters of context switches have changed since the previous call."""
        switches = _context_switches(self._pid)
        if not self._first_switches:
            self._first_switches = switches
        has_changed = switches != self._last_switches
        self._last_switches = switches
        return has_changed

    def is_blocked(self) -> bool:
        """Whether all threads are asleep or stopped. Return False if /proc cannot be trusted to show that."""
        if not _is_own_proc():
            return False
        # Some sandboxes report constant counters, which would make every idle process look frozen. Sleeping threads
        # therefore count only once the counters have been seen to change.
        do_counters_work = self._last_switches != self._first_switches
        blocked_states = {_SLEEPING, _STOPPED} if do_counters_work else {_STOPPED}
        return _states(self._pid) <= blocked_states


def _is_own_proc() -> bool:
    """Whether /proc belongs to this PID namespace. Otherwise /proc/PID would describe an unrelated process."""
    return os.readlink("/proc/self") == str(os.getpid())


def _context_switches(pid: int) -> list[bytes]:
    """Return the counters of the voluntary and the involuntary context switches of a process's main thread."""
    return re.findall(rb"ctxt_switches:\s*(\d+)", Path(f"/proc/{pid}/status").read_bytes())


def _states(pid: int) -> set[str]:
    """Return the states of a process's threads, as the letters that proc(5) defines."""
    states = set()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # The line is "ID (NAME) STATE ...", and the name may itself contain parentheses.
        _, _, after_name = (thread / "stat").read_bytes().rpartition(b") ")
        states.add(chr(after_name[0]))
    return states
