"""Python runs this at the start of every process of a watched node: its event loop tells how long it was held.

The loop is asyncio's own instead of uvloop's, because only that one can be looked at: it asks its selector once a pass,
and between two questions nobody is served. What counts is processor time: the clock would tell of other programs.
"""

import asyncio
import mmap
import os
import selectors
import struct
import sys
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import uvloop

LONGEST = struct.Struct("=d")


class Watched(selectors.EpollSelector):
    """Writes the longest time between two of its answers and the next question into a file that others may read."""

    def __init__(self) -> None:
        super().__init__()
        module = sys.orig_argv[sys.orig_argv.index("trimaran.cluster.runtime.launcher") + 1]
        path = Path(os.environ["TRIMARAN_HOLDS"], f"{module}-{os.getpid()}")
        path.write_bytes(bytes(LONGEST.size))
        with path.open("r+b") as file:
            self._file = mmap.mmap(file.fileno(), LONGEST.size)
        self._since_s = time.thread_time()

    def select(self, timeout: float | None = None) -> list[Any]:
        held_s = time.thread_time() - self._since_s
        if held_s > LONGEST.unpack(self._file)[0]:
            LONGEST.pack_into(self._file, 0, held_s)
        found = super().select(timeout)
        self._since_s = time.thread_time()
        return found


def run(main: Coroutine[Any, Any, Any]) -> Any:
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(Watched())) as runner:
        return runner.run(main)


uvloop.run = run
