"""Measures the CPU time of a process with all its descendants.

`getrusage` counts only children that were waited for, and so would miss most processes of a killed node.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
PERF_TYPE_SOFTWARE = 1
PERF_COUNT_SW_TASK_CLOCK = 1
PERF_FLAG_FD_CLOEXEC = 8
INHERIT = 1 << 1
EXCLUDE_KERNEL = 1 << 5
"""Needed without root. The task clock includes the time in system calls all the same."""
ATTRIBUTES = struct.Struct("IIQ24xQ16x")


class CpuClock:
    """Counts the calling thread, and all threads and processes that descend from it from now on."""

    def __init__(self) -> None:
        event = ATTRIBUTES.pack(PERF_TYPE_SOFTWARE, ATTRIBUTES.size, PERF_COUNT_SW_TASK_CLOCK, INHERIT | EXCLUDE_KERNEL)
        syscall = ctypes.CDLL(None, use_errno=True).syscall
        self._counter = syscall(PERF_EVENT_OPEN.get(platform.machine(), -1), event, 0, -1, -1, PERF_FLAG_FD_CLOEXEC)
        if self._counter < 0:
            reason = os.strerror(ctypes.get_errno())
            raise OSError(f"perf_event_open failed ({reason}): run as root, or set kernel.perf_event_paranoid to 2")

    def seconds(self) -> float:
        return struct.unpack("Q", os.read(self._counter, 8))[0] / 1e9

    def close(self) -> None:
        os.close(self._counter)
