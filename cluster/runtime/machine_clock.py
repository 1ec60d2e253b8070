"""This machine's boot and uptime, and whether its wall clock is synchronized."""

import os
import time
from functools import cache
lazy import ctypes

BOOT_ID_FILE = "/proc/sys/kernel/random/boot_id"

TIME_ERROR = 5
"""The state that adjtimex(2) returns for a clock that is not synchronized. Setting the clock by hand causes it too."""
TIMEX_BYTES = 512
"""Upper bound on the size of `struct timex`. A zeroed one only reads the state."""

TIMESYNCD_FILE = "/run/systemd/timesync/synchronized"
"""The file that systemd-timesyncd touches after every synchronization."""
TIMESYNCD_POLL_S = 2100
"""Upper bound on the default interval between two synchronizations of systemd-timesyncd."""


def boot_id() -> str:
    """Return the kernel's random name for this boot, or an empty string if it is not available."""
    try:
        with open(BOOT_ID_FILE, encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return ""


def uptime_s() -> float:
    """Return the time since the boot. Unlike `time.monotonic`, it includes the time that the machine was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def is_synchronized() -> bool:
    """Return whether a time service vouches for the wall clock. False also means that this is not known."""
    state = _kernel_state()
    if state >= 0:
        return state != TIME_ERROR
    try:  # a sandbox such as systemd's ProtectClock= denies the system call
        return 0 <= time.time() - os.stat(TIMESYNCD_FILE).st_mtime <= TIMESYNCD_POLL_S
    except OSError:
        return False


def _kernel_state() -> int:
    return int(_libc().adjtimex(ctypes.create_string_buffer(TIMEX_BYTES)))


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
