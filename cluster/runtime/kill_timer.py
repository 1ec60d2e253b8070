"""A kernel timer that kills this process if its event loop stops, even by SIGSTOP or in a blocked system call."""

from __future__ import annotations

import asyncio
import ctypes
import signal
import struct
import time

_SIGEV_SIGNAL = 0
_SIGEVENT_BYTES = 64


async def kill_when_frozen(limit_s: int) -> None:
    """Keep postponing SIGKILL until cancelled. Raises `OSError` if the kernel has no timer left."""
    library = ctypes.CDLL("librt.so.1", use_errno=True)
    timer = ctypes.c_void_p()
    event = struct.pack("Pii", 0, signal.SIGKILL, _SIGEV_SIGNAL).ljust(_SIGEVENT_BYTES, b"\0")
    if library.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(timer)):
        raise OSError(ctypes.get_errno(), "cannot create a timer")
    try:
        while True:
            library.timer_settime(timer, 0, struct.pack("4l", 0, 0, limit_s, 0), None)
            await asyncio.sleep(limit_s / 10)
    finally:
        library.timer_delete(timer)
