"""Runs a module of ours without rich: `python -m trimaran.cluster.runtime.launcher MODULE ARGUMENT…`.

structlog loads it for tracebacks in colour, if it is there, and that takes a third of the time that a process needs to
start.
"""

from __future__ import annotations

import runpy
import sys

if __name__ == "__main__":
    sys.modules["rich"] = None  # type: ignore[assignment]  # whoever imports it is told that it is not there
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
