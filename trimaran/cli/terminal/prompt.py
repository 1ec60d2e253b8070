"""Asking for confirmation before a step that cannot be undone."""

from __future__ import annotations

import sys
from typing import Annotated

from cyclopts import Parameter

from trimaran.cli.terminal.output import CommandError, UsageError

Yes = Annotated[bool, Parameter(name="--yes", help="Do not ask for confirmation.")]


def is_interactive() -> bool:
    """Whether a person can see a question, and answer it."""
    return all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))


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
