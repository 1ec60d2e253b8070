"""Offsets the wall clock by the value in a file. Python imports this at the start of every node process.

It also applies the deliberate bug, if one is selected (`tests.chaos.broken`), and the faults of a `virtual_machine`.
SIGURG, which other programs ignore, makes the process log the stacks of its threads.

libfaketime would work for any program, but version 0.9.10 mishandles timed waits on the monotonic clock, so CPython
threads hang for seconds. In a node, only Python code reads the wall clock.
"""

import faulthandler
import os
import runpy
import signal
import sys
import time
from pathlib import Path

_time, _time_ns = time.time, time.time_ns
_path = os.environ["CHAOS_CLOCK"]


def _offset_s() -> int:
    with open(_path, "rb", buffering=0) as file:
        return int(file.read())


# This module hides the one in the checkout of a release (`tests.releases.import_guard`), so it runs that one.
for _folder in os.environ["PYTHONPATH"].split(os.pathsep)[1:]:
    runpy.run_path(str(Path(_folder, "sitecustomize.py")))

if "CHAOS_BROKEN" in os.environ:
    sys.path.insert(0, str(Path(__file__).parents[3]))
    from tests.chaos.broken import BROKEN

    BROKEN[os.environ["CHAOS_BROKEN"]]()

faulthandler.register(signal.SIGURG)
time.time = lambda: _time() + _offset_s()
time.time_ns = lambda: _time_ns() + _offset_s() * 1_000_000_000

if os.environ.get("CHAOS_MACHINE"):
    from virtual_machine import VirtualMachine

    VirtualMachine(Path(os.environ["CHAOS_MACHINE"])).enter()
