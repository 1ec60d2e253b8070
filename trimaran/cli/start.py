"""The program `trimaran`. This module imports nothing slow before it has installed its signal handler."""

from __future__ import annotations

import os
import signal


def main() -> None:
    """Run the command line."""
    if os.getpid() == 1:
        # The kernel discards a signal for a container's first process unless that process has a handler for it.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    from trimaran.cli.main import main as run

    run()
