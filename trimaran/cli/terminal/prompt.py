"""Asking for confirmation before a step that cannot be undone."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from cyclopts import Parameter

from trimaran.cli.terminal.output import CommandError, UsageError

Yes = Annotated[bool, Parameter(name="--yes", help="Do not ask for confirmation.")]


def is_interactive() -> bool:
    """Whether a person can see a question, and answer it."""
    return all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))


def is_typed() -> bool:
    """Whether a person has typed this command. One that a script runs does not lead the terminal's foreground job."""
    try:
        return is_interactive() and (sys.platform == "win32" or os.tcgetpgrp(sys.stdin.fileno()) == os.getpid())
    except OSError:  # The terminal does not control this process, so it has no job to compare.
        return True


def confirm(consequence: str, *, yes: bool) -> None:
    """Ask whether to continue, unless `yes` is set. Raises `UsageError` without a terminal, and else `CommandError`."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise UsageError(f"{consequence} Add --yes to continue")
    sys.stderr.write(f"{consequence} Continue? [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("cancelled; nothing was changed")
