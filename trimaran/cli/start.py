"""The program `trimaran`. This module imports nothing slow before it has installed its signal handler."""

from __future__ import annotations

import atexit
import gc
import os
import signal
import sys
from contextlib import suppress

from trimaran import __version__
from trimaran.cluster.runtime.launcher import START_THRESHOLD

SHORT_COMMANDS = frozenset({"send", "receive", "ack", "nack", "extend", "ready"})
"""Commands that scripts run often, and whose time is mostly imports. None runs an application's code."""


def main() -> None:
    """Run the command line."""
    if os.getpid() == 1:
        # The kernel discards a signal for a container's first process unless that process has a handler for it.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    if sys.argv[1:] in (["--version"], ["version"]):
        with suppress(OSError):  # the full command reports it
            os.write(sys.stdout.fileno(), f"{__version__}{os.linesep}".encode())
            return
    if SHORT_COMMANDS.intersection(sys.argv[1:2]):
        gc.set_threshold(START_THRESHOLD)
        atexit.register(gc.freeze)  # skips the full collections at exit
    if sys.argv[1:2] == ["ready"]:
        from trimaran.cli.terminal.readiness import report_if_ready

        try:
            if report_if_ready(sys.argv[2:]):
                return
        except KeyboardInterrupt:
            sys.exit(128 + signal.SIGINT)
    from trimaran.cli.main import main as run

    run()
