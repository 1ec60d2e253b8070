"""Runs a module with `rich` disabled: `python -m trimaran.cluster.runtime.launcher MODULE ARGUMENT…`.

structlog imports `rich` for coloured tracebacks if it is installed, which takes a third of a process's start-up time.
"""

from __future__ import annotations

import runpy
import sys

if __name__ == "__main__":
    sys.modules["rich"] = None  # type: ignore[assignment]  # importing it now raises ImportError
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
