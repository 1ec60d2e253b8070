"""Records the longest event-loop stall. Python imports this at the start of every process of a watched node.

It replaces uvloop with asyncio's loop, which can be instrumented: that loop calls its selector once per iteration, and
serves no new I/O between two calls. Stalls are measured in CPU time, because wall time depends on other programs.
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
    """A selector that writes the longest time between two `select` calls to a file that other processes can read."""

    def __init__(self) -> None:
        super().__init__()
        module = sys.orig_argv[sys.orig_argv.index("trimaran.cluster.runtime.launcher") + 1]
        path = Path(os.environ["BENCHMARK_HOLDS"], f"{module}-{os.getpid()}")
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
