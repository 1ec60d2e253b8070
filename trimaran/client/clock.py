"""The clock for the deadlines that the cluster enforces."""

import sys
import time


def now_s() -> float:
    """Return a monotonic time that, where the platform allows, includes system suspend, as lease expiry does."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
